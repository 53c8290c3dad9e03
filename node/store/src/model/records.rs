//! The records that nodes keep next to the settings in the replicated configuration, which is a map of strings.
//!
//! - An empty value means none, because the map has no deletion. For [`REMOVED`] and [`REPLACED`], the name alone counts.
//! - Applying a log entry never parses a record.
//! - A malformed record pauses the action that depends on it. [`find_malformed`] lists such records for the operator.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;

use muster_api::events::Restoration;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ClusterOperation;
use super::archive::{ArchiveCursor, Divergence, Succession};
use super::backup::RestoreId;
use super::rebuild::RebuildPermit;

type Configuration = BTreeMap<String, String>;

/// When a node last asked for a comparison, in seconds since 1970. Each replica computes a digest of its state as of
/// the log entry that writes this record.
pub const COMPARISON_REQUESTED: ClusterRecord<u64> =
    ClusterRecord::json("comparison_requested", "scheduled comparisons");
/// The last rebuild that the leader has permitted, for each node name.
pub const REBUILD: ClusterRecord<RebuildPermit> = ClusterRecord::json("rebuild/", "rebuilds");
/// Where the leader uploads the log, and how far it has got.
pub const ARCHIVE_CURSOR: ClusterRecord<ArchiveCursor> = ClusterRecord::json("archive_cursor", "archiving");
/// During an outage, the time of the oldest write that is not archived, in seconds since 1970.
pub const ARCHIVE_BEHIND_SINCE: ClusterRecord<u64> =
    ClusterRecord::json("archive_behind_since", "the timing of the archive's outages");
/// Whether a restored or recovered cluster may write to the archive of the cluster before it.
pub const ARCHIVE_SUCCESSION: ClusterRecord<Succession> = ClusterRecord::json("archive_succession", "archiving");
/// An operator has asked for a snapshot in the archive that is newer than this log index.
pub const ARCHIVE_SNAPSHOT_AFTER: ClusterRecord<u64> =
    ClusterRecord::json("archive_snapshot_after", "a requested snapshot");
/// The proof that a replica was wrong, for each node id.
pub const DIVERGED: ClusterRecord<Divergence> = ClusterRecord::json("diverged/", "deletions from the archive");
/// The log time until which `history_keep` is ignored and `history_size` is quadrupled.
pub(crate) const RETENTION_PAUSED: ClusterRecord<u64> = ClusterRecord::json("retention_paused", "automatic compaction");
/// When the cluster was bootstrapped, in seconds since 1970. Only an isolated copy lacks it.
pub const CREATED: ClusterRecord<u64> = ClusterRecord::json("created", "reports of the cluster's age");
/// Whether a new cluster is still waiting for the nodes of `--bootstrap-expect`.
pub const ASSEMBLING: ClusterRecord<bool> = ClusterRecord::json("assembling", "the wait for --bootstrap-expect");
/// The backup from which the cluster was restored.
pub const RESTORED_FROM: ClusterRecord<RestoreId> =
    ClusterRecord::json("restored_from", "the admission of restored nodes");
/// The restore or the recovery that has created the cluster.
pub const RESTORATION: ClusterRecord<Restoration> = ClusterRecord::json("restoration", "reports of the last restore");
/// The log index at which a restore or a recovery has created the cluster. The leases from before it cannot be renewed. A
/// cluster that was restored from a snapshot of etcd lacks this record.
pub const LEASES_RENEWABLE_FROM: ClusterRecord<u64> =
    ClusterRecord::json("leases_renewable_from", "the end of the leases from before a restore or a recovery");
