//! The encoding of the state engine's rows. All rows share one LSM tree, which flushes or loses only whole batches, so
//! keys, recorded outcomes and the applied position are always consistent with each other.
//!
//! ```text
//! a <u64 !(revision / 64)>     the authors of these revisions (postcard), see `history/authors.rs`
//! c <name>                     a value of the replicated configuration
//! e <u64 log time> <u64 lease> empty: the leases of the keys with a TTL, by their deadlines
//! g <u64 lease>                empty: all other leases, which a node loads at its start
//! h <key>                      the list of a key's kept changes (postcard), see `model/kept.rs`
//! i <idempotency key>          digest, outcome and log time of its write (postcard)
//! k <key>                      the latest version of a key, see `encode_key_row`; or its stub
//! l <u64 lease>                a lease (postcard)
//! m applied                    the applied position (postcard)
//! m kept                       the rules for kept versions (postcard)
//! m landmarks                  the landmarks of the applied entries (postcard)
//! m layout                     the layout of the ring (postcard)
//! m membership                 the membership, as encoded by the Raft layer
//! m users                      all users and roles (postcard)
//! m values                     u64: the end of the value log
//! n <u64 !revision> <key>      the message of a kept change
//! o <u64 lease> <key>          empty: the keys of a lease that has had several
//! s <u128 session> <u64 n>     settled below, log time, outcomes of the writes 32 n to 32 n + 31 (postcard)
//! t <u64 log time> <idem. key> empty: an index for finding expired idempotency keys
//! v <u64 !revision> <key>      the row or stub that a kept change has written; empty for a delete
//! w <u64 !revision>            the wall-clock time from this revision on (postcard), see `history/times.rs`
//! x <key>                      u64 revision and u64 address of the last delete of a key
//! ```
//!
//! Numbers in row names are big-endian, so that they sort numerically.

use std::num::NonZeroU64;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::StateError;
use crate::model::lessor::TimerStart;
use crate::model::quota::Owner;
use crate::model::{Keys, LeaseId, Position, Rejection, Versioned};
use crate::values::{Stub, full_row_len};

/// The prefix of configuration rows. Each constant in this group is the first byte of the names in one row family.
pub(crate) const CONFIGURATION: u8 = b'c';
pub(crate) const AUTHORS: u8 = b'a';
pub(crate) const DEADLINE: u8 = b'e';
pub(crate) const GRANTED: u8 = b'g';
pub(crate) const KEPT_LIST: u8 = b'h';
pub(crate) const IDEMPOTENCY: u8 = b'i';
pub(crate) const KEY: u8 = b'k';
pub(crate) const LEASE: u8 = b'l';
pub(crate) const KEPT_MESSAGE: u8 = b'n';
pub(crate) const LEASED: u8 = b'o';
pub(crate) const SESSION: u8 = b's';
pub(crate) const EXPIRY: u8 = b't';
pub(crate) const KEPT_VERSION: u8 = b'v';
pub(crate) const TIME: u8 = b'w';
pub(crate) const DELETED: u8 = b'x';
/// The prefix of a record's row in the ring's tree, which has its own families otherwise.
pub(crate) const RING_RECORD: u8 = b'd';

/// The row with the applied position. Every snapshot has it.
pub(crate) const APPLIED: &[u8] = b"mapplied";
/// The row of the cluster version, which is stored as a setting in the replicated configuration.
pub(crate) const CLUSTER_VERSION: &[u8] = b"cversion";
/// The row of the rules for kept versions.
pub(crate) const KEEP_RULES: &[u8] = b"mkept";
/// The row of the ring's layout.
pub(crate) const LAYOUT: &[u8] = b"mlayout";
/// The row of the users and roles.
pub(crate) const USERS: &[u8] = b"musers";
/// The row of the membership.
pub(crate) const MEMBERSHIP: &[u8] = b"mmembership";
/// The [`Landmarks`](crate::model::Landmarks) of the applied entries.
pub(crate) const LANDMARKS: &[u8] = b"mlandmarks";

