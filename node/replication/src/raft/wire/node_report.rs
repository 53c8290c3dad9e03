//! What a node reports about itself, and the faults that follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_api::health::{BrokenLink, Code, Condition, LeaderFault};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::lag::Lag;
use crate::clock::ClockSkew;

/// The state of one node. The default is a healthy node that does not serve clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node passes the checks of `/readyz`, apart from the checks for lag, corruption and clock skew.
    pub can_serve: bool,
    /// Whether the node was removed from the cluster, or is about to leave.
    pub is_departing: bool,
    /// Whether the node's disk is too full for new values.
    pub is_full: bool,
    /// Whether the node knows no leader, has not caught up since it started, or has not applied the log entry that the
    /// probe asked for.
    pub is_catching_up: bool,
    /// How far the node is behind the leader.
    pub lag: Lag,
    /// The likely reason why the node is far behind the leader, or an empty string if it is not known.
    pub lag_cause: String,
    /// The path of a corrupt `/kv` file and a description of the corruption, if there is any.
    pub kv_corruption: Option<String>,
    /// The path of a corrupt ring file and a description of the corruption, if there is any.
    pub ring_corruption: Option<String>,
    /// How many milliseconds the node's clock is ahead of the majority of the voters, or `None` if that is not known.
    pub clock_offset_ms: Option<i64>,
    /// The number of replicas that the cluster had before this node joined. Only set if the node has recently joined a
    /// cluster that already had data.
    pub joined_cluster_of: Option<usize>,
    /// The version of the node's ring layout, or 0 if the node is not a member in that layout.
    pub ring_version: u64,
    /// Whether the node has just started, and does not know yet whether its ring files are an old copy.
    pub is_checking_ring: bool,
    /// The broken links from the node.
    pub broken_links: Vec<BrokenLink>,
    /// What keeps the node from its work, if it is the leader.
    pub leader_fault: Option<LeaderFault>,
    /// The conditions that peers only pass on to the operator, such as a crash loop. No decision depends on them.
    pub warnings: Vec<Condition>,
}

/// What a probe asks for besides a report.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ProbeScope {
    /// The nodes to which the probed node checks its links before it responds.
    pub(in crate::raft) links_to: BTreeSet<Uuid>,
    /// The node to which the receiver passes the probe on, because the caller cannot reach that node.
    pub(in crate::raft) relay_to: Option<Uuid>,
}

/// The response to a probe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProbeResponse {
    /// The report, or `None` if the node is starting or stopping, or its disk is stalled.
    pub(in crate::raft) report: Option<NodeReport>,
    /// The node's wall-clock time since the Unix epoch, or `None` if the node did not respond.
    pub(in crate::raft) wall_clock: Option<Duration>,
    /// The node's wall-clock time when it started, which tells its runs apart.
    pub(in crate::raft) started_at: Option<Duration>,
    /// The lag of each replica that has not caught up. Only the leader fills this in.
    pub(in crate::raft) lags: BTreeMap<Uuid, Lag>,
    /// The members that are down, unready or unhealthy. Only the leader fills this in, and the other nodes then probe
    /// these members too.
    pub(in crate::raft) suspects: BTreeSet<Uuid>,
}

impl ProbeResponse {
    /// Returns the broken links from the node. A node without a report counts as down, so its links do not matter.
    pub(in crate::raft) fn broken_links(&self) -> &[BrokenLink] {
        self.report.as_ref().map_or(&[], |report| &report.broken_links)
    }
}

impl NodeReport {
    /// Lists the node's faults. A fault that can cause others, such as a full disk, comes first.
    pub fn faults(&self) -> Vec<Condition> {
        let mut faults = Vec::new();
        let mut add = |code: Code, what| faults.push(code.warning(what, ""));
        if self.is_full {
            add(Code::DISK_FULL, "has a full disk".to_owned());
        }
        if let Some(file) = self.kv_corruption.as_ref().or(self.ring_corruption.as_ref()) {
            add(Code::CORRUPTION, format!("has corrupt data in {file}"));
        }
        if self.lag.is_far_behind() {
            add(Code::LAG, self.describe_lag());
        }
        if let Some(skew) = self.clock_skew() {
            add(Code::CLOCK, format!("has a clock that is {skew} the majority's"));
        }
        faults
    }

    /// Whether the node has no fault.
    pub fn is_healthy(&self) -> bool {
        !self.is_full && self.fault_severity() == FaultSeverity::default()
    }

    /// Whether the node applies new log entries promptly, and so learns about new layouts of the ring.
    pub fn keeps_up_with_log(&self) -> bool {
        !self.is_catching_up && self.lag.is_caught_up()
    }

    /// Whether a quorum of `/kv` may rely on the node.
    pub fn counts_toward_kv_quorum(&self) -> bool {
        self.can_count_toward_quorum() && !self.is_catching_up && self.kv_corruption.is_none()
    }

    /// Returns the severity of the faults that can make a node unready, and so take it out of the load balancer. A full
    /// disk is deliberately ignored: all replicas fill up together, and clients must still reach them to delete keys.
    pub(in crate::raft) fn fault_severity(&self) -> FaultSeverity {
        FaultSeverity {
            lags: self.lag.is_far_behind(),
            is_corrupt: self.kv_corruption.is_some() || self.ring_corruption.is_some(),
            has_wrong_clock: self.clock_skew().is_some(),
        }
    }

    /// Whether the node has no fault that concerns both keyspaces.
    pub fn can_count_toward_quorum(&self) -> bool {
        !self.is_full && !self.lag.is_far_behind() && self.clock_skew().is_none()
    }

    fn clock_skew(&self) -> Option<ClockSkew> {
        ClockSkew::if_beyond_tolerance(self.clock_offset_ms?)
    }

    fn describe_lag(&self) -> String {
        let mut text = format!("is {} s", self.lag.time.as_secs());
        if self.lag.bytes >= 1 << 20 {
            text += &format!(" and {} MiB", self.lag.bytes >> 20);
        }
        text += " behind the leader";
        if !self.lag_cause.is_empty() {
            text += &format!(", because {}", self.lag_cause);
        }
        text
    }
}

/// How much a node's faults affect its clients. The fields are ordered from most to least severe: lag affects every
/// request, corruption affects some keys, and a wrong clock affects only writes with a TTL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::raft) struct FaultSeverity {
    lags: bool,
    is_corrupt: bool,
    has_wrong_clock: bool,
}
