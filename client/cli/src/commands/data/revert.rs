//! `muster revert`
//!
//! The command lists the keys at the target revision and at the current revision, and compares the two listings. It
//! keeps only one page of each listing in memory, so it runs the comparison twice: once to print a preview, and once to
//! write the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::str::FromStr;
use std::time::Instant;

use clap::{ArgGroup, Args};
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::kv::{MAX_PAGE, RETENTION_PAUSE, Value};
use muster_client::api::lease::{LeaseId, lock_of};
use muster_client::api::time::{Time, TimeError};
use muster_client::api::txn::{Condition, Operation, Put};
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Entry, Error, List};
use muster_common::progress::Progress;
use serde_json::json;
use uuid::Uuid;

use crate::all_keys;
use crate::batch::{self, Batch, KeyWrite, SkipReason};
use crate::commands::backups::export::MAX_CONCURRENT;
use crate::commands::configuration::apply;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// How many keys the preview lists before it asks for confirmation.
const SHOWN_KEYS: usize = 20;

/// Revert a key, or the keys with a prefix, to an earlier state
///
/// Shows a preview, asks for confirmation, and writes the old state as new revisions. It skips a key that has changed
/// since the preview, whose lease has ended, or that belongs to a lock. If it skips any keys, it lists them and exits
/// with 4. With --change, it reverts all keys of that revision or none.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("keys").required(true))]
#[command(after_help = "Examples:
  muster revert config/ --to 10m
  muster revert --key config/mode --to 10m
  muster revert config/ --to 2026-12-29T09:30:00Z --dry-run
  muster revert config/ --to 4711 --only-missing --yes
  muster revert config/ --change 4712")]
pub(crate) struct Revert {
    /// A key of /kv, or a prefix. If it is both a key and the beginning of other keys, use --key or --prefix
    #[arg(value_name = "KEY_OR_PREFIX", value_parser = crate::key_parser(), group = "keys")]
    key_or_prefix: Option<Key>,

    /// Revert only this key
    #[arg(long, value_parser = crate::key_parser(), group = "keys")]
    key: Option<Key>,

    /// Revert the keys that start with this prefix, except for locks
    #[arg(long, value_parser = crate::key_parser(), group = "keys")]
    prefix: Option<Key>,

    /// Confirm that you want to revert every key. Required with an empty prefix
    #[arg(long)]
    all: bool,

    /// An age such as 10m, a time such as 2026-12-29T09:30:00Z, or a revision
    #[arg(long, value_name = "WHEN", required_unless_present = "change")]
    to: Option<RevertTarget>,

    /// Undo only this revision, in one transaction. If one of its keys has changed since, write nothing and exit with 4
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["to", "only_missing"])]
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    change: Option<u64>,

    /// Fail unless the cluster has this id. A revision means something else in another cluster
    #[arg(long, value_name = "ID")]
    cluster_id: Option<Uuid>,

    /// Only bring back keys that are missing now. Never change or delete a key
    #[arg(long)]
    only_missing: bool,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,

    /// List all planned changes without applying them, and fail if the revert would be refused or skip keys
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

/// The keys to revert.
enum Selection {
    Key(Key),
    Prefix(Key),
}

impl Selection {
    /// Keeps the old revisions from being compacted. One key is read at once, and its user may lack the permission for a prefix.
    async fn pause_retention(&self, client: &Client) -> Result<(), Error> {
        match self {
            Self::Key(_) => Ok(()),
            Self::Prefix(prefix) => client.admin().pause_retention(prefix).await,
        }
    }

    /// Fails if the user may not write these keys.
    async fn check_permission(&self, client: &Client) -> Result<(), Error> {
        let delete = match self {
            Self::Key(key) => Operation::delete(key),
            Self::Prefix(prefix) => {
                Operation::DeletePrefix { prefix: prefix.clone(), all: prefix.as_bytes().is_empty() }
            }
        };
        batch::rehearse_operation(client, delete).await
    }
}

#[derive(Debug, Clone, Copy)]
enum RevertTarget {
    Revision(u64),
    Time(Time),
}

impl FromStr for RevertTarget {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        text.parse().map(Self::Revision).or_else(|_| text.parse().map(Self::Time))
    }
}

