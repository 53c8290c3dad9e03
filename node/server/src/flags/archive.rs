//! The flags that configure the archive.

use std::fmt;
use std::path::{Path, PathBuf, absolute};
use std::str::FromStr;

use clap::Args;
use muster_api::quantity::Span;

/// The flags that configure the archive.
#[derive(Args, Debug, Clone)]
pub(crate) struct ArchiveFlags {
    /// Back up continuously to s3://BUCKET/PATH, or to a directory that all nodes share.
    ///
    /// The credentials, the region and the endpoint come from the usual AWS_* variables. None by default. See
    /// docs/operations/backup.md.
    #[arg(long = "archive", id = "archive", env = "MUSTER_ARCHIVE", value_name = "URL")]
    pub(crate) location: Option<ArchiveLocation>,

    /// How far back the archive can restore.
    ///
    /// 7d by default. The newest snapshot and the log after it are always kept.
    #[arg(long = "archive-retention", id = "archive_retention", env = "MUSTER_ARCHIVE_RETENTION",
          value_name = "DURATION", default_value = "7d", value_parser = parse_period)]
    pub(crate) retention: Span,

    /// Longest time between two snapshots in the archive.
    ///
    /// 1d by default, because each snapshot uploads all data.
    #[arg(long = "archive-snapshot-interval", id = "archive_snapshot_interval",
          env = "MUSTER_ARCHIVE_SNAPSHOT_INTERVAL", value_name = "DURATION", default_value = "1d",
          value_parser = parse_period)]
    pub(crate) snapshot_interval: Span,

    /// Time between two saves of the ring while it changes.
    ///
    /// A restore can lose this much of the ring's writes. Each save uploads the whole ring, so by default it is 1m for a
    /// small ring, and grows to keep the saves at about 1% of the time and 10 GB a day. Each snapshot has the ring too.
    #[arg(long = "archive-ring-interval", id = "archive_ring_interval", env = "MUSTER_ARCHIVE_RING_INTERVAL",
          value_name = "DURATION", value_parser = parse_period)]
    pub(crate) ring_interval: Option<Span>,

    /// Time between two uploads of new writes, from 1s to 30s.
    ///
    /// A restore can lose this much of the writes to /kv, plus about a second. 1s by default. A longer interval saves
    /// requests to the bucket.
    #[arg(long = "archive-upload-interval", id = "archive_upload_interval", env = "MUSTER_ARCHIVE_UPLOAD_INTERVAL",
          value_name = "DURATION", default_value = "1s", value_parser = parse_upload_interval)]
    pub(crate) upload_interval: Span,

    /// Restore from the archive if all nodes are empty, and the old cluster has been silent for two minutes.
    ///
    /// Off by default, because a silent cluster may still be running behind a network partition. Empty nodes then wait
    /// for `muster restore`.
    #[arg(long, env = "MUSTER_RESTORE_IF_EMPTY")]
    pub(crate) restore_if_empty: bool,
}

/// Where an archive is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ArchiveLocation {
    /// A path in a bucket of Amazon S3, or of a store with the same API.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The prefix of all objects, without slashes around it. It may be empty.
        path: String,
    },
    /// A directory, which must exist.
    Directory(PathBuf),
}

impl ArchiveLocation {
    /// Compares only the paths, because the archive's mount may hang.
    pub(super) fn is_inside(&self, parent: &Path) -> bool {
        let Self::Directory(dir) = self else { return false };
        matches!((absolute(dir), absolute(parent)), (Ok(dir), Ok(parent)) if dir.starts_with(&parent))
    }
}

impl FromStr for ArchiveLocation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once("://") {
            Some(("s3", rest)) if !rest.contains(['?', '@']) => {
                let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
                if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c)) {
                    return Err("invalid bucket name; write s3://BUCKET/PATH, and set AWS_ENDPOINT_URL for the server");
                }
                Ok(Self::S3 { bucket: bucket.to_owned(), path: path.trim_matches('/').to_owned() })
            }
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            None if !text.is_empty() && !text.starts_with("s3:") => Ok(Self::Directory(text.into())),
            _ => Err("write s3://BUCKET/PATH or a directory; the server and the credentials come from AWS_* variables"),
        }
    }
}

impl fmt::Display for ArchiveLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 { bucket, path } => write!(f, "s3://{bucket}/{path}"),
            Self::Directory(dir) => dir.display().fmt(f),
        }
    }
}

fn parse_period(text: &str) -> Result<Span, &'static str> {
    let period = text.parse::<Span>().ok().filter(|period| period.0.as_secs() > 0);
    period.ok_or("write a duration of at least 1s, such as 30m, 12h or 7d")
}

/// The limit is half the lag at which the alert `MusterArchiveBehind` fires.
fn parse_upload_interval(text: &str) -> Result<Span, &'static str> {
    parse_period(text).ok().filter(|interval| interval.0.as_millis() <= 30_000).ok_or("write a duration from 1s to 30s")
}
