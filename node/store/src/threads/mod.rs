//! Threads and their locks. In this crate's tests, they are replaced with versions that a seed can schedule.

#[cfg(test)]
pub(crate) mod tests;

#[cfg(not(any(test, simulated)))]
pub(crate) use std::thread::Builder;
#[cfg(not(test))]
pub(crate) use std::thread::{JoinHandle, sleep};

#[cfg(not(test))]
pub(crate) use muster_cluster::world::{detach, spawn_blocking};
#[cfg(not(test))]
pub(crate) use parking_lot::{Condvar, Mutex, RwLock};
use tokio::runtime::{Handle, RuntimeFlavor};

#[cfg(test)]
pub(crate) use self::tests::locks::{Condvar, Mutex, RwLock};
#[cfg(test)]
pub(crate) use self::tests::scheduler::{Builder, JoinHandle, detach, sleep, spawn_blocking};

/// Runs a closure that may block. On a multi-threaded runtime, the other tasks of this thread move to another thread
/// first.
pub fn run_blocking_in_place<T>(run: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(run),
        // Without a multi-threaded runtime, there is no other thread to move tasks to.
        Ok(_) | Err(_) => run(),
    }
}

/// Lowers the priority of the calling thread, so that requests run first. If that fails, the priority stays as it is.
pub(crate) fn lower_thread_priority() {
    // Only Linux applies the priority to a single thread. Elsewhere it would slow down the whole process.
    #[cfg(target_os = "linux")]
    if rustix::process::getpriority_process(None).is_ok_and(|nice| nice < 10) {
        let _: Result<_, _> = rustix::process::setpriority_process(None, 10);
    }
}
