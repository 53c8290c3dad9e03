//! Sends and receives snapshots, each over a connection of its own, in bounded memory.
//!
//! The sender reads frames from a consistent view on blocking threads, a few frames ahead of the socket. The receiver
//! builds the new state next to the current one, and passes it to openraft when it is complete. TCP provides the
//! backpressure. The sender first offers the snapshot with its size, so that the receiver
//! can free space for it (`snapshot_space.rs`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use muster_cluster::world::spawn_blocking;
use muster_common::tasks;
use muster_store::error::StateError;
use muster_store::state::State;
use muster_store::state::snapshot::{SnapshotSize, SnapshotView, StagedSnapshot};
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::intake::LeaderGuard;
use super::network::to_unreachable_error;
use super::snapshot_space::{OfferResponse, SnapshotSpace};
use crate::peers::frame::{self, FrameReader};
use crate::peers::{PeerStream, Peers};
use crate::raft::store::state_machine::SnapshotData;
use crate::raft::store::{Raft, Snapshot};
use crate::raft::types::{NodeId, SnapshotMeta, TypeConfig, Vote, to_log_position};
use crate::raft::wire::SNAPSHOT_STREAM;

/// How many frames of 256 KiB are buffered between the disk and the socket on each side. This is enough for disk I/O
/// and network I/O to overlap.
const BUFFERED_FRAMES: usize = 4;
/// The transfer fails if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the receiver waits for the first message.
const OFFER_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay before a failed snapshot is sent again. Without it, a receiver with a full disk would be sent gigabytes in
/// a tight loop.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// A message to the receiver, which responds to `End` with a [`SnapshotResponse`].
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::raft) enum Message {
    Frame(Bytes),
    End,
    /// Announces a snapshot. The receiver responds with an [`OfferResponse`].
    Offer {
        vote: Vote,
        meta: SnapshotMeta,
        size: SnapshotSize,
    },
}

/// The snapshots that are being sent or were installed, by receiver.
pub(crate) type SnapshotTransfers = Arc<Mutex<BTreeMap<NodeId, SnapshotProgress>>>;

/// The progress of one snapshot transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotProgress {
    /// The percentage of the snapshot that was sent, or `None` once it is installed.
    pub(crate) percent: Option<u8>,
    /// The log is kept after this index, which is normally the last entry that the snapshot covers.
    pub(crate) last: u64,
    /// An estimate of the snapshot's size in bytes: the compressed size of the state when the transfer started, or the
    /// bytes sent so far if that is more. The state's current size on disk would be an overestimate, because data that
    /// is overwritten during the transfer stays on disk until the transfer ends.
    pub(crate) bytes: u64,
}

/// Why a follower gets a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The entries that it needs were purged.
    Purged,
    /// The snapshot is [cheaper than the log](super::first_snapshot), which the follower gets if the transfer fails.
    Cheaper,
}

/// Sends a snapshot and waits until it is installed.
pub(crate) async fn send_snapshot(
    peers: &Peers,
    target: NodeId,
    vote: Vote,
    snapshot: Snapshot,
    reason: Reason,
    cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
    progress: &SnapshotTransfers,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let last = match reason {
        Reason::Purged => snapshot.meta.last_log_id.map_or(0, |last| last.index),
        // openraft does not know of this snapshot, so after a purge it would send another.
        Reason::Cheaper => 0,
    };
    let mut reporter = ProgressGuard { progress, target, installed: false };
    let report = |percent, bytes| reporter.set_progress(SnapshotProgress { percent: Some(percent), last, bytes });
    let sending = async {
        let stream = peers.connect(target.0, SNAPSHOT_STREAM).await.map_err(to_unreachable_error)?;
        report(0, 0);
        run_and_back_off_on_error(target, stream_snapshot_frames(stream, vote, snapshot, reason, report)).await
    };
    let sent = tokio::select! {
        sent = sending => sent,
        closed = cancel => Err(StreamingError::Closed(closed)),
    };
    reporter.installed = sent.is_ok();
    sent
}

/// Runs a transfer, and pauses if it fails, because openraft retries immediately.
async fn run_and_back_off_on_error<T>(
    target: NodeId,
    transfer: impl Future<Output = io::Result<T>>,
) -> Result<T, StreamingError<TypeConfig>> {
    match transfer.await {
        Ok(response) => Ok(response),
        Err(error) => {
            log::warn!(
                event = "snapshot_failed", peer_id:% = target, error:%;
                "failed to send a snapshot to {target}: {error}"
            );
            tokio::time::sleep(RETRY_DELAY).await;
            Err(StreamingError::Network(NetworkError::new(&error)))
        }
    }
}

