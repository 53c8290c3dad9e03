//! Follows the `token` in the configuration file, so that a long-running command outlives its first token.

use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use muster_client::Client;

/// How often the file is read. A new token must be in it this long before the old one expires.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The configuration file, if the token comes from there. It has no flags of its own, and must be flattened before
/// `--token`, whose source clap forgets when it takes the value.
#[derive(Debug)]
pub(super) struct TokenFile {
    path: Option<PathBuf>,
    started: Once,
}

impl TokenFile {
    /// Gives the command's first client each new token in the file. A command that builds more clients rereads the file
    /// by itself, and following it for each of them would keep them all alive.
    pub(super) fn keep_current(&self, client: &Client) {
        if let Some(path) = &self.path {
            self.started.call_once(|| drop(tokio::spawn(follow(path.clone(), client.clone()))));
        }
    }
}

async fn follow(path: PathBuf, client: Client) {
    let mut known = None;
    // A pipe, as in `--config <(...)`, can be read only once.
    while !path.metadata().is_ok_and(|file| !file.is_file()) {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let contents = std::fs::read(&path).ok();
        // A file that is being rewritten may be invalid or lack the token, so the old token then stays.
        if contents != known
            && let Ok(crate::Cli { connect, .. }) = muster_common::flags::try_parse(std::env::args_os())
            && let Some(Err(error)) = connect.with_token.filter(|it| !it.is_empty()).map(|it| client.set_token(it))
        {
            log::warn!("ignoring the new token in {}: {error}", path.display());
        }
        known = contents;
    }
}

impl FromArgMatches for TokenFile {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_from_file = matches.value_source("with_token") == Some(ValueSource::DefaultValue);
        Ok(Self { path: matches.get_one("config").filter(|_| is_from_file).cloned(), started: Once::new() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl Args for TokenFile {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
