//! Backups.

use std::io::{self, Write};
use std::time::Duration;

use muster_common::checksum::Verifier;
use tokio::time::timeout;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::target::Target;
use super::transport::Request;
use crate::api::backup::Summary;

/// A node may be silent for a minute in the middle of a backup.
const SILENCE: Duration = Duration::from_secs(60);

/// Why there is no backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// No node has begun one. Nothing was written.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The bytes that were written are not a whole backup. Another attempt may succeed.
    #[error("the backup is unusable: {0}")]
    Broken(String),
    /// The destination takes no more bytes.
    #[error(transparent)]
    File(#[from] io::Error),
}

/// What a backup must contain. By default, it has every acknowledged write of both keyspaces.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupOptions {
    without_ring: bool,
    allow_stale: bool,
}

impl BackupOptions {
    /// Leaves out the ring.
    pub fn without_ring(self, without_ring: bool) -> Self {
        Self { without_ring, ..self }
    }

    /// Without a quorum, saves what the answering node can reach, and sets [`Summary::stale`]. It needs release 4.0.
    pub fn allow_stale(self, allow_stale: bool) -> Self {
        Self { allow_stale, ..self }
    }
}

impl Client {
    /// Writes a backup of both keyspaces, verifies its checksum, and returns what it holds.
    ///
    /// It needs the role `root`, and nodes of release 3.8. The client's timeout limits only the wait for the first byte.
    /// The backup has the hashes of all passwords, so keep it secret. Blocks while `to` does.
    pub async fn backup(&self, to: impl Write) -> Result<Summary, BackupError> {
        self.backup_with(BackupOptions::default(), to).await
    }

    /// Like [`Self::backup`], but only of `/kv`. It also works while a part of the ring is unavailable.
    pub async fn backup_without_ring(&self, to: impl Write) -> Result<Summary, BackupError> {
        self.backup_with(BackupOptions::default().without_ring(true), to).await
    }

    /// Like [`Self::backup`], with options.
    pub async fn backup_with(&self, options: BackupOptions, mut to: impl Write) -> Result<Summary, BackupError> {
        let target = Target::new("/backup")
            .query_if("without_ring", options.without_ring.then_some(true))
            .query_if("stale", options.allow_stale.then_some(true));
        let broken = |why: &str| BackupError::Broken(why.to_owned());
        let request = Request { waits: true, streams: true, slow: true, ..Request::get(target.into_string()) };
        let mut answer = self.call(&request, Aim::Any, None).await?;
        let mut body = answer.rest.take().ok_or_else(|| answer.garbled(false, "it is not a backup".to_owned()))?;
        let mut verifier = Verifier::new(io::empty());
        loop {
            let piece = match timeout(SILENCE, body.chunk()).await {
                Ok(Ok(Some(piece))) => piece,
                Ok(Ok(None)) => break,
                Ok(Err(_)) | Err(_) => return Err(broken("it broke off; see `muster doctor` and the log of the node")),
            };
            verifier.update(&piece);
            to.write_all(&piece)?;
        }
        to.flush()?;
        let verified = verifier.finish().map_err(|error| broken(&error.to_string()))?;
        serde_json::from_slice(&verified.last_block)
            .map_err(|_| broken("the node leaves out the ring; upgrade it to 3.8, or use the client of its release"))
    }
}
