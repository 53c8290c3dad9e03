//! Records what the caches of the Rust client and the Python client show, for the checker `caches`.

use std::time::Duration;

use muster_client::Client;
use muster_test_support::history::coordination::{ACCOUNTS, Cached, Snapshot};
use muster_test_support::history::record::Recorder;
use serde_json::json;

use super::client::found_in;
use super::python::Python;

/// The caches are polled, because a notification would not reveal a wrong snapshot between two changes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a cache of the Rust client until the task is aborted.
pub(super) async fn record_rust_cache(client: Client, recorder: Recorder) {
    let index = add_cache(&recorder, "rust");
    let cache = client.cache(ACCOUNTS).await;
    loop {
        if let Some(snapshot) = cache.snapshot() {
            let keys = snapshot.iter().map(|entry| (entry.key.to_string(), found_in(entry))).collect();
            add_snapshot(&recorder, index, Snapshot { revision: snapshot.revision(), keys });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs a cache of the Python client until the task is aborted.
pub(super) async fn record_python_cache(python: Python, recorder: Recorder) {
    let index = add_cache(&recorder, &python.name);
    let request = json!({ "method": "cache", "prefix": ACCOUNTS, "interval": POLL_INTERVAL.as_secs_f64() });
    let mut snapshots = python.send(request).await;
    loop {
        add_snapshot(&recorder, index, snapshots.next().await.expect("a cache outlasts every fault"));
    }
}

/// Adds a cache to the record, and returns its index.
fn add_cache(recorder: &Recorder, client: &str) -> usize {
    let caches = &mut recorder.so_far().coordination.caches;
    caches.push(Cached { client: client.to_owned(), snapshots: Vec::new() });
    caches.len() - 1
}

/// Adds a snapshot to the record, unless it equals the previous snapshot.
fn add_snapshot(recorder: &Recorder, index: usize, snapshot: Snapshot) {
    let snapshots = &mut recorder.so_far().coordination.caches[index].snapshots;
    if snapshots.last().is_none_or(|(_, previous)| *previous != snapshot) {
        snapshots.push((recorder.now(), snapshot));
    }
}
