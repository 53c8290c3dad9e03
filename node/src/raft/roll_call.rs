//! Asks nodes whether they are there now.
//!
//! Gossip and heartbeats notice a death only after a second or more. A decision that could cost the majority therefore
//! counts only the nodes that answer a new question.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use uuid::Uuid;

use super::membership::census::Census;
use super::view::ClusterView;
use super::wire::{Answer, Call, Calls, Presence};
use crate::members::roster::RosterEntry;
use crate::model::{ClusterVersion, settings};

/// The nodes that have answered a roll call.
pub(crate) type Present = BTreeMap<Uuid, Presence>;

/// Holds roll calls, and answers them. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RollCall {
    pub(super) view: Arc<ClusterView>,
    pub(super) calls: Calls,
    pub(super) stopping: Arc<AtomicBool>,
}

impl RollCall {
    /// Asks these nodes, which may include this node. A silent node delays the result by about a second.
    pub(crate) async fn ask(&self, ids: &BTreeSet<Uuid>) -> Present {
        self.ask_within(ids, Duration::MAX).await
    }

    /// Like [`Self::ask`], but waits no longer than `limit`.
    pub(crate) async fn ask_within(&self, ids: &BTreeSet<Uuid>, limit: Duration) -> Present {
        let limit = limit.min(self.view.lately);
        let answers = ids.iter().map(|id| async move { Some((*id, self.ask_one(*id, limit).await?)) });
        join_all(answers).await.into_iter().flatten().collect()
    }

    /// Asks all replicas and all live members. The roles are as fresh as this node's log.
    pub(crate) async fn census(&self) -> Census {
        let view = &self.view;
        let roster = view.roster();
        let is_ours = |entry: &RosterEntry| entry.state.is_live() && entry.card.cluster_id == view.cluster_id();
        let alive: BTreeSet<Uuid> =
            roster.members.iter().filter(|(_, entry)| is_ours(entry)).map(|(id, _)| *id).collect();
        let ids = &(&view.voters() | &view.learners()) | &alive;
        let present = self.ask(&ids).await;
        let wanted_voters = settings::voters(&view.configuration.borrow());
        let layout = view.ring.borrow().clone();
        let departs = |id: &Uuid| view.is_removed(*id) || present.get(id).is_some_and(|presence| presence.is_departing);
        let departing = ids.into_iter().filter(departs).collect();
        Census {
            is_changing: view.is_changing(),
            voters: view.voters(),
            wanted_voters,
            layout,
            alive,
            present,
            departing,
        }
    }

    /// The answer of this node. `None`: the cluster cannot count on it.
    pub(super) fn answer(&self) -> Option<Presence> {
        let disk = *self.view.disk.borrow();
        let takes_part = self.view.may_vote() && disk.stalled().is_none() && !self.stopping.load(Ordering::Relaxed);
        takes_part.then_some(Presence { is_full: disk.is_full(), is_departing: self.view.is_departing(self.view.me()) })
    }

    async fn ask_one(&self, id: Uuid, limit: Duration) -> Option<Presence> {
        if id == self.view.me() {
            return self.answer();
        }
        let version = self.view.roster().members.get(&id)?.card.version;
        let call = if version >= ClusterVersion::V3_6 { Call::Presence } else { Call::Ping };
        match self.calls.call(id, call, limit).await.ok()? {
            Answer::Presence(presence) => presence,
            Answer::Pong => Some(Presence::default()),
            _ => None,
        }
    }
}
