//! `muster apply`
//!
//! No condition of a transaction can say "the keys without a lease are unchanged". So the transaction gets the strongest
//! conditions that work, and the command then checks that the prefix matched the directory at the new revision.

mod git;
mod source;

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use muster_client::api::Key;
use muster_client::api::kv::Value;
use muster_client::api::txn::{Condition, Put, Relation};
use muster_client::{Client, Entry};
use serde_json::json;

use self::source::{Filter, Source};
use super::{PrefixContents, directory_prefix_parser};
use crate::batch::{self, KeyWrite};
use crate::commands::data::revert::Action;
use crate::connect::ConnectOptions;
use crate::diff;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// The guards of successive attempts. A weaker guard follows if the cluster refuses the conditions as too many or too
/// costly, or if they keep failing because of keys that do not matter, such as keys with a lease.
const GUARDS: [Guard; 5] = [Guard::Prefix, Guard::Prefix, Guard::Prefix, Guard::Files, Guard::Changes];

/// Make a prefix match a directory
///
/// Each file becomes one key, byte for byte; .git and untracked files that Git ignores are left out. The command shows a
/// diff, and writes the changed keys in one transaction, so readers see all of the change or none. It fails if another
/// client makes a conflicting change meanwhile; status 4 means that nothing was written. It never touches keys with a
/// lease or a TTL, and leaves out their files.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster apply config/ shop/
  muster apply config/ shop/ --prune --check       is the prefix the same as the directory?
  muster apply . shop/ --exclude '.git*' --exclude '*.md'
  muster apply secrets/ vault/ -o plain            name the keys, but do not show their values")]
pub(crate) struct Apply {
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// The prefix of the keys. It must end with a slash
    #[arg(value_parser = directory_prefix_parser())]
    prefix: Key,

    /// Delete the keys that have no file
    #[arg(long)]
    prune: bool,

    /// Also prune under empty directories, which are otherwise taken for submodules that were not checked out
    #[arg(long, requires = "prune")]
    prune_empty: bool,

    #[command(flatten)]
    filter: Filter,

    /// Write nothing, and exit with 4 if there is something to change
    #[arg(long)]
    check: bool,
}

/// A key that differs from its file.
struct Change {
    key: Key,
    current: Option<Entry>,
    wanted: Option<Bytes>,
}

/// What must be unchanged for the transaction to succeed. Each guard includes the ones before it.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Guard {
    /// The keys that the transaction writes.
    Changes,
    /// The keys of the other files, as many as fit.
    Files,
    /// All keys with the prefix. That condition alone would miss a delete.
    Prefix,
}

