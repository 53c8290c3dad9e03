//! The log's two threads. A simulated world has `simulated` instead.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::MutexGuard;

use super::spares::Spares;
use super::writer::Writer;
use super::{LogShared, State};

/// How long a new commit mark waits for the next group, to be written with it.
const MARK_DELAY: Duration = Duration::from_millis(100);

/// Wakes the writer.
pub(super) type Bell = parking_lot::Condvar;

/// Starts the writer, and the thread that creates segments ahead.
pub(super) fn start(shared: &Arc<LogShared>, writer: Writer) -> io::Result<Vec<JoinHandle<()>>> {
    let shared = shared.clone();
    let spares = move || shared.spares.run();
    Ok(vec![spawn("log-writer", move || run(writer))?, spawn("log-spares", spares)?])
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// Writes until the log is closed or fails.
fn run(mut writer: Writer) {
    let shared = writer.shared.clone();
    while writer.turn(wait(&shared)) {}
}

/// Waits for a job. A new commit mark alone is written after a delay.
fn wait(shared: &LogShared) -> MutexGuard<'_, State> {
    let idle = |state: &mut State| state.queue.is_empty() && !state.closed;
    let mut state = shared.state.lock();
    if shared.work.wait_while_for(&mut state, idle, MARK_DELAY).timed_out() {
        state.wakes_soon = false;
        shared.work.wait_while(&mut state, |state| idle(state) && !state.committed_changed);
    }
    state.wakes_soon = true;
    state
}

/// Whether segments can be created. A thread of its own does it here.
pub(super) fn prepares(_: &Spares) -> bool {
    true
}

/// Bytes that this process may still write on the file system of `dir`; `None` if the system does not say.
pub(in crate::storage) fn free_bytes(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Unsynced writes of a file. Only a simulated world tracks them.
#[derive(Debug, Default)]
pub(super) struct Unsynced;

impl Unsynced {
    /// Called before each write.
    pub(super) fn writes(&self, _: u64, _: usize, _: impl FnMut(u64, usize) -> io::Result<Vec<u8>>) -> io::Result<()> {
        Ok(())
    }

    /// Runs the sync.
    pub(super) fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        sync()
    }

    /// Called when the file is closed.
    pub(super) fn dropped(&self, _: impl FnMut(u64, &[u8])) {}
}