/// The size of a key's row, excluding its content type and value.
pub(crate) const HEADER_BYTES: usize = 42;

const NO_TYPE: u16 = u16::MAX;
const NO_ADDRESS: u64 = u64::MAX;

/// The applied position, and the counters that advance with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) position: Option<Position>,
    pub(crate) revision: u64,
    /// The highest log time of any applied entry.
    pub(crate) log_time_ms: u64,
    /// How much of the next entry has been applied, if that entry is too large for one batch and is partially applied.
    pub(crate) part: Option<PartialEntry>,
    pub(crate) history: History,
    /// The number of keys with a TTL.
    pub(crate) key_ttls: u64,
}

impl Default for AppliedState {
    /// Returns the state of an empty store, which is at revision 1, as in etcd.
    fn default() -> Self {
        let history = History { floor: 1, complete_from: 1, ..History::default() };
        Self { position: None, revision: 1, log_time_ms: 0, part: None, history, key_ttls: 0 }
    }
}

impl AppliedState {
    /// Creates a value with the given log position and defaults for all other fields.
    pub(crate) fn from_position(position: Position) -> Self {
        Self { position: Some(position), ..Self::default() }
    }

    /// Skips ahead to `revision`, and restarts the history from there. That revision has no events, so a watch can
    /// start at it, as a client does that takes it from a response.
    pub(crate) fn skip_to_revision(&mut self, revision: u64) {
        self.revision = revision;
        self.history.floor = revision;
        self.history.complete_from = self.history.complete_from.max(revision);
    }

    /// Returns whether a write is partially applied, so that some rows are newer than [`Self::revision`].
    pub(crate) fn is_write_partially_applied(&self) -> bool {
        self.part.as_ref().is_some_and(|part| part.events > 0)
    }
}

/// The range of revisions that the history covers. `complete_from` and `end` may differ between replicas, so the
/// outcome of a write must never depend on those fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The revision of the last compaction. No replica serves reads at an earlier revision.
    pub floor: u64,
    /// The first revision from which this node has every event. The node raises this revision to keep its history
    /// within the size limit.
    pub(crate) complete_from: u64,
    /// The address after the last event.
    pub(crate) end: u64,
    /// The last revision that deleted a key.
    pub(crate) last_delete: u64,
}

impl History {
    /// Returns the oldest revision from which a watch may start.
    pub fn oldest_watchable_revision(&self) -> u64 {
        self.floor.max(self.complete_from)
    }

    /// Returns the oldest revision that may be read.
    pub fn oldest_readable_revision(&self) -> u64 {
        self.floor.max(self.complete_from.saturating_sub(1))
    }
}

/// Checks that a store with the revisions from `oldest` to `latest` may be read at `revision`.
pub(crate) fn check_revision_in_range(revision: u64, oldest: u64, latest: u64) -> Result<u64, Rejection> {
    if revision > latest {
        Err(Rejection::Future { latest })
    } else if revision < oldest {
        Err(Rejection::Compacted { oldest })
    } else {
        Ok(revision)
    }
}

/// How much has been applied of a log entry that is too large for one batch. After a crash, the applier resumes from
/// here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartialEntry {
    /// The log index of the entry.
    pub(crate) index: u64,
    /// The number of completed writes. The remaining fields describe the write in progress.
    pub(crate) writes: u64,
    /// The number of keys that the current delete has removed so far. It is 1 while a rule for kept versions changes, so
    /// that no backup is taken meanwhile.
    pub(crate) deleted: u64,
    /// The branches that a transaction's conditions have selected. Empty until the conditions are evaluated.
    pub(crate) path: Vec<bool>,
    /// The [numbers](crate::model::TxnOutcome::numbers) of the transaction's completed steps.
    pub(crate) numbers: Vec<u64>,
    /// The number of keys that the current revision has changed so far.
    pub(crate) events: u64,
}

