//! Statistics on this node's recent requests: rates and latencies for the last ten minutes, and traffic by prefix and
//! client for the last ten seconds.
//!
//! Each thread counts in its own shard. Every two seconds, a task drains the shards into a sample.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hdrhistogram::Histogram;
use muster_api::cluster::{Activity, ActivitySample, Percentiles};
use muster_api::users::Access;
use muster_listener::RemoteAddr;
use muster_store::trace::Trace;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::state::AppState;
use super::traffic::{TrafficCounter, TrafficRows};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SAMPLES: usize = 300;
const TRAFFIC_SAMPLES: usize = 5;

/// The number of shards for request counters. If there are more threads than shards, some threads share a shard.
const SHARDS: usize = 16;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Relaxed) % SHARDS;
}

/// Counts keyspace requests and stores the samples.
#[derive(Debug, Default)]
pub(super) struct ActivityRecorder {
    shards: [Mutex<Option<Box<Shard>>>; SHARDS],
    samples: Mutex<VecDeque<ActivitySample>>,
    /// The request rates by prefix and by client, for each of the last [`TRAFFIC_SAMPLES`] sampling intervals.
    traffic: Mutex<VecDeque<TrafficRows>>,
}

/// The latencies and traffic counts that one shard has recorded since the last sample.
#[derive(Debug, Default)]
struct Shard {
    reads: LatencyHistogram,
    writes: LatencyHistogram,
    traffic: TrafficCounter,
}

/// Latencies in microseconds. The histogram grows as needed, so recording a value never fails.
#[derive(Debug)]
struct LatencyHistogram(Histogram<u32>);

impl ActivityRecorder {
    /// Records the traffic and latency of a finished request. Requests that accessed no key are ignored.
    pub(super) fn record_request(&self, trace: &Trace, client: RemoteAddr, took: Option<Duration>, queued: Duration) {
        let Some((access, space, keys)) = &trace.target else { return };
        let is_read = *access == Access::Read;
        let mut shard = self.shards[SHARD.with(|at| *at)].lock();
        let shard = shard.get_or_insert_default();
        shard.traffic.record_request(
            trace.user.clone(),
            client.map(|address| address.ip()),
            *space,
            keys.start(),
            is_read,
            queued,
        );
        if let Some(took) = took {
            let times = if is_read { &mut shard.reads } else { &mut shard.writes };
            let _: Result<_, _> = times.0.record(took.as_micros() as u64);
        }
    }

    pub(super) fn recent_samples(&self) -> Activity {
        Activity { step_ms: SAMPLE_INTERVAL.as_millis() as u64, samples: self.samples.lock().iter().copied().collect() }
    }

    /// Returns the requests per second by prefix and by client, averaged over the recent sampling intervals.
    pub(super) fn mean_traffic(&self) -> TrafficRows {
        let steps = self.traffic.lock();
        let mut mean = TrafficCounter::default();
        for step in steps.iter() {
            mean.add_scaled(step, 1.0 / steps.len() as f64);
        }
        mean.into_rows()
    }

    fn take_sample(&self, seconds: f64, revisions: u64, lag: u64, lag_ms: u64) {
        let mut all = Shard::default();
        for shard in self.shards.iter().filter_map(|shard| shard.lock().take()) {
            all.reads.0 += shard.reads.0;
            all.writes.0 += shard.writes.0;
            all.traffic.add_scaled(&shard.traffic.into_rows(), 1.0 / seconds);
        }
        let rate = |count: u64| (10.0 * count as f64 / seconds).round() / 10.0;
        let sample = ActivitySample {
            writes: rate(revisions),
            reads: rate(all.reads.0.len()),
            write_ms: all.writes.mean_ms(),
            read_ms: all.reads.mean_ms(),
            write_percentiles: all.writes.percentiles(),
            read_percentiles: all.reads.percentiles(),
            lag,
            lag_ms,
        };
        push_bounded(&mut self.samples.lock(), sample, MAX_SAMPLES);
        push_bounded(&mut self.traffic.lock(), all.traffic.into_rows(), TRAFFIC_SAMPLES);
    }
}

impl LatencyHistogram {
    fn mean_ms(&self) -> Option<f64> {
        (!self.0.is_empty()).then(|| self.0.mean().round() / 1_000.0)
    }

    fn percentiles(&self) -> Option<Percentiles> {
        let ms = |quantile| self.0.value_at_quantile(quantile) as f64 / 1_000.0;
        (!self.0.is_empty()).then(|| Percentiles { p50: ms(0.5), p99: ms(0.99) })
    }
}

impl Default for LatencyHistogram {
    #[expect(clippy::expect_used, reason = "only more than five digits are refused")]
    fn default() -> Self {
        Self(Histogram::new(2).expect("two digits"))
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, newest: T, limit: usize) {
    if queue.len() == limit {
        queue.pop_front();
    }
    queue.push_back(newest);
}

/// Takes an activity sample every [`SAMPLE_INTERVAL`], until the server has stopped.
pub(super) async fn sample_periodically(app: Weak<AppState>) {
    let mut last: Option<(Instant, Option<u64>)> = None;
    while let Some(app) = app.upgrade() {
        let now = Instant::now();
        let revision = app.keyspace.revision();
        let has_data = app.keyspace.check_has_data().is_ok();
        if let Some((then, before)) = last.replace((now, has_data.then_some(revision))) {
            // Count writes by how far the revision has advanced since the last sample. Two kinds of advance are not
            // writes. A node that is receiving its initial data counts nothing (`before` is `None`). A jump from an
            // operator raising the revision is skipped by counting from `oldest`, because the jump drops the history.
            let oldest = app.keyspace.history_range().oldest_readable_revision();
            let writes = before.map_or(0, |before| revision.saturating_sub(before.max(oldest)));
            app.activity.take_sample(
                (now - then).as_secs_f64(),
                writes,
                app.reporter.replication_lag_entries(),
                app.reporter.replication_lag_ms(),
            );
        }
        drop(app);
        sleep(SAMPLE_INTERVAL).await;
    }
}
