//! Writes and reads backups, in [their format](muster_api::backup).
//!
//! A backup has `/kv` at one revision, with the leases, the users and the settings, but without the history. The ring
//! has no common instant: each of its keys is at least as new as the start of the backup.

use std::io::{self, Read};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use bytes::Bytes;
use muster_api::backup::{FORMAT, MAGIC, MAX_FRAME, RingRecord, RingSibling, Summary, read_frame};
use muster_cluster::world;
use muster_common::checksum::BLOCK;
use muster_ring_core::record::milliseconds;
use muster_ring_core::{Record, Version};
use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::model::ReadError;
use crate::model::backup::Item;
use crate::service::ring::{RingError, RingScan};
use crate::storage::state::Reader;

/// The node sends 256 KiB at a time. gRPC clients accept messages of up to 4 MiB.
const PIECE: usize = 256 << 10;

/// Where the pieces of a backup go.
pub(crate) type Pieces = mpsc::Sender<Result<Bytes, ReadError>>;

/// The header of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    /// `None` for a snapshot of etcd.
    pub(crate) cluster: Option<Uuid>,
    pub(crate) revision: u64,
    /// When it was made, in seconds since 1970; 0: that is not known.
    pub(crate) made: u64,
}

/// A backup under way.
struct BackupWriter {
    pending: Vec<u8>,
    sum: Context,
    summary: Summary,
    pieces: Pieces,
}

/// Writes a backup. Without `ring`, the backup says that it lacks the ring. Fails with [`ReadError::Interrupted`] if the
/// client has gone.
pub(crate) async fn write(
    reader: Reader,
    ring: Option<RingScan>,
    cluster: Option<Uuid>,
    now: Duration,
    pieces: Pieces,
) -> Result<(), ReadError> {
    let revision = reader.revision();
    let made = now.as_secs();
    let mut pending = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
    append(&BackupHeader { cluster, revision, made }, &mut pending)?;
    let summary = Summary { cluster, made, revision, ..Summary::default() };
    let mut writer = BackupWriter { pending, sum: Context::new(&SHA256), summary, pieces };
    let with_kv = world::spawn_blocking(move || writer.add_kv(&reader).map(|()| writer));
    let mut writer = with_kv.await.map_err(|error| ReadError::Storage(error.to_string()))??;
    if let Some(scan) = ring {
        writer.summary.ring_keys = Some(writer.add_ring(scan).await?);
    }
    writer.finish().await
}

/// The error of a backup whose ring cannot be read.
pub(crate) fn ring_error(error: RingError) -> ReadError {
    ReadError::NotReady(format!("the backup would lack keys of the ring: {error}; `--without-ring` saves only /kv"))
}

impl BackupWriter {
    /// Blocks.
    fn add_kv(&mut self, reader: &Reader) -> Result<(), ReadError> {
        let mut added = Ok(());
        reader.export(|item| {
            added = self.add_item(&item);
            if added.is_ok() { Continue(()) } else { Break(()) }
        })?;
        added.and_then(|()| self.add_item(&Item::End))
    }

    fn add_item(&mut self, item: &Item) -> Result<(), ReadError> {
        match item {
            Item::Key(..) => self.summary.keys += 1,
            Item::Lease { .. } => self.summary.leases += 1,
            Item::Users(users) => self.summary.users = users.users.len() as u64,
            Item::Setting(..) | Item::End => {}
        }
        append(item, &mut self.pending)?;
        for piece in self.take_whole_pieces() {
            self.pieces.blocking_send(Ok(piece)).map_err(|_| ReadError::Interrupted)?;
        }
        Ok(())
    }

    /// Returns the number of keys.
    async fn add_ring(&mut self, mut scan: RingScan) -> Result<u64, ReadError> {
        let mut keys = 0;
        while let Some(page) = scan.next_page().await.map_err(ring_error)? {
            for record in page.into_iter().filter_map(|(key, record)| ring_record(key, record)) {
                append(&Some(record), &mut self.pending)?;
                keys += 1;
            }
            for piece in self.take_whole_pieces() {
                self.pieces.send(Ok(piece)).await.map_err(|_| ReadError::Interrupted)?;
            }
        }
        Ok(keys)
    }

    fn take_whole_pieces(&mut self) -> Vec<Bytes> {
        let whole = self.pending.drain(..self.pending.len() / PIECE * PIECE);
        self.sum.update(whole.as_slice());
        whole.as_slice().chunks(PIECE).map(Bytes::copy_from_slice).collect()
    }

    async fn finish(self) -> Result<(), ReadError> {
        let Self { mut pending, mut sum, summary, pieces } = self;
        append(&None::<RingRecord>, &mut pending)?;
        pending.resize(pending.len().next_multiple_of(BLOCK), 0);
        pending.extend(format!("{:BLOCK$}", serde_json::json!(summary).to_string()).bytes());
        sum.update(&pending);
        pending.extend_from_slice(sum.finish().as_ref());
        pieces.send(Ok(pending.into())).await.map_err(|_| ReadError::Interrupted)
    }
}

/// `None`: the key has no value left. A delete beside a value stays, because it may hide that value. A value stays with
/// its expiry even if that has passed, so that no clock can thin out a backup.
fn ring_record(key: Bytes, record: Record) -> Option<RingRecord> {
    let sibling = |Version { value, metadata, .. }| RingSibling {
        value,
        content_type: metadata.content_type,
        expires_ms: metadata.expires.map(milliseconds),
    };
    let siblings = record.versions().iter().rev().cloned().map(sibling).collect();
    (!record.is_deleted()).then_some(RingRecord { key, siblings })
}

pub(crate) fn append(record: &impl Serialize, into: &mut Vec<u8>) -> Result<(), ReadError> {
    let failed = |why: String| ReadError::Storage(format!("an item of the backup cannot be encoded: {why}"));
    let bytes = postcard::to_stdvec(record).map_err(|error| failed(error.to_string()))?;
    if bytes.len() > MAX_FRAME {
        return Err(failed(format!("it has {} bytes, and a restore reads at most {MAX_FRAME}", bytes.len())));
    }
    into.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    into.extend_from_slice(&bytes);
    Ok(())
}

/// Reads the head, an item, or an optional record of the ring.
pub(crate) fn read<T: DeserializeOwned>(file: &mut impl Read) -> io::Result<T> {
    let frame = read_frame(file)?;
    postcard::from_bytes(&frame).map_err(|error| io::Error::other(format!("an item in it cannot be read ({error})")))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use super::*;

    #[test]
    fn a_record_that_cannot_be_restored_is_an_error() {
        let mut file = Vec::new();
        let not_utf8 = Path::new(OsStr::from_bytes(b"\xff"));
        assert!(append(&not_utf8, &mut file).is_err());
        assert!(append(&Bytes::from(vec![0; MAX_FRAME]), &mut file).is_err());
        assert!(file.is_empty());
    }
}
