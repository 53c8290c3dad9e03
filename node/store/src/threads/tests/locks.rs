//! The locks of `parking_lot`, with a point before each at which the [scheduler](super::scheduler) may switch threads. So
//! every place where the store looks first and locks later is tested, without being marked.

use std::ops::Deref;
use std::panic::Location;

use parking_lot::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

use super::scheduler::{LockUsage, Task};

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(parking_lot::Mutex<T>, LockUsage);

#[derive(Debug)]
pub(crate) struct RwLock<T>(parking_lot::RwLock<T>, LockUsage);

pub(crate) struct Condvar {
    unscheduled: parking_lot::Condvar,
    waiting: parking_lot::Mutex<Vec<Task>>,
}

/// Waits until `lock` would not block. A paused thread may hold it, and continues only if this one gives up its turn.
#[track_caller]
fn acquire<G>(usage: &LockUsage, try_lock: impl Fn() -> Option<G>, lock: impl FnOnce() -> G) -> G {
    let Some(task) = Task::current() else { return lock() };
    task.reach_lock(Location::caller(), usage);
    loop {
        match try_lock() {
            Some(guard) => return guard,
            None => task.wait_for_lock(usage),
        }
    }
}

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(value.into(), LockUsage::default())
    }

    #[track_caller]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        acquire(&self.1, || self.0.try_lock(), || self.0.lock())
    }
}

impl<T> Deref for Mutex<T> {
    type Target = parking_lot::Mutex<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(value.into(), LockUsage::default())
    }

    #[track_caller]
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        acquire(&self.1, || self.0.try_read(), || self.0.read())
    }

    #[track_caller]
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        acquire(&self.1, || self.0.try_write(), || self.0.write())
    }
}

impl Condvar {
    pub(crate) fn new() -> Self {
        Self { unscheduled: parking_lot::Condvar::new(), waiting: parking_lot::Mutex::default() }
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let Some(task) = Task::current() else { return self.unscheduled.wait(guard) };
        self.waiting.lock().push(task.clone());
        let mutex = MutexGuard::mutex(guard);
        MutexGuard::unlocked(guard, || {
            task.pause_until_woken();
            while mutex.is_locked() {
                task.pause_while_blocked();
            }
        });
    }

    pub(crate) fn notify_all(&self) {
        self.unscheduled.notify_all();
        self.waiting.lock().drain(..).for_each(|task| task.wake());
    }
}
