//! Makes a leader step down when it has lost its quorum (Ongaro's dissertation, section 6.2). Otherwise its heartbeats
//! would tell the followers on its side of a partition that all is well.
//!
//! ```text
//!   0 s     the leader is cut off from the quorum
//!   0.6 s   it stops reporting itself as the leader, and rejects writes
//!   1.9 s   no quorum has responded to pings either, so it steps down
//!   2.9 s   its followers report no leader and become unready
//! ```
//!
//! A follower doesn't respond to heartbeats while its disk is stalled. Pings don't touch the disk, so they
//! distinguish a slow voter from one that is down.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::transfer::LeadershipTransfer;
use crate::raft::view::ClusterView;
use crate::raft::wire::{Call, RaftRpcClient};

/// How often the leader checks its quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Makes this node step down whenever it is the leader and loses its quorum. Runs until the future is dropped.
pub(in crate::raft) async fn run_quorum_check(transfer: LeadershipTransfer, calls: RaftRpcClient) {
    let view = &transfer.view;
    let mut leadership = view.subscribe_leadership();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        let term = view.term();
        tokio::select! {
            () = wait_for_quorum_loss(view, &calls) => {}
            Ok(()) = leadership.changed() => continue,
        }
        if transfer.step_down(None, term, "lost contact with a quorum of the voters").await.is_err() {
            return;
        }
    }
}

/// Waits until this leader has lost its quorum.
async fn wait_for_quorum_loss(view: &ClusterView, calls: &RaftRpcClient) {
    let mut had_quorum = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if view.has_quorum() {
            had_quorum = Instant::now();
            continue;
        }
        let is_slow = had_quorum.elapsed() < view.timeouts.slow_quorum() && quorum_responds_to_pings(view, calls).await;
        if !is_slow && !view.has_quorum() {
            return;
        }
    }
}

async fn quorum_responds_to_pings(view: &ClusterView, calls: &RaftRpcClient) -> bool {
    let ping =
        |voter| async move { calls.call(voter, Call::Ping, view.timeouts.liveness_window()).await.ok().map(|_| voter) };
    let others = view.voters().into_iter().filter(|voter| *voter != view.me());
    let mut responses: FuturesUnordered<_> = others.map(ping).collect();
    let mut reachable = BTreeSet::from([view.me()]);
    while !view.is_quorum(&reachable) {
        let Some(voter) = responses.next().await else { return false };
        reachable.extend(voter);
    }
    true
}
