//! Decides whether a new backup may replace an existing file.
//!
//! | the existing file | is |
//! |---|---|
//! | empty, as from `mktemp` | replaced |
//! | a backup of this cluster, or of one that it has replaced | replaced, unless it has more of the ring, or is newer than a stale backup |
//! | a backup of another cluster | kept: a node that has lost its disk is such a cluster, and has no keys |
//! | anything else | kept |

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use muster_client::Client;
use muster_client::api::backup::{Summary, read_frame, read_header};
use serde::Deserialize;
use uuid::Uuid;

use super::retention;
use crate::commands::overwrite::{self, has_replaced};
use crate::failure::Failure;

/// The beginning of a backup's first frame. Unlike the summary, it is also there if the backup was cut off.
#[derive(Deserialize)]
pub(super) struct ExistingBackup {
    cluster: Option<Uuid>,
    revision: u64,
}

/// Returns the backup in `path`, or `None` if the file is missing or empty. Fails if it has anything else.
pub(super) fn read_existing(path: &Path) -> Result<Option<ExistingBackup>, Failure> {
    let read = || -> io::Result<_> {
        let mut file = File::open(path)?;
        if file.metadata()?.len() == 0 {
            return Ok(None);
        }
        if !read_header(&mut file)? {
            return Err(ErrorKind::InvalidData.into());
        }
        postcard::from_bytes(&read_frame(&mut file)?).map(Some).map_err(io::Error::other)
    };
    match read() {
        Ok(existing) => Ok(existing),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.raw_os_error().is_some() => Err(refusal(path, &format!("it cannot be read: {error}"))),
        Err(_) => Err(refusal(path, "it is not a backup that this release can read")),
    }
}

/// Fails unless the backup with the summary `new` may be stored as `path`.
pub(super) async fn check_may_replace(client: &Client, path: &Path, new: &Summary) -> Result<(), Failure> {
    let Some(old) = read_existing(path)? else { return Ok(()) };
    let (theirs, ours) = (old.cluster.unwrap_or_default(), new.cluster.unwrap_or_default());
    if theirs != ours && !has_replaced(client, ours, theirs).await? {
        let why = format!(
            "it is a backup of cluster {theirs}, but this is cluster {ours}, with {} keys in /kv. If this cluster has \
             lost its data, restore that backup",
            new.keys
        );
        return Err(refusal(path, &why));
    }
    if new.stale && old.revision > new.revision {
        let why = format!("it has revision {}, and this stale backup only {}", old.revision, new.revision);
        return Err(refusal(path, &why));
    }
    // A file without a summary was cut off, and cannot be restored.
    let loses_ring_keys = |old: Summary| old.ring_keys != Some(0) && retention::has_less_of_ring(new, &old);
    if retention::read_summary(path).is_some_and(loses_ring_keys) {
        return Err(refusal(path, "the new backup lacks the ring, or a part of it, which that backup has"));
    }
    Ok(())
}

fn refusal(path: &Path, why: &str) -> Failure {
    overwrite::refusal(path, why, "To write a new backup, choose another name, or move that file away.")
}
