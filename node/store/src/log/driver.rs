//! Runs the log's two threads: the writer, and the thread that preallocates segments. The simulation replaces this
//! module with `simulated`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::MutexGuard;

use super::spares::SpareSegments;
use super::writer::Writer;
use super::{LogShared, State};
use crate::disk::Inodes;

/// How long the writer delays saving a new committed position, in the hope of saving it along with the next appends.
const SAVE_COMMITTED_DELAY: Duration = Duration::from_millis(100);

/// Wakes the writer.
pub(super) type WriterSignal = parking_lot::Condvar;

/// Starts the writer thread, and the thread that preallocates segments.
pub(super) fn start_writer(shared: &Arc<LogShared>, writer: Writer) -> io::Result<Vec<JoinHandle<()>>> {
    let shared = shared.clone();
    let spares = move || shared.spares.run();
    Ok(vec![spawn_named_thread("log-writer", move || run_writer(writer))?, spawn_named_thread("log-spares", spares)?])
}

fn spawn_named_thread(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// Writes until the log is closed or fails.
fn run_writer(mut writer: Writer) {
    let shared = writer.shared.clone();
    while writer.run_batch(wait_for_work(&shared)) {}
}

/// Waits until a job is queued or the log is closed. If only the committed position has changed, returns after at most
/// [`SAVE_COMMITTED_DELAY`].
fn wait_for_work(shared: &LogShared) -> MutexGuard<'_, State> {
    let idle = |state: &mut State| state.queue.is_empty() && !state.closed;
    let mut state = shared.state.lock();
    if shared.work.wait_while_for(&mut state, idle, SAVE_COMMITTED_DELAY).timed_out() {
        state.writer_wakes_soon = false;
        shared.work.wait_while(&mut state, |state| idle(state) && !state.committed_changed);
    }
    state.writer_wakes_soon = true;
    state
}

/// Returns whether segments can be created, which is always true here because a dedicated thread creates them.
pub(super) fn can_create_segments(_: &SpareSegments) -> bool {
    true
}

/// Returns the bytes available to this process on the file system of `dir`, or `None` if the OS does not report them.
/// A user's quota may allow fewer.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    // A file system that does not know its size reports zeros, as FUSE does by default.
    let stat = rustix::fs::statvfs(dir).ok().filter(|stat| stat.f_blocks > 0)?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the inodes of the file system of `dir`, or `None` if it has no limit on the number of files.
pub fn count_inodes(dir: &Path) -> Option<Inodes> {
    let stat = rustix::fs::statvfs(dir).ok().filter(|stat| stat.f_files > 0)?;
    // A file system that creates its inodes on demand may report that none is ever free.
    let is_meaningless = stat.f_favail == 0 && tempfile::tempfile_in(dir).is_ok();
    (!is_meaningless).then_some(Inodes { free: stat.f_favail, total: stat.f_files })
}

/// A file's unsynced writes. Only the simulation tracks them.
#[derive(Debug, Default)]
pub(super) struct UnsyncedWrites;

impl UnsyncedWrites {
    /// Does nothing. The simulation uses this hook to record each write before it happens.
    pub(super) fn before_write(
        &self,
        _: u64,
        _: usize,
        _: impl FnMut(u64, usize) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        Ok(())
    }

    /// Calls `sync`. The simulation replaces this with a simulated fsync.
    pub(super) fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        sync()
    }

    /// Does nothing. The simulation uses this hook to roll back unsynced writes when the file is closed.
    pub(super) fn on_close(&self, _: impl FnMut(u64, &[u8])) {}
}
