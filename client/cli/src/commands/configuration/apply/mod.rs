//! `muster apply`
//!
//! No condition of a transaction can say "the keys without a lease are unchanged". So there are two ways to commit:
//!
//! - Normally, the conditions say that no key with the prefix was written since the read, and that the keys of the unchanged
//!   files still exist. That excludes every other writer.
//! - If those conditions are too many or too costly, or keep failing because of keys that do not matter, such as keys with
//!   a lease, the command takes [a lock](lock). That excludes other applies. It then checks the result, for other writers.

mod authors;
mod commit;
mod git;
pub(crate) mod lock;
mod source;

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use muster_client::api::kv::Value;
use muster_client::api::txn::{Condition, DEFAULT_MAX_OPERATIONS, Put, Relation};
use muster_client::api::watch::Event;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Entry, Error};
use serde_json::json;

use self::lock::PrefixLock;
use self::source::{Filter, Source};
use super::{PrefixContents, directory_prefix_parser};
use crate::batch::{self, KeyWrite};
use crate::commands::data::message::{self, MessageArg, Written};
use crate::connect::ConnectOptions;
use crate::diff::{self, Action};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// How often to try without the lock, which watchers of the prefix would see.
const ATTEMPTS_WITHOUT_LOCK: usize = 3;
const ATTEMPTS_WITH_LOCK: u32 = 6;
/// How long the holder of the lock gets for its commit, on top of its read. The wait doubles with each attempt, so that slow
/// applies do not keep taking the lock from each other.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The most conditions that every node takes by default, also in release 5.0.
const PORTABLE_MAX_CONDITIONS: usize = 128;

/// Make a prefix match a directory
///
/// Each file becomes one key, byte for byte; .git and untracked files that Git ignores are left out. The command lists
/// the changed keys, and writes them in one transaction, so readers see all of the change or none. It fails if another
/// client makes a conflicting change meanwhile; status 4 means that nothing was written. It never touches keys with a
/// lease or a TTL. If the file of such a key differs, it writes the other changes, and then fails.
///
/// It names the other users whose changes it overwrites. In a Git checkout, the commit's id and subject are the default
/// message, if a rule keeps versions under the prefix. A checkout needs a working `git` to tell which files are ignored,
/// unless you add --include-ignored.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster apply config/ shop/
  muster apply config/ shop/ --prune --check       is the prefix the same as the directory?
  muster apply . shop/ --exclude '.git*' --exclude '*.md'
  muster apply config/ shop/ --check --diff > review.txt")]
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

    #[command(flatten)]
    message: MessageArg,

    /// Write nothing. Exit with 4 if there is something to change, or with 1 if the change is too large for the cluster
    #[arg(long)]
    check: bool,

    /// Print the old and new values, which may be secrets. By default, only a terminal gets them
    #[arg(long)]
    diff: bool,
}

/// A key that differs from its file.
struct Change {
    key: Key,
    current: Option<Entry>,
    wanted: Option<Bytes>,
}

/// The changes that the user has seen, and what they were planned from.
struct Plan {
    source: Source,
    stored: PrefixContents,
    changes: Vec<Change>,
    /// How long the first read of the prefix took.
    read_time: Duration,
    message: String,
}

/// The result of a commit.
enum Commit {
    /// All keys to write have got a lease meanwhile.
    Unnecessary,
    Written {
        revision: u64,
        was_locked: bool,
    },
}

