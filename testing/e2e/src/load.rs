//! Background writers that record the outcome of each write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use muster_client::Client;
use tokio::task::JoinHandle;

use crate::history::{History, WriteOutcome, Written};
use crate::http::Http;

/// 2 ms between two writes of a writer: enough to have writes in flight at any moment, few enough to check them all.
const PACE: Duration = Duration::from_millis(2);
/// The client waits 1 s longer than the node's timeout, so that a paused or unreachable node cannot block a writer for
/// longer.
const LATE: Duration = Duration::from_secs(1);

/// Writers that run until they are stopped.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    acked: AtomicU64,
    history: Mutex<History>,
}

impl Shared {
    fn record(&self, write: Written) {
        if matches!(write.outcome, WriteOutcome::Acked(_)) {
            self.acked.fetch_add(1, Ordering::Relaxed);
        }
        self.history.lock().unwrap_or_else(PoisonError::into_inner).writes.push(write);
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

impl Load {
    /// Starts writers that use plain HTTP without retries and send to the endpoints in turn. Keys are
    /// `<prefix>/<writer>/<n>`.
    pub fn plain(http: &Http, endpoints: &[String], prefix: &str, writers: usize) -> Self {
        Self::plain_within(http, endpoints, prefix, writers, Duration::from_secs(2))
    }

    /// Like [`Self::plain`], with a timeout for the nodes. For tests in which every write must succeed, however long it
    /// takes.
    pub fn plain_within(http: &Http, endpoints: &[String], prefix: &str, writers: usize, timeout: Duration) -> Self {
        let told = format!("{}ms", timeout.as_millis());
        let give_up = timeout + LATE;
        let shared = Arc::new(Shared::default());
        let start = |writer: usize| {
            let shared = Arc::clone(&shared);
            let http = http.clone();
            let endpoints = endpoints.to_vec();
            let told = told.clone();
            let prefix = format!("{prefix}/{writer}");
            tokio::spawn(async move {
                let mut n = 0_usize;
                while !shared.stopped() {
                    let key = format!("{prefix}/{n}");
                    let value = format!("{writer}-{n}");
                    let via = endpoints[(writer + n) % endpoints.len()].clone();
                    let started = Instant::now();
                    let call =
                        http.put(format!("{via}/kv/{key}"), value.clone()).query("timeout", &told).within(give_up);
                    let outcome = WriteOutcome::of(&call.send().await);
                    shared.record(Written { key, value, via, started, ended: Instant::now(), outcome });
                    n += 1;
                    tokio::time::sleep(PACE).await;
                }
            })
        };
        let writers = (0..writers).map(start).collect();
        Self { shared, writers }
    }

    /// Starts writers that use the client library.
    pub fn client(client: &Client, prefix: &str, writers: usize) -> Self {
        let shared = Arc::new(Shared::default());
        let start = |writer: usize| {
            let shared = Arc::clone(&shared);
            let client = client.clone();
            let prefix = format!("{prefix}/{writer}");
            tokio::spawn(async move {
                let mut n = 0_usize;
                while !shared.stopped() {
                    let key = format!("{prefix}/{n}");
                    let value = format!("{writer}-{n}");
                    let started = Instant::now();
                    let result = client.put(key.clone(), value.clone()).await;
                    let outcome = WriteOutcome::of_client(result.as_ref().map(|done| done.revision));
                    let via = "client".to_owned();
                    shared.record(Written { key, value, via, started, ended: Instant::now(), outcome });
                    n += 1;
                    tokio::time::sleep(PACE).await;
                }
            })
        };
        let writers = (0..writers).map(start).collect();
        Self { shared, writers }
    }

    /// Waits for this many further acknowledgements.
    ///
    /// # Panics
    /// On a timeout, with the outcomes of the last writes.
    pub async fn more_acks(&self, count: u64, within: Duration) {
        let goal = self.shared.acked.load(Ordering::Relaxed) + count;
        let reached = async || (self.shared.acked.load(Ordering::Relaxed) >= goal).then_some(());
        if crate::wait::until(within, reached).await.is_none() {
            let history = self.so_far();
            let last: Vec<_> = history.writes.iter().rev().take(5).map(|write| (&write.via, &write.outcome)).collect();
            panic!("not {count} more writes acked within {within:?}: {}; the last: {last:#?}", history.counts());
        }
    }

    /// The history so far.
    pub fn so_far(&self) -> History {
        self.shared.history.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stops the writers after the outcome of their current writes is known. Returns the history.
    ///
    /// # Panics
    /// When a writer has panicked.
    pub async fn stop(mut self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        for writer in self.writers.drain(..) {
            writer.await.expect("a writer ended well");
        }
        std::mem::take(&mut *self.shared.history.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.writers.iter().for_each(JoinHandle::abort);
    }
}
