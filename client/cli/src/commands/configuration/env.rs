//! `muster env`

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::{ArgGroup, Args};
use muster_client::api::Key;
use muster_client::{Client, Entry};

use super::{PrefixContents, directory_prefix_parser};
use crate::commands::configuration::value_as_text;
use crate::connect::ConsistencyArgs;
use crate::failure::{Failure, Status};
use crate::output;

/// The variables that hold credentials, or name a file that may hold them.
const CREDENTIALS: [&str; 11] = [
    "MUSTER_USER",
    "MUSTER_PASSWORD",
    "MUSTER_PASSWORD_FILE",
    "MUSTER_TOKEN",
    "MUSTER_TOKEN_FILE",
    "MUSTER_SECRET",
    "MUSTER_PROFILE_DIR",
    "MUSTER_CERT",
    "MUSTER_CERT_KEY",
    "MUSTER_CONFIG",
    "MUSTER_CONTEXT",
];
/// Linux starts no program with a longer `NAME=VALUE`.
const MAX_VARIABLE_BYTES: usize = (128 << 10) - 1;

/// Run a program with keys in its environment
///
/// Reads the prefix once, and replaces itself with the program. A user who may write the keys must not be able to set a
/// variable such as LD_PRELOAD, so the command sets only the variables that you name, or those with a prefix of your
/// choice. It exits with 3 if a named key does not exist.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("variables").required(true).multiple(true))]
#[command(after_help = "Examples:
  muster env shop/ PORT DATABASE_URL -- ./server     from shop/PORT and shop/DATABASE_URL
  muster env shop/ DATABASE_URL=db/url -- ./server   from shop/db/url
  muster env shop/ --all SHOP_ -- ./server           shop/db/url becomes SHOP_DB_URL")]
pub(crate) struct Env {
    /// The prefix of the keys. It must end with a slash
    #[arg(value_parser = directory_prefix_parser())]
    prefix: Key,

    /// A variable to set from the key PREFIX/NAME, or NAME=KEY to set it from the key PREFIX/KEY
    #[arg(value_name = "NAME", value_parser = parse_variable, group = "variables")]
    names: Vec<(String, String)>,

    /// Set a variable for each key: this text, and then the rest of the key in upper case, with _ for other characters
    #[arg(long, value_name = "NAME_PREFIX", value_parser = parse_name_prefix, group = "variables")]
    all: Option<String>,

    /// Keep a byte order mark, and the final newline of a single-line value. Editors add them, so they are removed by
    /// default
    #[arg(long)]
    keep_newline: bool,

    /// Let the program inherit Muster's own credentials, such as MUSTER_PASSWORD, MUSTER_TOKEN and MUSTER_PROFILE_DIR
    #[arg(long)]
    pass_credentials: bool,

    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,

    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Env {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        let contents = PrefixContents::collect(&self.prefix, client.list(&self.prefix)).await?;
        let mut command = Command::new(&self.command[0]);
        if !self.pass_credentials {
            for name in CREDENTIALS {
                command.env_remove(name);
            }
        }
        for (name, entry) in self.select_variables(&contents)? {
            let value = if self.keep_newline { entry.value.to_vec() } else { value_as_text(&entry.value) };
            if !value.contains(&0) && name.len() + "=".len() + value.len() <= MAX_VARIABLE_BYTES {
                command.env(name, OsStr::from_bytes(&value));
                continue;
            }
            let problem = format!("cannot set {name}: the value of {:?} has a NUL byte or exceeds 128KiB", entry.key);
            if self.names.iter().any(|(named, _)| *named == name) {
                return Err(Failure::new(Status::Failed, problem));
            }
            log::warn!("{problem}");
            // Otherwise the program would take an inherited value for the key's value.
            command.env_remove(name);
        }
        let error = command.args(&self.command[1..]).exec();
        Err(Failure::new(Status::SpawnFailed, format!("failed to start {}: {error}", self.command[0].display())))
    }

    fn select_variables<'a>(&self, contents: &'a PrefixContents) -> Result<BTreeMap<String, &'a Entry>, Failure> {
        let not_found = |what: &str| {
            Failure::new(
                Status::NotFound,
                format!("found no key {}{what}", output::escape_bytes(self.prefix.as_bytes())),
            )
        };
        let mut variables = BTreeMap::new();
        if let Some(name_prefix) = &self.all {
            if contents.entries.is_empty() {
                return Err(not_found("*"));
            }
            // The oldest key wins, so that a stray key neither changes a variable nor keeps the program from starting.
            let mut entries = Vec::from_iter(&contents.entries);
            entries.sort_by_key(|(_, entry)| entry.create_revision);
            for (name, entry) in entries {
                let to_char =
                    |byte: &u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_uppercase().into() } else { '_' };
                let variable: String = name_prefix.chars().chain(name.iter().map(to_char)).collect();
                let first = *variables.entry(variable.clone()).or_insert(entry);
                if first.key != entry.key {
                    log::warn!("ignored the key {:?}, because {:?} sets {variable}", entry.key, first.key);
                }
            }
        }
        for (variable, name) in &self.names {
            variables.insert(variable.clone(), contents.entries.get(name.as_bytes()).ok_or_else(|| not_found(name))?);
        }
        Ok(variables)
    }
}

/// Parses `NAME` or `NAME=KEY` into the variable and the key.
fn parse_variable(text: &str) -> Result<(String, String), &'static str> {
    let (variable, key) = text.split_once('=').unwrap_or((text, text));
    if is_variable_name(variable) {
        Ok((variable.to_owned(), key.to_owned()))
    } else {
        Err("the name of a variable has only letters, digits and _; use NAME=KEY for other keys")
    }
}

fn parse_name_prefix(text: &str) -> Result<String, &'static str> {
    // Without the underscore, a key could complete `P` to `PATH`.
    if is_variable_name(text) && text.ends_with('_') && text != "_" {
        Ok(text.to_owned())
    } else {
        Err("expected letters or digits and a final _, such as SHOP_")
    }
}

fn is_variable_name(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
}
