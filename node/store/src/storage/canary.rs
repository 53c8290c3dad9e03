//! Periodically writes and fsyncs a few bytes, so that the [monitor](super::disk) can detect a slow or hung disk.
//!
//! A thread that is blocked on a hung disk cannot report the problem itself, and a leader could meanwhile keep sending
//! heartbeats from memory.

#[cfg(not(simulated))]
use std::fs::File;
use std::io;
#[cfg(not(simulated))]
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
#[cfg(any(test, not(simulated)))]
use std::time::Duration;
#[cfg(any(test, not(simulated)))]
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::disk::DiskMonitor;
#[cfg(not(simulated))]
use crate::files::layout::CANARY;

/// The interval between canary writes. At 250 ms, the canary costs four single-sector fsyncs per second.
#[cfg(any(test, not(simulated)))]
const INTERVAL: Duration = Duration::from_millis(250);

/// A handle to the canary thread, which periodically writes to the disk to check that it responds. The thread stops
/// when the handle is dropped.
#[derive(Debug)]
pub(super) struct Canary {
    shared: Arc<CanaryShared>,
    disk: Arc<DiskMonitor>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CanaryShared {
    should_stop: Mutex<bool>,
    stop_requested: Condvar,
}

impl Canary {
    /// Does nothing in the simulation, where disks never hang and a real thread would not follow the simulated clock.
    #[cfg(simulated)]
    pub(super) fn start(_: &Path, disk: Arc<DiskMonitor>) -> io::Result<Self> {
        Ok(Self { shared: Arc::default(), disk, thread: None })
    }

    /// Starts writing to the file `canary` in `dir`.
    #[cfg(not(simulated))]
    pub(super) fn start(dir: &Path, disk: Arc<DiskMonitor>) -> io::Result<Self> {
        let file = File::options().create(true).truncate(false).write(true).open(dir.join(CANARY))?;
        let mut count: u64 = 0;
        Self::spawn_thread(disk, move || {
            count += 1;
            file.write_all_at(&count.to_le_bytes(), 0)?;
            file.sync_data()
        })
    }

    /// Starts the thread. An I/O error does not count as a stall, because other code that uses the disk will see the
    /// same error.
    #[cfg(any(test, not(simulated)))]
    fn spawn_thread(
        disk: Arc<DiskMonitor>,
        mut attempt: impl FnMut() -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(CanaryShared::default());
        let own = shared.clone();
        let monitor = disk.clone();
        let thread = std::thread::Builder::new().name("disk-canary".to_owned()).spawn(move || {
            let mut took_before = Duration::ZERO;
            loop {
                let began = Instant::now();
                monitor.update(|measured| measured.writing_since = Some(began));
                if let Err(error) = attempt() {
                    log::debug!(error:%; "the periodic disk check failed to write: {error}");
                }
                let took = began.elapsed();
                monitor.update(|measured| {
                    measured.writing_since = None;
                    // Report the faster of the last two fsyncs, so that one outlier does not make the disk count as
                    // slow.
                    measured.sync_time = took.min(took_before);
                });
                took_before = took;
                let mut ends = own.should_stop.lock();
                own.stop_requested.wait_while_for(&mut ends, |ends| !*ends, INTERVAL);
                if *ends {
                    return;
                }
            }
        })?;
        Ok(Self { shared, disk, thread: Some(thread) })
    }
}

impl Drop for Canary {
    fn drop(&mut self) {
        *self.shared.should_stop.lock() = true;
        self.shared.stop_requested.notify_all();
        // Do not join a thread that is blocked on a hung disk. It exits by itself once the disk responds.
        if self.disk.state().stall_duration().is_none()
            && let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the disk monitoring thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::disk::STALL_THRESHOLD;

    #[test]
    fn a_write_that_takes_too_long_is_a_stall() {
        let (end, ends) = mpsc::channel::<()>();
        let monitor = Arc::new(DiskMonitor::default());
        let canary = Canary::spawn_thread(monitor.clone(), move || {
            let _: Result<_, _> = ends.recv();
            Ok(())
        });
        let canary = canary.unwrap();
        while monitor.state().stall_duration().is_none() {
            std::thread::yield_now();
        }
        assert!(monitor.state().stall_duration().unwrap() >= STALL_THRESHOLD);
        drop(end);
        while monitor.state().stall_duration().is_some() {
            std::thread::yield_now();
        }
        drop(canary);
    }

    #[test]
    fn its_file_does_not_grow() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            drop(Canary::start(dir.path(), Arc::default()).unwrap());
        }
        assert_eq!(std::fs::metadata(dir.path().join("canary")).unwrap().len(), 8);
    }
}