impl Revert {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let selection = self.selection()?;
        // Resolve both revisions up front, so that the preview and the writes see the same differences.
        let target = match self.to {
            Some(RevertTarget::Revision(revision)) => revision,
            Some(RevertTarget::Time(time)) => client.revision_at(Some(time)).await?,
            None => self.change.map_or(0, |change| change - 1),
        };
        let current = client.revision_at(None).await?;
        if let Some(expected) = self.cluster_id.filter(|id| Some(*id) != client.cluster_id()) {
            let message = format!("this is not cluster {expected}, or it has been restored since; nothing was changed");
            return Err(Failure::new(Status::Failed, message));
        }
        let differences =
            Differences::new(client, &selection, target, self.change.unwrap_or(current), self.only_missing).await?;
        self.check_unambiguous(client, differences.clone(), target).await?;
        if self.change.is_some() {
            return self.undo_change(client, differences, format).await;
        }
        if differences.old.next.is_none() && differences.current.next.is_none() {
            output::print_to_stderr(
                "No such keys found in /kv, now or at the target revision. For ring keys, use a backup.",
            );
        }

        // Keep the target revision from being compacted while the user reads the preview.
        if !self.dry_run {
            selection.pause_retention(client).await?;
        }
        let heading = format!("from revision {current} back to revision {target}:");
        print_line_or_json(format, &heading, json!({ "from": current, "to": target }))?;
        let preview = self.print_preview(client, differences.clone(), format).await?;
        let (total, skip, leased) = (preview.total(), preview.count_of(Action::Skip), preview.leased);
        if self.dry_run {
            selection.check_permission(client).await.map_err(|error| batch::rehearsal_failure(error.into()))?;
            let skipped = format!("{} would be skipped", output::format_count(skip, "key", "keys"));
            return if skip == 0 { Ok(()) } else { Err(Failure::new(Status::ConditionNotMet, skipped)) };
        }
        // If every key has to be skipped, there is nothing to write, so stop here. But continue if the preview was too
        // short to list all skipped keys, because `write_reverted_keys` prints each of them.
        if skip == total && skip <= SHOWN_KEYS {
            return fail_if_skipped(skip);
        }
        if !self.yes && skip < total {
            ask_for_confirmation()?;
        }

