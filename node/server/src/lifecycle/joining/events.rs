//! Handles gossip events. Most are only logged. This node stops voting if an event shows that its disk is an old copy,
//! or that another node has the same id.

use std::collections::BTreeMap;

use log::{Level, log, warn};
use muster_cluster::swim::{self, Event};
use muster_doctor::words::format_short_id;
use muster_replication::member_list::NodeMetadata;
use tokio::sync::broadcast;
use uuid::Uuid;

use super::ClusterJoiner;

/// Why this node does not count on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Absence {
    Suspect,
    Down,
    /// The member failed while this node had no leader, so this node may be the one that is cut off.
    Unreachable,
}

impl ClusterJoiner {
    pub(super) async fn handle_gossip_events(&self, mut events: broadcast::Receiver<Event>) {
        let mut absent = BTreeMap::new();
        loop {
            match events.recv().await {
                Ok(event) => self.handle_gossip_event(event, &mut absent),
                Err(broadcast::error::RecvError::Lagged(missed)) => warn!(
                    count = missed;
                    "missed {missed} gossip events"
                ),
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn handle_gossip_event(&self, event: Event, absent: &mut BTreeMap<Uuid, Absence>) {
        let me = self.replication.view.me();
        match event {
            Event::RolledBack { seen_by_cluster: heard, on_disk: held } => {
                self.replication.guard.handle_newer_incarnation(heard.to_bits(), held.to_bits())
            }
            Event::Duplicate { id, boots: [one, other] } if id == me => {
                self.replication.guard.handle_duplicate_id(format!("boot numbers {one} and {other}"));
            }
            Event::Duplicate { id, .. } => warn!(
                event = "duplicate_id", peer_id:% = id;
                "two nodes are running with the same id {id}; neither is trusted"
            ),
            Event::Joined(member) => {
                let (event, what) = match absent.remove(&member.id) {
                    Some(Absence::Down) => ("member_returned", "is up again,"),
                    Some(Absence::Unreachable) => ("member_returned", "is reachable again,"),
                    Some(Absence::Suspect) | None => ("member_joined", "joined"),
                };
                log_member_event(Level::Info, event, &member, &format!("{what} at {}", member.address));
            }
            Event::Suspected(member) => {
                absent.insert(member.id, Absence::Suspect);
                log_member_event(Level::Info, "member_suspected", &member, "is suspect: it missed a probe");
            }
            Event::Refuted(member) => {
                absent.remove(&member.id);
                log_member_event(Level::Info, "member_recovered", &member, "is up: it is responding to gossip again");
            }
            // A suspicion spreads long before it ends in a failure. A failure without one is the opinion of a node that
            // was cut off, which the member is about to refute.
            Event::Failed(member) if !absent.contains_key(&member.id) => {
                log_member_event(Level::Info, "member_suspected", &member, "has failed according to another node");
            }
            Event::Failed(member) if self.replication.view.leader().is_none() => {
                absent.insert(member.id, Absence::Unreachable);
                log_member_event(
                    Level::Warn,
                    "member_failed",
                    &member,
                    "is unreachable from this node, which has no leader",
                );
            }
            Event::Failed(member) => {
                absent.insert(member.id, Absence::Down);
                log_member_event(Level::Warn, "member_failed", &member, "is down: marked as failed");
            }
            Event::Left(member) => {
                absent.insert(member.id, Absence::Down);
                log_member_event(Level::Info, "member_stopped", &member, "is down: shut down gracefully");
            }
            Event::Forgotten { id } => drop(absent.remove(&id)),
            Event::Updated(_)
            | Event::Synced { .. }
            | Event::Broadcast { .. }
            | Event::Message { .. }
            | Event::LeaveDone { .. } => {}
        }
    }
}

/// Logs a change in the state of `member`. The message is the member's name and id, followed by `what`.
fn log_member_event(level: Level, event: &str, member: &swim::Member, what: &str) {
    let peer = NodeMetadata::decode(&member.metadata).map(|metadata| metadata.name).filter(|name| !name.is_empty());
    let label = match &peer {
        Some(name) => format!("{name} ({})", format_short_id(member.id)),
        None => member.id.to_string(),
    };
    log!(level, event, peer, peer_id:% = member.id, address:% = member.address; "node {label} {what}");
}
