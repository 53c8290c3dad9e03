//! What a command may replace or delete: only what it has made itself, or what its user has named for that purpose. A
//! partial copy never replaces a complete one, and a copy of an unrelated cluster may be the last one.
//!
//! Each writer recognizes its own files in its own way. `testdata/writers.txt` lists all writers with their rules, and a
//! test fails for a writer that the list lacks.

use std::path::Path;

use bytes::Bytes;
use muster_client::api::header;
use muster_client::{Client, Error};
use uuid::Uuid;

use crate::failure::{Failure, Status};

/// Returns the failure of a command that has left `path` alone.
pub(crate) fn refusal(path: &Path, why: &str, advice: &str) -> Failure {
    Failure::new(Status::Failed, format!("did not replace {}, because {why}\n{advice}", path.display()))
}

/// Asks a node of the cluster `ours` whether that has replaced `theirs`, in a restore or a recovery. Otherwise the two
/// are unrelated, as when a node has lost its disk and has started empty.
pub(crate) async fn has_replaced(client: &Client, ours: Uuid, theirs: Uuid) -> Result<bool, Error> {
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