/// The name of each node that was removed, by its id. No value is malformed.
pub const REMOVED: ClusterRecord<String> = ClusterRecord {
    name: Cow::Borrowed("removed/"),
    pauses: "",
    parse: |name| Some(name.to_owned()),
    format: String::clone,
};
/// How this cluster has replaced another one, by that cluster's id.
pub const REPLACED: ClusterRecord<Replacement> = ClusterRecord {
    name: Cow::Borrowed("replaced/"),
    pauses: "the fencing of the replaced cluster",
    parse: |text| {
        let mut numbers = text.split(' ').map(|word| word.parse().ok());
        let is_stated = text.ends_with(" stated");
        Some(Replacement { time: numbers.next()??, revision: numbers.next()??, index: numbers.next()??, is_stated })
    },
    format: |it| format!("{} {} {}{}", it.time, it.revision, it.index, if it.is_stated { " stated" } else { "" }),
};

/// The name and the encoding of a record. A name that ends with a slash stands for one record [per key](Self::of).
#[derive(Debug)]
pub struct ClusterRecord<T> {
    /// The name in the configuration.
    pub name: Cow<'static, str>,
    pauses: &'static str,
    parse: fn(&str) -> Option<T>,
    format: fn(&T) -> String,
}

/// A record whose value does not parse.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the replicated record `{name}` is malformed, which pauses {pauses}")]
pub struct MalformedRecord {
    /// The name in the configuration.
    pub name: String,
    pauses: &'static str,
}

/// The value of [`REPLACED`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replacement {
    /// When the recovery or the restore began, in seconds since 1970.
    pub time: u64,
    /// The revision of the old cluster's data.
    pub revision: u64,
    /// The first log entry of the new cluster.
    pub index: u64,
    /// Whether an operator has stated this takeover. Only then are the old nodes fenced.
    pub is_stated: bool,
}

impl<T: Serialize + DeserializeOwned> ClusterRecord<T> {
    const fn json(name: &'static str, pauses: &'static str) -> Self {
        let format = |value: &T| serde_json::to_string(value).unwrap_or_default();
        Self { name: Cow::Borrowed(name), pauses, parse: |text| serde_json::from_str(text).ok(), format }
    }
}

impl<T> ClusterRecord<T> {
    /// Returns the record for one node or cluster.
    pub fn of(&self, key: impl Display) -> Self {
        Self { name: format!("{}{key}", self.name).into(), ..*self }
    }

    /// Returns the keys that have a record.
    pub(crate) fn keys<'a>(&self, configuration: &'a Configuration) -> Vec<&'a str> {
        configuration.keys().filter_map(|name| name.strip_prefix(&*self.name)).collect()
    }

    /// Reads the record.
    pub fn get(&self, configuration: &Configuration) -> Result<Option<T>, MalformedRecord> {
        let text = configuration.get(&*self.name).filter(|text| !text.is_empty());
        let malformed = || MalformedRecord { name: self.name.to_string(), pauses: self.pauses };
        text.map(|text| (self.parse)(text).ok_or_else(malformed)).transpose()
    }

    /// Reads the record for an action that does not happen without it.
    pub fn get_valid(&self, configuration: &Configuration) -> Option<T> {
        self.get(configuration).ok()?
    }

    /// Reads the records of all keys, except the [malformed](Self::check) ones.
    pub fn all_valid(&self, configuration: &Configuration) -> BTreeMap<String, T> {
        let read = |key: &str| Some((key.to_owned(), self.of(key).get_valid(configuration)?));
        self.keys(configuration).into_iter().filter_map(read).collect()
    }

    /// Fails if this record, or the record of any key, is malformed.
    pub fn check(&self, configuration: &Configuration) -> Result<(), MalformedRecord> {
        let keys = if self.name.ends_with('/') { self.keys(configuration) } else { vec![""] };
        keys.into_iter().try_for_each(|key| self.of(key).get(configuration).map(drop))
    }

    /// Returns the operation that writes the record, or clears it for `None`.
    pub fn set(&self, value: impl Into<Option<T>>) -> ClusterOperation {
        let value = value.into().as_ref().map(self.format).unwrap_or_default();
        ClusterOperation::Configure { name: self.name.to_string(), value }
    }
}

impl MalformedRecord {
    /// Returns the name without its key.
    pub fn kind(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }
}