        // Each write is conditional on the key being unchanged since the preview.
        let skipped = write_reverted_keys(client, &selection, differences, total, format).await;
        let skipped = skipped.map_err(|failure| {
            failure.with_context(&format!("the revert is incomplete: repeat it with --to {target}"))
        })?;
        let reverted = total - skipped;
        let mut done =
            format!("reverted {}; --to {current} undoes that", output::format_count(reverted, "key", "keys"));
        if leased > 0 {
            done += ", except for keys whose TTL or lease has ended";
        }
        print_line_or_json(format, &done, json!({ "reverted": reverted, "skipped": skipped }))?;
        fail_if_skipped(skipped)
    }

    fn selection(&self) -> Result<Selection, Failure> {
        let prefix = self.prefix.as_ref().or(self.key_or_prefix.as_ref());
        all_keys::check_confirmed(prefix.is_some_and(|prefix| prefix.as_bytes().is_empty()), self.all, "revert")?;
        Ok(match prefix {
            Some(prefix) => Selection::Prefix(prefix.clone()),
            None => Selection::Key(self.key.clone().unwrap_or_default()),
        })
    }

    /// Fails if the bare argument is both a key and the beginning of other keys. A revert of `dark` must not delete `dark-mode`.
    async fn check_unambiguous(&self, client: &Client, mut listings: Differences, target: u64) -> Result<(), Failure> {
        let Some(key) = self.key_or_prefix.as_ref().filter(|key| !key.as_bytes().is_empty()) else { return Ok(()) };
        // A key sorts before all others that begin with it.
        let (old, current) = (listings.old.next_if_key(key).await?, listings.current.next_if_key(key).await?);
        let Some(other) = listings.old.next.or(listings.current.next) else { return Ok(()) };
        let mut is_key = old.is_some() || current.is_some();
        if !is_key && self.to.is_some() {
            // Someone who wants a deleted key back may choose a time before its creation.
            is_key = match client.history(key, None).await {
                Ok(history) => history.events.first().is_some_and(|event| event.revision() > target),
                Err(error) if matches!(error, Error::Invalid(_)) || error.code() == Some(ErrorCode::NotFound) => false,
                Err(error) => return Err(error.into()),
            };
        }
        if !is_key {
            return Ok(());
        }
        let message = format!(
            "{key:?} is both a key and the beginning of other keys, such as {:?}; nothing was changed\n\
             Put --key before it to revert only that key, or --prefix to revert all of them.",
            other.key
        );
        Err(Failure::new(Status::Usage, message))
    }

    /// Reverts the differences that one revision has made, in one transaction.
    async fn undo_change(&self, client: &Client, mut differences: Differences, format: Format) -> Result<(), Failure> {
        let refuse = |status, why| Err(Failure::new(status, format!("{why}; nothing was changed")));
        let preview = self.print_preview(client, differences.clone(), format).await?;
        if preview.total() == 0 {
            return refuse(Status::NotFound, "that revision changed none of these keys");
        }
        if preview.count_of(Action::Skip) > 0 {
            return refuse(Status::ConditionNotMet, "some keys of that revision cannot be reverted");
        }
        let mut writes = Vec::new();
        while let Some(difference) = differences.next().await? {
            writes.push(difference.into_write());
        }
        let written_again = "one of these keys has been written again since that revision";
        if !self.yes {
            // Find out now what the transaction would refuse, and not after the confirmation.
            batch::rehearse_transaction(client, writes.clone()).await.map_err(batch::transaction_failure)?;
            let conditions = writes.iter().filter_map(|write| write.condition.clone()).collect();
            if !batch::send_as_transaction(client, &[], conditions).await?.succeeded {
                return refuse(Status::ConditionNotMet, written_again);
            }
            if self.dry_run {
                return Ok(());
            }
            ask_for_confirmation()?;
        }
        let response =
            batch::send_as_transaction(client, &writes, Vec::new()).await.map_err(batch::transaction_failure)?;
        if !response.succeeded {
            return refuse(Status::ConditionNotMet, written_again);
        }
        let (reverted, revision) = (writes.len(), response.revision);
        let done =
            format!("reverted {}; --change {revision} undoes that", output::format_count(reverted, "key", "keys"));
        print_line_or_json(format, &done, json!({ "reverted": reverted, "skipped": 0, "revision": revision }))
    }

    /// Prints the preview. Deletes and overwrites come first, so that a long list of harmless creates cannot hide them.
    async fn print_preview(
        &self,
        client: &Client,
        differences: Differences,
        format: Format,
    ) -> Result<Preview, Failure> {
        let mut preview = Preview::default();
        let mut first_steps = Vec::new();
        for_each_revert_step(client, differences.clone(), |step| {
            if preview.record_step(&step) <= SHOWN_KEYS {
                first_steps.push(step);
            }
            Ok(())
        })
        .await?;

        if self.dry_run && preview.total() > SHOWN_KEYS {
            // The steps might not all fit in memory, so list each action in a separate pass.
            for action in Action::ALL.into_iter().filter(|action| preview.count_of(*action) > 0) {
                let show = |step: RevertStep| if step.action == action { step.print(format) } else { Ok(()) };
                for_each_revert_step(client, differences.clone(), show).await?;
            }
        } else {
            first_steps.sort_by_key(|step| step.action as usize);
            first_steps.iter().take(SHOWN_KEYS).try_for_each(|step| step.print(format))?;
        }

        let [delete, change, skip, create] = preview.counts;
        let leased = preview.leased;
        let mut line = format!("{create} to create, {change} to change, {delete} to delete");
        if skip > 0 {
            line += &format!(", {skip} to skip");
        }
        if preview.total() > SHOWN_KEYS && !self.dry_run {
            line += "; --dry-run lists them all";
        }
        if delete + change > 0 && create > 0 && self.change.is_none() {
            line += "\nWith --only-missing, the revert only creates keys, and keeps all newer writes.";
        }
        if leased > 0 {
            let keys = output::format_count(leased, "key has", "keys have");
            line += &format!(
                "\n{keys} a TTL or a lease now. Reverting a key removes its TTL, and another revert cannot restore it."
            );
        }
        let counts = json!({ "create": create, "change": change, "delete": delete, "skip": skip, "leased": leased });
        print_line_or_json(format, &line, counts)?;
        Ok(preview)
    }
}

/// Writes the old state in batches, and returns the number of keys that were skipped.
async fn write_reverted_keys(
    client: &Client,
    selection: &Selection,
    mut differences: Differences,
    total: usize,
    format: Format,
) -> Result<usize, Failure> {
    let mut progress = Progress::for_keys("reverting", Some(total as u64));
    let mut next_pause = Instant::now();
    let mut batch = Batch::default();
    let mut skipped = 0;
    loop {
        if Instant::now() >= next_pause {
            selection.pause_retention(client).await?;
            next_pause = Instant::now() + RETENTION_PAUSE / 10;
        }
        let mut left_alone = Vec::new();
        while !batch.is_full()
            && let Some(difference) = differences.next().await?
        {
            if difference.is_lock() {
                left_alone.push((difference.key, SkipReason::Lock))
            } else {
                batch.push(difference.into_write())
            }
            progress.advance(1);
        }
        let is_last = !batch.is_full();
        left_alone.extend(batch.send(client).await?);
        for (key, why) in left_alone {
            progress.erase_line();
            let line = format!("skipped {}: {}", output::escape_bytes(key.as_bytes()), why.reason());
            print_line_or_json(format, &line, json!({ "key": key, "reason": why.reason() }))?;
            skipped += 1;
        }
        if is_last {
            return Ok(skipped);
        }
    }
}

