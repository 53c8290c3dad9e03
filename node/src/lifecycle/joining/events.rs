//! Handles gossip events. Most are only logged. This node stops voting if an event shows that its disk is an old copy,
//! or that another node has the same id.

use std::collections::BTreeSet;

use log::{Level, log, warn};
use muster_cluster::swim::{self, Event};
use muster_doctor::words::format_short_id;
use tokio::sync::broadcast;
use uuid::Uuid;

use super::ClusterJoiner;
use crate::members::member_list::NodeMetadata;

impl ClusterJoiner {
    pub(super) async fn handle_gossip_events(&self, mut events: broadcast::Receiver<Event>) {
        // The members that this node has seen fail or stop, until they return or gossip forgets them.
        let mut down = BTreeSet::new();
        loop {
            match events.recv().await {
                Ok(event) => self.handle_gossip_event(event, &mut down),
                Err(broadcast::error::RecvError::Lagged(missed)) => warn!(
                    count = missed;
                    "missed {missed} gossip events"
                ),
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn handle_gossip_event(&self, event: Event, down: &mut BTreeSet<Uuid>) {
        let me = self.replication.view.me();
        if let Event::Joined(member) | Event::Updated(member) = &event
            && let Some(metadata) = NodeMetadata::decode(&member.metadata)
            && let Some(warning) = metadata.unsupported_release_warning()
        {
            warn!(peer = metadata.name, peer_id:% = member.id; "{warning}");
        }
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
            Event::Joined(member) if down.remove(&member.id) => {
                log_member_event(
                    Level::Info,
                    "member_returned",
                    &member,
                    &format!("is up again, at {}", member.address),
                );
            }
            Event::Joined(member) => {
                log_member_event(Level::Info, "member_joined", &member, &format!("joined at {}", member.address));
            }
            Event::Suspected(member) => {
                log_member_event(Level::Info, "member_suspected", &member, "is suspect: it missed a probe");
            }
            Event::Refuted(member) => {
                log_member_event(Level::Info, "member_recovered", &member, "is up: it is responding to gossip again");
            }
            Event::Failed(member) => {
                down.insert(member.id);
                log_member_event(Level::Warn, "member_failed", &member, "is down: marked as failed");
            }
            Event::Left(member) => {
                down.insert(member.id);
                log_member_event(Level::Info, "member_stopped", &member, "is down: shut down gracefully");
            }
            Event::Forgotten { id } => drop(down.remove(&id)),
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
