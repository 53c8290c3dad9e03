//! Reads keys from one snapshot of the engine, at its revision or at an earlier one.
//!
//! The engine has only the latest row of a key. That row names its event, which holds the row before, and so on:
//!
//! ```text
//! k row, revision 9 ──> event 9: previous row, revision 8 (created)
//! x row, revision 6 ──> event 6: previous row, revision 4 ──> event 4: previous row, revision 2 (created)
//!                                earlier deletion: none
//! ```
//!
//! So a read at an old revision takes one step for each change of the key since then.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
use muster_client::api::kv::MAX_PAGE_BYTES;

use super::engine::Snapshot;
use super::generation::Generation;
use super::record::Record;
use super::rows::{self, APPLIED, Applied, DELETED, Deletion, History, KEY, Lease, Leased};
use super::{StateError, read};
use crate::kv::{
    Compare, Keys, LeaseId, Page, PageQuery, ReadError, Rejection, Step, StepResult, Txn, TxnResult, Versioned,
};

/// 2 KiB hold most events, and a longer one is read again.
const ONE_EVENT: usize = 2 << 10;
/// 32 MiB: the most that the reads of a transaction return together.
const MAX_RESULTS: usize = 32 << 20;

/// A snapshot of the keys, with their history. Its methods may block on the disk.
pub struct Reader {
    generation: Arc<Generation>,
    snapshot: Snapshot,
    applied: Applied,
}

/// The revision that changed a key, and the key afterwards; `None`: it was deleted.
pub type Version = (u64, Option<Versioned>);

impl Reader {
    pub(super) fn new(generation: Arc<Generation>) -> Result<Self, ReadError> {
        let snapshot = generation.engine()?.snapshot();
        let applied = read::parse_applied(&generation, snapshot.get(APPLIED)?)?;
        // Only the history can hide the part of a write that is applied.
        if applied.is_amid_a_write()
            && applied.history.is_none_or(|history| history.oldest_revision() > applied.revision)
        {
            return Err(ReadError::NotReady(
                "this node is applying a very large delete; retry a little later".to_owned(),
            ));
        }
        Ok(Self { generation, snapshot, applied })
    }

    /// The latest revision.
    pub fn revision(&self) -> u64 {
        self.applied.revision
    }

    fn history(&self) -> History {
        self.applied.history.unwrap_or_default()
    }

    /// Checks the requested revision. Without one, returns the latest.
    fn checked(&self, revision: Option<u64>) -> Result<u64, Rejection> {
        rows::check_revision(revision.unwrap_or(self.revision()), self.history().oldest_revision(), self.revision())
    }

    /// A key at a revision; `None`: at the latest.
    pub fn get(&self, key: &[u8], revision: Option<u64>) -> Result<Option<Versioned>, ReadError> {
        self.at(key, self.snapshot.get(&rows::row(KEY, key))?, self.checked(revision)?)
    }

    /// A page of keys.
    pub fn page(&self, query: &PageQuery) -> Result<Page, ReadError> {
        let revision = self.checked(query.revision)?;
        self.page_at(query, revision, |_| revision)
    }

    /// The changes of a key up to a revision, newest first: about a page of bytes, and at most `limit`. The last one may
    /// be older than the history. Also returns whether the history has older ones.
    pub fn versions(&self, key: &[u8], revision: Option<u64>, limit: usize) -> Result<(Vec<Version>, bool), ReadError> {
        let (latest, history) = (self.checked(revision)?, self.history());
        let (mut versions, mut bytes, mut more) = (Vec::new(), 0, false);
        self.walk(key, self.snapshot.get(&rows::row(KEY, key))?, |revision, found| {
            if revision <= latest && (found.is_some() || revision >= history.oldest_event()) {
                more = versions.len() == limit || bytes > MAX_PAGE_BYTES;
                bytes += found.as_ref().map_or(0, |found| found.value.len());
                versions.extend((!more).then_some((revision, found)));
            }
            if more || revision <= history.oldest_revision() { Break(()) } else { Continue(()) }
        })?;
        Ok((versions, more))
    }

