//! Reads keys from one snapshot of the engine, at its revision or at an earlier one.
//!
//! A read at an old revision follows each key back through the history ([`versions`]), unless it finds the key sooner
//! by reading [`forward`] from that revision. A scan also has to find the keys that were deleted since then ([`deleted`]).
//! Scans read a large value only if their visitor asks for it.

mod attribution;
mod backward;
mod change_page;
mod changes;
mod count;
mod deleted;
mod event_buffers;
mod forward;
mod kept;
mod leased_keys;
mod pages;
mod results;
mod versions;

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use bytes::Bytes;

pub use self::attribution::Attribution;
pub use self::changes::{Change, ChangeCursor, ChangeList, ChangeQuery};
use self::deleted::DeletedKeys;
pub(super) use self::kept::is_current_version;
use self::results::HeldResults;
use self::versions::{Latest, VersionReader};
use super::generation::Generation;
use super::history::times;
use super::read::ClusterRows;
use super::{HistoryGuard, read};
use crate::engine::{Snapshot, TableAccess};
use crate::error::StateError;
use crate::model::backup::{Item, KeyRecord};
use crate::model::{
    ClusterVersion, Compare, Keys, LeaseId, PageQuery, ReadError, Rejection, Step, StepResult, Txn, TxnOutcome,
    TxnResult, Versioned,
};
use crate::rows;
use crate::rows::{APPLIED, AppliedState, History, KEPT_VERSION, KEY, LEASE, Lease, LeaseKeys, RowHeader};
use crate::values::{full_row_len, len_in_value_log};

/// The maximum total size of the results of a transaction's reads.
pub const MAX_RESULTS: usize = 32 << 20;
/// A transaction fails instead of starting another read once it has scanned this many bytes. The limit keeps a
/// transaction with many large scans from occupying a thread much longer than a single scan would.
const MAX_SCANNED: u64 = 128 << 20;
/// The maximum memory for the keys of a lease in one response.
const MAX_LEASED_BYTES: usize = 64 << 20;
/// How many keys of a lease are in memory while they are checked.
const CHECKED_LEASE_KEYS: usize = 256;
/// How many rows a backup reads ahead, which is enough to keep a disk busy.
const PREFETCHED_ROWS: usize = 64;

const MID_WRITE: &str = "this node is applying a very large write; retry a little later";

/// A snapshot of the keys, with their history. Its methods may block on the disk.
pub struct Reader {
    generation: Arc<Generation>,
    snapshot: Snapshot,
    applied: AppliedState,
    budget: ScanBudget,
    held: HeldResults,
    /// Whether this reader [previews](Self::preview_txn) a transaction that has not been applied.
    is_preview: AtomicBool,
    _hold: HistoryGuard,
}

/// Limits how many bytes scans may read. Once the budget is used up, they fail with [`ReadError::Interrupted`]. Clones
/// share the budget.
#[derive(Debug, Clone)]
pub(crate) struct ScanBudget {
    total: i64,
    left: Arc<AtomicI64>,
    /// Whether the scans may read files.
    may_block: bool,
}

impl ScanBudget {
    /// Creates a budget of `bytes` bytes.
    pub(crate) fn new(bytes: i64) -> Self {
        Self { total: bytes, left: Arc::new(bytes.into()), may_block: true }
    }

    /// Fails if the scans may only use what is in memory. Call it before reading the event log or the value log.
    pub(super) fn check_may_block(&self) -> Result<(), ReadError> {
        if self.may_block { Ok(()) } else { Err(ReadError::Interrupted) }
    }

    /// Empties the budget, which interrupts all scans that use it at their next key.
    pub(crate) fn cancel(&self) {
        self.left.store(0, Relaxed);
    }

    /// Deducts `bytes` from the budget. The last read may exceed the budget, so that even a very large key can be read.
    pub(super) fn consume_bytes(&self, bytes: usize) -> Result<(), ReadError> {
        if self.left.fetch_sub(bytes as i64, Relaxed) > 0 { Ok(()) } else { Err(ReadError::Interrupted) }
    }

    /// Fails once more than [`MAX_SCANNED`] bytes have been scanned. Call it before each condition and each read of a
    /// transaction.
    fn check_txn_scan_limit(&self) -> Result<(), ReadError> {
        if self.total.abs_diff(self.left.load(Relaxed)) > MAX_SCANNED {
            let limit = MAX_SCANNED >> 20;
            return Err(ReadError::TooLarge(format!("the transaction scans more than {limit} MiB; split it")));
        }
        Ok(())
    }
}

