//! The log in a simulated world. The writer is a task, since threads would bring their own chance. A power failure
//! loses unsynced writes. Segments are created on demand, and the disk is never full.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use muster_cluster::world;
use muster_cluster::world::disk::{self, Journal};

use super::LogShared;
use super::spares::Spares;
use super::writer::{Job, Writer};

/// The longest write and sync, in milliseconds: a slow disk, so that much can happen meanwhile.
const SLOWEST_SYNC: u64 = 8;

/// Wakes the writer.
#[derive(Default)]
pub(super) struct Bell {
    task: tokio::sync::Notify,
    /// The writer, where there are no tasks, as in a command for a stopped node. It then runs in the thread that wakes
    /// it.
    at_once: Mutex<Option<Writer>>,
}

impl std::fmt::Debug for Bell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Bell")
    }
}

impl Bell {
    fn at_once(&self) -> MutexGuard<'_, Option<Writer>> {
        self.at_once.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes it.
    pub(super) fn notify_one(&self) {
        let mut at_once = self.at_once();
        let Some(writer) = at_once.as_mut() else { return self.task.notify_one() };
        let shared = writer.shared.clone();
        let state = shared.state.lock();
        let closed = state.closed;
        writer.turn(state);
        // The writer owns the bell, so it is dropped after the lock.
        let ended = if closed { at_once.take() } else { None };
        drop(at_once);
        drop(ended);
    }
}

/// Starts the writer. There is no thread to join.
pub(super) fn start(shared: &Arc<LogShared>, writer: Writer) -> io::Result<Vec<JoinHandle<()>>> {
    if tokio::runtime::Handle::try_current().is_ok() {
        tokio::spawn(run(writer));
    } else {
        shared.work.at_once().replace(writer);
    }
    Ok(Vec::new())
}

/// Writes until the log is closed or fails.
async fn run(mut writer: Writer) {
    let shared = writer.shared.clone();
    loop {
        shared.work.task.notified().await;
        tokio::time::sleep(Duration::from_millis(world::random() % SLOWEST_SYNC)).await;
        wait_for_slow_disk(&shared).await;
        let state = shared.state.lock();
        let idle = state.queue.is_empty() && !state.committed_changed && !state.closed;
        if !idle && !writer.turn(state) {
            return;
        }
    }
}

/// Waits once for each sync that the waiting jobs need, if the disk is slow.
async fn wait_for_slow_disk(shared: &LogShared) {
    let delay = disk::sync_delay();
    let mut syncs = 0;
    while !delay.is_zero() && syncs < count_syncs(&shared.state.lock().queue) {
        tokio::time::sleep(delay).await;
        syncs += 1;
    }
    // On a real machine, the canary measures this.
    shared.spares.disk.update(|measured| measured.sync_time = delay);
}

/// The syncs that these jobs need: one for all records, and two for each change of the control file.
fn count_syncs(jobs: &[Job]) -> u32 {
    let is_record = |job: &Job| matches!(job, Job::Append(..) | Job::Truncate(..));
    let controls = jobs.iter().filter(|job| !is_record(job)).count() as u32;
    u32::from(jobs.iter().any(is_record)) + 2 * controls
}

/// A power failure can strike during a write: waiting records are written in part, and not synced.
impl Drop for Writer {
    fn drop(&mut self) {
        if disk::is_lost() {
            let shared = self.shared.clone();
            let state = shared.state.lock();
            self.turn(state);
        }
    }
}

/// Creates a segment if none is ready. False: the power failed.
pub(super) fn prepares(spares: &Spares) -> bool {
    if !disk::is_lost() {
        spares.refill();
        while spares.sweep() {}
    }
    !disk::is_lost()
}

/// The free space of a simulated disk. That of the real one would change with what other programs store.
pub(in crate::storage) fn free_bytes(_: &Path) -> Option<u64> {
    Some(disk::FREE_BYTES)
}

/// Unsynced writes of a file.
#[derive(Debug, Default)]
pub(super) struct Unsynced(Mutex<Journal>);

impl Unsynced {
    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Called before each write.
    pub(super) fn writes(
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

    /// Called when the file is closed. After a power failure, it takes back unsynced writes.
    pub(super) fn dropped(&self, write: impl FnMut(u64, &[u8])) {
        if disk::is_lost() {
            self.journal().fails(write);
        }
    }
}