impl Apply {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = &connect.build_client()?;
        let mut source = Source::read(&self.directory, &self.filter, self.prune_empty)?;
        let stored = PrefixContents::fetch(client, &self.prefix).await?;
        source.leave_out_leased(&stored);
        source.print_omissions(&stored);
        self.check_kept_keys_fit(&source, &stored)?;
        let changes = self.plan(&source, &stored);
        let kept = if self.prune { 0 } else { source.prunable_keys(&stored).count() };
        print_changes(&changes, kept, format)
            // Don't take a closed pipe for success, because nothing has been written yet.
            .map_err(|error| Failure::new(Status::Failed, format!("failed to write to standard output: {error}")))?;
        match (changes.len(), self.check) {
            (0, _) => Ok(()),
            (count, true) => {
                Err(Failure::new(Status::ConditionNotMet, output::format_count(count, "key differs", "keys differ")))
            }
            (_, false) => {
                let Some(revision) = self.commit(client, &mut source, stored, changes).await? else { return Ok(()) };
                let printed = self.print_undo(connect, client, revision, format);
                self.verify(client, &mut source, revision).await?;
                Ok(printed?)
            }
        }
    }

    /// Returns the changes to make, in the order of the keys.
    fn plan(&self, source: &Source, stored: &PrefixContents) -> Vec<Change> {
        let mut changes = Vec::new();
        for (name, content) in &source.files {
            let key = Key::from([self.prefix.as_bytes(), name].concat());
            match stored.entries.get(name) {
                Some(current) if current.value == content => {}
                current => changes.push(Change { key, current: current.cloned(), wanted: Some(content.clone()) }),
            }
        }
        if self.prune {
            let delete = |entry: &Entry| Change { key: entry.key.clone(), current: Some(entry.clone()), wanted: None };
            changes.extend(source.prunable_keys(stored).map(delete));
        }
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        changes
    }

    /// Writes the changes in one transaction, and returns its revision. Returns `None` if all their keys have got
    /// a lease meanwhile.
    async fn commit(
        &self,
        client: &Client,
        source: &mut Source,
        mut stored: PrefixContents,
        mut changes: Vec<Change>,
    ) -> Result<Option<u64>, Failure> {
        let mut refused = None;
        for guard in GUARDS {
            if refused == Some(guard) {
                continue;
            }
            let writes: Vec<KeyWrite> = changes.iter().map(Change::to_write).collect();
            let conditions = self.conditions(guard, source, &stored, &changes);
            match batch::send_as_transaction(client, &writes, conditions).await {
                Ok(response) if response.succeeded => return Ok(Some(response.revision)),
                Ok(_) => {
                    // Try again only if the diff that the user has seen is still right.
                    stored = PrefixContents::fetch(client, &self.prefix).await?;
                    source.leave_out_leased(&stored);
                    changes.retain(|change| {
                        let name = &change.key.as_bytes()[self.prefix.as_bytes().len()..];
                        stored.entries.get(name).is_none_or(|entry| entry.lease.is_none())
                    });
                    let planned = self.plan(source, &stored);
                    if !planned.iter().map(Change::condition).eq(changes.iter().map(Change::condition)) {
                        break;
                    }
                    if changes.is_empty() {
                        return Ok(None);
                    }
                }
                Err(error) if guard > Guard::Changes && batch::exceeds_limit(&error) => refused = Some(guard),
                Err(error) => return Err(batch::transaction_failure(error)),
            }
        }
        Err(Failure::new(
            Status::ConditionNotMet,
            "another client has changed the prefix meanwhile; nothing was changed",
        ))
    }

    /// Returns as many conditions of `guard` as fit into the transaction, beginning with the most important.
    fn conditions(&self, guard: Guard, source: &Source, stored: &PrefixContents, changes: &[Change]) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if guard >= Guard::Prefix {
            let (prefix, modify_revision) = (Some(self.prefix.clone()), Some(stored.revision + 1));
            conditions.push(Condition { prefix, modify_revision, is: Relation::Less, ..Condition::default() });
        }
        // The condition on the prefix already keeps absent keys absent.
        let guarded = changes.iter().filter(|change| guard < Guard::Prefix || change.current.is_some());
        conditions.extend(guarded.map(Change::condition));
        if guard >= Guard::Files {
            let unchanged = stored.entries.iter().filter(|(name, entry)| source.files.get(*name) == Some(&entry.value));
            conditions.extend(unchanged.map(|(_, it)| Condition::modify_revision(&it.key, it.modify_revision)));
        }
        conditions.truncate(changes.len().max(batch::MAX_WRITES));
        conditions
    }

    /// Fails unless the prefix matched the directory at `revision`.
    async fn verify(&self, client: &Client, source: &mut Source, revision: u64) -> Result<(), Failure> {
        let problem = match PrefixContents::collect(&self.prefix, client.list(&self.prefix).revision(revision)).await {
            Ok(stored) => {
                source.leave_out_leased(&stored);
                if self.plan(source, &stored).is_empty() {
                    return Ok(());
                }
                "another client has changed the prefix meanwhile, so it does not match the directory".to_owned()
            }
            Err(error) => format!("the result could not be checked: {error}"),
        };
        Err(Failure::new(Status::Failed, format!("the change was written, but {problem}; run the command again")))
    }

    fn print_undo(&self, connect: &ConnectOptions, client: &Client, revision: u64, format: Format) -> io::Result<()> {
        let prefix = output::shell_quote(&String::from_utf8_lossy(self.prefix.as_bytes()));
        let mut flags = format!("--change {revision} {}", connect.to_shell_flags());
        if let Some(id) = client.cluster_id() {
            flags += &format!(" --cluster-id {id}");
        }
        // Where possible, the flags come last, so that the user can append `--yes`.
        let undo = if self.prefix.as_bytes().starts_with(b"-") {
            format!("muster revert {flags} -- {prefix}")
        } else {
            format!("muster revert {prefix} {flags}")
        };
        match format {
            Format::Json => output::print_json(&json!({ "revision": revision, "undo": undo })),
            Format::Table | Format::Plain => {
                output::print_line(&format!("applied at revision {revision}; to undo it: {undo}"))
            }
        }
    }

    /// Fails if a file has become a directory, or the reverse, while its old keys stay. No directory could hold both, so
    /// `render` would refuse the prefix.
    fn check_kept_keys_fit(&self, source: &Source, stored: &PrefixContents) -> Result<(), Failure> {
        let files = &source.files;
        for (name, entry) in &stored.entries {
            let is_prunable = source.may_prune(name);
            if entry.lease.is_some() || name.ends_with(b"/") || self.prune && is_prunable {
                continue;
            }
            let directory = [name, &b"/"[..]].concat();
            let is_directory_now =
                files.range(directory.clone()..).next().is_some_and(|(file, _)| file.starts_with(&directory));
            if is_directory_now || (0..name.len()).any(|end| name[end] == b'/' && files.contains_key(&name[..end])) {
                let advice = if is_prunable { "add --prune to delete" } else { "first delete" };
                let message = format!("a file has become a directory, or the reverse; {advice} {:?}", entry.key);
                return Err(Failure::new(Status::Failed, message));
            }
        }
        Ok(())
    }
}

