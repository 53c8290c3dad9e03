//! A leader without a majority steps down (Ongaro's dissertation, section 6.2). Otherwise its heartbeats would tell the
//! followers on its side of a partition that all is well.
//!
//! ```text
//!   0 s     the majority is cut off
//!   0.6 s   the leader stops naming itself, and takes no writes
//!   1.9 s   no majority has answered a ping either: the leader steps down
//!   2.9 s   its followers name no leader, and are not ready
//! ```
//!
//! A follower answers no heartbeat while its disk hangs, and one of release 3.8 only after its pending syncs. A ping needs
//! no disk, so it tells a slow voter from an absent one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::transfer::Transfer;
use super::view::ClusterView;
use super::wire::{Call, Calls};

/// How often the leader checks its majority.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long answers to pings alone keep a leader. After that, the voters' disks are not slow: they hang.
const MAX_PINGS_ONLY: Duration = Duration::from_secs(3);

/// Runs until it is dropped.
pub(super) async fn run(transfer: Transfer, calls: Calls) {
    let view = &transfer.view;
    let mut leadership = view.leadership();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        let term = view.term();
        tokio::select! {
            () = majority_lost(view, &calls) => {}
            Ok(()) = leadership.changed() => continue,
        }
        if transfer.step_down(None, term, "no majority of the voters answers").await.is_err() {
            return;
        }
    }
}

/// Waits until this leader has lost its majority.
async fn majority_lost(view: &ClusterView, calls: &Calls) {
    let mut had_majority = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if view.has_majority() {
            had_majority = Instant::now();
            continue;
        }
        let is_slow = had_majority.elapsed() < MAX_PINGS_ONLY && majority_answers_pings(view, calls).await;
        if !is_slow && !view.has_majority() {
            return;
        }
    }
}

async fn majority_answers_pings(view: &ClusterView, calls: &Calls) -> bool {
    let ping = |voter| async move { calls.call(voter, Call::Ping, view.lately).await.ok().map(|_| voter) };
    let others = view.voters().into_iter().filter(|voter| *voter != view.me());
    let mut answers: FuturesUnordered<_> = others.map(ping).collect();
    let mut present = BTreeSet::from([view.me()]);
    while !view.is_majority(&present) {
        let Some(answered) = answers.next().await else { return false };
        present.extend(answered);
    }
    true
}
