//! The rule by which a client follows its cluster through restores and recoveries.
//!
//! A client moves only to a successor of its cluster, or to a cluster that a registry records and lists a node of. It
//! never returns to a cluster that it knows to be replaced.

use std::collections::BTreeSet;

use uuid::Uuid;

/// The most replaced clusters that a client remembers. It keeps a faulty server from filling the client's memory.
pub const MAX_REMEMBERED: usize = 1024;

/// What a node or a registry has said about a cluster.
#[derive(Debug)]
pub struct Sighting {
    /// The cluster. A fenced node names its successor.
    pub id: Uuid,
    /// The clusters that it has replaced.
    pub replaces: Vec<Uuid>,
    /// Whether a registry records it and lists one of its nodes. A record without nodes may be outdated.
    pub is_registered: bool,
}

/// The cluster that a client uses, and those that it must not return to.
#[derive(Debug, Default)]
pub struct Lineage {
    current: Option<Uuid>,
    replaced: BTreeSet<Uuid>,
}

impl Lineage {
    /// Returns the cluster that the client uses, or `None` before the first sighting.
    pub fn current(&self) -> Option<Uuid> {
        self.current
    }

    /// Whether the client has heard that `cluster` was replaced.
    pub fn is_replaced(&self, cluster: Uuid) -> bool {
        self.replaced.contains(&cluster)
    }

    /// Moves to the sighted cluster if the rule allows that. Returns the cluster that the client has left, if any.
    pub fn follow(&mut self, sighting: &Sighting) -> Option<Uuid> {
        let is_heir = self.current.is_none_or(|own| own == sighting.id || sighting.replaces.contains(&own));
        if self.is_replaced(sighting.id) || !(is_heir || sighting.is_registered) {
            return None;
        }
        self.replaced.extend(sighting.replaces.iter().take(MAX_REMEMBERED - self.replaced.len()));
        self.current.replace(sighting.id).filter(|old| *old != sighting.id)
    }
}