/// Publishes the progress of one transfer. On drop, it removes the entry unless the snapshot was installed.
struct ProgressGuard<'a> {
    progress: &'a SnapshotTransfers,
    target: NodeId,
    installed: bool,
}

impl ProgressGuard<'_> {
    fn set_progress(&self, sent: SnapshotProgress) {
        self.progress.lock().insert(self.target, sent);
    }
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        let mut progress = self.progress.lock();
        match progress.get_mut(&self.target) {
            Some(sent) if self.installed => sent.percent = None,
            _ => {
                progress.remove(&self.target);
            }
        }
    }
}

/// Runs the sender's side of the protocol. `reporter` is called with the percentage sent and the snapshot's size.
async fn stream_snapshot_frames(
    stream: PeerStream,
    vote: Vote,
    snapshot: Snapshot,
    reason: Reason,
    reporter: impl Fn(u8, u64),
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(reader);
    let mut buffer = BytesMut::new();
    let meta = snapshot.meta;

    // Announce the snapshot. The receiver may decline an offer, or ask to omit the history.
    let (size, mut view) = measure_snapshot(snapshot.snapshot.into_view()?, reason).await?;
    frame::encode_frame(&mut buffer, 0, &Message::Offer { vote, meta, size })?;
    frame::write_with_stall_timeout(&mut writer, &buffer, STALL_TIMEOUT).await?;
    buffer.clear();
    match reader.next_frame_with_timeout(STALL_TIMEOUT).await? {
        Some((_, OfferResponse::Accept)) => {}
        Some((_, OfferResponse::AcceptWithoutHistory)) if reason == Reason::Purged => {
            view.omit_history().map_err(io::Error::other)?;
        }
        Some((_, OfferResponse::AcceptWithoutHistory | OfferResponse::NoRoom)) => {
            return Err(io::Error::other("the receiver lacks the disk space"));
        }
        None => return Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
    }

    // Read frames in a separate task, so that the disk and the socket work in parallel. Opening the reader also blocks,
    // because it waits while the LSM tree fsyncs a table.
    let mut source = run_on_blocking_thread(move || view.start_reading()).await.map_err(io::Error::other)?;
    let expected = source.expected_bytes();
    let (frames, mut ready) = mpsc::channel::<Result<(Bytes, u8), StateError>>(BUFFERED_FRAMES);
    let reading = tasks::spawn(async move {
        loop {
            let read = spawn_blocking(move || (source.next_frame(), source));
            let Ok((frame, back)) = read.await else { return Err(io::Error::other("reading the state panicked")) };
            source = back;
            let Some(frame) = frame.transpose() else { return Ok(()) };
            let frame = frame.map(|frame| (frame, source.percent_done()));
            let failed = frame.is_err();
            if frames.send(frame).await.is_err() || failed {
                return Ok(());
            }
        }
    });

    // Send the frames, followed by the end marker.
    let mut number = 0;
    let mut sent = 0;
    while let Some(next) = ready.recv().await {
        let (bytes, percent) = next.map_err(io::Error::other)?;
        number += 1;
        sent += bytes.len() as u64;
        frame::encode_frame(&mut buffer, number, &Message::Frame(bytes))?;
        frame::write_with_stall_timeout(&mut writer, &buffer, STALL_TIMEOUT).await?;
        buffer.clear();
        reporter(percent, sent.max(expected));
    }
    reading.await.map_err(io::Error::other)??;
    frame::encode_frame(&mut buffer, number + 1, &Message::End)?;
    writer.write_all(&buffer).await?;
    // There is no timeout here, because the receiver fsyncs gigabytes before it responds.
    let response = reader.next_frame::<SnapshotResponse<TypeConfig>>().await?;
    response.map(|(_, response)| response).ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
}

async fn measure_snapshot(view: Box<SnapshotView>, reason: Reason) -> io::Result<(SnapshotSize, Box<SnapshotView>)> {
    let measure = move || {
        // The exact size costs a scan. That is worth it only if a refusal would leave the follower with nothing.
        let size = match reason {
            Reason::Purged => view.estimate_size()?,
            // Announce all of it as optional, like a history. A follower without room then reports no shortage.
            Reason::Cheaper => {
                SnapshotSize { state_bytes: 0, history_bytes: view.estimate_size_with_garbage()?.total_bytes() }
            }
        };
        Ok((size, view))
    };
    run_on_blocking_thread(measure).await.map_err(io::Error::other)
}