/// Encodes the row with the applied position.
pub(crate) fn encode_applied_state(applied: &AppliedState) -> Result<Bytes, StateError> {
    postcard::to_vec(applied).map(Bytes::from).map_err(StateError::Encode)
}

/// Parses the row with the applied position.
pub(crate) fn parse_applied_state(row: &[u8]) -> Option<AppliedState> {
    postcard::from_bytes(row).ok()
}

/// A lease as it is stored in its row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) ttl_ms: u64,
    /// The index of the log entry that granted or last renewed the lease.
    pub(crate) index: u64,
    /// The log time of the entry at `index`, in milliseconds.
    pub(crate) log_time_ms: u64,
    /// Whether a put with a TTL created the lease. Such a lease ends when its key is replaced or deleted.
    pub(crate) is_key_ttl: bool,
    pub(crate) keys: LeaseKeys,
    /// Who was granted the lease.
    pub(crate) owner: Owner,
}

impl Lease {
    /// Returns the log time after which the lease of a key with a TTL may expire.
    pub(crate) fn deadline_ms(&self) -> u64 {
        self.log_time_ms.saturating_add(self.ttl_ms)
    }

    /// Returns the name of the row that indexes this lease.
    pub(crate) fn index_row_name(&self, id: LeaseId) -> Vec<u8> {
        if self.is_key_ttl {
            deadline_row_name((self.deadline_ms(), id))
        } else {
            row_name(GRANTED, id.0.get().to_be_bytes())
        }
    }

    pub(crate) fn timer_start(&self, term: Option<u64>) -> TimerStart {
        TimerStart { ttl_ms: self.ttl_ms, log_time_ms: self.log_time_ms, index: self.index, term }
    }
}

/// The keys attached to a lease. Most leases have a single key, which is stored inline to avoid a scan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseKeys {
    None,
    One(Bytes),
    /// The keys are in the rows that begin with [`lease_keys_prefix`].
    InRows,
}

impl LeaseKeys {
    /// Adds a key. Returns the keys that now need [a row of their own](leased_row_name).
    pub(crate) fn attach(&mut self, key: &[u8]) -> Vec<Bytes> {
        let key = Bytes::copy_from_slice(key);
        match std::mem::replace(self, Self::InRows) {
            Self::None => {
                *self = Self::One(key);
                Vec::new()
            }
            Self::One(first) => vec![first, key],
            Self::InRows => vec![key],
        }
    }
}

/// The last delete of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub(crate) revision: u64,
    /// The address of the delete's event in the event log.
    pub(crate) address: u64,
}

impl Deletion {
    pub(crate) const ENCODED_LEN: usize = 16;

    pub(crate) fn encode(self) -> [u8; Self::ENCODED_LEN] {
        let mut bytes = [0; Self::ENCODED_LEN];
        bytes[..8].copy_from_slice(&self.revision.to_le_bytes());
        bytes[8..].copy_from_slice(&self.address.to_le_bytes());
        bytes
    }

    pub(crate) fn parse(mut bytes: &[u8]) -> Option<Self> {
        Some(Self { revision: take_u64_le(&mut bytes)?, address: take_u64_le(&mut bytes)? })
    }
}

/// Returns whether a row records a delete before the revision `history_start`.
pub(crate) fn is_obsolete_deletion(name: &[u8], value: &[u8], history_start: u64) -> bool {
    name.first() == Some(&DELETED) && Deletion::parse(value).is_some_and(|deletion| deletion.revision < history_start)
}

/// Builds a row name from the prefix byte of a row family, such as [`KEY`], and a name within that family.
pub(crate) fn row_name(family: u8, name: impl AsRef<[u8]>) -> Vec<u8> {
    [&[family], name.as_ref()].concat()
}

/// Returns the name of a kept change's row in the family [`KEPT_VERSION`] or [`KEPT_MESSAGE`]. The newest come first.
pub(crate) fn kept_row_name(family: u8, revision: u64, key: &[u8]) -> Vec<u8> {
    [&[family][..], &(!revision).to_be_bytes(), key].concat()
}