/// A version of a key whose value has not been read yet.
#[derive(Debug, Clone, Copy)]
pub struct KeyRow<'a> {
    /// The key.
    pub key: &'a [u8],
    head: RowHeader,
    stored: &'a [u8],
    reader: &'a Reader,
}

impl KeyRow<'_> {
    /// Returns the key's metadata with an empty value and no content type.
    pub fn without_value(&self) -> Versioned {
        self.head.without_value()
    }

    /// Returns the length of the value in bytes.
    pub fn value_len(&self) -> usize {
        rows::value_len(self.stored).unwrap_or(0)
    }

    /// Reads the key's metadata and value. Blocks.
    pub fn read(&self) -> Result<Versioned, ReadError> {
        self.reader.budget.consume_bytes(len_in_value_log(self.stored))?;
        if let Some(inline) = rows::copy_key_row(self.stored) {
            return Ok(inline);
        }
        self.reader.budget.check_may_block()?;
        let row = self.reader.snapshot.values.resolve_stub(self.key, Bytes::copy_from_slice(self.stored));
        let row = row.map_err(|error| StateError::Value { key: self.key.to_vec(), cause: Box::new(error) })?;
        Ok(rows::parse_key_row(&row).ok_or_else(|| self.reader.generation.corrupt_row_error(self.key))?)
    }
}

/// A view of the keys at a revision, or between two steps of a transaction.
#[derive(Debug, Clone, Copy)]
pub struct RevisionView<'a> {
    reader: &'a Reader,
    oldest: u64,
    /// The revision at which to read a key that one of the transaction's previous steps (`earlier`) has written. All
    /// other keys are read at the revision `oldest`.
    newest: u64,
    earlier: &'a [&'a Step],
    /// More keys that previous steps have written. These steps need not be in `earlier`.
    written: &'a BTreeSet<Bytes>,
}

static NO_KEYS: BTreeSet<Bytes> = BTreeSet::new();

impl Reader {
    pub(super) fn new(generation: Arc<Generation>, hold: HistoryGuard, access: TableAccess) -> Result<Self, ReadError> {
        Self::open(generation, hold, access)?.unless_mid_write()
    }

    fn unless_mid_write(self) -> Result<Self, ReadError> {
        let applied = &self.applied;
        // Readers must not see a partially applied write. They can avoid it only by reading the previous revision from
        // the history, so fail if the history lacks that revision.
        if applied.is_write_partially_applied() && applied.history.oldest_readable_revision() > applied.revision {
            return Err(ReadError::NotReady(MID_WRITE.to_owned()));
        }
        Ok(self)
    }

    /// Like [`Self::new`], but does not check that the history can hide a partially applied write.
    pub(super) fn including_partial_write(generation: Arc<Generation>, hold: HistoryGuard) -> Result<Self, ReadError> {
        Self::open(generation, hold, TableAccess::Direct)
    }

    fn open(generation: Arc<Generation>, hold: HistoryGuard, access: TableAccess) -> Result<Self, ReadError> {
        let snapshot = generation.engine()?.snapshot_with(access);
        let applied = read::parse_applied_or_default(&generation, snapshot.get(APPLIED)?)?;
        let budget = ScanBudget { may_block: access != TableAccess::CacheOnly, ..ScanBudget::new(i64::MAX) };
        let held = HeldResults::default();
        Ok(Self { generation, snapshot, applied, budget, held, is_preview: false.into(), _hold: hold })
    }

    /// Returns a reader of the state that a crash would leave, if that is readable.
    #[cfg(test)]
    pub(super) fn into_flushed(self) -> Option<Self> {
        let snapshot = self.generation.engine().unwrap().flushed_snapshot();
        let applied = read::parse_applied_or_default(&self.generation, snapshot.get(APPLIED).unwrap()).unwrap();
        Self { snapshot, applied, ..self }.unless_mid_write().ok()
    }

    /// Limits the reader's scans to `budget`.
    pub(crate) fn with_budget(self, budget: ScanBudget) -> Self {
        Self { budget: ScanBudget { may_block: self.budget.may_block, ..budget }, ..self }
    }

    /// Returns the latest revision.
    pub fn revision(&self) -> u64 {
        self.applied.revision
    }

    fn history(&self) -> History {
        self.applied.history
    }

