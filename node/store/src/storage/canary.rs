//! Periodically writes and fsyncs a few bytes, so that the [monitor](crate::disk) can detect a slow or hung disk.
//!
//! A thread that is blocked on a hung disk cannot report the problem itself, and a leader could meanwhile keep sending
//! heartbeats from memory.
//!
//! Each write costs the disk a whole page, which would wear out an SD card. So an idle node writes rarely, and the first
//! request or log entry wakes the canary.
#![cfg_attr(simulated, allow(dead_code, reason = "the simulation starts no thread"))]

use std::fs::File;
use std::io;
use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::requests::JobRequests;
use crate::disk::{DiskMonitor, STALL_THRESHOLD};
use crate::files::layout::CANARY;

/// The interval between two writes while requests or log entries arrive.
const INTERVAL: Duration = Duration::from_millis(250);
/// The interval on an idle node. Its writes then add up to 35 MB a day.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// An fsync that takes this much longer than the previous fsync is repeated soon, even on an idle node.
const SLOWDOWN: Duration = Duration::from_millis(50);

/// A handle to the canary thread, which periodically writes to the disk to check that it responds. The thread stops
/// when the handle is dropped.
#[derive(Debug)]
pub(super) struct Canary {
    shared: Arc<CanaryShared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CanaryShared {
    disk: Arc<DiskMonitor>,
    requests: JobRequests,
    /// Whether the last write has stalled, or has failed for another reason than a full disk.
    has_failed: AtomicBool,
    should_stop: AtomicBool,
}

/// The durations of the last two writes with their fsyncs.
#[derive(Debug, Clone, Copy, Default)]
struct Fsyncs {
    took_before: Duration,
    took: Duration,
}

impl Canary {
    /// Starts writing to the file `canary` in `dir`. Does nothing in the simulation, where disks never hang and a real
    /// thread would not follow the simulated clock.
    pub(super) fn start(dir: &Path, disk: Arc<DiskMonitor>) -> io::Result<Self> {
        if cfg!(simulated) {
            return Ok(Self { shared: Arc::default(), thread: None });
        }
        let file = File::options().create(true).truncate(false).write(true).open(dir.join(CANARY))?;
        let mut count: u64 = 0;
        Self::spawn_thread(disk, move || {
            count += 1;
            file.write_all_at(&count.to_le_bytes(), 0)?;
            file.sync_data()
        })
    }

    fn spawn_thread(
        disk: Arc<DiskMonitor>,
        write: impl FnMut() -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(CanaryShared { disk, ..CanaryShared::default() });
        let own = shared.clone();
        let thread = std::thread::Builder::new().name("disk-canary".to_owned()).spawn(move || own.run(write))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Waits for the end of a write that begins after this call. Returns false if the disk has stalled or failed.
    pub(super) async fn write_now(&self) -> bool {
        if let Some(thread) = &self.thread {
            self.shared.requests.request_and_wait(|| thread.thread().unpark()).await;
        }
        !self.shared.has_failed.load(Ordering::SeqCst)
    }
}

impl CanaryShared {
    /// Writes until the canary is dropped. An I/O error does not count as a stall, because the next write to the log will
    /// see the same error.
    fn run(&self, mut write: impl FnMut() -> io::Result<()>) {
        self.disk.unpark_on_use(std::thread::current());
        let mut fsyncs = Fsyncs::default();
        while !self.should_stop.load(Ordering::SeqCst) {
            // A write that has woken the canary may still hang after the canary's own write, so check once more.
            let was_in_use = self.disk.take_use();
            self.requests.run(|| {
                let began = Instant::now();
                self.disk.update(|measured| measured.writing_since = Some(began));
                let error = write().err().filter(|error| !matches!(error.kind(), StorageFull | QuotaExceeded));
                if let Some(error) = &error {
                    log::debug!(error:%; "the periodic disk check failed to write: {error}");
                }
                fsyncs = Fsyncs { took_before: fsyncs.took, took: began.elapsed() };
                self.has_failed.store(error.is_some() || fsyncs.took >= STALL_THRESHOLD, Ordering::SeqCst);
                self.disk.update(|measured| {
                    measured.writing_since = None;
                    // Report the faster of the two, so that one outlier does not make the disk count as slow.
                    measured.sync_time = fsyncs.took.min(fsyncs.took_before);
                });
            });

            let ended = Instant::now();
            while !self.should_stop.load(Ordering::SeqCst)
                && !self.requests.is_pending()
                && let Some(left) = fsyncs.pause(was_in_use || self.disk.is_in_use()).checked_sub(ended.elapsed())
            {
                std::thread::park_timeout(left);
            }
        }
    }
}

impl Fsyncs {
    /// Returns the time until the next write.
    fn pause(self, is_in_use: bool) -> Duration {
        if is_in_use || self.took > self.took_before + SLOWDOWN { INTERVAL } else { IDLE_INTERVAL }
    }
}

impl Drop for Canary {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        self.shared.should_stop.store(true, Ordering::SeqCst);
        thread.thread().unpark();
        // Do not join a thread that is blocked on a hung disk. It exits by itself once the disk responds.
        if self.shared.disk.state().stall_duration().is_none() && thread.join().is_err() {
            log::error!("the disk monitoring thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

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
    fn only_an_idle_disk_without_a_doubtful_measurement_waits_long() {
        let [fast, slow] = [1, 200].map(Duration::from_millis);
        let pause = |is_in_use, took_before, took| Fsyncs { took_before, took }.pause(is_in_use);
        assert_eq!(pause(false, fast, fast), IDLE_INTERVAL);
        assert_eq!(pause(true, fast, fast), INTERVAL);
        assert_eq!(pause(false, fast, slow), INTERVAL, "the disk may have become slow");
        assert_eq!(pause(false, slow, slow), IDLE_INTERVAL, "a disk that is always slow may sleep too");
    }

    #[tokio::test]
    async fn a_requested_write_begins_after_the_request() {
        let (began, has_begun) = mpsc::channel();
        let canary = Canary::spawn_thread(Arc::default(), move || began.send(()).map_err(io::Error::other)).unwrap();
        has_begun.recv().unwrap();
        canary.write_now().await;
        has_begun.try_recv().unwrap();
    }

    #[tokio::test]
    async fn a_write_that_fails_or_stalls_fails_the_check() {
        let slow = || {
            std::thread::sleep(STALL_THRESHOLD);
            Ok(())
        };
        for write in [slow, || Err(io::ErrorKind::ReadOnlyFilesystem.into())] {
            assert!(!Canary::spawn_thread(Arc::default(), write).unwrap().write_now().await);
        }
    }

    #[tokio::test]
    async fn its_file_does_not_grow() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            Canary::start(dir.path(), Arc::default()).unwrap().write_now().await;
        }
        assert_eq!(std::fs::metadata(dir.path().join("canary")).unwrap().len(), 8);
    }
}
