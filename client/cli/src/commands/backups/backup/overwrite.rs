//! Decides whether a new backup may replace an existing file.
//!
//! | the existing file | is |
//! |---|---|
//! | empty, as from `mktemp` | replaced |
//! | a backup of this cluster, or of one that it has replaced | replaced, unless it is newer than a stale backup |
//! | a backup of another cluster | kept: a node that has lost its disk is such a cluster, and has no keys |
//! | anything else | kept |

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::Bytes;
use muster_client::api::backup::{Summary, read_frame, read_header};
use muster_client::api::header;
use muster_client::{Client, Error};
use serde::Deserialize;
use uuid::Uuid;

use crate::failure::{Failure, Status};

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
    Ok(())
}

/// Asks a node of the cluster `ours` whether that has replaced `theirs`, in a restore or a recovery.
async fn has_replaced(client: &Client, ours: Uuid, theirs: Uuid) -> Result<bool, Error> {
    // A node refuses a request for another cluster, and then lists its predecessors.
    let for_theirs = vec![(header::CLUSTER.into(), theirs.to_string().into())];
    let headers = client.forward("GET", "/revision", for_theirs, Bytes::new()).await?.headers;
    let has = |name: &str, id: Uuid| {
        headers.iter().any(|(found, ids)| found == name && String::from_utf8_lossy(ids).contains(&id.to_string()))
    };
    // A fenced node lists the predecessors of its successor instead.
    let is_fenced = headers.iter().any(|(name, _)| name == header::SUCCESSOR);
    Ok(has(header::CLUSTER, ours) && has(header::REPLACES, theirs) && !is_fenced)
}

fn refusal(path: &Path, why: &str) -> Failure {
    let advice = "To write a new backup, choose another name, or move that file away.";
    Failure::new(Status::Failed, format!("did not replace {}, because {why}\n{advice}", path.display()))
}
