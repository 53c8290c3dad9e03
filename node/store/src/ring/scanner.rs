//! The thread for long scans. It runs at low priority, so it mostly uses idle CPU time.
//!
//! A scan reads a snapshot. It must not take the store's locks, because requests would then wait for this thread.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use muster_cluster::world;
use tokio::sync::oneshot;

use crate::error::StateError;
use crate::threads::lower_thread_priority;

type Job = Box<dyn FnOnce() + Send>;

/// Runs scans one after the other. Each caller queues one scan at a time. In the simulation, there is no scanner
/// thread.
pub(super) struct Scanner(Option<(Sender<Job>, JoinHandle<()>)>);

impl Scanner {
    pub(super) fn start() -> io::Result<Self> {
        if cfg!(simulated) {
            return Ok(Self(None));
        }
        let (jobs, queue) = channel::<Job>();
        let thread = std::thread::Builder::new().name("ring-scan".to_owned()).spawn(move || {
            lower_thread_priority();
            // A corrupt table can cause a panic. The caller gets an error, and later scans still run.
            for job in queue {
                let _: Result<_, _> = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
            }
        })?;
        Ok(Self(Some((jobs, thread))))
    }

    /// Runs a scan, unless this future is dropped before the scan begins.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        scan: impl FnOnce() -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let (reply, result_rx) = oneshot::channel();
        let job = move || {
            if !reply.is_closed() {
                drop(reply.send(scan()));
            }
        };
        match &self.0 {
            Some((jobs, _)) => drop(jobs.send(Box::new(job))),
            None => drop(world::spawn_blocking(job)),
        }
        result_rx
            .await
            .unwrap_or_else(|_| Err(StateError::TaskFailed("a scan of the ring's records panicked".to_owned())))
    }
}

impl Drop for Scanner {
    /// Waits for the running scan, so that no thread uses the files afterwards.
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.0.take() {
            drop(jobs);
            let _: Result<_, _> = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn scans_have_a_low_priority_and_survive_a_panic() {
        let scanner = Scanner::start().unwrap();
        assert!(scanner.run::<()>(|| panic!("a damaged table")).await.is_err());
        let nice = || Ok(getpriority_process(None).unwrap());
        assert_eq!(
            scanner.run(nice).await,
            nice().map(|own| if cfg!(target_os = "linux") { own.max(10) } else { own })
        );
    }

    #[tokio::test]
    async fn a_scan_without_a_caller_is_skipped() {
        let scanner = Scanner::start().unwrap();
        let (release, released) = channel::<()>();
        let (note, noted) = channel();
        let mut first = Box::pin(scanner.run(move || Ok(released.recv())));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(scanner.run(move || Ok(note.send(()))).now_or_never().is_none());
        drop(release);
        assert!(noted.recv().is_err());
    }
}