/// Parses a name built by [`kept_row_name`] into the revision and the key.
pub(crate) fn parse_kept_row_name(row: &[u8]) -> Option<(u64, &[u8])> {
    let (inverted, key) = row.get(1..)?.split_first_chunk()?;
    Some((!u64::from_be_bytes(*inverted), key))
}

/// Returns the name of a lease's row.
pub(crate) fn lease_row_name(id: LeaseId) -> Vec<u8> {
    row_name(LEASE, id.0.get().to_be_bytes())
}

/// Parses a name built by [`lease_row_name`].
pub(crate) fn parse_lease_row_name(row: &[u8]) -> Option<LeaseId> {
    NonZeroU64::new(u64::from_be_bytes(row.get(1..)?.try_into().ok()?)).map(LeaseId)
}

/// Returns the name of the row that indexes the lease of a key by its deadline, which is a log time.
pub(crate) fn deadline_row_name((deadline_ms, id): (u64, LeaseId)) -> Vec<u8> {
    row_name(DEADLINE, [deadline_ms, id.0.get()].map(u64::to_be_bytes).as_flattened())
}

/// Parses a name built by [`deadline_row_name`].
pub(crate) fn parse_deadline_row_name(row: &[u8]) -> Option<(u64, LeaseId)> {
    let (deadline_ms, id) = row.get(1..)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*deadline_ms), LeaseId(NonZeroU64::new(u64::from_be_bytes(id.try_into().ok()?))?)))
}

/// Returns the prefix of the rows that list a lease's keys.
pub(crate) fn lease_keys_prefix(id: LeaseId) -> Vec<u8> {
    row_name(LEASED, id.0.get().to_be_bytes())
}

/// Returns the name of the row that lists `key` among the keys of a lease.
pub(crate) fn leased_row_name(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [&lease_keys_prefix(id), key].concat()
}

/// Parses the name of a row that begins with [`lease_keys_prefix`] into the lease and the key.
pub(crate) fn parse_leased_row_name(row: &[u8]) -> Option<(LeaseId, &[u8])> {
    let (prefix, key) = row.split_at_checked(1 + size_of::<u64>())?;
    Some((parse_lease_row_name(prefix)?, key))
}

/// Returns the range of row names to scan for `keys`, where each name is `prefix` followed by a key. If `after` is
/// given, the range starts after that key. `prefix` must begin with the prefix byte of a row family.
pub(crate) fn row_name_range(prefix: &[u8], keys: &Keys, after: Option<&[u8]>) -> Range<Vec<u8>> {
    let start = [prefix, keys.start()].concat().max(after.map(|key| next_row_name(prefix, key)).unwrap_or_default());
    let end = match keys {
        Keys::One(key) => next_row_name(prefix, key),
        Keys::Prefix(common) => prefix_end_row_name(prefix, common),
        Keys::Range { end: Some(end), .. } => [prefix, end].concat(),
        Keys::Range { end: None, .. } => prefix_end_row_name(prefix, &[]),
    };
    start.clone().min(end.clone())..end
}

/// Returns the lowest row name that is greater than `prefix` followed by `key`.
fn next_row_name(prefix: &[u8], key: &[u8]) -> Vec<u8> {
    [prefix, key, &[0]].concat()
}

/// Returns the lowest row name that is greater than all names that begin with `prefix` followed by `key`.
fn prefix_end_row_name(prefix: &[u8], key: &[u8]) -> Vec<u8> {
    let mut row = [prefix, key].concat();
    while row.pop_if(|last| *last == u8::MAX).is_some() {}
    if let Some(last) = row.last_mut() {
        *last += 1;
    }
    row
}

