//! Writes and reads backups, in [their format](muster_api::backup).
//!
//! A backup contains `/kv` at a single revision, including leases, users and settings, but not the history. The ring
//! has no point-in-time snapshot: each of its keys is at least as new as the start of the backup.

use std::io::{self, BufRead};
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use muster_api::backup::{FORMAT, MAGIC, MAX_FRAME, RingRecord, RingSibling, Summary, read_frame};
use muster_cluster::runtime::Cluster;
use muster_cluster::world;
use muster_common::checksum::BLOCK;
use muster_common::tasks;
use muster_replication::raft::{VoteGuard, offline};
use muster_ring_core::record::timestamp_to_millis;
use muster_ring_core::{Record, Version};
use muster_store::model::ReadError;
use muster_store::model::backup::Item;
use muster_store::state::Reader;
use muster_store::storage::Storage;
use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use uuid::Uuid;

use crate::service::identity::NodeIdentity;
use crate::service::kv::Keyspace;
use crate::service::ring::{Ring, RingError, RingScan};

/// The size of one chunk of the backup stream. It must stay below the 4 MiB message limit of gRPC clients.
const CHUNK_BYTES: usize = 256 << 10;
/// If no full chunk is ready after this time, the node sends a partial chunk, because clients give up on an idle
/// stream.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a backup with `allow_stale` waits for a quorum before it proceeds without one. This is long enough for an
/// election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client may stop reading a backup. The client may pipe the backup into an upload or a compressor, which
/// can stall for minutes.
pub const MAX_PAUSE: Duration = Duration::from_secs(15 * 60);

/// The channel that carries a backup to the client.
type ChunkSender = mpsc::Sender<Result<Bytes, ReadError>>;

/// The header of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    /// The cluster that made the backup, or `None` for an etcd snapshot.
    pub(crate) cluster: Option<Uuid>,
    pub(crate) revision: u64,
    /// The creation time in Unix seconds, or 0 if it is unknown.
    pub(crate) made: u64,
}

/// What a backup must contain.
#[derive(Debug, Clone, Copy)]
pub struct BackupOptions {
    /// Include the ring.
    pub with_ring: bool,
    /// Include the ring even if some slots lack a quorum of live owners. A backup that is made without a Raft quorum
    /// always behaves this way.
    pub allow_partial_ring: bool,
    /// Without a quorum, save the data that is available and mark the backup as stale, instead of failing.
    pub allow_stale: bool,
}

/// A backup in progress.
struct BackupWriter {
    pending: Vec<u8>,
    /// The checksum and the length of everything written before `pending`.
    checksum: Context,
    length: usize,
    summary: Summary,
    chunks: ChunkSender,
}

/// Makes backups.
#[derive(Debug)]
pub struct Backups {
    identity: Arc<NodeIdentity>,
    keyspace: Arc<Keyspace>,
    ring: Arc<Ring>,
    storage: Arc<Storage>,
    guard: Arc<VoteGuard>,
    /// Has the peer keys, which show whether the cluster is secured.
    gossip: Cluster,
    /// Limits concurrent backups, because each backup pins the tables and memtables of its snapshot.
    permits: Arc<Semaphore>,
}

impl Backups {
    pub(crate) fn new(
        identity: Arc<NodeIdentity>,
        keyspace: Arc<Keyspace>,
        ring: Arc<Ring>,
        storage: Arc<Storage>,
        guard: Arc<VoteGuard>,
        gossip: Cluster,
    ) -> Self {
        Self { identity, keyspace, ring, storage, guard, gossip, permits: Arc::new(Semaphore::new(2)) }
    }

