//! Handles gossip events. Most are only logged, but a rollback or a duplicate id stops this node from voting.

use log::{info, warn};
use muster_cluster::swim::{self, Event};
use tokio::sync::broadcast;

use super::Joining;
use crate::members::member_list::NodeMetadata;

impl Joining {
    pub(super) async fn handle_events(&self, mut events: broadcast::Receiver<Event>) {
        loop {
            match events.recv().await {
                Ok(event) => self.handle_event(event),
                Err(broadcast::error::RecvError::Lagged(missed)) => warn!("missed {missed} gossip events"),
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn handle_event(&self, event: Event) {
        let me = self.replication.view.me();
        if let Event::Joined(member) | Event::Updated(member) = &event
            && let Some(metadata) = NodeMetadata::decode(&member.metadata)
            && let Some(warning) = metadata
                .other_cluster_warning(self.replication.view.cluster_id(), &self.replication.view.replaced())
                .or_else(|| metadata.outdated_warning())
        {
            warn!("{warning}");
        }
        match event {
            Event::RolledBack { heard, held } => {
                self.replication.guard.handle_newer_incarnation(heard.to_bits(), held.to_bits())
            }
            Event::Duplicate { id, boots: [one, other] } if id == me => {
                self.replication.guard.handle_duplicate(format!("boot numbers {one} and {other}"));
            }
            Event::Duplicate { id, .. } => warn!("two nodes are running with the same id {id}; neither is trusted"),
            Event::Joined(member) => info!("node {} joined at {}", member_label(&member), member.address),
            Event::Suspected(member) => info!("node {} is suspected to have failed", member_label(&member)),
            Event::Refuted(member) => info!("node {} is responding to gossip again", member_label(&member)),
            Event::Failed(member) => warn!("node {} marked as failed", member_label(&member)),
            Event::Left(member) => info!("node {} shut down gracefully", member_label(&member)),
            Event::Updated(_)
            | Event::Synced { .. }
            | Event::Forgotten { .. }
            | Event::Broadcast { .. }
            | Event::Message { .. }
            | Event::LeaveDone { .. } => {}
        }
    }
}

fn member_label(member: &swim::Member) -> String {
    match NodeMetadata::decode(&member.metadata) {
        Some(metadata) if !metadata.name.is_empty() => format!("{} ({})", metadata.name, member.id),
        _ => member.id.to_string(),
    }
}