/// Returns the name of the row that indexes an idempotency key by the log time of its write. The key expires
/// [`RETRY_WINDOW_MS`] later.
///
/// [`RETRY_WINDOW_MS`]: crate::model::retry::idempotency::RETRY_WINDOW_MS
pub(crate) fn expiry_row_name(log_time_ms: u64, key: &str) -> Vec<u8> {
    let mut row = Vec::with_capacity(9 + key.len());
    row.push(EXPIRY);
    row.extend_from_slice(&log_time_ms.to_be_bytes());
    row.extend_from_slice(key.as_bytes());
    row
}

/// Parses a name built by [`expiry_row_name`] into the log time and the idempotency key.
pub(crate) fn parse_expiry_row_name(row: &[u8]) -> Option<(u64, &str)> {
    let (log_time, key) = row.get(1..)?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*log_time), std::str::from_utf8(key).ok()?))
}

/// Returns the name of one of the rows that store a session's outcomes. `at` is the row's number within the session.
pub(crate) fn session_row_name(session: u128, at: u64) -> Vec<u8> {
    let mut row = Vec::with_capacity(25);
    row.push(SESSION);
    row.extend_from_slice(&session.to_be_bytes());
    row.extend_from_slice(&at.to_be_bytes());
    row
}

/// Parses a name built by [`session_row_name`] into the session and the row number.
pub(crate) fn parse_session_row_name(row: &[u8]) -> Option<(u128, u64)> {
    let (session, rest) = row.get(1..)?.split_first_chunk::<16>()?;
    Some((u128::from_be_bytes(*session), u64::from_be_bytes(rest.try_into().ok()?)))
}

/// The metadata at the start of a key's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowHeader {
    pub(crate) create: u64,
    pub(crate) modify: u64,
    pub(crate) version: u64,
    pub(crate) lease: Option<LeaseId>,
    /// The address of the event that wrote this row, or `None` if it was restored from a backup.
    pub(crate) address: Option<u64>,
}

impl RowHeader {
    /// Returns the key's metadata with an empty value and no content type.
    pub(crate) fn without_value(self) -> Versioned {
        let Self { create, modify, version, lease, .. } = self;
        Versioned {
            value: Bytes::new(),
            content_type: None,
            create_revision: create,
            modify_revision: modify,
            version,
            lease,
        }
    }
}

/// Encodes a key's row.
///
/// ```text
/// u64 create revision, u64 modify revision, u64 version, u64 lease (0: none), u64 address (2^64 - 1: none)
/// u16 length of the content type (65535: none), the type, the value
/// ```
pub(crate) fn encode_key_row(head: RowHeader, content_type: Option<&[u8]>, value: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + content_type.map_or(0, <[u8]>::len) + value.len());
    append_key_row(head, content_type, value, &mut bytes);
    bytes.into()
}

/// Like [`encode_key_row`], but appends the row to `bytes`.
pub(crate) fn append_key_row(head: RowHeader, content_type: Option<&[u8]>, value: &[u8], bytes: &mut Vec<u8>) {
    // HTTP headers are far shorter than 65535 bytes.
    let content_type = content_type.filter(|text| text.len() < usize::from(NO_TYPE));
    let text = content_type.unwrap_or_default();
    let lease = head.lease.map_or(0, |id| id.0.get());
    for number in [head.create, head.modify, head.version, lease, head.address.unwrap_or(NO_ADDRESS)] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&content_type.map_or(NO_TYPE, |text| text.len() as u16).to_le_bytes());
    bytes.extend_from_slice(text);
    bytes.extend_from_slice(value);
}

/// Parses the header of a key's row or stub, and also returns the remaining bytes.
pub(crate) fn parse_key_row_header(stored: &[u8]) -> Option<(RowHeader, &[u8])> {
    let mut row = Stub::parse(stored).map_or(stored, |stub| stub.summary);
    let head = RowHeader {
        create: take_u64_le(&mut row)?,
        modify: take_u64_le(&mut row)?,
        version: take_u64_le(&mut row)?,
        lease: NonZeroU64::new(take_u64_le(&mut row)?).map(LeaseId),
        address: Some(take_u64_le(&mut row)?).filter(|address| *address != NO_ADDRESS),
    };
    Some((head, row))
}

