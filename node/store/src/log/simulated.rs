//! The log driver for the simulation. The writer is a task, because threads would be nondeterministic. A power failure
//! loses unsynced writes. Segments are created on demand, and the disk is never full.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use muster_cluster::world;
use muster_cluster::world::disk::{self, Journal};

use super::LogShared;
use super::spares::SpareSegments;
use super::writer::{Job, Writer};

/// The maximum duration of a write and its fsync, in milliseconds. The disk is slow, to widen race windows.
const SLOWEST_SYNC: u64 = 8;

/// Wakes the writer.
#[derive(Default)]
pub(super) struct WriterSignal {
    task: tokio::sync::Notify,
    /// Holds the writer when there is no runtime, as in an offline command. The writer then runs directly on the thread
    /// that calls [`Self::notify_one`].
    inline_writer: Mutex<Option<Writer>>,
}

impl std::fmt::Debug for WriterSignal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WriterSignal")
    }
}

impl WriterSignal {
    fn lock_inline_writer(&self) -> MutexGuard<'_, Option<Writer>> {
        self.inline_writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the writer.
    pub(super) fn notify_one(&self) {
        let mut inline_writer = self.lock_inline_writer();
        let Some(writer) = inline_writer.as_mut() else { return self.task.notify_one() };
        let shared = writer.shared.clone();
        let state = shared.state.lock();
        let closed = state.closed;
        writer.run_batch(state);
        // The writer owns this signal, so release the lock before dropping the writer.
        let ended = if closed { inline_writer.take() } else { None };
        drop(inline_writer);
        drop(ended);
    }
}

/// Starts the writer. There is no thread to join.
pub(super) fn start_writer(shared: &Arc<LogShared>, writer: Writer) -> io::Result<Vec<JoinHandle<()>>> {
    if tokio::runtime::Handle::try_current().is_ok() {
        tokio::spawn(run_writer(writer));
    } else {
        shared.work.lock_inline_writer().replace(writer);
    }
    Ok(Vec::new())
}

/// Writes until the log is closed or fails.
async fn run_writer(mut writer: Writer) {
    let shared = writer.shared.clone();
    loop {
        shared.work.task.notified().await;
        tokio::time::sleep(Duration::from_millis(world::random() % SLOWEST_SYNC)).await;
        wait_for_slow_disk(&shared).await;
        let state = shared.state.lock();
        let idle = state.queue.is_empty() && !state.committed_changed && !state.closed;
        if !idle && !writer.run_batch(state) {
            return;
        }
    }
}

/// If the simulated disk is slow, sleeps for its fsync latency once for each fsync that the queued jobs need.
async fn wait_for_slow_disk(shared: &LogShared) {
    let delay = disk::sync_delay();
    let mut syncs = 0;
    while !delay.is_zero() && syncs < count_syncs(&shared.state.lock().queue) {
        tokio::time::sleep(delay).await;
        syncs += 1;
    }
    // Report the fsync latency. Outside the simulation, the canary thread measures it.
    shared.spares.disk.update(|measured| measured.sync_time = delay);
}

/// Returns the number of fsyncs that these jobs need: one for all records, and two for each change of the control file.
fn count_syncs(jobs: &[Job]) -> u32 {
    let is_record = |job: &Job| matches!(job, Job::Append(..) | Job::Truncate(..));
    let controls = jobs.iter().filter(|job| !is_record(job)).count() as u32;
    u32::from(jobs.iter().any(is_record)) + 2 * controls
}

/// Simulates a power failure during a write: the queued records are partly written, and not fsynced.
impl Drop for Writer {
    fn drop(&mut self) {
        if disk::is_lost() {
            let shared = self.shared.clone();
            let state = shared.state.lock();
            // The real writer exits after a failed fsync, so it cannot record a clean close.
            if state.failure.is_none() {
                self.run_batch(state);
            }
        }
    }
}

/// Creates a spare segment if none is ready. Returns false if the simulated power has failed.
pub(super) fn can_create_segments(spares: &SpareSegments) -> bool {
    if !disk::is_lost() {
        spares.preallocate_if_empty();
        while spares.delete_one_surplus_segment() {}
    }
    !disk::is_lost()
}

/// Returns a constant, because the free space of the real disk would make runs nondeterministic.
pub fn free_bytes(_: &Path) -> Option<u64> {
    Some(disk::FREE_BYTES)
}

/// A simulated disk has no limit on the number of files.
pub fn count_inodes(_: &Path) -> Option<crate::disk::Inodes> {
    None
}

/// Unsynced writes of a file.
#[derive(Debug, Default)]
pub(super) struct UnsyncedWrites(Mutex<Journal>);

impl UnsyncedWrites {
    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Called before each write.
    pub(super) fn before_write(
        &self,
        offset: u64,
        length: usize,
        read: impl FnMut(u64, usize) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        self.journal().writes(offset, length, read)
    }

    /// Marks all writes as synced. The real file needs no sync, since only the simulated power fails.
    pub(super) fn sync(&self, _: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.journal().synced()
    }

    /// Called when the file is closed. Rolls back unsynced writes after a power failure.
    pub(super) fn on_close(&self, write: impl FnMut(u64, &[u8])) {
        if disk::is_lost() {
            self.journal().fails(write);
        }
    }
}
