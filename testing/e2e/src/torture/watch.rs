//! Records which nodes claim to lead, and in which term.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_api::cluster::{Role, Status};
use muster_test_support::history::record::{LeaderReport, Recorder};

use super::client::Addresses;
use crate::http::Http;

/// 50 ms between two checks. A leader stays for at least six times as long, because elections cannot follow each other
/// faster.
const PAUSE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Watches a node until it is told to stop.
pub(super) async fn watch(http: Http, addresses: Addresses, node: usize, recorder: Recorder, stop: Arc<AtomicBool>) {
    let mut last = None;
    while !stop.load(Ordering::Relaxed) {
        let url = format!("{}/cluster/status", addresses.of(node));
        let response = http.get(url).within(TIMEOUT).send().await;
        let status: Option<Status> = response.ok().and_then(|response| response.parsed());
        if let Some(status) = status.filter(|status| status.role == Some(Role::Leader)) {
            let leadership = (status.term, status.id);
            if last.replace(leadership) != Some(leadership) {
                let at = recorder.now();
                recorder.so_far().leader_reports.push(LeaderReport { term: status.term, leader: status.id, at });
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