    /// Returns `revision` if it is readable, or the latest revision if `revision` is `None`. Fails for a compacted or
    /// future revision.
    fn resolve_revision(&self, revision: Option<u64>) -> Result<u64, Rejection> {
        rows::check_revision_in_range(
            revision.unwrap_or(self.revision()),
            self.history().oldest_readable_revision(),
            self.revision(),
        )
    }

    /// Reads a key at `revision`, or at the latest revision if that is `None`.
    pub fn get(&self, key: &[u8], revision: Option<u64>) -> Result<Option<Versioned>, ReadError> {
        let latest = self.snapshot.get(&rows::row_name(KEY, key))?;
        self.visit_key_at_revision(key, latest.as_deref(), self.resolve_revision(revision)?, |row| {
            row.read_result(true)
        })
    }

    /// Reads the value that `revision` wrote to `key`, even if that revision has been compacted. Returns `None` if this
    /// node no longer has the value, or if its copy is corrupt.
    pub(super) fn get_if_intact(&self, key: &[u8], revision: u64) -> Result<Option<Bytes>, ReadError> {
        let kept = self.snapshot.get(&rows::kept_row_name(KEPT_VERSION, revision, key))?;
        let latest = if kept.is_some() { kept } else { self.snapshot.get(&rows::row_name(KEY, key))? };
        let found = self.visit_key_at_revision(key, latest.as_deref(), revision, |row| {
            Ok(self.snapshot.values.resolve_stub_if_intact(Bytes::copy_from_slice(row.stored))?)
        });
        match found {
            Ok(row) => Ok(row.flatten().and_then(|row| rows::parse_key_row(&row)).map(|found| found.value)),
            Err(ReadError::Rejected(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the length of a key's latest value, or 0 if the key does not exist. Does not read the value log.
    pub fn value_len(&self, key: &[u8]) -> Result<usize, StateError> {
        Ok(self.snapshot.get(&rows::row_name(KEY, key))?.and_then(|row| rows::value_len(&row)).unwrap_or(0))
    }

    /// Returns the total size of the latest rows of `keys`. Stops counting at `limit`, and reads no large values.
    pub fn stored_size_of_keys(&self, keys: &Keys, limit: usize) -> Result<usize, StateError> {
        let mut bytes = 0;
        for row in self.snapshot.scan_range(&rows::row_name_range(&[KEY], keys, None)) {
            if bytes >= limit {
                break;
            }
            let (name, row) = row?;
            bytes += name.len() + full_row_len(&row);
        }
        Ok(bytes)
    }

    /// Returns the last revision that was written before `second`, given in seconds since 1970.
    pub fn revision_at_time(&self, second: u64) -> Result<u64, ReadError> {
        times::revision_at_time(&self.snapshot, second, self.history().oldest_readable_revision(), self.revision())
    }

    /// Returns a view of the keys at `revision`, or at the latest revision if that is `None`.
    pub fn view_at_revision(&self, revision: Option<u64>) -> Result<RevisionView<'_>, ReadError> {
        let revision = self.resolve_revision(revision)?;
        Ok(RevisionView { reader: self, oldest: revision, newest: revision, earlier: &[], written: &NO_KEYS })
    }

    /// Returns a view of the keys at `revision`, even if that revision has been compacted. The caller must have taken a
    /// [`HistoryGuard`] before the compaction.
    pub fn view_at_guarded_revision(&self, revision: u64) -> Result<RevisionView<'_>, ReadError> {
        let first_event =
            self.generation.engine()?.event_log().deleted_before_revision().max(self.history().complete_from);
        if revision.saturating_add(1) < first_event {
            return Err(Rejection::Compacted { oldest: self.history().oldest_readable_revision() }.into());
        }
        Ok(RevisionView { reader: self, oldest: revision, newest: revision, earlier: &[], written: &NO_KEYS })
    }

    /// Calls `visit` with each item of a backup: the settings, the users, the leases, the keys and the kept versions.
    pub fn export_backup_items(&self, mut visit: impl FnMut(Item) -> ControlFlow<()>) -> Result<(), ReadError> {
        if self.applied.part.as_ref().is_some_and(|part| part.events > 0 || part.deleted > 0) {
            return Err(ReadError::NotReady(MID_WRITE.to_owned()));
        }
        let ClusterRows { configuration, users, .. } = ClusterRows::read(&self.generation, &self.snapshot)?;
        let settings = configuration.into_iter().map(|(name, value)| Item::Setting(name, value));
        let leases = read::read_leases(&self.generation, &self.snapshot)
            .map(|lease| lease.map(|(id, Lease { ttl_ms, is_key_ttl, .. })| Item::Lease { id, ttl_ms, is_key_ttl }));
        let version = users.has_operator().then_some(Item::Version(ClusterVersion::V9));
        let users = (users.changes > 0).then_some(Item::Users(users));
        for item in version.into_iter().chain(settings).chain(users).map(Ok).chain(leases) {
            if visit(item?).is_break() {
                return Ok(());
            }
        }
        let rules = self.keep_rules()?;
        if self.export_kept_lists(&rules, &mut visit)?.is_break() {
            return Ok(());
        }
        // In key order, large values are scattered over the disk, so request each one some time before it is needed.
        let mut rows = self.snapshot.scan_prefix(&[KEY]).fuse();
        let mut prefetched = VecDeque::new();
        loop {
            for row in rows.by_ref().take(PREFETCHED_ROWS - prefetched.len()) {
                let (name, stored) = row?;
                self.snapshot.values.prefetch(&stored);
                prefetched.push_back((name, stored));
            }
            let Some((name, stored)) = prefetched.pop_front() else { return self.export_kept_versions(&mut visit) };
            let key = &name[1..];
            let found = self.visit_key_at_revision(key, Some(&stored), self.revision(), |row| row.read())?;
            let kept = if rules.find_limit(key).is_some() { self.export_kept_current(key, &stored)? } else { None };
            let item = Item::Key(Bytes::copy_from_slice(key), found.map(KeyRecord::from));
            if visit(item).is_break() || kept.is_some_and(|item| visit(item).is_break()) {
                return Ok(());
            }
        }
    }

    /// Returns the ids of all leases above `after`, in order. That includes the leases of keys with a TTL.
    pub fn lease_ids(&self, after: Option<LeaseId>) -> impl Iterator<Item = Result<LeaseId, ReadError>> {
        let after = after.map(|id| id.0.get().to_be_bytes());
        self.snapshot.scan_range(&rows::row_name_range(&[LEASE], &Keys::ALL, after.as_ref().map(|id| &id[..]))).map(
            |row| {
                let (name, lease) = row?;
                self.budget.consume_bytes(lease.len())?;
                self.held.add(2 * size_of::<LeaseId>())?;
                Ok(rows::parse_lease_row_name(&name).ok_or_else(|| self.generation.corrupt_row_error(&name))?)
            },
        )
    }

    /// Returns up to `limit` keys of a lease in order, or `None` if the lease does not exist.
    pub fn list_lease_keys(
        &self,
        id: LeaseId,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Option<Vec<Bytes>>, ReadError> {
        let prefix = rows::lease_keys_prefix(id);
        let Some(lease) = read::read_lease(&self.generation, &self.snapshot, id)? else { return Ok(None) };
        Ok(Some(match lease.keys {
            LeaseKeys::One(key) if Some(&key[..]) > after => vec![key],
            LeaseKeys::One(_) | LeaseKeys::None => Vec::new(),
            LeaseKeys::InRows => {
                let mut keys = Vec::new();
                let mut bytes = 0;
                for row in self.snapshot.scan_range(&rows::row_name_range(&prefix, &Keys::ALL, after)).take(limit) {
                    let key = Bytes::copy_from_slice(&row?.0[prefix.len()..]);
                    bytes += size_of::<Bytes>() + key.len();
                    self.held.add(size_of::<Bytes>() + key.len())?;
                    if bytes > MAX_LEASED_BYTES {
                        let limit = MAX_LEASED_BYTES >> 20;
                        return Err(ReadError::TooLarge(format!(
                            "the keys of the lease {id} take more than {limit} MiB; read them in pages from \
                             /leases/{id}"
                        )));
                    }
                    keys.push(key);
                }
                keys
            }
        }))
    }

    /// Passes the keys of a lease to `check`, a few at a time, until it fails. Returns `None` if the lease does not exist.
    pub fn check_lease_keys<E>(
        &self,
        id: LeaseId,
        check: impl Fn(&[Bytes]) -> Result<(), E>,
    ) -> Result<Option<Result<(), E>>, ReadError> {
        let mut after: Option<Bytes> = None;
        while let Some(mut keys) = self.list_lease_keys(id, after.as_deref(), CHECKED_LEASE_KEYS)? {
            let checked = check(&keys);
            if checked.is_err() || keys.len() < CHECKED_LEASE_KEYS {
                return Ok(Some(checked));
            }
            after = keys.pop();
        }
        Ok(None)
    }

    /// Runs a transaction that only reads.
    pub fn run_read_only_txn(&self, txn: &Txn) -> Result<TxnResult, ReadError> {
        self.read_txn_results(txn, self.choose_txn_branches(txn)?)
    }

    /// Chooses the branches of a transaction that only reads, and checks the revisions of its reads.
    pub fn choose_txn_branches(&self, txn: &Txn) -> Result<TxnOutcome, ReadError> {
        let path = txn.choose_branches(&mut |compare| self.evaluate_compare(compare))?;
        let steps = txn.executed_steps(&path);
        for step in &steps {
            if let Step::Read(query) = step {
                self.resolve_revision(query.revision)?;
            }
        }
        let numbers = vec![0; steps.len()];
        Ok(TxnOutcome { revision: self.revision(), path, numbers })
    }

    /// Returns an outcome with which to read the results of a transaction that writes, before it is proposed. From now
    /// on, this reader hides the keys that earlier steps write, so the results are at most as large as the real ones.
    pub fn preview_txn(&self, txn: &Txn) -> Result<TxnOutcome, ReadError> {
        let outcome = self.choose_txn_branches(txn)?;
        self.is_preview.store(true, Relaxed);
        // Assume that each write finds a key, so that its previous values are read.
        Ok(TxnOutcome { numbers: vec![1; outcome.numbers.len()], ..outcome })
    }

    /// Returns the results of a transaction's steps.
    pub fn read_txn_results(&self, txn: &Txn, outcome: TxnOutcome) -> Result<TxnResult, ReadError> {
        let steps = txn.executed_steps(&outcome.path);
        let mut bytes = 0;
        let mut results = Vec::with_capacity(steps.len());
        // Collect the writes on the way. With thousands of steps, searching them for each key that is read would take seconds.
        let (mut written, mut range_deletes) = (BTreeSet::new(), Vec::new());
        let before = self.revision_before_txn(&outcome, &steps);
        for (step, number) in steps.iter().zip(&outcome.numbers) {
            let Step::Read(query) = step else {
                match step {
                    Step::Delete(Keys::One(key)) => written.extend([key.clone()]),
                    Step::Delete(_) if *number > 0 => range_deletes.push(*step),
                    _ => written.extend(step.stored_key().cloned()),
                }
                results.push(step.write_result(*number));
                continue;
            };
            let view = self.view_for_txn_step(step, before, outcome.revision, &range_deletes)?;
            let page = RevisionView { written: &written, ..view }.read_page(query)?;
            bytes += page.size();
            if bytes > MAX_RESULTS {
                return Err(ReadError::TooLarge(format!(
                    "the transaction reads more than {} MiB; split it",
                    MAX_RESULTS >> 20
                )));
            }
            results.push(StepResult::Read(page));
        }
        Ok(TxnResult { revision: outcome.revision, path: outcome.path, results })
    }

    /// Returns a view of the keys as they were just before step number `at` of a transaction. The caller must have
    /// taken a [`HistoryGuard`] before the transaction ran.
    pub fn view_before_txn_step<'a>(
        &'a self,
        outcome: &TxnOutcome,
        steps: &'a [&'a Step],
        at: usize,
    ) -> Result<RevisionView<'a>, ReadError> {
        self.view_for_txn_step(steps[at], self.revision_before_txn(outcome, steps), outcome.revision, &steps[..at])
    }

