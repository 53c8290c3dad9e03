//! Lets tasks ask a background thread for a run of its job, and wait for it.

use tokio::sync::watch;

/// The requests for one job. A run ends all requests that were made before it began.
#[derive(Debug, Default)]
pub(super) struct JobRequests(watch::Sender<Counts>);

#[derive(Debug, Default)]
struct Counts {
    requested: u64,
    ended: u64,
}

impl JobRequests {
    /// Requests a run, calls `wake_thread`, and waits until that run has ended.
    pub(super) async fn request_and_wait(&self, wake_thread: impl FnOnce()) {
        self.0.send_modify(|counts| counts.requested += 1);
        let requested = self.0.borrow().requested;
        wake_thread();
        let _: Result<_, _> = self.0.subscribe().wait_for(|counts| counts.ended >= requested).await;
    }

    pub(super) fn is_pending(&self) -> bool {
        let counts = self.0.borrow();
        counts.requested > counts.ended
    }

    /// Runs the job, and ends the requests that were made before.
    pub(super) fn run(&self, job: impl FnOnce()) {
        let requested = self.0.borrow().requested;
        job();
        self.0.send_modify(|counts| counts.ended = requested);
    }
}
