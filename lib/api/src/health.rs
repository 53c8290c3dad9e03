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
