//! `muster keys`: creates and lists keys, and changes them on all running members.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use muster_cluster::keyring::{Change, Entry, EntryName, Key, Keyring, encode_key};
use muster_cluster::runtime::{AskError, KeyFile, KeyReport, KeyRequest, ask};
use uuid::Uuid;

use crate::connect::Connect;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Manage the keys that encrypt the traffic between members
///
/// Requests go to a member's peer port, encrypted with a key from --keys-file, so only someone who holds a current key
/// can make changes.
#[derive(Debug, Args)]
#[command(after_help = "To change the key of a running cluster:
  muster keys generate > new
  muster keys add new           all members accept the new key
  muster keys use NAME          all members encrypt with it
  muster keys remove OLDNAME    no member accepts the old key any more

`plain` stands for traffic without encryption. To encrypt an open cluster, start its members with a file of
two lines, `plain` and a key. Then run `muster keys use NAME` and `muster keys remove plain`.")]
pub(crate) struct Keys {
    #[command(subcommand)]
    command: KeysCommand,

    /// A file with at least one key that the members accept, in the same format as for the nodes
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_KEYS_FILE")]
    keys_file: Option<PathBuf>,

    /// The peer port of the member to ask first [default: the peer port of the node at --endpoint]
    #[arg(long, global = true, value_name = "HOST:PORT", env = "MUSTER_PEER")]
    peer: Option<String>,

    /// Change keys even if a member does not respond or could not communicate with the others afterwards
    #[arg(long, global = true)]
    force: bool,
}

#[derive(Debug, Subcommand)]
enum KeysCommand {
    /// Print a new key
    Generate,
    /// List the keys of each member. A member encrypts with its first key
    List,
    /// Make all members accept another key
    Add {
        /// A file with the key, or `plain`. If it is absent or `-`, the key is read from standard input
        key: Option<String>,
    },
    /// Make all members encrypt with this key
    Use {
        /// The key's name from `list`, or `plain`
        name: String,
    },
    /// Remove a key from all members
    Remove {
        /// The key's name from `list`, or `plain`
        name: String,
    },
}

impl Keys {
    pub(crate) async fn run(self, connect: &Connect, format: Format) -> Result<(), Failure> {
        let change = match &self.command {
            KeysCommand::Generate => return Ok(output::line(&encode_key(&Key::new(rand::random())))?),
            KeysCommand::List => None,
            KeysCommand::Add { key } => Some(Change::Add(read_key_to_add(key.as_deref())?)),
            KeysCommand::Use { name } => Some(Change::Use(parse_key_name(name)?)),
            KeysCommand::Remove { name } => Some(Change::Remove(parse_key_name(name)?)),
        };
        let path = self
            .keys_file
            .as_ref()
            .ok_or_else(|| usage_error("--keys-file is missing: name a file with a key that the members accept"))?;
        let ring = KeyFile::new(path).read().map_err(|error| usage_error(error.to_string()))?;
        let members = match (&self.peer, connect.client()?.members().await) {
            (_, Ok(members)) => Some(members),
            (Some(_), Err(_)) => None,
            (None, Err(error)) => return Err(error.into()),
        };
        let names: BTreeMap<Uuid, String> =
            members.iter().flat_map(|all| &all.members).map(|member| (member.id, member.name.clone())).collect();
        let local = members.as_ref().and_then(|all| all.members.iter().find(|member| member.id == all.local));
        let peer = self.peer.clone().or_else(|| local.map(|member| member.peer.clone()));
        let peer = peer.ok_or_else(|| usage_error("the node does not tell its peer port; name it with --peer"))?;
        let found = tokio::net::lookup_host(&peer).await?.next();
        let address = found.ok_or_else(|| usage_error(format!("{peer} has no address")))?;
        let ask = async |request| send_key_request(address, connect, &ring, &request).await;
        let before = ask(KeyRequest::List).await?;
        let reports = match change {
            None => before,
            Some(change) => {
                if !self.force {
                    check_change_is_safe(&change, &before, &names)?;
                }
                ask(KeyRequest::Change(change)).await?
            }
        };
        print_key_reports(&reports, &names, format)?;
        match reports.iter().filter(|report| report.failure.is_some()).count() {
            0 => Ok(()),
            failed => Err(Failure::new(
                Status::Failed,
                format!(
                    "{failed} of {} members did not make the change; repeat the command when they are up",
                    reports.len()
                ),
            )),
        }
    }
}

async fn send_key_request(
    address: SocketAddr,
    connect: &Connect,
    ring: &Keyring,
    request: &KeyRequest,
) -> Result<Vec<KeyReport>, Failure> {
    ask(address, connect.cluster(), ring, request, connect.timeout()).await.map_err(|error| match error {
        AskError::NoKey => usage_error("the file of --keys-file has no key, but the request must be encrypted"),
        AskError::Open(_) => Failure::new(
            Status::NoNode,
            format!("{error}\nNothing was changed. Does that member accept a key from --keys-file?"),
        ),
        error => Failure::new(Status::Unknown, error.to_string()),
    })
}

