//! Runs workers: on random keys until they are stopped, or once on each key.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, mem};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::{Outcome, Tally};

/// How long a worker pauses after an error, to avoid hammering a cluster that is down.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// The maximum number of retries per worker in [`send_each_key_once`], which is enough to outlast an election.
const MAX_RETRIES: usize = 100;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A client that sends one request at a time.
pub trait Worker: Send + 'static {
    /// Sends a request for the key with this number, and waits for the response.
    fn send(&mut self, key: u64) -> impl Future<Output = Outcome> + Send;
}

/// [`send_each_key_once`] gave up because the requests of one worker failed too often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetriesExhausted {
    /// The worker's last error, as reported in [`Outcome::Failed`].
    pub last_error: String,
}

impl fmt::Display for RetriesExhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.last_error)
    }
}

impl std::error::Error for RetriesExhausted {}

/// A set of running workers. Dropping the `Load` cancels their requests.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    period_start: Instant,
}

#[derive(Debug, Default)]
struct Shared {
    tally: Mutex<Tally>,
    is_stopped: AtomicBool,
    /// The number of the next key that [`send_each_key_once`] hands to a worker.
    next_key: AtomicU64,
    /// The error that made [`send_each_key_once`] give up.
    fatal_error: Mutex<Option<String>>,
}

impl Load {
    /// Starts the workers, which send requests for random key numbers in `0..keys` as fast as the servers respond.
    /// `keys` must not be 0.
    pub fn start(workers: Vec<impl Worker>, keys: u64) -> Self {
        Self::spawn_workers(workers, |worker, shared| send_random_keys(worker, shared, keys, None))
    }

    /// Like [`Self::start`], but pauses between requests to limit the total rate to `per_second`. The actual rate is
    /// lower, because each request's latency adds to the pause.
    pub fn start_with_rate_limit(workers: Vec<impl Worker>, keys: u64, per_second: f64) -> Self {
        let pause = Duration::from_secs_f64(workers.len() as f64 / per_second);
        Self::spawn_workers(workers, |worker, shared| send_random_keys(worker, shared, keys, Some(pause)))
    }

    fn spawn_workers<W, F>(workers: Vec<W>, task: impl Fn(W, Arc<Shared>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let shared = Arc::new(Shared::default());
        let period_start = Instant::now();
        let tasks = workers.into_iter().map(|worker| task(worker, shared.clone())).collect();
        Self { shared, tasks, period_start }
    }

    /// The numbers of successful and of failed requests in the current period.
    pub fn request_counts(&self) -> (u64, u64) {
        let tally = self.shared.tally.lock();
        (tally.success_count(), tally.failure_count())
    }

    /// Ends the current measurement period, such as a warm-up, and returns its results. The workers keep running.
    pub fn take_tally(&mut self) -> Tally {
        let elapsed = self.period_start.elapsed();
        self.period_start += elapsed;
        self.shared.take_tally(elapsed)
    }

    /// Stops the workers, waits for their requests in flight, and returns the results of the last measurement period.
    pub async fn stop(self) -> Tally {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let elapsed = self.period_start.elapsed();
        self.tasks.join_all().await;
        self.shared.take_tally(elapsed)
    }
}

/// Sends one request for each key number in `0..keys`, and retries requests that fail. Calls `progress` periodically
/// with the number of successes so far.
///
/// # Errors
/// If a worker runs out of retries.
pub async fn send_each_key_once(
    workers: Vec<impl Worker>,
    keys: u64,
    mut progress: impl FnMut(u64),
) -> Result<Tally, RetriesExhausted> {
    let Load { shared, tasks, period_start } =
        Load::spawn_workers(workers, |worker, shared| send_remaining_keys(worker, shared, keys));
    let mut finished = pin!(tasks.join_all());
    while timeout(PROGRESS_INTERVAL, &mut finished).await.is_err() && shared.fatal_error.lock().is_none() {
        let succeeded = shared.tally.lock().success_count();
        progress(succeeded);
    }
    match shared.fatal_error.lock().take() {
        Some(last_error) => Err(RetriesExhausted { last_error }),
        None => Ok(shared.take_tally(period_start.elapsed())),
    }
}

impl Shared {
    fn take_tally(&self, elapsed: Duration) -> Tally {
        Tally { elapsed, ..mem::take(&mut *self.tally.lock()) }
    }

    /// Sends one request through `worker`, records the outcome in the tally, and pauses after an error.
    async fn send_and_record(&self, worker: &mut impl Worker, key: u64) -> Result<(), String> {
        let outcome = worker.send(key).await;
        let result = match &outcome {
            Outcome::Written(_) | Outcome::Read(_) => Ok(()),
            Outcome::Failed(error) => Err(error.clone()),
        };
        self.tally.lock().record(outcome);
        if result.is_err() {
            sleep(ERROR_PAUSE).await;
        }
        result
    }
}

async fn send_random_keys(mut worker: impl Worker, shared: Arc<Shared>, keys: u64, mean_pause: Option<Duration>) {
    loop {
        if let Some(pause) = mean_pause {
            // Randomize the pause, because with equal pauses all workers would send at the same time.
            sleep(pause.mul_f64(rand::random_range(0.0..2.0))).await;
        }
        if shared.is_stopped.load(Ordering::Relaxed) {
            return;
        }
        // The error is already counted in the tally.
        let _ = shared.send_and_record(&mut worker, rand::random_range(0..keys)).await;
    }
}

async fn send_remaining_keys(mut worker: impl Worker, shared: Arc<Shared>, keys: u64) {
    let mut failures = 0;
    loop {
        let key = shared.next_key.fetch_add(1, Ordering::Relaxed);
        if key >= keys {
            return;
        }
        while let Err(error) = shared.send_and_record(&mut worker, key).await {
            failures += 1;
            if failures > MAX_RETRIES {
                *shared.fatal_error.lock() = Some(error);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATENCY: Duration = Duration::from_millis(100);

    /// Fails some requests, and then notes the keys.
    #[derive(Clone, Default)]
    struct Fake {
        failures: usize,
        keys: Arc<Mutex<Vec<u64>>>,
    }

    impl Worker for Fake {
        async fn send(&mut self, key: u64) -> Outcome {
            sleep(LATENCY).await;
            if self.failures > 0 {
                self.failures -= 1;
                return Outcome::Failed("down".to_owned());
            }
            self.keys.lock().push(key);
            Outcome::Written(LATENCY)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_request_counts_in_one_period() {
        let mut load = Load::start(vec![Fake::default(); 2], 10);
        sleep(Duration::from_millis(250)).await;
        assert_eq!(load.take_tally().success_count(), 4);
        sleep(Duration::from_secs(1)).await;
        let last = load.stop().await;
        assert_eq!(last.elapsed, Duration::from_secs(1));
        assert_eq!(last.success_count(), 22, "two requests were in flight");
        assert_eq!(last.latency_quantile_ms(0.5).round(), 100.0);
    }

    #[tokio::test(start_paused = true)]
    async fn each_key_succeeds_once_despite_errors() {
        let fake = Fake { failures: 2, ..Fake::default() };
        let tally = send_each_key_once(vec![fake.clone(); 3], 10, drop).await.unwrap();
        assert_eq!(tally.failure_count(), 6);
        fake.keys.lock().sort_unstable();
        assert_eq!(*fake.keys.lock(), Vec::from_iter(0..10));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_have_an_end() {
        let broken = Fake { failures: usize::MAX, ..Fake::default() };
        assert_eq!(
            send_each_key_once(vec![broken, Fake::default()], u64::MAX, drop).await.unwrap_err().last_error,
            "down"
        );
    }
}