/// Receives a snapshot, installs it and responds. The current state is kept until the new state is complete.
pub(crate) async fn receive_and_install_snapshot(
    raft: &Raft,
    state: &Arc<State>,
    room: &SnapshotSpace,
    guard: &impl LeaderGuard,
    stream: PeerStream,
) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(reader);
    // Use a long timeout, because the sender scans its whole state to compute the size in the offer.
    let Some((_, Message::Offer { vote, meta, size })) = reader.next_frame_with_timeout(OFFER_TIMEOUT).await? else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot stream does not start with an offer"));
    };
    let last = meta.last_log_id.map(to_log_position);
    if room.view.has_deleted_files() {
        return Err(io::Error::other(StateError::FilesDeleted));
    }
    // Check this first, because the node may drop its history to make room for the snapshot.
    guard.check_snapshot(vote, meta.last_log_id).await?;

    // Respond to the offer. If the snapshot doesn't fit, free disk space before the sender repeats the offer.
    let response = room.handle_snapshot_offer(last, size).await;
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, 0, &response)?;
    frame::write_with_stall_timeout(&mut writer, &buffer, STALL_TIMEOUT).await?;
    if response == OfferResponse::NoRoom {
        room.free_disk_space(last, size).await;
        return Ok(());
    }

    // Pass the frames to a task that writes them to disk.
    let index = meta.last_log_id.map_or(0, |id| id.index);
    let (leader_id, term) = (vote.leader_id.voted_for, vote.leader_id.term);
    log::info!(event = "snapshot_started", leader_id:%, term, index; "receiving a snapshot up to index {index}");
    let (frames, staged) = spawn_snapshot_writer(state.clone());
    let mut received = 0;
    let sent = loop {
        match reader.next_frame_with_timeout(STALL_TIMEOUT).await? {
            Some((_, Message::Frame(bytes))) => {
                received += bytes.len() as u64;
                if frames.send(bytes).await.is_err() {
                    break false;
                }
            }
            Some((_, Message::End)) => break true,
            Some((_, Message::Offer { .. })) | None => {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
    };
    if sent {
        // An empty frame marks a complete snapshot, whereas a closed channel means that the transfer was aborted. Peers
        // never send empty frames.
        let _: Result<_, _> = frames.send(Bytes::new()).await;
    }
    drop(frames);

    // Wait until the snapshot is on disk, and install it.
    let staged = match staged.await.map_err(io::Error::other)? {
        Ok(Some(staged)) => check_matches_metadata(&meta, staged),
        Ok(None) => {
            drop((reader, writer));
            room.handle_out_of_space(received, response == OfferResponse::Accept).await;
            return Ok(());
        }
        Err(error) => Err(error),
    };
    if let Err(error) = &staged {
        log::warn!(event = "snapshot_failed", leader_id:%, index, error:%; "failed to receive a snapshot: {error}");
    }
    let staged = staged.map_err(io::Error::other)?;
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Staged(staged) };
    let response = raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
    log::info!(
        event = "snapshot_received", leader_id:%, term, index, bytes = received;
        "received a snapshot of {received} bytes up to index {index}"
    );
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, 0, &response)?;
    writer.write_all(&buffer).await
}

/// Checks that a snapshot matches its announced metadata, which openraft trusts.
fn check_matches_metadata(meta: &SnapshotMeta, staged: StagedSnapshot) -> Result<StagedSnapshot, StateError> {
    let found = staged.applied();
    let announced = meta.last_log_id.map(to_log_position);
    if found == announced {
        return Ok(staged);
    }
    Err(StateError::InvalidSnapshot(format!("last log entry is {found:?}, but the metadata says {announced:?}")))
}

type StagingTask = tokio::task::JoinHandle<Result<Option<StagedSnapshot>, StateError>>;

/// Spawns a task that writes frames from the channel until it receives an empty frame. If the channel closes first, the
/// task discards everything. Its result is `None` if the disk ran out of space.
fn spawn_snapshot_writer(state: Arc<State>) -> (mpsc::Sender<Bytes>, StagingTask) {
    let (frames, mut arriving) = mpsc::channel::<Bytes>(BUFFERED_FRAMES);
    let staged = tasks::spawn(async move {
        let mut writer = run_on_blocking_thread(move || state.receive_snapshot()).await?;
        while let Some(frame) = arriving.recv().await {
            if frame.is_empty() {
                return run_on_blocking_thread(move || writer.finish().map(Some)).await;
            }
            let written = run_on_blocking_thread(move || match writer.write_frame(&frame) {
                Ok(()) => Ok(Some(writer)),
                Err(error) if writer.is_out_of_space() => {
                    log::warn!(event = "snapshot_no_space", error:%; "failed to receive a snapshot: {error}");
                    Ok(None)
                }
                Err(error) => Err(error),
            });
            let Some(returned) = written.await? else { return Ok(None) };
            writer = returned;
        }
        // Discarding the partial snapshot also blocks on the disk.
        run_on_blocking_thread(move || {
            drop(writer);
            Ok(())
        })
        .await?;
        Err(StateError::IncompleteSnapshot)
    });
    (frames, staged)
}