fn usage_error(text: impl Into<String>) -> Failure {
    Failure::new(Status::Usage, text)
}

fn parse_key_name(name: &str) -> Result<EntryName, Failure> {
    EntryName::parse(name)
        .ok_or_else(|| usage_error("the name of a key has 16 hex digits; `muster keys list` shows it"))
}

/// Reads the key to add. It is never on the command line itself, because other users of the machine could read it
/// there.
fn read_key_to_add(from: Option<&str>) -> Result<Entry, Failure> {
    let ring = match from {
        Some("plain") => return Ok(Entry::Plain),
        Some(path) if path != "-" => KeyFile::new(path).read().map_err(|error| usage_error(error.to_string()))?,
        _ => {
            let mut text = String::new();
            std::io::stdin().read_to_string(&mut text)?;
            Keyring::parse(&text).map_err(|error| usage_error(format!("standard input: {error}")))?
        }
    };
    match ring.entries() {
        [entry] => Ok(entry.clone()),
        [] => Err(usage_error("there is no key in the input; nothing was changed")),
        _ => Err(usage_error("there are several keys in the input; add them one by one")),
    }
}

/// Checks that all members could still communicate after the change.
fn check_change_is_safe(change: &Change, before: &[KeyReport], names: &BTreeMap<Uuid, String>) -> Result<(), Failure> {
    let refuse = |who: Uuid, why: &str| {
        let who = names.get(&who).cloned().unwrap_or_else(|| who.to_string());
        Failure::new(
            Status::ConditionNotMet,
            format!("{who} {why}; nothing was changed (--force makes the change anyway)"),
        )
    };
    for report in before {
        if report.failure.is_some() {
            return Err(refuse(report.member, "does not answer and would keep the old keys"));
        }
        match change {
            Change::Add(_) => {}
            Change::Use(name) if report.ring.contains(name) => {}
            Change::Use(_) => return Err(refuse(report.member, "does not have this key yet: add it first")),
            Change::Remove(name) => {
                let first = report.ring.first();
                if first == Some(name) {
                    return Err(refuse(report.member, "still encrypts with this key: `use` another one first"));
                }
                if let Some(other) = before.iter().find(|other| first.is_some_and(|first| !other.ring.contains(first)))
                {
                    return Err(refuse(
                        other.member,
                        "does not have the key that another member encrypts with: add it first",
                    ));
                }
            }
        }
    }
    Ok(())
}

fn print_key_reports(reports: &[KeyReport], names: &BTreeMap<Uuid, String>, format: Format) -> Result<(), Failure> {
    let name = |report: &KeyReport| names.get(&report.member).cloned().unwrap_or_else(|| report.member.to_string());
    let ring = |report: &KeyReport| report.ring.iter().map(EntryName::to_string).collect::<Vec<_>>();
    match format {
        Format::Json => {
            let rows = reports.iter().map(|report| {
                serde_json::json!({ "id": report.member, "name": name(report), "keys": ring(report), "failure": report.failure })
            });
            output::json(&rows.collect::<Vec<_>>())?;
        }
        Format::Plain | Format::Table => {
            for report in reports {
                let failure = report.failure.clone().unwrap_or_default();
                output::tab_separated([name(report), ring(report).join(" "), failure])?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(member: u128, keys: &[&Key]) -> KeyReport {
        let ring = keys.iter().map(|key| EntryName::Key(key.name())).collect();
        KeyReport { member: Uuid::from_u128(member), ring, failure: None }
    }

    #[test]
    fn a_change_that_would_split_the_members_is_refused() {
        let a = Key::new([1; 32]);
        let b = Key::new([2; 32]);
        let name = |key: &Key| EntryName::Key(key.name());
        let names = BTreeMap::new();
        let allowed = |change: Change, before: &[KeyReport]| check_change_is_safe(&change, before, &names).is_ok();
        let both = [report(1, &[&a, &b]), report(2, &[&b, &a])];
        let one = [report(1, &[&a, &b]), report(2, &[&a])];
        assert!(allowed(Change::Use(name(&b)), &both));
        assert!(!allowed(Change::Use(name(&b)), &one));
        assert!(!allowed(Change::Remove(name(&a)), &both), "the first still encrypts with it");
        assert!(allowed(Change::Remove(name(&b)), &one));
        assert!(!allowed(Change::Remove(name(&a)), &[report(1, &[&b, &a]), report(2, &[&a])]));
        let silent = KeyReport { failure: Some("no answer".to_owned()), ..report(2, &[]) };
        assert!(!allowed(Change::Add(Entry::Plain), &[report(1, &[&a]), silent]));
    }
}