    /// Starts a backup, and returns its revision and its byte stream. Unless it is marked as stale, the backup includes
    /// every earlier write.
    pub async fn start(
        &self,
        BackupOptions { with_ring, allow_partial_ring, allow_stale }: BackupOptions,
        timeout: Duration,
    ) -> Result<(u64, impl Stream<Item = Result<Bytes, ReadError>> + use<>), ReadError> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            return Err(ReadError::NotReady(
                "too many concurrent backups on this node (limit 2); retry later".to_owned(),
            ));
        };
        self.keyspace.wait_for_first_entry(Instant::now() + timeout).await?;
        let wait = if allow_stale { QUORUM_TIMEOUT.min(timeout / 2) } else { timeout };
        let stale = match self.keyspace.ensure_linearizable(Instant::now() + wait).await {
            Ok(()) => false,
            Err(_) if allow_stale => self.keyspace.check_has_data().map(|()| true)?,
            Err(error) => return Err(error),
        };
        if stale {
            log::warn!(event = "backup_stale"; "making a backup without a quorum, so it may lack recent writes");
        }
        let ring = if with_ring {
            Some(self.ring.start_scan(stale || allow_partial_ring).await.map_err(to_backup_error)?)
        } else {
            None
        };
        let is_fenced = self.keyspace.check_not_fenced().is_err();
        if is_fenced {
            self.check_has_acknowledged_writes().await?;
        }
        let storage = self.storage.clone();
        // The thread keeps the permit, because it goes on after the client has given up.
        let opened = world::spawn_blocking(move || (open_reader(&storage, is_fenced), permit)).await;
        let (reader, permit) = opened.map_err(|error| ReadError::Storage(error.to_string()))?;
        let reader = reader?;
        let revision = reader.revision();
        let summary = Summary {
            cluster: self.identity.cluster_id(),
            made: self.keyspace.clock().now().as_secs(),
            revision,
            stale,
            isolated: self.identity.is_isolated(),
            secured: !self.gossip.keys().has_no_keys(),
            ..Summary::default()
        };
        // Buffer only one chunk, so that a slow client applies backpressure.
        let (pieces, mut written) = mpsc::channel(1);
        tasks::spawn(async move {
            let _permit = permit;
            if let Err(error) = write_backup(reader, ring, summary, pieces.clone()).await
                && !pieces.is_closed()
            {
                log::warn!(event = "backup_failed", error:%; "backup failed: {error}");
                let _: Result<_, _> = pieces.send(Err(error)).await;
            }
        });
        Ok((revision, stream::poll_fn(move |cx| written.poll_recv(cx))))
    }

    /// Fails unless the log of this fenced node is sure to have every write that its cluster has acknowledged.
    async fn check_has_acknowledged_writes(&self) -> Result<(), ReadError> {
        let why = match self.guard.find_member_with_longer_log().await {
            Ok(None) => return Ok(()),
            Ok(Some(other)) => {
                format!("{other} has a longer log; run `muster backup --stale` with that node as --endpoint")
            }
            Err(silent) => format!(
                "it must compare its log with a majority of the voters, and could not ask {}; start them, or run \
                 `muster-node recover --isolated` on a copy of each data directory that is left",
                silent.join(", ")
            ),
        };
        Err(ReadError::NotReady(format!("this node may lack the last writes of its fenced cluster, because {why}")))
    }
}

/// Opens the view of `/kv` that a backup saves. Blocks.
///
/// After a crash, a node may not know that its last entries were committed and acknowledged. Normally the next leader
/// tells it, but a fenced cluster elects none. Its backup therefore includes the whole log. The node's own state must
/// not, because after `unfence` a leader may replace the entries that were not committed.
fn open_reader(storage: &Storage, is_fenced: bool) -> Result<Reader, ReadError> {
    if !is_fenced {
        return storage.state().reader();
    }
    let copy = offline::apply_whole_log_to_copy(storage).map_err(|error| {
        ReadError::Storage(format!(
            "failed to include the last writes of the log: {error}; to read them, stop the node, and run \
             `muster-node recover --isolated` on a copy of its data directory"
        ))
    })?;
    copy.as_ref().unwrap_or(storage.state()).reader()
}

/// Writes a backup and fills in the counts of its `summary`. Without `ring`, the summary records that the ring was
/// omitted. Fails with [`ReadError::Interrupted`] if the client disconnects.
async fn write_backup(
    reader: Reader,
    ring: Option<RingScan>,
    summary: Summary,
    pieces: ChunkSender,
) -> Result<(), ReadError> {
    let Summary { cluster, revision, made, .. } = summary;
    let mut pending = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
    append_frame(&BackupHeader { cluster, revision, made }, &mut pending)?;
    let mut writer = BackupWriter { pending, checksum: Context::new(&SHA256), length: 0, summary, chunks: pieces };
    let with_kv = world::spawn_blocking(move || writer.append_kv_keyspace(&reader).map(|()| writer));
    let mut writer = with_kv.await.map_err(|error| ReadError::Storage(error.to_string()))??;
    if let Some(scan) = ring {
        writer.append_ring_keyspace(scan).await?;
    }
    writer.finish().await
}

/// Converts a failed ring scan into the backup's error, which names the flags that work around the failure.
fn to_backup_error(error: RingError) -> ReadError {
    ReadError::NotReady(format!(
        "failed to back up the ring: {error}; use `--stale` to save the available data, or `--without-ring` to save \
         only /kv"
    ))
}

impl BackupWriter {
    /// Appends the contents of `/kv` to the backup. Call this on a blocking thread.
    fn append_kv_keyspace(&mut self, reader: &Reader) -> Result<(), ReadError> {
        let mut added = Ok(());
        reader.export_backup_items(|item| {
            added = self.append_kv_item(&item);
            if added.is_ok() { Continue(()) } else { Break(()) }
        })?;
        added.and_then(|()| self.append_kv_item(&Item::End))
    }

    fn append_kv_item(&mut self, item: &Item) -> Result<(), ReadError> {
        item.count_in(&mut self.summary);
        append_frame(item, &mut self.pending)?;
        for piece in self.drain_chunks(CHUNK_BYTES) {
            self.chunks.blocking_send(Ok(piece)).map_err(|_| ReadError::Interrupted)?;
        }
        Ok(())
    }

