//! Leader eviction: a leader that cannot order writes hands over, because its disk is full or hangs, or because it was
//! removed from the cluster. So does a leader with corrupt data, which could send no snapshot to a new node.

use std::time::Duration;

use tokio::time::Instant;

use super::health::NodeReport;
use super::transfer::Transfer;
use crate::storage::DiskSpace;

/// How often a node with a bad disk, or a removed node, checks whether it leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two tries. Where every disk is bad, each node evicts itself in turn, and each transfer stops
/// writes for milliseconds.
const PAUSE: Duration = Duration::from_secs(15);

/// Runs until it is aborted.
pub(super) async fn run(transfer: Transfer) {
    let view = &transfer.view;
    let mut tried: Option<Instant> = None;
    let mut hung = false;
    let mut space = view.disk.clone();
    let mut configuration = view.configuration();
    let mut pause = POLL_INTERVAL;
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(()) = space.changed() => {}
            Ok(()) = configuration.changed() => {}
        }
        pause = POLL_INTERVAL;
        let disk = *view.disk.borrow();
        let stalled = disk.stalled();
        if hung != stalled.is_some() {
            hung = stalled.is_some();
            match stalled {
                Some(since) => {
                    log::error!("the disk has not answered for {since:?}; this node does not campaign until it does")
                }
                None => log::info!("the disk answers again"),
            }
        }
        let why = match (stalled, disk.space) {
            (Some(_), _) => "its disk does not answer",
            (None, DiskSpace::Low | DiskSpace::Critical) => "its disk is full",
            (None, DiskSpace::Ok) if view.is_removed(view.me()) => "it was removed from the cluster",
            (None, DiskSpace::Ok) if view.leads() && has_intact_successor(&transfer) => "it has corrupt data",
            (None, DiskSpace::Ok) => {
                pause = disk.until_stalled();
                continue;
            }
        };
        if tried.is_some_and(|at| at.elapsed() < PAUSE) || !view.leads() {
            continue;
        }
        tried = Some(Instant::now());
        log::warn!("this node leads, and {why}: handing over to another voter");
        if let Err(refusal) = transfer.to_best_successor().await {
            log::warn!("no other node took over ({refusal}); this node tries again in {PAUSE:?}");
        }
    }
}

/// Whether this node's copy of `/kv` is corrupt, and another voter is healthy.
fn has_intact_successor(transfer: &Transfer) -> bool {
    if transfer.health.own_report(None).kv_corruption.is_none() {
        return false;
    }
    let health = transfer.health.current();
    transfer.view.voters().into_iter().any(|voter| health.report(voter).is_some_and(NodeReport::counts_for_kv))
}
