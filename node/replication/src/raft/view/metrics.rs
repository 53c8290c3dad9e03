//! This node's role, term and log indexes, as Raft reports them.

use std::collections::BTreeMap;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use uuid::Uuid;

use super::ClusterView;
use crate::raft::types::{LogId, NodeId};

/// Raft metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMetrics {
    /// The term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry that is known to be committed.
    pub committed_index: u64,
    /// Index of the last entry applied here.
    pub applied_index: u64,
    /// Index of the last entry in the latest snapshot, or 0 if there is no snapshot.
    pub snapshot_index: u64,
    /// Index of the last entry that was purged from the log, or 0 while the log is complete.
    pub purged_index: u64,
    /// This node's role, or `None` before it is a member.
    pub role: Option<RaftRole>,
    /// Why Raft has stopped, if it has.
    pub stopped: Option<String>,
}

/// The role of a node in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// Orders the writes.
    Leader,
    /// Replicates the log and votes.
    Voter,
    /// Replicates the log without voting.
    Learner,
}

impl ClusterView {
    /// Returns the current Raft metrics.
    pub fn raft_metrics(&self) -> RaftMetrics {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let me = NodeId(self.me);
        let role = if metrics.state == ServerState::Leader {
            Some(RaftRole::Leader)
        } else if membership.voter_ids().any(|id| id == me) {
            Some(RaftRole::Voter)
        } else {
            membership.get_node(&me).map(|_| RaftRole::Learner)
        };
        let index = |log_id: &Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        RaftMetrics {
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(&metrics.cluster_committed),
            applied_index: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            role,
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Returns each replica's match index: the last log entry that is known to be replicated to it. The result is empty
    /// unless this node is the leader.
    pub fn match_indexes(&self) -> BTreeMap<Uuid, Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The metrics of a stopped Raft keep their last values.
        let (Ok(()), Some(replication)) = (&metrics.running_state, &metrics.replication) else {
            return BTreeMap::new();
        };
        replication.iter().map(|(id, log_id)| (id.0, log_id.map(|log_id| log_id.index))).collect()
    }
}
