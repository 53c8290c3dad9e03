//! `/cluster/activity`: the last ten minutes, for the charts of the dashboard.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use muster_api::cluster::{Activity, ActivitySample};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::state::AppState;

const STEP: Duration = Duration::from_secs(2);
const SAMPLES: usize = 300;

/// Counts requests to the keyspaces, and keeps the samples.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    reads: Tally,
    writes: Tally,
    samples: Mutex<VecDeque<ActivitySample>>,
}

/// The requests since the last sample.
#[derive(Debug, Default)]
struct Tally {
    count: AtomicU64,
    micros: AtomicU64,
}

impl Tally {
    /// Resets the tally. Returns the number of requests, and their mean time in milliseconds.
    fn take(&self) -> (f64, Option<f64>) {
        let count = self.count.swap(0, Relaxed) as f64;
        let micros = self.micros.swap(0, Relaxed) as f64;
        (count, (count > 0.0).then(|| (micros / count).round() / 1_000.0))
    }
}

impl Recorder {
    pub(super) fn answered(&self, is_read: bool, took: Duration) {
        let tally = if is_read { &self.reads } else { &self.writes };
        tally.count.fetch_add(1, Relaxed);
        tally.micros.fetch_add(took.as_micros() as u64, Relaxed);
    }

    pub(super) fn get(&self) -> Activity {
        Activity { step_ms: STEP.as_millis() as u64, samples: self.samples.lock().iter().copied().collect() }
    }
}

/// Takes samples until the server has stopped.
pub(super) async fn record(app: Weak<AppState>) {
    let mut last: Option<(Instant, u64)> = None;
    while let Some(app) = app.upgrade() {
        let now = Instant::now();
        let revision = app.keyspace.revision();
        if let Some((then, before)) = last.replace((now, revision)) {
            let rate = |count: f64| (10.0 * count / (now - then).as_secs_f64()).round() / 10.0;
            let (reads, read_ms) = app.activity.reads.take();
            let (_, write_ms) = app.activity.writes.take();
            let writes = rate(revision.saturating_sub(before) as f64);
            let sample = ActivitySample { writes, reads: rate(reads), write_ms, read_ms, lag: app.admin.lag() };
            let mut samples = app.activity.samples.lock();
            if samples.len() == SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
        drop(app);
        sleep(STEP).await;
    }
}