/// Returns the first malformed record of each kind.
pub fn find_malformed(configuration: &Configuration) -> Vec<MalformedRecord> {
    let numbers = [COMPARISON_REQUESTED, ARCHIVE_BEHIND_SINCE, ARCHIVE_SNAPSHOT_AFTER, RETENTION_PAUSED, CREATED];
    let others = [
        REBUILD.check(configuration),
        ARCHIVE_CURSOR.check(configuration),
        ARCHIVE_SUCCESSION.check(configuration),
        DIVERGED.check(configuration),
        ASSEMBLING.check(configuration),
        RESTORED_FROM.check(configuration),
        RESTORATION.check(configuration),
        LEASES_RENEWABLE_FROM.check(configuration),
        REPLACED.check(configuration),
    ];
    numbers.iter().map(|record| record.check(configuration)).chain(others).filter_map(Result::err).collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::model::settings;

    fn with(name: &str, value: &str) -> Configuration {
        [(name.to_owned(), value.to_owned())].into()
    }

    /// `text` is an encoded value, which every later release must read.
    fn check<T>(record: &ClusterRecord<T>, name: &str, text: &str) {
        let value = record.get(&with(name, text)).unwrap();
        assert_eq!(record.set(value), ClusterOperation::Configure { name: name.to_owned(), value: text.to_owned() });
        assert!(matches!(record.get(&with(name, "")), Ok(None)));
        assert_eq!([text, ""].map(|text| find_malformed(&with(name, text))), [[], []]);
        let reported = find_malformed(&with(name, "{")).pop().map(|it| it.name);
        assert_eq!(reported.as_deref(), (name != "removed/1").then_some(name));
    }

    #[test]
    fn each_record_keeps_its_encoding_and_is_reported_if_malformed() {
        let with_id = |text: &str| text.replace("ID", &Uuid::max().to_string());
        check(&COMPARISON_REQUESTED, "comparison_requested", "17");
        check(&ARCHIVE_BEHIND_SINCE, "archive_behind_since", "17");
        check(&ARCHIVE_SNAPSHOT_AFTER, "archive_snapshot_after", "17");
        check(&RETENTION_PAUSED, "retention_paused", "17");
        check(&CREATED, "created", "17");
        check(&LEASES_RENEWABLE_FROM, "leases_renewable_from", "17");
        check(&ASSEMBLING, "assembling", "true");
        check(&REPLACED.of(2), "replaced/2", "17 5 9 stated");
        check(&REMOVED.of(1), "removed/1", "n1");
        check(&REPLACED.of(1), "replaced/1", "17 5 9");
        check(&DIVERGED.of(1), "diverged/1", &with_id(r#"{"node":"ID","last_confirmed":1,"index":2}"#));
        check(&RESTORED_FROM, "restored_from", r#"{"checksum":1,"has_ring":true,"is_clone":false,"time":2}"#);
        check(&RESTORATION, "restoration", r#"{"is_recovery":true,"time_ms":1,"kv_time_ms":2,"ring_time_ms":3}"#);
        let permit = r#"{"id":"ID","time":{"secs":1,"nanos":2},"keeps_slots":true,"is_rollback":false}"#;
        check(&REBUILD.of("n1"), "rebuild/n1", &with_id(permit));
        let cursor = r#"{"timeline":{"number":1,"cluster":"ID","nonce":2},"epoch":3,"index":4}"#;
        check(&ARCHIVE_CURSOR, "archive_cursor", &with_id(cursor));
        let succession = r#"{"state":"Refused","seen":[],"was_silent":false,"location":"s3://a","source":null}"#;
        check(&ARCHIVE_SUCCESSION, "archive_succession", succession);
    }

    #[test]
    fn a_malformed_record_neither_compacts_the_history_nor_hides_a_predecessor() {
        assert!(settings::is_retention_paused(&with("retention_paused", "soon"), 1));
        assert_eq!(settings::replaced_clusters(&with(&REPLACED.of(Uuid::max()).name, "{")), [Uuid::max()]);
    }
}