    /// Up to `limit` keys of a lease, in order; `None` if there is no such lease.
    pub fn leased(&self, id: LeaseId, after: Option<&[u8]>, limit: usize) -> Result<Option<Vec<Bytes>>, StateError> {
        let (name, prefix) = (rows::lease_row(id), rows::leased_prefix(id));
        let Some(row) = self.snapshot.get(&name)? else { return Ok(None) };
        let lease: Lease = postcard::from_bytes(&row).map_err(|_| self.generation.unreadable(&name))?;
        Ok(Some(match lease.keys {
            Leased::One(key) if Some(&key[..]) > after => vec![key],
            Leased::One(_) | Leased::None => Vec::new(),
            Leased::InRows => {
                let names = self.snapshot.within(&rows::range(&prefix, &Keys::ALL, after)).take(limit);
                names
                    .map(|row| Ok(Bytes::copy_from_slice(&row?.0[prefix.len()..])))
                    .collect::<Result<_, StateError>>()?
            }
        }))
    }

    /// Runs a transaction that only reads.
    pub fn run(&self, txn: &Txn) -> Result<TxnResult, ReadError> {
        let path = txn.choose(&mut |compare| self.holds(compare))?;
        let steps = txn.steps(&path);
        for step in &steps {
            if let Step::Read(query) = step {
                self.checked(query.revision)?;
            }
        }
        Ok(TxnResult { results: self.results(&steps, &[], self.revision())?, revision: self.revision(), path })
    }

    /// The results of the steps of a transaction that was applied, from its [outcome](crate::kv::Outcome::Txn). They can
    /// be read for some seconds after a compaction, until the node deletes the events.
    pub fn results(&self, steps: &[&Step], existed: &[u64], revision: u64) -> Result<Vec<StepResult>, ReadError> {
        let existed = |at: usize| existed.get(at).copied().unwrap_or(0);
        let changed = steps.iter().enumerate().any(|(at, step)| matches!(step, Step::Put(_)) || existed(at) > 0);
        let (before, mut bytes) = (revision.saturating_sub(changed.into()), 0);
        let result = |(at, step): (usize, &&Step)| {
            let Step::Read(query) = step else { return Ok(StepResult::Existed(existed(at))) };
            let oldest = query.revision.unwrap_or(before);
            if oldest.saturating_add(1) < self.generation.engine()?.events().retired().max(self.history().complete_from)
            {
                return Err(Rejection::Compacted { oldest: self.history().oldest_revision() }.into());
            }
            // A transaction changes a key only once. So after that step, the key is as at the end.
            let is_written = |key: &[u8]| query.revision.is_none() && steps[..at].iter().any(|step| step.writes(key));
            let page = self.page_at(query, oldest, |key| if is_written(key) { revision } else { oldest })?;
            bytes += page.size();
            if bytes > MAX_RESULTS {
                return Err(ReadError::TooLarge(format!("its reads return more than {} MiB", MAX_RESULTS >> 20)));
            }
            Ok(StepResult::Read(Page { revision: query.revision.unwrap_or(revision), ..page }))
        };
        steps.iter().enumerate().map(result).collect()
    }

    fn holds(&self, compare: &Compare) -> Result<bool, ReadError> {
        let mut all = None;
        self.scan(
            &compare.keys,
            None,
            self.revision(),
            |_| self.revision(),
            |_, found| {
                if *all.insert(compare.holds(Some(&found))) { Continue(()) } else { Break(()) }
            },
        )?;
        Ok(all.unwrap_or_else(|| compare.holds(None)))
    }

    fn page_at(&self, query: &PageQuery, oldest: u64, revision: impl Fn(&[u8]) -> u64) -> Result<Page, ReadError> {
        let (mut page, mut bytes) = (Page { revision: oldest, ..Page::default() }, 0);
        self.scan(&query.keys, query.start_after.as_deref(), oldest, revision, |key, found| {
            let found =
                if query.keys_only { Versioned { value: Bytes::new(), content_type: None, ..found } } else { found };
            bytes += key.len() + found.value.len();
            page.more = page.items.len() == query.limit || (bytes > MAX_PAGE_BYTES && !page.items.is_empty());
            if page.more {
                return Break(());
            }
            page.items.push((Bytes::copy_from_slice(key), found));
            Continue(())
        })?;
        Ok(page)
    }