    fn revision_before_txn(&self, outcome: &TxnOutcome, steps: &[&Step]) -> u64 {
        let has_own_revision = !self.is_preview.load(Relaxed) && outcome.changed_any_key(steps);
        outcome.revision.saturating_sub(has_own_revision.into())
    }

    /// Returns the view for a step that follows `earlier`, in a transaction that led from revision `before` to `after`.
    fn view_for_txn_step<'a>(
        &'a self,
        step: &Step,
        before: u64,
        after: u64,
        earlier: &'a [&'a Step],
    ) -> Result<RevisionView<'a>, ReadError> {
        self.budget.check_txn_scan_limit()?;
        let (oldest, newest, earlier) = match step {
            Step::Read(PageQuery { revision: Some(revision), .. }) => (*revision, *revision, &[][..]),
            // Read the keys that earlier steps wrote at the transaction's own revision, and all other keys at the
            // revision before. This is correct because a transaction changes each key at most once.
            _ => (before, after, earlier),
        };
        Ok(RevisionView { newest, earlier, ..self.view_at_guarded_revision(oldest)? })
    }

    fn evaluate_compare(&self, compare: &Compare) -> Result<bool, ReadError> {
        self.budget.check_txn_scan_limit()?;
        let mut all = None;
        self.view_at_revision(None)?.scan(&compare.keys, None, |row| {
            let found = if compare.needs_value() { row.read()? } else { row.without_value() };
            let holds = compare.is_satisfied_by(Some(&found));
            all = Some(holds);
            Ok(if holds { Continue(()) } else { Break(()) })
        })?;
        Ok(all.unwrap_or_else(|| compare.is_satisfied_by(None)))
    }

    /// Visits a key as it was at `revision`, if it existed then. `latest` is the key's current row.
    fn visit_key_at_revision<T>(
        &self,
        key: &[u8],
        latest: Option<&[u8]>,
        revision: u64,
        visit: impl FnOnce(KeyRow<'_>) -> Result<T, ReadError>,
    ) -> Result<Option<T>, ReadError> {
        VersionReader::new(self, None, revision).visit_version(key, latest.into(), revision, visit)
    }

    /// Parses the header of a stored row, and charges the row to the budget.
    fn parse_row<'a>(&'a self, key: &'a [u8], stored: &'a [u8]) -> Result<KeyRow<'a>, ReadError> {
        self.budget.consume_bytes(key.len() + stored.len())?;
        let (head, _) = rows::parse_key_row_header(stored).ok_or_else(|| self.generation.corrupt_row_error(key))?;
        Ok(KeyRow { key, head, stored, reader: self })
    }
}

