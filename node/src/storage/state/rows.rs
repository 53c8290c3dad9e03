//! The rows of the state engine, as bytes. One keyspace holds them all, so the engine flushes or loses them by whole
//! batches. Keys, remembered outcomes and the applied position always belong together.
//!
//! ```text
//! c <name>                     a value of the replicated configuration
//! i <idempotency key>          digest, outcome and stamp of its write (postcard)
//! k <key>                      the latest version of a key, see `encode_value`; or its stub
//! l <u64 lease>                a lease (postcard)
//! m applied                    the applied position (postcard)
//! m convert                    the progress of `values/conversion.rs`
//! m layout                     the layout of the ring (postcard)
//! m membership                 the membership, as replication encodes it
//! m users                      all users and roles (postcard)
//! m values                     u64: the end of the value log
//! o <u64 lease> <key>          empty: the keys of a lease that has had several
//! s <u128 session> <u64 n>     settled below, stamp, outcomes of the writes 32 n to 32 n + 31 (postcard)
//! t <u64 stamp> <idem. key>    empty: finds old idempotency keys. The stamp is that of the write
//! w <u64 !revision>            the time of day of this revision and the next ones (postcard), see `times.rs`
//! x <key>                      u64 revision and u64 address of the last delete of a key
//! ```
//!
//! Numbers in the names of rows are big-endian, so that they sort.

use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::StateError;
use super::values::{Stub, whole_len};
use crate::model::lessor::Timer;
use crate::model::{Keys, LeaseId, Rejection, Versioned};
use crate::storage::Position;

/// The first byte of each family of rows.
pub(super) const CONFIGURATION: u8 = b'c';
pub(super) const IDEMPOTENCY: u8 = b'i';
pub(super) const KEY: u8 = b'k';
pub(super) const LEASE: u8 = b'l';
const LEASED: u8 = b'o';
pub(super) const SESSION: u8 = b's';
pub(super) const EXPIRY: u8 = b't';
pub(super) const TIME: u8 = b'w';
pub(super) const DELETED: u8 = b'x';

/// The row with the applied position. Every snapshot has it.
pub(in crate::storage) const APPLIED: &[u8] = b"mapplied";
/// The row of the cluster version, which is a value of the configuration.
pub(super) const CLUSTER_VERSION: &[u8] = b"cversion";
/// The row of the ring's layout.
pub(super) const LAYOUT: &[u8] = b"mlayout";
/// The row of the users and roles.
pub(super) const USERS: &[u8] = b"musers";
/// This row exists only in a state whose keys were dropped to make room for a snapshot.
pub(super) const DROPPED: &[u8] = b"mdropped";
/// The row of the membership.
pub(super) const MEMBERSHIP: &[u8] = b"mmembership";

/// The bytes of a key's row beside its content type and its value.
pub(super) const MAX_HEADER: usize = 42;

const NO_TYPE: u16 = u16::MAX;
/// Set in the create revision of a row that has a version, a lease and an address.
const EXTENDED: u64 = 1 << 63;
const NO_ADDRESS: u64 = u64::MAX;

/// The applied position, and what belongs to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::storage) struct Applied {
    pub(in crate::storage) position: Option<Position>,
    pub(super) revision: u64,
    /// The highest stamp of an entry.
    pub(super) log_time_ms: u64,
    /// The applied part of the next entry.
    pub(super) part: Option<Part>,
    /// `None` until the log begins the history. Earlier entries change the state exactly as they did in release 3.0.
    pub(in crate::storage) history: Option<History>,
}

impl Applied {
    /// An `Applied` with only a position.
    pub(in crate::storage) fn at(position: Position) -> Self {
        Self { position: Some(position), ..Self::default() }
    }

    /// Leaves the revisions up to this one unused. The history starts anew.
    pub(super) fn skip_to(&mut self, revision: u64) {
        self.revision = revision;
        if let Some(history) = &mut self.history {
            history.floor = revision;
            history.complete_from = revision.saturating_add(1);
        }
    }

