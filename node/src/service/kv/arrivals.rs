//! Reads that wait for a revision which this node has not applied yet.
//!
//! Thousands of reads may be waiting, each for up to a minute. Waking all of them on every write would dominate the
//! cost of a write, so a single task follows the applied revision and wakes only the reads that can proceed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;

use crate::storage::state::Progress;

/// The senders that wake the waiting reads, keyed by the awaited revision and a sequence number.
type Waiting = BTreeMap<(u64, u64), oneshot::Sender<()>>;

/// Lets reads wait until this node has applied a given revision.
#[derive(Debug)]
pub(crate) struct Arrivals {
    list: Arc<List>,
    task: AbortHandle,
}

#[derive(Debug, Default)]
struct List {
    waiting: Mutex<Waiting>,
    next: AtomicU64,
    added: Notify,
}

impl Arrivals {
    /// Spawns the task that watches `progress` and wakes the waiting reads. The task stops when the result is dropped.
    /// Must be called within a tokio runtime.
    pub(crate) fn follow(progress: watch::Receiver<Progress>) -> Self {
        let list = Arc::<List>::default();
        let task = tokio::spawn(wake_ready_reads(list.clone(), progress)).abort_handle();
        Self { list, task }
    }

    /// Waits until `revision` is applied. Never returns if the state machine has stopped.
    pub(crate) async fn wait_until_applied(&self, revision: u64) {
        let (reached, waits) = oneshot::channel();
        let key = (revision, self.list.next.fetch_add(1, Ordering::Relaxed));
        self.list.waiting.lock().insert(key, reached);
        let _guard = WaitGuard { of: &self.list, key };
        self.list.added.notify_one();
        if waits.await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Removes a read from the list when it is dropped.
struct WaitGuard<'a> {
    of: &'a List,
    key: (u64, u64),
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.of.waiting.lock().remove(&self.key);
    }
}

async fn wake_ready_reads(list: Arc<List>, mut progress: watch::Receiver<Progress>) {
    loop {
        let revision = progress.borrow_and_update().revision;
        let is_empty = {
            let mut waiting = list.waiting.lock();
            while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= revision) {
                // The read may have just been cancelled.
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
        let (progress, seen) = watch::channel(Progress::default());
        let arrivals = Arc::new(Arrivals::follow(seen));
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
        let (_progress, seen) = watch::channel(Progress::default());
        let arrivals = Arrivals::follow(seen);
        assert!(timeout(Duration::from_secs(1), arrivals.wait_until_applied(1)).await.is_err());
        assert!(arrivals.list.waiting.lock().is_empty());
    }
}