impl Change {
    fn action(&self) -> Action {
        Action::between(self.current.is_some(), self.wanted.is_some())
    }

    fn condition(&self) -> Condition {
        match &self.current {
            Some(current) => Condition::modify_revision(&self.key, current.modify_revision),
            None => Condition::absent(&self.key),
        }
    }

    fn to_write(&self) -> KeyWrite {
        let put = self.wanted.clone().map(|value| Put {
            key: self.key.clone(),
            value: Some(Value(value)),
            content_type: self.current.as_ref().and_then(|current| current.content_type.clone()),
            ..Put::default()
        });
        KeyWrite { key: self.key.clone(), condition: None, put }
    }
}

/// `kept` is the number of keys that only `--prune` would delete.
fn print_changes(changes: &[Change], kept: usize, format: Format) -> io::Result<()> {
    for change in changes {
        let (verb, key) = (change.action().verb(), output::escape_bytes(change.key.as_bytes()));
        match format {
            Format::Json => output::print_json(&json!({ "key": change.key, "action": verb }))?,
            Format::Plain => output::print_tab_separated([verb.to_owned(), key])?,
            Format::Table => {
                diff::print_heading(&format!("{verb} {key}"))?;
                let current = change.current.as_ref().map_or(&[][..], |current| &current.value);
                diff::print_diff(current, change.wanted.as_deref().unwrap_or_default())?;
            }
        }
    }
    let [create, change, delete] = [Action::Create, Action::Change, Action::Delete]
        .map(|action| changes.iter().filter(|change| change.action() == action).count());
    let mut summary = format!("{create} to create, {change} to change, {delete} to delete");
    if kept > 0 {
        summary += &format!("; --prune would delete {} without a file", output::format_count(kept, "key", "keys"));
    }
    match format {
        Format::Json => {
            output::print_json(&json!({ "create": create, "change": change, "delete": delete, "kept": kept }))
        }
        Format::Table | Format::Plain => output::print_line(&summary),
    }
}
