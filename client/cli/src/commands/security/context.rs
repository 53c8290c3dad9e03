//! `muster context`

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use muster_client::api::time::Time;
use muster_common::settings::{ADDRESSES, Layer, Sources, context, split_list};
use serde::Serialize;

use super::user::print_confirmation;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// List or delete the contexts that `muster login` has saved
///
/// A command uses a context only if --context or MUSTER_CONTEXT names it. There is no default context, so that no command
/// reaches a cluster because of a choice that you made yesterday.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster context
  muster context del staging")]
pub(crate) struct Context {
    #[command(subcommand)]
    command: Option<ContextCommand>,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    /// List the contexts, without contacting their clusters. This is the default
    List,
    /// Delete a context's file. Its token stays valid until it expires, or until `muster user logout`
    #[command(visible_alias = "delete")]
    Del { name: String },
}

/// What the listing shows of a context. It never has the token.
#[derive(Default, Serialize)]
struct Summary {
    name: String,
    cluster: Option<String>,
    addresses: Vec<String>,
    identity: Option<String>,
    /// When the token expires.
    expires: Option<String>,
    /// Why the context cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Context {
    pub(crate) fn run(self, sources: &Sources, format: Format) -> Result<(), Failure> {
        let directory = sources.context_directory.as_deref();
        match self.command.unwrap_or(ContextCommand::List) {
            ContextCommand::List => print_contexts(&list_contexts(directory)?, format),
            ContextCommand::Del { name } => {
                let path = context::find_file(directory, &name).map_err(|why| Failure::new(Status::Usage, why))?;
                match fs::remove_file(&path) {
                    Ok(()) => print_confirmation(&format!("deleted the context {name}"), format),
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        Err(Failure::new(Status::NotFound, format!("there is no context {name}")))
                    }
                    Err(error) => Err(Failure::from_file_error(&path, &error)),
                }
            }
        }
    }
}

fn list_contexts(directory: Option<&Path>) -> Result<Vec<Summary>, Failure> {
    let directory = directory.ok_or_else(|| Failure::new(Status::Usage, context::NO_DIRECTORY))?;
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Failure::from_file_error(directory, &error)),
    };
    let mut contexts = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        // An editor's backup, for example, is no context.
        if context::find_file(Some(directory), &name).as_ref() != Ok(&path) {
            continue;
        }
        contexts.push(match context::read(Some(directory), &name) {
            Ok(saved) => summarize(name, &saved),
            Err(why) => Summary { name, error: Some(why), ..Summary::default() },
        });
    }
    contexts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(contexts)
}

fn summarize(name: String, saved: &Layer) -> Summary {
    let text = |key: &str| saved.get(key).map(|setting| setting.value.to_string_lossy().into_owned());
    let lists = ADDRESSES.map(|key| text(key).unwrap_or_default());
    let file = ["token-file", "profile", "cert", "secret"].iter().find_map(|key| Some(format!("{key} {}", text(key)?)));
    let user = text("user").map(|user| user.split(':').next().unwrap_or_default().to_owned());
    let token = text("token").map(|_| text(context::TOKEN_USER).unwrap_or_else(|| "a token".to_owned()));
    Summary {
        name,
        cluster: text("cluster"),
        addresses: lists.iter().flat_map(|list| split_list(list)).map(str::to_owned).collect(),
        identity: user.or(token).or(file),
        expires: text(context::TOKEN_EXPIRES),
        error: None,
    }
}

fn print_contexts(contexts: &[Summary], format: Format) -> Result<(), Failure> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let to_row = |it: &Summary| {
        let has_expired = it
            .expires
            .as_ref()
            .and_then(|time| time.parse::<Time>().ok())
            .is_some_and(|time| time.second(now) <= now.as_secs());
        let expires = if has_expired { Some("expired".to_owned()) } else { it.expires.clone() };
        let addresses = Some(it.addresses.join(",")).filter(|list| !list.is_empty());
        [Some(it.name.clone()), it.cluster.clone(), addresses, it.identity.clone(), expires]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    };
    let mut rows = contexts.iter().map(to_row);
    match format {
        Format::Json => output::print_json(&contexts)?,
        Format::Plain => rows.try_for_each(output::print_tab_separated)?,
        Format::Table if contexts.is_empty() => {
            output::print_line("there are no contexts; `muster login NAME` saves one")?
        }
        Format::Table => {
            let rows = Vec::from_iter(rows.map(|row| row.map(Into::into)));
            output::print_table(["NAME", "CLUSTER", "ADDRESSES", "IDENTITY", "TOKEN EXPIRES"], &rows, true)?;
        }
    }
    for why in contexts.iter().filter_map(|it| it.error.as_ref()) {
        log::warn!("cannot use {why}");
    }
    Ok(())
}