/// The counts of affected keys that the preview shows.
#[derive(Default)]
struct Preview {
    /// The number of keys for each [`Action`], indexed by its discriminant.
    counts: [usize; 4],
    /// The number of keys to revert that currently have a TTL or a lease.
    leased: usize,
}

impl Preview {
    /// Adds `step` to the counts, and returns the number of steps with the same action so far.
    fn record_step(&mut self, step: &RevertStep) -> usize {
        self.leased += usize::from(step.is_leased_now && step.action != Action::Skip);
        self.counts[step.action as usize] += 1;
        self.count_of(step.action)
    }

    fn count_of(&self, action: Action) -> usize {
        self.counts[action as usize]
    }

    fn total(&self) -> usize {
        self.counts.iter().sum()
    }
}

fn fail_if_skipped(skipped: usize) -> Result<(), Failure> {
    match skipped {
        0 => Ok(()),
        _ => Err(Failure::new(
            Status::ConditionNotMet,
            output::format_count(skipped, "key was skipped", "keys were skipped"),
        )),
    }
}

/// Prints `line`, or `json` in JSON format. Unlike in other commands, a closed standard output is a failure, because it
/// aborts the revert.
fn print_line_or_json(format: Format, line: &str, json: serde_json::Value) -> Result<(), Failure> {
    let said = if format == Format::Json { output::print_json(&json) } else { output::print_line(line) };
    said.map_err(|error| Failure::new(Status::Failed, format!("failed to write to standard output: {}", error.kind())))
}

fn ask_for_confirmation() -> Result<(), Failure> {
    output::print_to_stderr("Revert these keys? Type yes or no.");
    let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    let hint = if io::stdin().is_terminal() { "" } else { "; without a terminal, add --yes" };
    Err(Failure::new(Status::Failed, format!("no key was changed{hint}")))
}

/// What a revert or an apply does to a key. The variants are in the order in which the preview lists them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Delete,
    Change,
    Skip,
    Create,
}

impl Action {
    const ALL: [Self; 4] = [Self::Delete, Self::Change, Self::Skip, Self::Create];

    /// Returns the action for a key that differs from what is wanted.
    pub(crate) fn between(exists: bool, should_exist: bool) -> Self {
        match (exists, should_exist) {
            (false, true) => Self::Create,
            (true, true) => Self::Change,
            (_, false) => Self::Delete,
        }
    }

    pub(crate) fn verb(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Change => "change",
            Self::Skip => "skip",
            Self::Create => "create",
        }
    }
}

/// The planned action for one key.
struct RevertStep {
    key: Key,
    action: Action,
    skipped: Option<SkipReason>,
    old_lease: Option<LeaseId>,
    is_leased_now: bool,
}

impl RevertStep {
    fn mark_skipped(&mut self, why: SkipReason) {
        self.action = Action::Skip;
        self.skipped.get_or_insert(why);
    }

    fn print(&self, format: Format) -> Result<(), Failure> {
        let mut line = format!("  {} {}", self.action.verb(), output::escape_bytes(self.key.as_bytes()));
        let mut json = json!({ "key": self.key, "action": self.action.verb() });
        if let Some(why) = self.skipped {
            line += &format!(": {}", why.reason());
            json["reason"] = why.reason().into();
        }
        print_line_or_json(format, &line, json)
    }
}

/// Calls `visit` with the planned step for each differing key, in key order.
async fn for_each_revert_step(
    client: &Client,
    mut differences: Differences,
    mut visit: impl FnMut(RevertStep) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut progress = Progress::for_keys("comparing", None);
    while let Some(steps) = plan_next_revert_steps(client, &mut differences).await? {
        progress.advance(steps.len());
        progress.erase_line();
        steps.into_iter().try_for_each(&mut visit)?;
    }
    Ok(())
}