    /// Whether some rows are newer than [`Self::revision`], because a write is applied in part.
    pub(super) fn is_amid_a_write(&self) -> bool {
        self.part.as_ref().is_some_and(|part| part.events > 0)
    }
}

/// The extent of the history. Only `complete_from` may differ between replicas, so no write depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The revision of the last compaction. No replica reads an earlier one.
    pub floor: u64,
    /// The first revision from which this node has every event. The node raises it to stay within the size limit.
    pub complete_from: u64,
    /// The address after the last event.
    pub(in crate::storage) end: u64,
    /// The last revision that deleted a key.
    pub(super) last_delete: u64,
}

impl History {
    /// The oldest revision from which a watch may start.
    pub fn oldest_event(&self) -> u64 {
        self.floor.max(self.complete_from)
    }

    /// The oldest revision that may be read.
    pub fn oldest_revision(&self) -> u64 {
        self.floor.max(self.complete_from.saturating_sub(1))
    }
}

/// Checks that a store with the revisions from `oldest` to `latest` may be read at `revision`.
pub(super) fn check_revision(revision: u64, oldest: u64, latest: u64) -> Result<u64, Rejection> {
    match revision {
        _ if revision > latest => Err(Rejection::Future { latest }),
        _ if revision < oldest => Err(Rejection::Compacted { oldest }),
        _ => Ok(revision),
    }
}

/// How far an entry was applied that is too large for one batch. After a crash, the applier continues there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    /// Its index.
    pub(super) index: u64,
    /// Number of its writes that are complete. The other fields are about the next write.
    pub(super) writes: u64,
    /// Keys that the present delete has removed.
    pub(super) deleted: u64,
    /// The path of a transaction, once it is chosen.
    pub(super) path: Vec<bool>,
    /// The results of its steps that are complete.
    pub(super) existed: Vec<u64>,
    /// Keys that the present revision has changed.
    pub(super) events: u64,
}

/// Encodes the row with the applied position.
pub(super) fn encode_applied(applied: &Applied) -> Result<Bytes, StateError> {
    postcard::to_stdvec(applied).map(Bytes::from).map_err(|error| StateError(error.to_string()))
}

/// Parses the row with the applied position.
pub(super) fn parse_applied(row: &[u8]) -> Option<Applied> {
    /// Up to release 3.0. Only a prefix delete was applied in part.
    type Old = (Option<Position>, u64, u64, Option<(u64, u64, u64)>);
    postcard::from_bytes(row).ok().or_else(|| {
        let (position, revision, log_time_ms, part): Old = postcard::from_bytes(row).ok()?;
        let part =
            part.map(|(index, writes, deleted)| Part { index, writes, deleted, events: deleted, ..Part::default() });
        Some(Applied { position, revision, log_time_ms, part, history: None })
    })
}

/// A lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    pub(super) ttl_ms: u64,
    /// The index of the entry that granted or last renewed it.
    pub(super) index: u64,
    /// The stamp of that entry.
    pub(super) log_time_ms: u64,
    /// A put with a TTL created it. It ends when that key is replaced or deleted.
    pub(super) is_of_a_key: bool,
    pub(super) keys: Leased,
}

impl Lease {
    /// Its timer, started now.
    pub(super) fn timer(&self) -> Timer {
        Timer::new(Duration::from_millis(self.ttl_ms), self.is_of_a_key, self.log_time_ms, Instant::now())
    }
}

/// The keys of a lease. Most leases have one, and finding it needs no scan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Leased {
    None,
    One(Bytes),
    /// They are in the rows that begin with [`leased_prefix`].
    InRows,
}

/// The last delete of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Deletion {
    pub(super) revision: u64,
    /// Where the event log has its event.
    pub(super) address: u64,
}

impl Deletion {
    pub(super) fn encode(self) -> Bytes {
        [self.revision.to_le_bytes(), self.address.to_le_bytes()].concat().into()
    }

    pub(super) fn parse(mut bytes: &[u8]) -> Option<Self> {
        Some(Self { revision: number(&mut bytes)?, address: number(&mut bytes)? })
    }
}