impl Apply {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = &connect.build_client()?;
        let mut source = Source::read(&self.directory, &self.filter, self.prune_empty)?;
        let given_message = self.message.check(client, &[Written::Prefix(&self.prefix)]).await?;
        let began = Instant::now();
        let stored = PrefixContents::fetch(client, &self.prefix).await?;
        let read_time = began.elapsed();
        source.leave_out_leased(&stored);
        source.print_omissions(&stored);
        self.check_kept_keys_fit(&source, &stored)?;
        let changes = self.plan(&source, &stored);
        let kept = if self.prune { 0 } else { source.prunable_keys(&stored).count() };
        let (overwritten, default_message) =
            tokio::join!(find_overwritten(client, &changes, &stored), self.default_message(client, &source, &changes));
        print_changes(&changes, &overwritten, kept, diff::shows_values(self.diff, format), format)
            // Don't take a closed pipe for success, because nothing has been written yet.
            .map_err(|error| Failure::new(Status::Failed, format!("failed to write to standard output: {error}")))?;
        if changes.is_empty() {
            return source.check_all_applied(Status::ConditionNotMet);
        }
        overwritten.iter().flatten().for_each(|change| output::print_to_stderr(&authors::describe(change, self.check)));
        if self.check {
            return Err(rehearse(client, &changes).await);
        }
        let message = default_message.unwrap_or_else(|| given_message.to_owned());
        let mut plan = Plan { source, stored, changes, read_time, message };
        let Commit::Written { revision, was_locked } = self.commit(client, &mut plan).await? else {
            return plan.source.check_all_applied(Status::ConditionNotMet);
        };
        let printed = self.print_undo(connect, client, &plan.stored, revision, format);
        if was_locked {
            self.verify(client, &mut plan.source, revision).await?;
        }
        printed?;
        plan.source.check_all_applied(Status::Failed)
    }

    /// Returns the message from Git, unless the user has given one or no rule would keep it. The apply does not depend on it.
    async fn default_message(&self, client: &Client, source: &Source, changes: &[Change]) -> Option<String> {
        if self.message.is_given() || self.check || changes.is_empty() {
            return None;
        }
        let describe = async {
            let rules = message::fetch_rules(client).await.map_err(io::Error::other)?;
            if rules.overlaps(&self.prefix) {
                return commit::describe(&self.directory, source);
            }
            if !rules.upgrade_pending && io::stderr().is_terminal() {
                let advice = Written::Prefix(&self.prefix).suggest_rule();
                output::print_to_stderr(&format!("The undo works only while the history lasts. {advice}"));
            }
            Ok(None)
        };
        let warn =
            |error: &io::Error| output::print_to_stderr(&format!("this change gets no message from Git: {error}"));
        describe.await.inspect_err(warn).ok()?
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

    /// Writes the changes in one transaction.
    async fn commit(&self, client: &Client, plan: &mut Plan) -> Result<Commit, Failure> {
        for _ in 0..ATTEMPTS_WITHOUT_LOCK {
            let Some(conditions) = self.conditions_without_lock(plan) else { break };
            match plan.send(client, conditions).await {
                Ok(Some(revision)) => return Ok(Commit::Written { revision, was_locked: false }),
                Ok(None) => self.refresh(client, plan).await?,
                Err(error) if batch::exceeds_limit(&error) => {
                    // Take no lock for a change that is too large in any case.
                    let rehearsal = batch::rehearse_transaction(client, to_writes(&plan.changes)).await;
                    rehearsal.map_err(batch::transaction_failure)?;
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            if plan.changes.is_empty() {
                return Ok(Commit::Unnecessary);
            }
        }
        for attempt in 0..ATTEMPTS_WITH_LOCK {
            let timeout = (LOCK_TIMEOUT + plan.read_time) * (1 << attempt);
            let lock = PrefixLock::acquire(client, &self.prefix, timeout).await?;
            let commit = self.commit_with_lock(client, plan, &lock).await;
            lock.release(client).await;
            if let Some(commit) = commit? {
                return Ok(commit);
            }
        }
        Err(conflict())
    }

    /// Returns the conditions that guard the whole prefix, or `None` if there are none that could work.
    fn conditions_without_lock(&self, plan: &Plan) -> Option<Vec<Condition>> {
        let (prefix, modify_revision) = (Some(self.prefix.clone()), Some(plan.stored.revision + 1));
        let mut conditions = vec![Condition { prefix, modify_revision, is: Relation::Less, ..Condition::default() }];
        // The condition on the prefix misses only deletes. Deleting a key that this transaction writes leaves no mix, so
        // those keys are guarded only as far as that cannot exceed the node's limit.
        conditions.extend(plan.unchanged_file_conditions());
        let room = plan.changes.len().max(PORTABLE_MAX_CONDITIONS).saturating_sub(conditions.len());
        let existing = plan.changes.iter().filter(|change| change.current.is_some());
        conditions.extend(existing.take(room).map(Change::condition));
        (!plan.stored.is_locked).then_some(conditions)
    }

    /// Returns `None` if a condition has failed, as when another apply has taken the lock.
    async fn commit_with_lock(
        &self,
        client: &Client,
        plan: &mut Plan,
        lock: &PrefixLock,
    ) -> Result<Option<Commit>, Failure> {
        self.refresh(client, plan).await?;
        if plan.changes.is_empty() {
            return Ok(Some(Commit::Unnecessary));
        }
        // Only the first condition is needed against other applies. The others stop other writers, as far as they fit.
        let mut conditions = vec![lock.condition()];
        conditions.extend(plan.changes.iter().map(Change::condition));
        conditions.extend(plan.unchanged_file_conditions());
        let changes = plan.changes.len();
        conditions.truncate(DEFAULT_MAX_OPERATIONS.max(changes + 1));
        loop {
            match plan.send(client, conditions.clone()).await {
                Ok(revision) => return Ok(revision.map(|revision| Commit::Written { revision, was_locked: true })),
                Err(error) if batch::exceeds_limit(&error) && conditions.len() > 1 => {
                    // Give up the unchanged files, then one key for a node's limit on conditions, then all keys for its limit on bytes.
                    let fewer = [changes + 1, changes].into_iter().find(|count| *count < conditions.len());
                    conditions.truncate(fewer.unwrap_or(1));
                }
                Err(error) => return Err(batch::transaction_failure(error)),
            }
        }
    }

    /// Reads the prefix again. Fails unless the changes that the user has seen are still right.
    async fn refresh(&self, client: &Client, plan: &mut Plan) -> Result<(), Failure> {
        let Plan { source, stored, changes, .. } = plan;
        *stored = PrefixContents::fetch(client, &self.prefix).await?;
        source.leave_out_leased(stored);
        changes.retain(|change| {
            let name = &change.key.as_bytes()[self.prefix.as_bytes().len()..];
            stored.entries.get(name).is_none_or(|entry| entry.lease.is_none())
        });
        if !self.plan(source, stored).iter().map(Change::condition).eq(changes.iter().map(Change::condition)) {
            return Err(conflict());
        }
        self.check_kept_keys_fit(source, stored)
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

    fn print_undo(
        &self,
        connect: &ConnectOptions,
        client: &Client,
        stored: &PrefixContents,
        revision: u64,
        format: Format,
    ) -> io::Result<()> {
        let prefix = output::shell_quote(&self.prefix);
        let mut flags = format!("--change {revision} {}", connect.to_shell_flags());
        if let Some(id) = client.cluster_id() {
            flags += &format!(" --cluster-id {id}");
        }
        // A bare argument must be neither a flag nor a key.
        let undo = if self.prefix.as_bytes().starts_with(b"-") || stored.entries.contains_key(&b""[..]) {
            format!("muster revert --prefix={prefix} {flags}")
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

impl Plan {
    /// Sends the changes, and returns their revision, or `None` if a condition does not hold.
    async fn send(&self, client: &Client, conditions: Vec<Condition>) -> Result<Option<u64>, Error> {
        let response =
            batch::build_transaction(client, &to_writes(&self.changes), conditions).message(&self.message).await?;
        Ok(response.succeeded.then_some(response.revision))
    }

    fn unchanged_file_conditions(&self) -> impl Iterator<Item = Condition> {
        let unchanged = self.stored.entries.iter().filter(|(name, it)| self.source.files.get(*name) == Some(&it.value));
        unchanged.map(|(_, it)| Condition::modify_revision(&it.key, it.modify_revision))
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

/// Returns the result of `--check`, for a prefix that differs.
async fn rehearse(client: &Client, changes: &[Change]) -> Failure {
    let differs = output::format_count(changes.len(), "key differs", "keys differ");
    match batch::rehearse_transaction(client, to_writes(changes)).await {
        Ok(()) => Failure::new(Status::ConditionNotMet, differs),
        Err(error) if batch::exceeds_limit(&error) => {
            batch::rehearsal_failure(batch::transaction_failure(error)).with_context(&differs)
        }
        // A user who may only read can still look for drift.
        Err(error) if error.code() == Some(ErrorCode::Forbidden) => {
            Failure::new(Status::ConditionNotMet, format!("{differs}; this user may not apply the change: {error}"))
        }
        Err(error) => Failure::new(Status::ConditionNotMet, format!("{differs}; the real run may fail: {error}")),
    }
}

fn to_writes(changes: &[Change]) -> Vec<KeyWrite> {
    changes.iter().map(Change::to_write).collect()
}

fn conflict() -> Failure {
    Failure::new(Status::ConditionNotMet, "another client has changed the prefix meanwhile; nothing was changed")
}

/// Returns the change by another user that each of `changes` overwrites. Git is the source of truth, so nothing here
/// stops the apply.
async fn find_overwritten(client: &Client, changes: &[Change], stored: &PrefixContents) -> Vec<Option<Event>> {
    if changes.is_empty() {
        return Vec::new();
    }
    let found =
        authors::find_changes_by_others(client, changes.iter().map(|change| &change.key), stored.revision).await;
    let warn = |error: &Error| output::print_to_stderr(&format!("cannot tell whose changes this overwrites: {error}"));
    found.inspect_err(warn).unwrap_or_default()
}

/// `kept` is the number of keys that only `--prune` would delete.
fn print_changes(
    changes: &[Change],
    overwritten: &[Option<Event>],
    kept: usize,
    shows_values: bool,
    format: Format,
) -> io::Result<()> {
    for (index, change) in changes.iter().enumerate() {
        let (verb, key) = (change.action().verb(), output::escape_bytes(change.key.as_bytes()));
        let (old, new) = (change.current.as_ref().map(|current| &current.value), change.wanted.as_ref());
        let mut object = json!({ "key": change.key, "action": verb });
        if let Some(Some(it)) = overwritten.get(index) {
            object["overwrites"] =
                json!({ "author": it.author, "revision": it.revision(), "time": it.time, "message": it.message });
        }
        match format {
            Format::Json if shows_values => diff::print_json_with_values(object, old, new)?,
            Format::Json => output::print_json(&object)?,
            Format::Plain => output::print_tab_separated([verb.to_owned(), key])?,
            Format::Table => diff::print_heading(&format!("{verb} {key}"))?,
        }
        if shows_values && format != Format::Json {
            diff::print_diff(old.map_or(&[], |old| old), new.map_or(&[], |new| new))?;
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
