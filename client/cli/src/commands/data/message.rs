//! The flag `--message`, which says why a change was made.

use clap::Args;
use muster_client::Client;
use muster_client::api::versions::{self, InvalidMessage, Rules};
use muster_client::api::{ErrorCode, Key};
use muster_common::settings::Text;

use crate::failure::{Failure, Status};
use crate::output;

/// The number of versions in a suggested rule.
const SUGGESTED_VERSIONS: u32 = 20;

#[derive(Debug, Args)]
pub(crate) struct MessageArg {
    /// Why you make this change, in up to 200 bytes. The history shows it for keys that have kept versions
    #[arg(long, short, value_name = "TEXT", value_parser = parse_message)]
    message: Option<Text>,
}

/// The keys that a command writes.
#[derive(Clone, Copy)]
pub(crate) enum Written<'a> {
    Key(&'a Key),
    Prefix(&'a Key),
}

impl MessageArg {
    pub(crate) fn is_given(&self) -> bool {
        self.message.is_some()
    }

    /// Returns the message, which is empty if there is none. Warns if no rule keeps it for any of the `written` keys, and
    /// fails if the cluster takes no messages yet.
    pub(crate) async fn check(&self, client: &Client, written: &[Written<'_>]) -> Result<&str, Failure> {
        let Some(message) = self.message.as_deref().filter(|message| !message.is_empty()) else { return Ok("") };
        let rules = fetch_rules(client).await?;
        if rules.upgrade_pending {
            return Err(upgrade_pending("--message"));
        }
        if let Some(first) = written.first().filter(|_| !written.iter().any(|it| it.is_kept(&rules))) {
            output::print_to_stderr(&format!("No rule keeps this message. {}", first.suggest_rule()));
        }
        Ok(message)
    }
}

impl Written<'_> {
    /// Returns whether a rule covers any of the keys.
    pub(crate) fn is_kept(self, rules: &Rules) -> bool {
        match self {
            Self::Key(key) => rules.find(key).is_some(),
            Self::Prefix(prefix) => rules.overlaps(prefix),
        }
    }

    /// Returns a sentence with the command that keeps the versions of these keys.
    pub(crate) fn suggest_rule(self) -> String {
        let prefix = match self {
            Self::Prefix(prefix) => prefix.as_bytes(),
            Self::Key(key) => {
                let key = key.as_bytes();
                key.iter().rposition(|byte| *byte == b'/').map_or(key, |slash| &key[..=slash])
            }
        };
        let prefix = match prefix {
            [] => "PREFIX".to_owned(),
            [b'-', ..] => format!("-- {}", output::shell_quote(prefix)),
            _ => output::shell_quote(prefix),
        };
        format!(
            "To keep changes, and so old values, root can run `muster cluster keep-versions {prefix} {SUGGESTED_VERSIONS}`."
        )
    }
}

/// Returns the rules. A node of release 5.0 has none, and its upgrade is pending.
pub(crate) async fn fetch_rules(client: &Client) -> Result<Rules, muster_client::Error> {
    match client.admin().version_rules().await {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => {
            Ok(Rules { rules: Vec::new(), upgrade_pending: true })
        }
        rules => rules,
    }
}

/// Returns the failure of a feature that needs cluster version 9.
pub(crate) fn upgrade_pending(feature: &str) -> Failure {
    let message = format!(
        "{feature} needs cluster version 9 (upgrade_pending); nothing was changed\n\
         Upgrade all nodes to 6.0. If they run with --hold-version, then run `muster cluster finalize-upgrade`."
    );
    Failure::new(Status::Failed, message)
}

fn parse_message(text: &str) -> Result<Text, InvalidMessage> {
    versions::check_message(text).map(|()| Text(text.to_owned()))
}
