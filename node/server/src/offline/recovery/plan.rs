//! The plan of a recovery. It is written before anything changes and removed once all changes are durable, so that a
//! recovery can resume after a crash.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use muster_api::events::Restoration;
use muster_replication::raft::offline::{RecoveryEntries, SKIPPED_REVISIONS};
use muster_store::files::json_file;
use muster_store::files::layout::RECOVERY_MARKER;
use muster_store::model::{Position, records};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::salvage::SalvagePlan;

/// The format version of a plan. Higher versions are rejected.
pub(super) const VERSION: u32 = 2;

/// The plan of a recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) version: u32,
    /// The id of the cluster that has lost its quorum.
    pub(super) from: Uuid,
    /// The id of the new cluster, which replaces `from`.
    pub(super) to: Uuid,
    /// The new id of the node.
    pub(super) node: Uuid,
    /// The name of the node.
    pub(super) name: String,
    /// The Raft term of the log entries that the recovery appends.
    pub(super) term: u64,
    /// The index of the first log entry that the recovery appends.
    pub(super) index: u64,
    /// The revision that was applied before the recovery.
    pub(super) revision: u64,
    /// The time of the recovery, in seconds since 1970 by this machine's clock.
    pub(super) began: u64,
    /// The time of the last write that the disk has, as the leader recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_write: Option<u64>,
    /// Whether the result is an isolated copy, which replaces no cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_isolated: bool,
    /// The logs that must be salvaged first. Until that is done, only `from`, `to` and `is_isolated` are set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) salvage: Option<SalvagePlan>,
}

impl Plan {
    /// Reads the plan in a data directory.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct FormatVersion {
            version: u32,
        }
        let (object, _) = json_file::parse_and_verify(&fs::read(dir.join(RECOVERY_MARKER))?)?;
        let FormatVersion { version } = FormatVersion::deserialize(&object)?;
        if version > VERSION {
            let why = format!("unsupported format {version} (this release reads up to {VERSION}); use a newer release");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(serde_json::from_value(object)?)
    }

    /// Writes the plan durably.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        json_file::write_atomically(&dir.join(RECOVERY_MARKER), self)
    }

    /// Removes the plan after the recovery has completed.
    pub(super) fn remove(dir: &Path) -> io::Result<()> {
        fs::remove_file(dir.join(RECOVERY_MARKER))?;
        File::open(dir)?.sync_all()
    }

    /// Describes the log entries that make this node the only voter of the new cluster.
    pub(super) fn to_recovery_entries(&self) -> RecoveryEntries {
        let replacement =
            records::Replacement { time: self.began, revision: self.revision, index: self.index, is_stated: true };
        let last_write_ms = self.last_write.map(|time| time.saturating_mul(1_000));
        let time_ms = self.began.saturating_mul(1_000);
        let restoration =
            Restoration { is_recovery: true, time_ms, kv_time_ms: last_write_ms, ring_time_ms: last_write_ms };
        let mut settings = vec![
            records::ASSEMBLING.set(false),
            records::RESTORATION.set(restoration),
            records::LEASES_RENEWABLE_FROM.set(self.index),
        ];
        if !self.is_isolated {
            settings.push(records::REPLACED.of(self.from).set(replacement));
        }
        let at = Position { term: self.term, index: self.index };
        RecoveryEntries { node: self.node, name: self.name.clone(), at, skipped: SKIPPED_REVISIONS, settings }
    }
}

/// Fuzz target: parses arbitrary bytes as a plan, both unchanged and with a valid checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz_plan_file(dir: &Path, bytes: &[u8]) {
    let read = |bytes: &[u8]| {
        fs::write(dir.join(RECOVERY_MARKER), bytes).unwrap();
        let plan = Plan::read(dir).ok()?;
        assert!(plan.version <= VERSION);
        plan.write(dir).unwrap();
        assert_eq!(Plan::read(dir).unwrap(), plan, "it changed when it was written again");
        Some(plan)
    };
    let as_it_is = read(bytes);
    // Try again with a recomputed checksum, because the checksum would reject almost every mutated plan.
    if let Ok(mut object) = serde_json::from_slice::<serde_json::Map<String, serde_json::Value>>(bytes)
        && object.remove("sum").is_some()
    {
        json_file::write_atomically(&dir.join(RECOVERY_MARKER), &object).unwrap();
        let summed = fs::read(dir.join(RECOVERY_MARKER)).unwrap();
        let summed = read(&summed);
        assert!(as_it_is.is_none() || summed == as_it_is, "{as_it_is:?} and {summed:?}");
    }
}

/// Returns a valid plan file as a seed for fuzzing.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn sample_plan_file() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let [from, to, node] = [1, 2, 3].map(Uuid::from_u128);
    let name = "näme \"1\"".to_owned();
    let term = 7;
    let index = u64::MAX;
    let revision = 500;
    let began = 1_700_000_000;
    let plan = Plan { version: VERSION, from, to, node, name, term, index, revision, began, ..Plan::default() };
    plan.write(dir.path()).unwrap();
    fs::read(dir.path().join(RECOVERY_MARKER)).unwrap()
}
