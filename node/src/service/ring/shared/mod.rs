//! The resources that all parts of the ring use.

mod actors;
pub(super) mod layouts;
pub(super) mod replica;
pub(super) mod throttle;

use std::sync::Arc;

use muster_cluster::swim::MemberState;
use muster_ring_core::record::timestamp;
use muster_ring_core::{Layout, Member, NodeNumber};
use tokio::sync::watch;
use uuid::Uuid;

use self::layouts::Layouts;
use self::replica::Replica;
use self::throttle::{Throttle, record_cost};
use super::CALL_TIMEOUT;
use super::wire::{RingCall, RingCalls, RingResponse};
use crate::members::member_list::MemberList;
use crate::model::ClusterVersion;
use crate::raft::ClusterView;
use crate::storage::ring::RingKey;

/// The peers, the layout and this node's records. This type does not depend on the components that use it.
pub(crate) struct RingShared {
    pub(crate) me: Uuid,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) members: watch::Receiver<Arc<MemberList>>,
    pub(crate) calls: RingCalls,
    pub(crate) layouts: Arc<Layouts>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) throttle: Throttle,
}

impl RingShared {
    /// Returns the layout as this node knows it.
    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.layouts.current()
    }

    /// Returns the cluster's time, as a timestamp.
    pub(crate) fn now(&self) -> u64 {
        timestamp(self.view.clock.now().as_millis() as u64)
    }

    /// Returns the timestamp up to which reads hide expired values. While the clocks disagree, reads hide nothing.
    pub(crate) fn expiry_cutoff(&self) -> u64 {
        if self.view.clock.is_disputed() { 0 } else { self.now() }
    }

    /// Returns whether this node has just started, and will soon learn whether its clock is right. Nodes of release 3.8
    /// do not report their clocks to the health monitor.
    pub(crate) fn is_clock_unchecked(&self) -> bool {
        self.view.clock.awaits_first_measurement() && self.view.version() >= ClusterVersion::V4_0
    }

    /// Returns whether gossip considers a node alive. This only affects which nodes are tried, and in what order.
    pub(crate) fn is_alive(&self, id: Uuid) -> bool {
        id == self.me || self.members.borrow().members.get(&id).is_some_and(|entry| entry.state == MemberState::Alive)
    }

    /// Returns the id of a member, if gossip sees it alive.
    pub(crate) fn live_id(&self, layout: &Layout, node: NodeNumber) -> Option<Uuid> {
        layout.id(node).filter(|id| self.is_alive(*id))
    }

    /// Sends this node's record for a key to an owner, subject to the throttle. Returns whether the owner stored it.
    pub(crate) async fn send_record(&self, owner: NodeNumber, key: &RingKey) -> bool {
        let Some(store) = self.replica.store_if_open() else { return false };
        if store.load(key).await.is_err() {
            return false;
        }
        let layout = self.layout();
        // A member whose data the cluster has written off (`muster ring forget`) must not send its records, because
        // that could resurrect deleted keys.
        if !layout.members.get(&store.number).is_some_and(Member::may_have_data) {
            return false;
        }
        let Some(member) = layout.members.get(&owner) else { return false };
        let Ok(record) = store.latest(key) else { return false };
        self.throttle.wait_and_charge(record_cost(key.key(), &record)).await;
        let Some(epoch) = self.layouts.epoch_of(key.key(), owner) else { return false };
        let call = RingCall::Store { horizon: layout.horizon, epoch, key: key.name(), record, offered: None };
        matches!(self.calls.call(member.id, call, CALL_TIMEOUT).await, Ok(RingResponse::Stored))
    }
}
