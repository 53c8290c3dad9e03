//! The errors of reading and writing an archive.

use std::io;

use uuid::Uuid;

use super::RestorePoint;
use crate::model::ReadError;
use crate::model::archive::TimelineId;
use crate::storage::OpenError;
use crate::storage::state::StateError;

/// Why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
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
    #[error("timeline {} is encrypted; pass --secret with the secret named {}", .0.number, .1.join(" or "))]
    NeedsSecret(TimelineId, Vec<String>),
    #[error(
        "timeline {number} was written without a secret, so it could be forged; to trust it, replace --secret with \
         `--timeline {number}`", number = .0.number
    )]
    NotEncrypted(TimelineId),
    #[error("it contains no archive; check the path")]
    Empty,
    #[error("it belongs to the unrelated cluster {0}; give each cluster its own path")]
    OtherCluster(Uuid),
    #[error("it has no timeline {0}; `muster archive status` lists the timelines")]
    UnknownTimeline(String),
    #[error("timeline {} has no complete snapshot; see `muster archive status` for an earlier --timeline", .0.number)]
    NoSnapshot(TimelineId),
    #[error(
        "timelines {0} and {1} overlap, and may have different data; see `muster archive status`, and choose one with \
         --timeline"
    )]
    Ambiguous(TimelineId, TimelineId),
    #[error("it does not cover {}; {}", .0, match .1 {
        Some(before) => format!("the last point before that is {before}"),
        None => "`muster archive status` lists what can be restored".to_owned(),
    })]
    NotCovered(String, Option<RestorePoint>),
    #[error("the newest manifest of {0} is corrupt; `muster restore` reaches {1}, but later writes may be missing")]
    BrokenManifest(TimelineId, RestorePoint),
    #[error(
        "{cause}. The last point that can be restored without it is {last}: use `--timeline {} --to {}`",
        timeline.number, last.revision
    )]
    BrokenLog { cause: Box<Self>, timeline: TimelineId, last: RestorePoint },
    #[error("{cause}. {}", match earlier {
        Some(earlier) => format!("`muster restore` can replay the log from the earlier snapshot at {earlier}"),
        None => "The timeline has no earlier snapshot, so nothing up to this point can be restored from it".to_owned(),
    })]
    BrokenSnapshot { cause: Box<Self>, earlier: Option<RestorePoint> },
    #[error("this node could not confirm that it is the leader")]
    NotLeader,
    /// The cause is on this machine or in the cluster, and not in the archive.
    #[error("{0}")]
    Local(#[from] io::Error),
}

impl ArchiveError {
    pub(crate) fn local(error: impl std::fmt::Display) -> Self {
        Self::Local(io::Error::other(error.to_string()))
    }

    /// Whether the error proves that an object is unusable, so that retrying cannot help.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Corrupt(_) | Self::UnknownFormat(_))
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
