//! `GET /livez`, `GET /readyz` and `GET /cluster/health`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::{Member, Status};

/// The answer of a health call, with status 200 if `ok` and 503 otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
pub struct Check {
    /// Whether it passed.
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
    /// Combines checks: the node is healthy if all have passed.
    pub fn of(checks: BTreeMap<String, Check>) -> Self {
        Self { ok: checks.values().all(|check| check.ok), checks, failures_tolerated: None }
    }
}

/// The health of one member, as the answering node last saw it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberHealth {
    /// The member.
    pub id: uuid::Uuid,
    /// Whether it answers probes and takes part in the cluster. If not, its lag, clock and faults are unknown.
    pub up: bool,
    /// Whether it passes `/readyz`.
    pub ready: bool,
    /// An upper bound on the milliseconds since it last had all committed writes. It includes the time since the last
    /// heartbeat.
    pub lag_ms: u64,
    /// The bytes of the log that it lacks or has not applied.
    pub lag_bytes: u64,
    /// How many milliseconds its clock is ahead of the majority's; `null` if that is not known.
    pub clock_offset_ms: Option<i64>,
    /// What is wrong with it. A member with a fault does not count as a spare.
    pub faults: Vec<Fault>,
    /// Whether both keyspaces have a healthy quorum without it. Confirm with `/cluster/safe-to-stop` before you stop it.
    pub may_stop: bool,
}

/// Something that is wrong with a running node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Fault {
    /// The kind of the fault.
    pub kind: FaultKind,
    /// Completes a sentence that begins with the node's name, such as "has a full disk".
    pub message: String,
}

/// The kind of a [`Fault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The node refuses new values.
    DiskFull,
    /// A read has found one of its files corrupt, truncated or missing.
    Corruption,
    /// It is more than 5 s or 256 MiB behind the leader.
    Lag,
    /// Its clock differs from the majority's by more than 5 s.
    Clock,
    /// A kind that a later release has added.
    #[serde(other)]
    Other,
}

impl FaultKind {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::DiskFull => "disk_full",
            Self::Corruption => "corruption",
            Self::Lag => "lag",
            Self::Clock => "clock",
            Self::Other => "other",
        }
    }
}

/// How bad a finding is, the worst last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Nothing is wrong.
    Note,
    /// The cluster works, but badly or not for long.
    Warning,
    /// Writes or reads fail.
    Critical,
}

impl Level {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A fact about the cluster that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// How bad it is.
    pub level: Level,
    /// The fact, for people.
    pub what: String,
    /// The next step; empty if there is none.
    pub advice: String,
}

/// Answer to `GET /cluster/health`: the whole cluster, as far as the answering node reaches it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterHealth {
    /// The node that has asked the others.
    pub local: uuid::Uuid,
    /// The findings of `muster doctor`, the worst first. They leave out the registries.
    pub findings: Vec<Finding>,
    /// The members that still count.
    pub members: Vec<Member>,
    /// The status of each member that has answered.
    pub statuses: Vec<Status>,
    /// The live members that were not asked, because they run a release before 3.8.
    pub unasked: Vec<uuid::Uuid>,
}