impl RevisionView<'_> {
    /// Returns the revision, or `None` for a view in the middle of a transaction.
    pub fn revision(&self) -> Option<u64> {
        (self.oldest == self.newest).then_some(self.oldest)
    }

    /// Calls `visit` in order for each key in `keys` that sorts after `after`.
    pub fn scan(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(KeyRow<'_>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        let mut versions = VersionReader::new(self.reader, Some(keys), self.oldest);
        let is_preview = self.reader.is_preview.load(Relaxed);
        self.scan_candidates(keys, after, |key, latest| {
            if is_preview && self.is_written(key) {
                return Ok(Continue(()));
            }
            Ok(versions.visit_version(key, latest, self.revision_of_key(key), &mut visit)?.unwrap_or(Continue(())))
        })
    }

    fn revision_of_key(&self, key: &[u8]) -> u64 {
        if self.is_written(key) { self.newest } else { self.oldest }
    }

    fn is_written(&self, key: &[u8]) -> bool {
        self.written.contains(key) || self.earlier.iter().any(|step| step.writes_key(key))
    }

    /// Like [`Self::scan`], but visits every key that may be in this view: the keys that exist now, and the keys that
    /// were deleted after the view's revision.
    fn scan_candidates(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Latest<'_>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        let reader = self.reader;
        if let Keys::One(key) = keys
            && after.is_none()
        {
            return visit(key, reader.snapshot.get(&rows::row_name(KEY, key))?.as_deref().into()).map(drop);
        }
        self.scan_candidates_in(&reader.find_row_ranges_to_scan(keys, after)?, keys, after, visit)
    }

    /// Like [`Self::scan_candidates`], given the `ranges` of rows that hold the existing keys.
    fn scan_candidates_in(
        &self,
        ranges: &[Range<Vec<u8>>],
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Latest<'_>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        let reader = self.reader;
        let mut deleted = DeletedKeys::new(reader, keys, after, self.oldest)?;
        // Before each existing key, and after the last one, visit the deleted keys that sort before it.
        let existing = ranges.iter().flat_map(|range| reader.snapshot.scan_range(range));
        for next in existing.map(Some).chain([None]) {
            let next = next.transpose()?;
            while let Some((name, deletion)) = deleted.find_next_before(next.as_ref().map(|(name, _)| &name[1..]))? {
                if visit(&name[1..], Latest::Deleted(deletion))?.is_break() {
                    return Ok(());
                }
            }
            if let Some((name, row)) = next
                && visit(&name[1..], Latest::Row(&row))?.is_break()
            {
                break;
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reader({})", self.revision())
    }
}
