//! Wakes another thread once for a whole batch of its tasks.
//!
//! ```text
//! batch(|| wake A, B, C) ──> the inbox of their thread ── one system call ──> its relay task ──> A, B, C
//! ```
//!
//! When a log entry commits, dozens of requests finish on the same HTTP thread. Woken one by one, that thread would
//! handle the first request and fall asleep again before the second wakeup, which costs two context switches for each
//! request.
//!
//! Only the wakeups of a [`relayed`] task are collected, and only during a [`batch`]. No wakeup is lost: whoever puts the
//! first task into an inbox notifies its relay.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;

thread_local! {
    /// During a batch, the inboxes whose relays this thread must notify.
    static PENDING: RefCell<Option<Vec<Arc<Inbox>>>> = const { RefCell::new(None) };
}

/// The tasks of one thread that other threads have woken. Each wakeup is one item, until the relay takes it.
#[derive(Debug, Default)]
pub struct Inbox {
    tasks: Mutex<Vec<Waker>>,
    has_tasks: Notify,
}

struct RelayedWaker {
    task: Waker,
    inbox: Arc<Inbox>,
}

/// Notifies the relays when it is dropped, even after a panic.
struct BatchGuard;

/// Runs `wake`, and delays the wakeups that it causes until it returns. `wake` must not wait for those tasks.
pub fn batch<T>(wake: impl FnOnce() -> T) -> T {
    let is_outermost = PENDING.with_borrow(Option::is_none);
    let _guard = is_outermost.then(|| {
        PENDING.set(Some(Vec::new()));
        BatchGuard
    });
    wake()
}

/// Runs `future` so that a [`batch`] wakes it through `inbox`. It must stay in one task, on the thread of that inbox.
pub async fn relayed<F: Future>(inbox: Arc<Inbox>, mut future: Pin<&mut F>) -> F::Output {
    let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let waker = Waker::from(Arc::new(RelayedWaker { task, inbox }));
    poll_fn(|_| future.as_mut().poll(&mut Context::from_waker(&waker))).await
}

impl Inbox {
    /// Wakes the tasks that arrive. Spawn it on the thread of these tasks. Never returns.
    pub async fn run_relay(self: Arc<Self>) {
        let mut tasks = Vec::new();
        loop {
            self.has_tasks.notified().await;
            std::mem::swap(&mut tasks, &mut self.tasks.lock());
            tasks.drain(..).for_each(Waker::wake);
        }
    }
}

impl Wake for RelayedWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // A destructor may wake a task after this thread's `PENDING` was destroyed.
        let is_deferred = PENDING.try_with(|pending| {
            let Some(pending) = &mut *pending.borrow_mut() else { return false };
            let mut tasks = self.inbox.tasks.lock();
            if tasks.is_empty() {
                pending.push(self.inbox.clone());
            }
            tasks.push(self.task.clone());
            true
        });
        if is_deferred != Ok(true) {
            self.task.wake_by_ref();
        }
    }
}

impl Drop for BatchGuard {
    fn drop(&mut self) {
        for inbox in PENDING.take().unwrap_or_default() {
            inbox.has_tasks.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    fn poll(future: Pin<&mut impl Future>, counter: &Arc<Counter>) {
        assert!(future.poll(&mut Context::from_waker(&counter.clone().into())).is_pending());
    }

    #[test]
    fn a_batch_wakes_the_relay_once_at_its_end_and_other_wakeups_are_direct() {
        let inbox = Arc::new(Inbox::default());
        let [relay_wakeups, task_wakeups] = [(); 2].map(|()| Arc::new(Counter::default()));
        let wakeups = || (relay_wakeups.0.load(Relaxed), task_wakeups.0.load(Relaxed));
        let mut relay = Box::pin(inbox.clone().run_relay());
        poll(relay.as_mut(), &relay_wakeups);
        let (mut senders, mut receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel::<()>()).unzip();
        let mut tasks = Vec::from_iter(receivers.iter_mut().map(|it| Box::pin(relayed(inbox.clone(), Pin::new(it)))));
        tasks.iter_mut().for_each(|task| poll(task.as_mut(), &task_wakeups));

        let last = senders.pop();
        batch(|| {
            senders.into_iter().for_each(|sender| batch(|| drop(sender)));
            assert_eq!(wakeups(), (0, 0));
        });
        assert_eq!(wakeups(), (1, 0));
        poll(relay.as_mut(), &relay_wakeups);
        assert_eq!(wakeups(), (1, 3));
        drop(last);
        assert_eq!(wakeups(), (1, 4));
    }
}
