//! Reads that wait for a revision which this node has not applied yet.
//!
//! Thousands of reads may be waiting, each for up to a minute. Waking all of them on every write would dominate the
//! cost of a write, so a single task follows the applied revision and wakes only the reads that can proceed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_common::tasks;
use muster_store::state::ApplyProgress;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;

/// The senders that wake the waiting reads, keyed by the awaited revision and a sequence number.
type WaitersByRevision = BTreeMap<(u64, u64), oneshot::Sender<()>>;

/// Lets reads wait until this node has applied a given revision.
#[derive(Debug)]
pub(crate) struct RevisionWaiters {
    list: Arc<WaitList>,
    task: AbortHandle,
}

#[derive(Debug, Default)]
struct WaitList {
    waiting: Mutex<WaitersByRevision>,
    next: AtomicU64,
    added: Notify,
}

impl RevisionWaiters {
    /// Spawns the task that watches the applied revision in `progress` and wakes the waiting reads. The task stops when
    /// the returned value is dropped. Must be called within a tokio runtime.
    pub(crate) fn start(progress: watch::Receiver<ApplyProgress>) -> Self {
        let list = Arc::<WaitList>::default();
        let task = tasks::spawn(wake_ready_reads(list.clone(), progress)).abort_handle();
        Self { list, task }
    }

    /// Waits until `revision` is applied. Never returns if the state machine has stopped.
    pub(crate) async fn wait_until_applied(&self, revision: u64) {
        let (reached, waits) = oneshot::channel();
        let key = (revision, self.list.next.fetch_add(1, Ordering::Relaxed));
        self.list.waiting.lock().insert(key, reached);
        let _guard = WaitGuard { list: &self.list, key };
        self.list.added.notify_one();
        if waits.await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for RevisionWaiters {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A guard that removes a read from the wait list when the read finishes or is cancelled.
struct WaitGuard<'a> {
    list: &'a WaitList,
    key: (u64, u64),
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.list.waiting.lock().remove(&self.key);
    }
}

async fn wake_ready_reads(list: Arc<WaitList>, mut progress: watch::Receiver<ApplyProgress>) {
    loop {
        let revision = progress.borrow_and_update().revision;
        let is_empty = {
            let mut waiting = list.waiting.lock();
            while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= revision) {
                // Ignore a send error, which means that the read has just been cancelled.
                let _: Result<_, _> = first.remove().send(());
            }
            waiting.is_empty()
        };
        // No wakeup is lost: a read that was added since the check has stored a permit in `added`.
        tokio::select! {
            () = list.added.notified() => {}
            changed = progress.changed(), if !is_empty => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_is_woken_when_its_revision_is_applied() {
        let (progress, seen) = watch::channel(ApplyProgress::default());
        let arrivals = Arc::new(RevisionWaiters::start(seen));
        let wait = |revision| {
            let arrivals = arrivals.clone();
            tokio::spawn(async move { arrivals.wait_until_applied(revision).await })
        };
        wait(0).await.unwrap();
        let fifth = wait(5);
        let seventh = wait(7);
        let last = wait(u64::MAX);
        let moment = Duration::from_millis(1);
        let at = |revision| {
            progress.send_modify(|progress| progress.revision = revision);
            tokio::time::sleep(moment)
        };
        at(4).await;
        assert!(!fifth.is_finished());
        at(6).await;
        assert!(fifth.is_finished() && !seventh.is_finished());
        at(7).await;
        assert!(seventh.is_finished() && !last.is_finished());
        at(u64::MAX).await;
        assert!(last.is_finished());
        assert!(timeout(moment, arrivals.wait_until_applied(8)).await.is_ok(), "it is applied already");
        assert!(arrivals.list.waiting.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_read_leaves_the_list() {
        let (_progress, seen) = watch::channel(ApplyProgress::default());
        let arrivals = RevisionWaiters::start(seen);
        assert!(timeout(Duration::from_secs(1), arrivals.wait_until_applied(1)).await.is_err());
        assert!(arrivals.list.waiting.lock().is_empty());
    }
}