/// Plans the steps for the next page of differences. Returns `None` after the last page.
async fn plan_next_revert_steps(
    client: &Client,
    differences: &mut Differences,
) -> Result<Option<Vec<RevertStep>>, Error> {
    let mut steps = Vec::new();
    while steps.len() < MAX_PAGE
        && let Some(difference) = differences.next().await?
    {
        let is_lock = difference.is_lock();
        let Difference { key, old, current } = difference;
        let action = Action::between(current.is_some(), old.is_some());
        let old_lease = old.and_then(|old| old.lease);
        let is_leased_now = current.is_some_and(|current| current.lease.is_some());
        let mut step = RevertStep { key, action, skipped: None, old_lease, is_leased_now };
        if is_lock {
            step.mark_skipped(SkipReason::Lock);
        }
        steps.push(step);
    }
    let unusable = find_unusable_leases(client, steps.iter().filter_map(|step| step.old_lease).collect()).await?;
    for step in &mut steps {
        if let Some(why) = step.old_lease.and_then(|lease| unusable.get(&lease)) {
            step.mark_skipped(*why);
        }
    }
    if steps.is_empty() { Ok(None) } else { Ok(Some(steps)) }
}

/// Returns the leases to which the revert cannot attach keys, each with the reason.
async fn find_unusable_leases(
    client: &Client,
    leases: BTreeSet<LeaseId>,
) -> Result<BTreeMap<LeaseId, SkipReason>, Error> {
    let if_unusable = async |lease| match client.lease_info(lease, None).await {
        Ok(Some(_)) => Ok(None),
        Ok(None) => Ok(Some((lease, SkipReason::LeaseEnded))),
        Err(Error::Refused { code: ErrorCode::Forbidden, .. }) => Ok(Some((lease, SkipReason::LeaseForbidden))),
        Err(error) => Err(error),
    };
    let answers: Vec<_> = stream::iter(leases).map(if_unusable).buffer_unordered(MAX_CONCURRENT).try_collect().await?;
    Ok(answers.into_iter().flatten().collect())
}

/// A key that differs between the two revisions.
struct Difference {
    key: Key,
    old: Option<Entry>,
    current: Option<Entry>,
}

impl Difference {
    /// Returns whether the key belongs to a lock. Reverting it could give the lock two holders.
    fn is_lock(&self) -> bool {
        self.old.iter().chain(&self.current).any(|entry| lock_of(self.key.as_bytes(), entry.lease).is_some())
    }

    fn into_write(self) -> KeyWrite {
        let condition = match self.current {
            Some(current) => Condition::modify_revision(&self.key, current.modify_revision),
            None => Condition::absent(&self.key),
        };
        let put = self.old.map(|Entry { key, value, content_type, lease, .. }| Put {
            key,
            value: Some(Value(value)),
            content_type,
            lease,
            ..Put::default()
        });
        KeyWrite { key: self.key, condition: Some(condition), put }
    }
}

/// Iterates over the keys that differ between the target revision and the current revision, in key order.
#[derive(Clone)]
struct Differences {
    old: PeekableListing,
    current: PeekableListing,
    only_missing: bool,
}

impl Differences {
    async fn new(
        client: &Client,
        selection: &Selection,
        target: u64,
        current: u64,
        only_missing: bool,
    ) -> Result<Self, Error> {
        let list = async |revision| match selection {
            Selection::Key(key) => {
                client.get(key).revision(revision).await.map(|next| PeekableListing { next, rest: None })
            }
            Selection::Prefix(prefix) => {
                let mut rest = client.list(prefix).revision(revision).page_size(MAX_PAGE).await?;
                rest.try_next().await.map(|next| PeekableListing { next, rest: Some(rest) })
            }
        };
        Ok(Self { old: list(target).await?, current: list(current).await?, only_missing })
    }

    async fn next(&mut self) -> Result<Option<Difference>, Error> {
        let content = |entry: &Entry| (entry.value.clone(), entry.content_type.clone(), entry.lease);
        while let Some(key) = self.old.next.iter().chain(&self.current.next).map(|entry| entry.key.clone()).min() {
            let old = self.old.next_if_key(&key).await?;
            let current = self.current.next_if_key(&key).await?;
            let differs = old.as_ref().map(content) != current.as_ref().map(content);
            if differs && (current.is_none() || !self.only_missing) && !apply::lock::is_lock_key(&key) {
                return Ok(Some(Difference { key, old, current }));
            }
        }
        Ok(None)
    }
}

#[derive(Clone)]
struct PeekableListing {
    next: Option<Entry>,
    rest: Option<List>,
}

impl PeekableListing {
    /// Consumes and returns the next entry if its key is `key`.
    async fn next_if_key(&mut self, key: &Key) -> Result<Option<Entry>, Error> {
        let taken = self.next.take_if(|next| next.key == *key);
        if taken.is_some()
            && let Some(rest) = &mut self.rest
        {
            self.next = rest.try_next().await?;
        }
        Ok(taken)
    }
}