/// Parses a key's complete row without copying the value. Returns `None` for a stub.
pub(crate) fn parse_key_row(row: &Bytes) -> Option<Versioned> {
    parse_key_row_with(row, |part| row.slice_ref(part))
}

/// Like [`parse_key_row`], but copies the value. That is cheaper than copying the row and sharing a part of the copy.
pub(crate) fn copy_key_row(row: &[u8]) -> Option<Versioned> {
    parse_key_row_with(row, Bytes::copy_from_slice)
}

fn parse_key_row_with(row: &[u8], to_bytes: impl Fn(&[u8]) -> Bytes) -> Option<Versioned> {
    if Stub::parse(row).is_some() {
        return None;
    }
    let (head, rest) = parse_key_row_header(row)?;
    let (content_type, value) = split_content_type_and_value(rest)?;
    Some(Versioned { value: to_bytes(value), content_type: content_type.map(to_bytes), ..head.without_value() })
}

/// Returns a key's row without its value. When the row moves to the value log, its stub keeps this part as a summary.
pub(crate) fn row_without_value(row: &Bytes) -> Option<Bytes> {
    Some(row.slice(..row.len().checked_sub(value_len(row)?)?))
}

/// Returns the length of the value, from a key's row or stub.
pub(crate) fn value_len(stored: &[u8]) -> Option<usize> {
    match Stub::parse(stored) {
        Some(stub) => full_row_len(stored).checked_sub(stub.summary.len()),
        None => split_content_type_and_value(parse_key_row_header(stored)?.1).map(|(_, value)| value.len()),
    }
}

/// Splits the part of a row that follows the header into the content type and the value.
fn split_content_type_and_value(content: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    match u16::from_le_bytes(*length) {
        NO_TYPE => Some((None, rest)),
        length => rest.split_at_checked(length.into()).map(|(text, value)| (Some(text), value)),
    }
}

fn take_u64_le(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: RowHeader = RowHeader { create: 1, modify: 2, version: 1, lease: None, address: None };

    #[test]
    fn a_row_survives_its_encoding() {
        let extended = RowHeader { version: 3, lease: NonZeroU64::new(4).map(LeaseId), address: Some(0), ..PLAIN };
        for head in [PLAIN, extended] {
            for content_type in [None, Some(&b""[..]), Some(b"text/plain")] {
                let row = encode_key_row(head, content_type, b"\0value");
                let found = parse_key_row(&row).unwrap();
                assert_eq!((found.content_type.as_deref(), &found.value[..]), (content_type, &b"\0value"[..]));
                assert_eq!((parse_key_row_header(&row).unwrap().0, found.version), (head, head.version));
                assert_eq!(parse_key_row(&row.slice(..17)), None);
            }
        }
        assert_eq!(parse_expiry_row_name(&expiry_row_name(7, "a/b")), Some((7, "a/b")));
        assert!(expiry_row_name(255, "z") < expiry_row_name(256, "a"));
    }

    #[test]
    fn a_range_has_the_rows_of_its_keys() {
        let some = [&b""[..], b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"\xff"].map(Bytes::from_static);
        let optional = || some.iter().cloned().map(Some).chain([None]);
        for (start, other) in some.iter().flat_map(|start| optional().map(move |other| (start.clone(), other))) {
            let between = Keys::Range { start: start.clone(), end: other.clone() };
            for keys in [Keys::One(start.clone()), Keys::Prefix(start), between] {
                for (key, after) in some.iter().flat_map(|key| optional().map(move |after| (key, after))) {
                    let expected = keys.contains(key) && Some(key) > after.as_ref();
                    assert_eq!(row_name_range(&[KEY], &keys, after.as_deref()).contains(&row_name(KEY, key)), expected);
                    assert!(!keys.contains(key) || key.starts_with(&keys.common_prefix()));
                }
            }
        }
    }
}
