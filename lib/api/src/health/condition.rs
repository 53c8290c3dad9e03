//! Conditions: what a node, `muster doctor` and the dashboard report about the health of a cluster.
//!
//! To add one, add its code below and a row to `docs/reference/conditions.md`. A node raises it in `admin/conditions.rs`,
//! or with `muster_common::warnings::keep`, which also tells its peers.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A fact about a node or a cluster that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = HealthCondition))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Condition {
    /// What kind of condition this is. Programs should match this, and not the description.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: Code,
    /// The name of the node or zone, or the address, that the condition concerns. Several are separated by a comma and a
    /// space. It is empty for the whole cluster.
    pub subject: String,
    /// The severity.
    pub level: Level,
    /// A human-readable description, whose wording may change.
    pub what: String,
    /// What the operator should do; empty if there is no advice, or if `what` includes it.
    pub advice: String,
    /// For a budget, the user or the address that holds the most of it; otherwise `null`. Only root and operators are told.
    pub client: Option<String>,
}

/// The severity of a condition, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Level {
    /// Nothing is wrong.
    Note,
    /// The cluster works, but is degraded or at risk.
    Warning,
    /// Writes or reads fail.
    Critical,
}

/// The stable name of a kind of [`Condition`]. It is a string, because a later release may add codes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Code(Cow<'static, str>);

macro_rules! codes {
    ($($(#[$doc:meta])* $list:ident { $($name:ident = $code:literal,)+ })+) => {
        impl Code {$(
            $(#[$doc])*
            pub const $list: &[Self] = &[$(Self::$name),+];
            $(
                #[doc = concat!("`", $code, "`, which `docs/reference/conditions.md` describes.")]
                pub const $name: Self = Self(Cow::Borrowed($code));
            )+
        )+}
    };
}

codes! {
    /// The codes that a node can report about itself.
    OF_NODES {
        NO_LEADER = "no_leader",
        TOO_FEW_VOTERS = "too_few_voters",
        OUTDATED_DISK = "outdated_disk",
        NEEDS_RECOVERY = "needs_recovery",
        LEADER_STUCK = "leader_stuck",
        LEADER_SLOW = "leader_slow",
        FENCED = "fenced",
        SPLIT_BRAIN = "split_brain",
        SECOND_CLUSTER = "second_cluster",
        NAME_CONFLICT = "name_conflict",
        OTHER_CLUSTER = "other_cluster",
        CRASH_LOOP = "crash_loop",
        DISK_FULL = "disk_full",
        DISK_LOW = "disk_low",
        DISK_STALLED = "disk_stalled",
        DISK_SLOW = "disk_slow",
        CORRUPTION = "corruption",
        SCRUB_FAILED = "scrub_failed",
        CHECKS_OVERDUE = "checks_overdue",
        REPAIRED = "repaired",
        FREQUENT_REPAIRS = "frequent_repairs",
        QUARANTINED_DATA = "quarantined_data",
        LAG = "lag",
        CLOCK = "clock",
        WRONG_ADDRESS = "wrong_address",
        PEER_UNREACHABLE = "peer_unreachable",
        MEMBER_NOT_ALLOWED = "member_not_allowed",
        PEER_OUTDATED = "peer_outdated",
        LINK_BROKEN = "link_broken",
        LINK_FLAPPING = "link_flapping",
        PACKET_LOSS = "packet_loss",
        UDP_BLOCKED = "udp_blocked",
        REGISTRY_UNREACHABLE = "registry_unreachable",
        NO_ARCHIVE = "no_archive",
        ARCHIVE_CURRENT = "archive_current",
        ARCHIVE_BEHIND = "archive_behind",
        ARCHIVE_FAILING = "archive_failing",
        ARCHIVE_UNENCRYPTED = "archive_unencrypted",
        CERTIFICATE_EXPIRY = "certificate_expiry",
        RELOAD_FAILED = "reload_failed",
        FILE_PERMISSIONS = "file_permissions",
        BUDGET_LOW = "budget_low",
        MEMORY_LOW = "memory_low",
        OPEN_FILES_LOW = "open_files_low",
        IPV4_ONLY = "ipv4_only",
        ETCD_LEFTOVERS = "etcd_leftovers",
        REPLICA_PENDING = "replica_pending",
        TASK_FAILING = "task_failing",
        MALFORMED_RECORD = "malformed_record",
        KEY_COUNT_CORRECTED = "key_count_corrected",
    }
    /// The codes that only `muster doctor` and the dashboard report.
    OF_CLUSTERS {
        UNCHECKED = "unchecked",
        NO_NODES = "no_nodes",
        NODE_DOWN = "node_down",
        NODE_WAITING = "node_waiting",
        NODE_UNREADY = "node_unready",
        NOT_JOINED = "not_joined",
        ASSEMBLING = "assembling",
        REBUILD_WAITING = "rebuild_waiting",
        BAD_ENDPOINT = "bad_endpoint",
        RELAYED = "relayed",
        REPLICA_DROPPED = "replica_dropped",
        CATCHING_UP = "catching_up",
        UNKNOWN_ADDRESSES = "unknown_addresses",
        GOSSIP_DISAGREEMENT = "gossip_disagreement",
        ZONE_CUT_OFF = "zone_cut_off",
        ZONE_NEEDED = "zone_needed",
        NO_FAILURE_TOLERATED = "no_failure_tolerated",
        FAILURE_TOLERANCE = "failure_tolerance",
        RING_UNAVAILABLE = "ring_unavailable",
        RING_MOVING = "ring_moving",
        OLD_TOMBSTONES = "old_tombstones",
        SEVERAL_CLUSTERS = "several_clusters",
        REGISTRY_MISMATCH = "registry_mismatch",
        MIXED_VERSIONS = "mixed_versions",
        UPGRADE_HELD = "upgrade_held",
        RESTORED = "restored",
        DATA_VERIFIED = "data_verified",
        OPEN_CLUSTER = "open_cluster",
        HALF_SECURED = "half_secured",
        ROTATION_UNFINISHED = "rotation_unfinished",
        OPERATOR_ROLE_DEFINED = "operator_role_defined",
    }
}

impl Code {
    /// Returns the code as it is spelled in JSON.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Creates a condition with this code, and without a subject.
    pub fn at(self, level: Level, what: impl Into<String>, advice: impl Into<String>) -> Condition {
        Condition { code: self, subject: String::new(), level, what: what.into(), advice: advice.into(), client: None }
    }

    /// Like [`Self::at`], with [`Level::Note`].
    pub fn note(self, what: impl Into<String>, advice: impl Into<String>) -> Condition {
        self.at(Level::Note, what, advice)
    }

    /// Like [`Self::at`], with [`Level::Warning`].
    pub fn warning(self, what: impl Into<String>, advice: impl Into<String>) -> Condition {
        self.at(Level::Warning, what, advice)
    }

    /// Like [`Self::at`], with [`Level::Critical`].
    pub fn critical(self, what: impl Into<String>, advice: impl Into<String>) -> Condition {
        self.at(Level::Critical, what, advice)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Condition {
    /// Sets the subject.
    pub fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), ..self }
    }
}

impl Level {
    /// Returns the name of this variant, spelled as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}
