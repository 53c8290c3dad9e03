//! Events of gossip. Most are logged, and some take away this node's right to vote.

use log::{info, warn};
use muster_cluster::swim::{self, Event};
use tokio::sync::broadcast;

use super::Joining;
use crate::members::member_list::NodeMetadata;

impl Joining {
    pub(super) async fn hear_events(&self, mut events: broadcast::Receiver<Event>) {
        loop {
            match events.recv().await {
                Ok(event) => self.hear(event),
                Err(broadcast::error::RecvError::Lagged(missed)) => warn!("{missed} events of gossip were missed"),
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn hear(&self, event: Event) {
        let me = self.replication.view.me();
        if let Event::Joined(member) | Event::Updated(member) = &event
            && let Some(metadata) = NodeMetadata::decode(&member.metadata)
            && let Some(trouble) = metadata
                .told_of_another(self.replication.view.cluster_id(), &self.replication.view.replaced())
                .or_else(|| metadata.outdated_warning())
        {
            warn!("{trouble}");
        }
        match event {
            Event::RolledBack { heard, held } => {
                self.replication.guard.handle_later_life(heard.to_bits(), held.to_bits())
            }
            Event::Duplicate { id, boots: [one, other] } if id == me => {
                self.replication.guard.handle_duplicate(format!("boot numbers {one} and {other}"));
            }
            Event::Duplicate { id, .. } => warn!("two nodes run under the identity {id}; neither is believed"),
            Event::Joined(member) => info!("{} is there, at {}", name(&member), member.address),
            Event::Suspected(member) => info!("{} does not answer gossip", name(&member)),
            Event::Refuted(member) => info!("{} answers gossip again", name(&member)),
            Event::Failed(member) => warn!("{} is given up by gossip", name(&member)),
            Event::Left(member) => info!("{} has stopped in good order", name(&member)),
            Event::Updated(_)
            | Event::Synced { .. }
            | Event::Forgotten { .. }
            | Event::Broadcast { .. }
            | Event::Message { .. }
            | Event::LeaveDone { .. } => {}
        }
    }
}

fn name(member: &swim::Member) -> String {
    match NodeMetadata::decode(&member.metadata) {
        Some(metadata) if !metadata.name.is_empty() => format!("{} ({})", metadata.name, member.id),
        _ => member.id.to_string(),
    }
}