    /// Visits keys in order, each as it was at its `revision`. None of these is before `oldest`.
    fn scan(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        oldest: u64,
        revision: impl Fn(&[u8]) -> u64,
        mut visit: impl FnMut(&[u8], Versioned) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let mut visit =
            |key: &[u8], row| Ok(self.at(key, row, revision(key))?.is_some_and(|found| visit(key, found).is_break()));
        if let (Keys::One(key), None) = (keys, after) {
            return visit(key, self.snapshot.get(&rows::row(KEY, key))?).map(drop);
        }
        let mut present = self.snapshot.within(&rows::range(&[KEY], keys, after));
        let deleted =
            (self.history().last_delete > oldest).then(|| self.snapshot.within(&rows::range(&[DELETED], keys, after)));
        let mut deleted = deleted.into_iter().flatten();
        let (mut next, mut next_deleted) = (present.next().transpose()?, deleted.next().transpose()?);
        loop {
            let is_done = match (&next, &next_deleted) {
                (Some((name, row)), _) if next_deleted.as_ref().is_none_or(|(other, _)| name[1..] <= other[1..]) => {
                    if next_deleted.as_ref().is_some_and(|(other, _)| name[1..] == other[1..]) {
                        next_deleted = deleted.next().transpose()?;
                    }
                    let is_done = visit(&name[1..], Some(Bytes::from_owner(row.clone())))?;
                    next = present.next().transpose()?;
                    is_done
                }
                (_, Some((name, row))) => {
                    let is_old = Deletion::parse(row).is_some_and(|deletion| deletion.revision <= oldest);
                    let is_done = !is_old && visit(&name[1..], None)?;
                    next_deleted = deleted.next().transpose()?;
                    is_done
                }
                (_, None) => true,
            };
            if is_done {
                return Ok(());
            }
        }
    }

    /// A key at a revision, given its latest row.
    fn at(&self, key: &[u8], row: Option<Bytes>, revision: u64) -> Result<Option<Versioned>, ReadError> {
        if row.is_none() && self.history().last_delete <= revision {
            return Ok(None);
        }
        let found =
            self.walk(key, row, |changed, found| if changed <= revision { Break(found) } else { Continue(()) })?;
        Ok(found.flatten())
    }

    /// Visits the [versions](Version) of a key from its latest row backwards, until the visitor has a result.
    fn walk<T>(
        &self,
        key: &[u8],
        mut row: Option<Bytes>,
        mut visit: impl FnMut(u64, Option<Versioned>) -> ControlFlow<T>,
    ) -> Result<Option<T>, ReadError> {
        let unreadable = || self.generation.unreadable(key);
        // The deletion before `row`. The engine has the last one, and each event of a delete has the one before.
        let mut deletion = None;
        loop {
            while let Some(current) = row.take() {
                let ((head, _), found) =
                    rows::parse_head(&current).zip(rows::parse_row(&current)).ok_or_else(unreadable)?;
                if let Break(result) = visit(head.modify, Some(found)) {
                    return Ok(Some(result));
                }
                if head.create != head.modify {
                    row = Some(self.rows_of_event(head.address.ok_or_else(unreadable)?)?.1);
                }
            }
            let encoded =
                deletion.take().map_or_else(|| self.snapshot.get(&rows::row(DELETED, key)), |row| Ok(Some(row)))?;
            let last = encoded.map(|row| Deletion::parse(&row).ok_or_else(unreadable)).transpose()?;
            let Some(last) = last.filter(|last| last.revision > 0) else { return Ok(None) };
            if let Break(result) = visit(last.revision, None) {
                return Ok(Some(result));
            }
            (deletion, row) = Some(self.rows_of_event(last.address)?).unzip();
        }
    }

    /// The row and the previous row of an event.
    fn rows_of_event(&self, address: u64) -> Result<(Bytes, Bytes), ReadError> {
        let events = self.generation.engine()?.events();
        let bytes =
            events.read(address, ONE_EVENT)?.ok_or_else(|| Rejection::Compacted { oldest: events.retired() })?;
        let record = Record::parse(&bytes, address).ok_or_else(|| events.damaged(address))?;
        Ok((bytes.slice_ref(record.row), bytes.slice_ref(record.previous)))
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reader({})", self.revision())
    }
}