/// A row's key: its family and a name.
pub(super) fn row(family: u8, name: impl AsRef<[u8]>) -> Vec<u8> {
    [&[family], name.as_ref()].concat()
}

/// The row of a lease.
pub(super) fn lease_row(id: LeaseId) -> Vec<u8> {
    row(LEASE, id.0.get().to_be_bytes())
}

/// The lease of such a row.
pub(super) fn parse_lease_row(row: &[u8]) -> Option<LeaseId> {
    NonZeroU64::new(u64::from_be_bytes(row.get(1..)?.try_into().ok()?)).map(LeaseId)
}

/// Precedes each key of a lease.
pub(super) fn leased_prefix(id: LeaseId) -> Vec<u8> {
    row(LEASED, id.0.get().to_be_bytes())
}

/// The rows that consist of `prefix` and one of `keys` after `after`. `prefix` begins with a family.
pub(super) fn range(prefix: &[u8], keys: &Keys, after: Option<&[u8]>) -> Range<Vec<u8>> {
    let just_after = |key: &[u8]| [prefix, key, &[0]].concat();
    let after_all = |key: &[u8]| {
        let mut row = [prefix, key].concat();
        while row.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = row.last_mut() {
            *last += 1;
        }
        row
    };
    let start = [prefix, keys.start()].concat().max(after.map(just_after).unwrap_or_default());
    let end = match keys {
        Keys::One(key) => just_after(key),
        Keys::Prefix(common) => after_all(common),
        Keys::Range { end: Some(end), .. } => [prefix, end].concat(),
        Keys::Range { end: None, .. } => after_all(&[]),
    };
    start.clone().min(end.clone())..end
}

/// The row that sorts an idempotency key by the stamp of its write. The key is forgotten [`REMEMBERED_MS`] later.
///
/// [`REMEMBERED_MS`]: crate::model::idempotency::REMEMBERED_MS
pub(super) fn expiry_row(log_time_ms: u64, key: &str) -> Vec<u8> {
    let mut row = Vec::with_capacity(9 + key.len());
    row.push(EXPIRY);
    row.extend_from_slice(&log_time_ms.to_be_bytes());
    row.extend_from_slice(key.as_bytes());
    row
}

/// Stamp and idempotency key of such a row.
pub(super) fn parse_expiry_row(row: &[u8]) -> Option<(u64, &str)> {
    let (stamp, key) = row.get(1..)?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*stamp), std::str::from_utf8(key).ok()?))
}

/// The row of some outcomes of a session.
pub(super) fn session_row(session: u128, at: u64) -> Vec<u8> {
    let mut row = Vec::with_capacity(25);
    row.push(SESSION);
    row.extend_from_slice(&session.to_be_bytes());
    row.extend_from_slice(&at.to_be_bytes());
    row
}

/// Session and place of such a row.
pub(super) fn parse_session_row(row: &[u8]) -> Option<(u128, u64)> {
    let (session, rest) = row.get(1..)?.split_first_chunk::<16>()?;
    Some((u128::from_be_bytes(*session), u64::from_be_bytes(rest.try_into().ok()?)))
}

/// The numbers at the start of a key's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RowHeader {
    pub(super) create: u64,
    pub(super) modify: u64,
    pub(super) version: u64,
    pub(super) lease: Option<LeaseId>,
    /// Where the event log has the event that wrote this row; `None`: it never had one.
    pub(super) address: Option<u64>,
}

