//! Transfers the leadership away from a leader that is unfit for it: its disk is full or stalled, it was removed from
//! the cluster, or its data is corrupt, so that it could not send a sound snapshot to a new node.
//! A leader also hands over if broken links keep it from its work (`health/fitness.rs`).

use std::time::Duration;

use muster_store::disk::DiskSpace;
use tokio::time::Instant;

use super::transfer::LeadershipTransfer;
use crate::raft::health::NodeReport;
use crate::timeouts::LINK_RECOVERY_TIME;

/// How often a removed node, or a node with a bad disk, checks whether it is the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two transfer attempts. Without it, the leadership would move constantly when every disk is
/// bad, and each transfer pauses writes for a few milliseconds.
const MIN_TRANSFER_INTERVAL: Duration = Duration::from_secs(15);

/// Transfers the leadership away whenever this node is the leader and is unfit for it. Runs until the task is aborted.
pub(in crate::raft) async fn transfer_leadership_when_unfit(transfer: LeadershipTransfer) {
    let view = &transfer.view;
    let mut tried: Option<Instant> = None;
    let mut hung = false;
    let mut space = view.disk.clone();
    let mut configuration = view.subscribe_configuration();
    let mut pause = POLL_INTERVAL;
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(()) = space.changed() => {}
            Ok(()) = configuration.changed() => {}
        }
        pause = POLL_INTERVAL;

        // Log when the disk stalls or recovers.
        let disk = *view.disk.borrow();
        let stalled = disk.stall_duration();
        if hung != stalled.is_some() {
            hung = stalled.is_some();
            match stalled {
                Some(since) => {
                    log::error!(
                        event = "disk_stalled", duration_ms = since.as_millis();
                        "the disk has been stalled for {since:?}; not campaigning until it recovers"
                    )
                }
                None => log::info!(event = "disk_recovered"; "the disk is responding again"),
            }
        }

        // Find a reason to step down. If there is none, sleep until the earliest time at which the disk could count as
        // stalled.
        let why = match (stalled, disk.space) {
            (Some(_), _) => "its disk is stalled",
            (None, DiskSpace::Low | DiskSpace::Critical) => "its disk is full",
            (None, DiskSpace::Ok) if view.is_removed(view.me()) => "it was removed from the cluster",
            (None, DiskSpace::Ok) if view.is_active_leader() && is_corrupt_with_healthy_successor(&transfer) => {
                "it has corrupt data"
            }
            (None, DiskSpace::Ok) => {
                pause = disk.time_until_stalled();
                continue;
            }
        };
        if tried.is_some_and(|at| at.elapsed() < MIN_TRANSFER_INTERVAL) || !view.is_active_leader() {
            continue;
        }
        tried = Some(Instant::now());
        log::warn!(
            event = "stepping_down", term = view.term(), reason = why;
            "this node is transferring the leadership to another voter because {why}"
        );
        if let Err(refusal) = transfer.transfer_to(None).await {
            log::warn!(
                term = view.term(), error:% = refusal;
                "failed to transfer the leadership: {refusal}; retrying in {MIN_TRANSFER_INTERVAL:?}"
            );
        }
    }
}

/// Hands over whenever broken links keep this leader from its work, and the other voters form a working quorum. Runs
/// until the task is aborted.
pub(in crate::raft) async fn hand_over_when_links_fail(transfer: LeadershipTransfer) {
    let mut fitness = transfer.health.subscribe_fitness();
    while fitness.wait_for(|now| now.should_hand_over).await.is_ok() {
        let Some(fault) = fitness.borrow().leader_fault.clone() else { continue };
        tokio::time::sleep(LINK_RECOVERY_TIME).await;
        if !transfer.view.is_active_leader() || !transfer.health.confirm_handover().await {
            continue;
        }
        let term = transfer.view.term();
        let why = format!("it {}", fault.message);
        log::warn!(
            event = "stepping_down", term, reason = why;
            "this node is transferring the leadership to another voter because {why}"
        );
        // A node that nobody can call never hears from its successor, so an error does not mean that there is none.
        if let Err(refusal) = transfer.transfer_to(None).await {
            log::info!(term, error:% = refusal; "this node has not heard from a new leader: {refusal}");
        }
    }
}

/// Whether this node's copy of `/kv` is corrupt, and another voter is healthy.
fn is_corrupt_with_healthy_successor(transfer: &LeadershipTransfer) -> bool {
    if transfer.health.build_own_report(None).kv_corruption.is_none() {
        return false;
    }
    let health = transfer.health.cached_health();
    transfer
        .view
        .voters()
        .into_iter()
        .any(|voter| health.node_report(voter).is_some_and(NodeReport::counts_toward_kv_quorum))
}
