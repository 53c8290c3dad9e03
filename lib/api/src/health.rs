//! `GET /livez`, `GET /readyz` and `GET /cluster/health`.

mod condition;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::condition::{Code, Condition, Level};
use crate::cluster::{Member, Status};

/// The longest that a node with the default flags takes to respond to `/cluster/safe-to-stop`. It probes all other nodes
/// and their links.
pub const MAX_SAFE_TO_STOP_TIME: std::time::Duration = std::time::Duration::from_secs(15);

/// The response of a health call, with status 200 if `ok` and 503 otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Health {
    /// Whether every check passed.
    pub ok: bool,
    /// Each check by name.
    pub checks: BTreeMap<String, Check>,
    /// How many more nodes may fail before writes to either keyspace stop; only for nodes with a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub failures_tolerated: Option<u32>,
}

/// One check of a health call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Check {
    /// Whether the check passed.
    pub ok: bool,
    /// The result, and what to do if the check failed.
    pub message: String,
}

impl Check {
    /// A check that has passed.
    pub fn passed(message: impl ToString) -> Self {
        Self { ok: true, message: message.to_string() }
    }

    /// A check that has failed.
    pub fn failed(why: impl ToString) -> Self {
        Self { ok: false, message: why.to_string() }
    }
}

impl Health {
    /// Creates a health report that is `ok` if all `checks` have passed.
    pub fn new(checks: BTreeMap<String, Check>) -> Self {
        Self { ok: checks.values().all(|check| check.ok), checks, failures_tolerated: None }
    }

    /// Returns whether this readiness report comes from a node that has permanently left its cluster. Such a node
    /// reports a failed `cluster` check and nothing else, whereas every other node reports `http` or `startup`.
    pub fn has_left_cluster(&self) -> bool {
        self.checks.len() == 1 && self.checks.get("cluster").is_some_and(|check| !check.ok)
    }
}

/// The health of one member, as the responding node last saw it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct MemberHealth {
    /// The member.
    pub id: uuid::Uuid,
    /// Whether the member responds to probes and takes part in the cluster. If not, its lag, clock and faults are
    /// unknown.
    pub up: bool,
    /// Whether the member passes `/readyz`.
    pub ready: bool,
    /// An upper bound on the milliseconds since the member last had all committed writes. It includes the time since
    /// the last heartbeat.
    pub lag_ms: u64,
    /// The bytes of the log that the member lacks or has not applied.
    pub lag_bytes: u64,
    /// How many milliseconds the member's clock is ahead of the majority's; `null` if the offset is unknown.
    pub clock_offset_ms: Option<i64>,
    /// The member's faults: `disk_full`, `corruption`, `lag` or `clock`, worded to follow its name. A member with a fault
    /// does not count toward the failures that the cluster can tolerate.
    pub faults: Vec<Condition>,
    /// Whether both keyspaces have a healthy quorum without the member. Confirm with `/cluster/safe-to-stop` before you
    /// stop the member.
    pub may_stop: bool,
    /// The broken links from this member to others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_links: Vec<BrokenLink>,
    /// What keeps this member from doing its work as the leader; absent on all other members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub leader_fault: Option<LeaderFault>,
}

/// One direction between two members that has failed its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BrokenLink {
    /// The member at the other end. If that member has just gone down, the link itself may be intact.
    pub to: uuid::Uuid,
    /// How the link fails.
    pub fault: LinkFault,
    /// Whether calls to that member have failed too, and not only the check.
    pub fails_calls: bool,
}

/// How a [`BrokenLink`] fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// Neither new nor open connections work.
    Unreachable,
    /// New connections fail, but an open one still works. The usual cause is a firewall rule.
    NewConnections,
    /// Only large packets are lost. The usual cause is a wrong MTU.
    LargePackets,
    /// The check had no clear result, or a later release has added the fault.
    #[serde(other)]
    Other,
}

impl LinkFault {
    /// Describes the fault of a link to the node `to`, worded to follow the name of the node at which it begins.
    pub fn describe(self, to: &str) -> String {
        match self {
            Self::Unreachable => format!("cannot reach {to} on the peer port"),
            Self::NewConnections => format!("cannot open new connections to {to}"),
            Self::LargePackets => format!("loses large packets to {to}, while small ones arrive"),
            Self::Other => format!("could not confirm that its link to {to} works"),
        }
    }

    /// Returns what the operator should do.
    pub fn advice(self) -> &'static str {
        match self {
            Self::LargePackets => "Check the MTU of both machines, and of any tunnel or overlay network between them.",
            Self::Other => "Check whether one of the two machines is overloaded, and then the network between them.",
            Self::Unreachable | Self::NewConnections => {
                "Check the firewalls and the routes between them. Each node must reach the peer port of every other."
            }
        }
    }
}

/// Something that keeps a leader from doing its work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LeaderFault {
    /// The kind of the fault.
    pub kind: LeaderFaultKind,
    /// A description, worded to follow the leader's name, such as "cannot be called by a quorum of the voters".
    pub message: String,
    /// Why the leader does not hand over, worded to follow "because"; `null` if it is about to, or is only slow.
    pub stays_because: Option<String>,
}

/// The kind of a [`LeaderFault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum LeaderFaultKind {
    /// The leader's entries do not reach a quorum, so all writes to `/kv` fail.
    CannotReplicate,
    /// No quorum can call the leader, so writes and linearizable reads fail on the nodes that cannot.
    CannotBeCalled,
    /// The leader's links work, but its commits are slow.
    Slow,
    /// The leader commits nothing, although its links pass their checks. All writes to `/kv` fail.
    Stalled,
    /// A kind that a later release has added.
    #[serde(other)]
    Other,
}

/// The state of the cluster on which the findings are based.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HealthSummary {
    /// The node whose status describes the cluster best, usually the leader; `null` if no node has responded.
    pub source: Option<uuid::Uuid>,
    /// The leader; `null` if the responding nodes have none.
    pub leader: Option<uuid::Uuid>,
    /// Whether writes fail for lack of a leader. This is `false` in the first seconds of an election.
    pub leader_lost: bool,
    /// How many more nodes may fail; `null` without a leader, or if a voter could not be checked.
    pub failures_tolerated: Option<u32>,
    /// The members that are known to be down. Other members without a status may be running.
    pub down: Vec<uuid::Uuid>,
}

/// Response to `GET /cluster/health`: the health of all nodes that the responding node can reach.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClusterHealth {
    /// The id of the responding node, which queried the other nodes.
    pub local: uuid::Uuid,
    /// The cluster's name.
    pub cluster: String,
    /// The findings of `muster doctor`, the worst first.
    pub findings: Vec<Condition>,
    /// The state on which the findings are based.
    pub summary: HealthSummary,
    /// The current members of the cluster.
    pub members: Vec<Member>,
    /// The status of each member that has responded.
    pub statuses: Vec<Status>,
}