/// Runs blocking disk I/O on the blocking thread pool.
async fn run_on_blocking_thread<T: Send + 'static>(
    run: impl FnOnce() -> Result<T, StateError> + Send + 'static,
) -> Result<T, StateError> {
    spawn_blocking(run).await.unwrap_or_else(|_| Err(StateError::TaskFailed("storing a snapshot panicked".to_owned())))
}

/// Decodes arbitrary bytes as snapshot messages, for the fuzzer.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn fuzz_decode(bytes: &[u8]) {
    use futures_util::FutureExt;
    let mut reader = FrameReader::new(bytes);
    while let Some(Ok(Some(_))) = reader.next_frame::<Message>().now_or_never() {}
}

/// Returns a valid message, as a seed for the fuzzer.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn sample_message() -> impl Serialize {
    Message::Frame(Bytes::from_static(b"rows"))
}

#[cfg(test)]
mod tests {
    use muster_store::model::Position;
    use muster_store::options::StorageOptions;
    use muster_store::state::{StateChange, StateEntry};
    use muster_store::storage::Storage;
    use openraft::raft::AppendEntriesRequest;
    use tokio::time::Instant;

    use super::*;
    use crate::raft::testing::{DEADLINE, start};
    use crate::raft::types::{Entry, Payload, StoredMembership, to_raft_log_id};

    #[test]
    fn only_the_announced_snapshot_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { cache_bytes: 1 << 20, ..StorageOptions::default() };
        let storage = Storage::open(dir.path(), &options).unwrap();
        let state = storage.state();
        let at = |index| Position { term: 1, index };
        state.apply(&[StateEntry { position: at(0), change: StateChange::Nothing }]).unwrap();
        let view = state.snapshot_view().unwrap();
        for (announced, is_taken) in [(0, true), (1, false)] {
            let mut reader = view.start_reading().unwrap();
            let mut writer = state.receive_snapshot().unwrap();
            while let Some(frame) = reader.next_frame().unwrap() {
                writer.write_frame(&frame).unwrap();
            }
            let last_log_id = Some(to_raft_log_id(at(announced)));
            let meta = SnapshotMeta { last_log_id, last_membership: StoredMembership::default() };
            assert_eq!(check_matches_metadata(&meta, writer.finish().unwrap()).is_ok(), is_taken);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_snapshot_that_ends_before_the_log_does_not_hide_later_entries() {
        let options = StorageOptions { cache_bytes: 1 << 20, ..StorageOptions::default() };
        let at = |index| Position { term: 1, index };
        let leader_dir = tempfile::tempdir().unwrap();
        let leader = Storage::open(leader_dir.path(), &options).unwrap();
        let applied = [0, 1].map(|index| StateEntry { position: at(index), change: StateChange::Nothing });
        leader.state().apply(&applied).unwrap();

        let dir = tempfile::tempdir().unwrap();
        let storage = Arc::new(Storage::open(dir.path(), &options).unwrap());
        let node = start(dir, storage.clone(), [], Duration::from_millis(500)).await;
        let raft = &node.view.raft;
        let vote = Vote::new_committed(1, NodeId::from(9));
        let entries =
            (0..5).map(|index| Entry { log_id: to_raft_log_id(at(index)), payload: Payload::Blank }).collect();
        let append = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
        raft.append_entries(append).await.unwrap().unwrap();

        let mut reader = leader.state().snapshot_view().unwrap().start_reading().unwrap();
        let mut writer = storage.state().receive_snapshot().unwrap();
        while let Some(frame) = reader.next_frame().unwrap() {
            writer.write_frame(&frame).unwrap();
        }
        let meta =
            SnapshotMeta { last_log_id: Some(to_raft_log_id(at(1))), last_membership: StoredMembership::default() };
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Staged(writer.finish().unwrap()) };
        raft.install_full_snapshot(vote, snapshot).await.unwrap();

        let last = Some(to_raft_log_id(at(4)));
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
        raft.append_entries(heartbeat).await.unwrap().unwrap();
        let mut progress = storage.state().subscribe_progress();
        tokio::time::timeout(DEADLINE, progress.wait_for(|now| now.applied == Some(at(4)))).await.unwrap().unwrap();
        node.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_failed_snapshot_is_followed_by_a_pause() {
        let start = Instant::now();
        assert_eq!(run_and_back_off_on_error(NodeId::default(), async { Ok(1) }).await.unwrap(), 1);
        assert_eq!(start.elapsed(), Duration::ZERO);
        let no_room = async { Err::<(), _>(io::Error::from(io::ErrorKind::BrokenPipe)) };
        run_and_back_off_on_error(NodeId::default(), no_room).await.unwrap_err();
        assert!(start.elapsed() >= RETRY_DELAY);
    }
}
