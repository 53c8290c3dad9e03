//! The errors of reading and writing an archive.

use std::io;
use std::sync::Arc;

use muster_api::time::Time;
use muster_common::upgrade::{REFUSED_RELEASES, UPGRADE_ADVICE};
use muster_store::error::StateError;
use muster_store::files::OpenError;
use muster_store::model::archive::TimelineId;
use muster_store::model::kv::times::UnknownTime;
use muster_store::model::{ReadError, records};
use uuid::Uuid;

use super::RestorePoint;

/// Why an archive cannot be read or written.
#[derive(Debug, Clone, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum ArchiveError {
    /// A request to the store failed, which says nothing about its objects.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0} is corrupt or truncated, or belongs somewhere else")]
    Corrupt(String),
    #[error("{0} has an unknown format; it is corrupt, or needs a newer release")]
    UnknownFormat(String),
    #[error(
        "{REFUSED_RELEASES} has written to it, and this release can neither read nor continue it; nothing was changed. \
         Keep it, and give this release's --archive a new path. {UPGRADE_ADVICE}"
    )]
    Older,
    #[error("timeline {} is encrypted; pass --secret with the secret named {}", .0.number, .1.join(" or "))]
    NeedsSecret(TimelineId, Vec<String>),
    #[error("timeline {name} was written without a secret, so it could be forged. {}", match encrypted {
        Some(other) => format!("The newest encrypted timeline needs `--secret FILE --timeline {other}`. Choose \
            `--timeline {name}` only if the cluster has really run without a secret since"),
        None => format!("Choose it with `--timeline {name}` only if the cluster had no secret"),
    })]
    NotEncrypted { name: String, encrypted: Option<String> },
    #[error(
        "timeline {0} was written without a secret, so anyone who can write to the store could have forged its data \
         and its passwords; to serve it with a secret anyway, add --allow-unauthenticated"
    )]
    NeedsConsent(String),
    #[error("it contains no archive; check the path")]
    Empty,
    #[error("it belongs to cluster {0}, which this cluster has not replaced; give each cluster its own path")]
    OtherCluster(Uuid),
    #[error("it has no timeline {0}; `muster archive status` lists the timelines")]
    UnknownTimeline(String),
    #[error("timeline {} has no complete snapshot; see `muster archive status` for an earlier --timeline", .0.number)]
    NoSnapshot(TimelineId),
    #[error("several timelines could be meant, so choose one with --timeline: {0}")]
    Ambiguous(String),
    #[error(
        "it has forked, because two clusters have written to it; choose one with --timeline, or delete the wrong one \
         with `muster archive drop`: {0}"
    )]
    Forked(String),
    #[error("{0}: {why}", why = UnknownTime::Ambiguous)]
    AmbiguousTime(Time),
    #[error(
        "timeline {0} reaches this point only from snapshots of a node whose data was later proven wrong; to accept \
         that some values may be wrong, add --allow-suspect-snapshot"
    )]
    Suspect(String),
    #[error("the archive is no longer being written: {0}")]
    Stale(String),
    #[error("timeline {name} may still be written; stop its cluster, and try again in {wait_seconds} s")]
    StillWritten { name: String, wait_seconds: u64 },
    #[error("the list is incomplete, because the archive has no log {0}")]
    Incomplete(String),
    #[error("nothing was deleted; to confirm, add --yes")]
    Unconfirmed,
    #[error("no other timeline can be restored and trusted, so nothing was deleted")]
    LastRestorable,
    #[error("it does not cover {}; {}", .0, match .1 {
        Some(before) => format!("the last point before that is {before}"),
        None => "`muster archive status` lists what can be restored".to_owned(),
    })]
    NotCovered(String, Option<RestorePoint>),
    #[error(
        "the newest manifest of {0} is corrupt; `muster restore --allow-older-copy` reaches {1}, but later writes may be missing"
    )]
    BrokenManifest(TimelineId, RestorePoint),
    #[error(
        "{cause}. The last point that can be restored without it is {last}: use `--timeline {timeline} --to {}`",
        last.revision
    )]
    BrokenLog { cause: Box<Self>, timeline: String, last: RestorePoint },
    #[error("{cause}. {}", match earlier {
        Some(earlier) => format!(
            "`muster restore --allow-older-copy` replays the log from the earlier snapshot at {earlier}, whose ring may be older"
        ),
        None => "The timeline has no earlier snapshot, so nothing up to this point can be restored from it".to_owned(),
    })]
    BrokenSnapshot { cause: Box<Self>, earlier: Option<RestorePoint> },
    #[error(
        "{0}. If a running cluster has replaced that save, try again. Otherwise, `muster restore --allow-older-copy` uses an \
         earlier copy of the ring"
    )]
    BrokenRingSave(Box<Self>),
    #[error("the archive's copy of the ring is overdue: {0}")]
    StaleRing(String),
    #[error("cannot read the ring: {0}")]
    Ring(String),
    #[error("this node could not confirm that it is the leader")]
    NotLeader,
    /// The cause is on this machine or in the cluster, and not in the archive.
    #[error("{0}")]
    Local(Arc<io::Error>),
}

impl ArchiveError {
    pub(crate) fn local(error: impl std::fmt::Display) -> Self {
        io::Error::other(error.to_string()).into()
    }

    /// Whether the error proves that an object is unusable, so that retrying cannot help.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Corrupt(_) | Self::UnknownFormat(_))
    }
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        Self::Local(error.into())
    }
}

impl From<records::MalformedRecord> for ArchiveError {
    fn from(error: records::MalformedRecord) -> Self {
        Self::local(error)
    }
}

impl From<StateError> for ArchiveError {
    fn from(error: StateError) -> Self {
        Self::local(error)
    }
}

impl From<ReadError> for ArchiveError {
    fn from(error: ReadError) -> Self {
        Self::local(error)
    }
}

impl From<OpenError> for ArchiveError {
    fn from(error: OpenError) -> Self {
        Self::local(error)
    }
}
