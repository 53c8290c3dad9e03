//! Reads that wait for a revision which this node has not applied yet.
//!
//! Thousands of reads may wait, each for up to a minute. If every write woke them all, a write would cost more than
//! anything else. So one task follows the applied revision, and wakes only the reads that can go on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;

use crate::storage::state::Progress;

/// The waiting reads, by revision and order of arrival.
type Waiting = BTreeMap<(u64, u64), oneshot::Sender<()>>;

/// The waiting reads.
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
    /// Follows the applied revision until dropped. Must be called within a tokio runtime.
    pub(crate) fn follow(progress: watch::Receiver<Progress>) -> Self {
        let list = Arc::<List>::default();
        let task = tokio::spawn(wake(list.clone(), progress)).abort_handle();
        Self { list, task }
    }

    /// Returns once `revision` is applied, and never if the state has stopped.
    pub(crate) async fn reached(&self, revision: u64) {
        let (reached, waits) = oneshot::channel();
        let place = (revision, self.list.next.fetch_add(1, Ordering::Relaxed));
        self.list.waiting.lock().insert(place, reached);
        let _place = WaitGuard { of: &self.list, place };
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
    place: (u64, u64),
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.of.waiting.lock().remove(&self.place);
    }
}

async fn wake(list: Arc<List>, mut progress: watch::Receiver<Progress>) {
    loop {
        let revision = progress.borrow_and_update().revision;
        let is_empty = {
            let mut waiting = list.waiting.lock();
            while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= revision) {
                // The read may have been given up just now.
                let _: Result<_, _> = first.remove().send(());
            }
            waiting.is_empty()
        };
        // A read that was added since then has left a permit.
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
            tokio::spawn(async move { arrivals.reached(revision).await })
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
        assert!(timeout(moment, arrivals.reached(8)).await.is_ok(), "it is applied already");
        assert!(arrivals.list.waiting.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_read_leaves_the_list() {
        let (_progress, seen) = watch::channel(Progress::default());
        let arrivals = Arrivals::follow(seen);
        assert!(timeout(Duration::from_secs(1), arrivals.reached(1)).await.is_err());
        assert!(arrivals.list.waiting.lock().is_empty());
    }
}