    async fn append_ring_keyspace(&mut self, mut scan: RingScan) -> Result<(), ReadError> {
        let mut keys = 0;
        let mut last_sent = Instant::now();
        while let Some(page) = scan.next_page().await.map_err(to_backup_error)? {
            for record in page.into_iter().filter_map(|(key, record)| to_backup_record(key, record)) {
                append_frame(&Some(record), &mut self.pending)?;
                keys += 1;
            }
            let min_piece = if last_sent.elapsed() >= KEEPALIVE_INTERVAL { 1 } else { CHUNK_BYTES };
            for piece in self.drain_chunks(min_piece) {
                self.chunks.send(Ok(piece)).await.map_err(|_| ReadError::Interrupted)?;
                last_sent = Instant::now();
            }
        }
        self.summary.ring_keys = Some(keys);
        self.summary.stale |= scan.is_stale();
        self.summary.missing_slots = scan.skipped_slot_count();
        Ok(())
    }

    /// Removes the largest multiple of `unit` bytes from the pending buffer, and returns those bytes as chunks.
    fn drain_chunks(&mut self, unit: usize) -> Vec<Bytes> {
        let taken = self.pending.drain(..self.pending.len() / unit * unit);
        self.checksum.update(taken.as_slice());
        self.length += taken.len();
        taken.as_slice().chunks(CHUNK_BYTES).map(Bytes::copy_from_slice).collect()
    }

    async fn finish(self) -> Result<(), ReadError> {
        let Self { mut pending, checksum: mut sum, length, summary, chunks: pieces } = self;
        append_frame(&None::<RingRecord>, &mut pending)?;
        pending.resize((length + pending.len()).next_multiple_of(BLOCK) - length, 0);
        pending.extend(format!("{:BLOCK$}", serde_json::json!(summary).to_string()).bytes());
        sum.update(&pending);
        pending.extend_from_slice(sum.finish().as_ref());
        pieces.send(Ok(pending.into())).await.map_err(|_| ReadError::Interrupted)
    }
}

/// Converts a record for the backup, or returns `None` if the key is deleted. Expired values are kept, so that a wrong
/// clock cannot drop data from a backup.
pub(crate) fn to_backup_record(key: Bytes, record: Record) -> Option<RingRecord> {
    let sibling = |Version { value, metadata, .. }| RingSibling {
        value,
        content_type: metadata.content_type,
        expires_ms: metadata.expires.map(timestamp_to_millis),
    };
    let siblings = record.versions().iter().rev().cloned().map(sibling).collect();
    record.has_live_value().then_some(RingRecord { key, siblings })
}

/// Encodes `record` as one length-prefixed frame of a backup, and appends the frame to `into`.
pub(crate) fn append_frame(record: &impl Serialize, into: &mut Vec<u8>) -> Result<(), ReadError> {
    let failed = |why: String| ReadError::Storage(format!("failed to encode a backup item: {why}"));
    let bytes = postcard::to_vec(record).map_err(|error| failed(error.to_string()))?;
    if bytes.len() > MAX_FRAME {
        return Err(failed(format!("its size of {} bytes exceeds the limit of {MAX_FRAME}", bytes.len())));
    }
    into.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    into.extend_from_slice(&bytes);
    Ok(())
}

/// Reads and decodes one length-prefixed frame of a backup: the header, a `/kv` item, or an optional ring record.
pub(crate) fn decode_next_frame<T: DeserializeOwned>(file: &mut impl BufRead) -> io::Result<T> {
    // Most frames lie within the buffer, and need no copy. `read_frame` reports or retries a failed read.
    let decoded = if let Ok(buffered) = file.fill_buf()
        && let Some((length, rest)) = buffered.split_first_chunk()
        && let Some(frame) = rest.get(..u32::from_le_bytes(*length) as usize)
    {
        let (decoded, consumed) = (postcard::from_bytes(frame), length.len() + frame.len());
        file.consume(consumed);
        decoded
    } else {
        postcard::from_bytes(&read_frame(file)?)
    };
    decoded.map_err(|error| io::Error::other(format!("failed to decode a backup item: {error}")))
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
        assert!(append_frame(&not_utf8, &mut file).is_err());
        assert!(append_frame(&Bytes::from(vec![0; MAX_FRAME]), &mut file).is_err());
        assert!(file.is_empty());
    }

    #[test]
    fn a_frame_may_end_anywhere_in_the_buffer() {
        let texts = ["", "a", "a longer one"];
        let mut file = Vec::new();
        texts.iter().for_each(|text| append_frame(text, &mut file).unwrap());
        for capacity in 1..=file.len() {
            let mut reader = io::BufReader::with_capacity(capacity, &file[..]);
            assert_eq!(texts.map(|_| decode_next_frame::<String>(&mut reader).unwrap()), texts);
            assert!(decode_next_frame::<String>(&mut reader).is_err());
        }
    }

    #[test]
    fn backups_keep_their_layout() {
        let mut start = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
        append_frame(&BackupHeader { cluster: None, revision: 1, made: 2 }, &mut start).unwrap();
        let mut section = muster_test_support::formats::Section::new("Backups: the header and the ring");
        section
            .bytes("the start of a file", start)
            .layout::<BackupHeader>("the first frame")
            .layout::<Option<RingRecord>>("a frame of the ring")
            .layout::<Summary>("the summary, which is JSON");
        section.assert_reviewed();
    }
}