impl RowHeader {
    /// The key with an empty value and no content type.
    pub(super) fn without_value(self) -> Versioned {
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

/// A key's row. One without version, lease and address is as releases up to 3.0 wrote it.
///
/// ```text
/// u64 create revision, u64 modify revision
/// u64 version, u64 lease (0: none), u64 address      only if the highest bit of the create revision is set
/// u16 length of the content type (65535: none), the type, the value
/// ```
pub(super) fn encode_value(head: RowHeader, content_type: Option<&[u8]>, value: &[u8]) -> Bytes {
    // HTTP headers are far shorter than 65535 bytes.
    let content_type = content_type.filter(|text| text.len() < usize::from(NO_TYPE));
    let text = content_type.unwrap_or_default();
    let extension = [head.version, head.lease.map_or(0, |id| id.0.get()), head.address.unwrap_or(NO_ADDRESS)];
    let (flag, extension) = if extension == [1, 0, NO_ADDRESS] { (0, &[][..]) } else { (EXTENDED, &extension[..]) };
    let mut bytes = Vec::with_capacity(MAX_HEADER + text.len() + value.len());
    for number in [head.create | flag, head.modify].iter().chain(extension) {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&content_type.map_or(NO_TYPE, |text| text.len() as u16).to_le_bytes());
    bytes.extend_from_slice(text);
    bytes.extend_from_slice(value);
    bytes.into()
}

/// Reads the numbers of a key's row or stub, and returns the rest.
pub(super) fn parse_head(stored: &[u8]) -> Option<(RowHeader, &[u8])> {
    let mut row = Stub::parse(stored).map_or(stored, |stub| stub.summary);
    let first = number(&mut row)?;
    let modify = number(&mut row)?;
    let mut head = RowHeader { create: first & !EXTENDED, modify, version: 1, lease: None, address: None };
    if first & EXTENDED != 0 {
        head.version = number(&mut row)?;
        head.lease = NonZeroU64::new(number(&mut row)?).map(LeaseId);
        head.address = Some(number(&mut row)?).filter(|address| *address != NO_ADDRESS);
    }
    Some((head, row))
}

/// Reads a key's whole row without copying the value. A stub gives `None`.
pub(super) fn parse_row(row: &Bytes) -> Option<Versioned> {
    let (head, rest) = parse_head(row).filter(|_| Stub::parse(row).is_none())?;
    let (content_type, value) = split_content(rest)?;
    let content_type = content_type.map(|text| row.slice_ref(text));
    Some(Versioned { value: row.slice_ref(value), content_type, ..head.without_value() })
}

/// The summary for the stub of a key's row: all but the value.
pub(super) fn summary(row: &Bytes) -> Option<Bytes> {
    Some(row.slice(..row.len().checked_sub(value_len(row)?)?))
}

/// The length of the value, from a key's row or stub.
pub(super) fn value_len(stored: &[u8]) -> Option<usize> {
    match Stub::parse(stored) {
        Some(stub) => whole_len(stored).checked_sub(stub.summary.len()),
        None => split_content(parse_head(stored)?.1).map(|(_, value)| value.len()),
    }
}

/// The content type and the value.
fn split_content(content: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    match u16::from_le_bytes(*length) {
        NO_TYPE => Some((None, rest)),
        length => rest.split_at_checked(length.into()).map(|(text, value)| (Some(text), value)),
    }
}

fn number(bytes: &mut &[u8]) -> Option<u64> {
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
                let row = encode_value(head, content_type, b"\0value");
                let found = parse_row(&row).unwrap();
                assert_eq!((found.content_type.as_deref(), &found.value[..]), (content_type, &b"\0value"[..]));
                assert_eq!((parse_head(&row).unwrap().0, found.version), (head, head.version));
                assert_eq!(parse_row(&row.slice(..17)), None);
            }
        }
        assert_eq!(parse_expiry_row(&expiry_row(7, "a/b")), Some((7, "a/b")));
        assert!(expiry_row(255, "z") < expiry_row(256, "a"));
    }

    #[test]
    fn rows_of_release_3_0_are_read_and_written() {
        assert_eq!(encode_value(PLAIN, None, b"v"), b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\xff\xffv"[..]);
        let applied = parse_applied(b"\x01\x02\x09\x07\x05\x01\x0a\x01\x28\x02a/").unwrap();
        assert_eq!((applied.position, applied.revision), (Some(Position { term: 2, index: 9 }), 7));
        assert_eq!(applied.part, Some(Part { index: 10, writes: 1, deleted: 40, events: 40, ..Part::default() }));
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
                    assert_eq!(range(&[KEY], &keys, after.as_deref()).contains(&row(KEY, key)), expected);
                    assert!(!keys.contains(key) || key.starts_with(&keys.common_prefix()));
                }
            }
        }
    }
}
