//! The resources that all parts of the ring use.

mod actors;
pub(super) mod layouts;
pub(super) mod replica;
pub(super) mod silence;
pub(super) mod throttle;

use std::sync::Arc;

use muster_cluster::swim::MemberState;
use muster_replication::member_list::MemberList;
use muster_replication::raft::ClusterView;
use muster_ring_core::record::timestamp_from_millis;
use muster_ring_core::{Layout, NodeNumber};
use muster_store::ring::RingKey;
use tokio::sync::watch;
use uuid::Uuid;

use self::layouts::LayoutTracker;
use self::replica::Replica;
use self::silence::SilenceDetector;
use self::throttle::{Throttle, record_cost_bytes};
use super::CALL_TIMEOUT;
use super::wire::{RingCall, RingCalls, RingResponse};

/// The peers, the layout and this node's records. This type does not depend on the components that use it.
pub(crate) struct RingShared {
    pub(crate) me: Uuid,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) members: watch::Receiver<Arc<MemberList>>,
    pub(crate) calls: RingCalls,
    pub(crate) layouts: Arc<LayoutTracker>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) silence: SilenceDetector,
    pub(crate) throttle: Throttle,
}

impl RingShared {
    /// Returns the layout as this node knows it.
    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.layouts.current()
    }

    /// Returns the cluster's time, as a timestamp.
    pub(crate) fn now_timestamp(&self) -> u64 {
        timestamp_from_millis(self.view.clock.now().as_millis() as u64)
    }

    /// Returns the timestamp that reads compare expiry times against. This is the current time, or 0 while the nodes'
    /// clocks disagree, so that no value counts as expired.
    pub(crate) fn expiry_cutoff(&self) -> u64 {
        if self.view.clock.clocks_disagree() { 0 } else { self.now_timestamp() }
    }

    /// Returns whether this node has just started, and has not yet compared its clock with the other nodes' clocks.
    pub(crate) fn is_awaiting_first_clock_check(&self) -> bool {
        self.view.clock.is_awaiting_first_measurement()
    }

    /// Returns whether gossip considers a node alive. This only affects which nodes are tried, and in what order.
    pub(crate) fn is_node_alive(&self, id: Uuid) -> bool {
        id == self.me || self.members.borrow().members.get(&id).is_some_and(|entry| entry.state == MemberState::Alive)
    }

    /// Returns whether a node is alive and has not just gone silent. Requests try such owners first.
    pub(crate) fn is_node_responsive(&self, id: Uuid) -> bool {
        self.is_node_alive(id) && !self.silence.is_silent(id)
    }

    /// Returns the id of a member, if gossip considers the member alive.
    pub(crate) fn node_id_if_alive(&self, layout: &Layout, node: NodeNumber) -> Option<Uuid> {
        layout.node_id(node).filter(|id| self.is_node_alive(*id))
    }

    /// Sends this node's record for a key to an owner, subject to the throttle. Returns whether the owner stored it.
    pub(crate) async fn send_record_to_owner(&self, owner: NodeNumber, key: &RingKey) -> bool {
        let Some(store) = self.replica.store_if_open() else { return false };
        if store.load_into_cache(key).await.is_err() {
            return false;
        }
        let layout = self.layout();
        // Don't send records if the cluster has declared this node's data lost (`--abandon-data`). The records are
        // outdated, and could resurrect deleted keys.
        if !layout.members.get(&store.number).is_some_and(|member| member.has_data) {
            return false;
        }
        let Some(member) = layout.members.get(&owner) else { return false };
        let Ok(record) = store.get_including_pending(key) else { return false };
        self.throttle.acquire_bytes(record_cost_bytes(key.key(), &record)).await;
        let Some(epoch) = self.layouts.slot_epoch_if_held_by(key.key(), owner) else { return false };
        let call = RingCall::Store { horizon: layout.horizon, epoch, key: key.key_bytes(), record, offered: None };
        matches!(self.calls.call(member.id, call, CALL_TIMEOUT).await, Ok(RingResponse::Stored))
    }
}
