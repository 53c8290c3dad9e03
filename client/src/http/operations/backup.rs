//! Backups.

use std::io::{self, Write};
use std::time::Duration;

use muster_common::checksum::Verifier;
use tokio::time::timeout;

use super::cluster::Admin;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::backup::Summary;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;
use crate::http::transport::target::RequestTarget;

/// How long the client waits for the next chunk of a backup.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a backup failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// No node started the backup, so nothing was written to the destination.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The data written to the destination is incomplete or corrupt. Another attempt may succeed.
    #[error("incomplete backup: {0}")]
    Incomplete(String),
    /// Writing to the destination failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What a backup must contain. By default, it has every acknowledged write of both keyspaces.
#[derive(Debug, Clone, Copy, Default)]
#[must_use]
pub struct BackupOptions {
    without_ring: bool,
    allow_stale: bool,
}

impl BackupOptions {
    /// Leaves out the ring. Such a backup also works while a part of the ring is unavailable.
    pub fn without_ring(self, without_ring: bool) -> Self {
        Self { without_ring, ..self }
    }

    /// Allows a backup without a quorum. It then contains the data that the responding node can reach, and
    /// [`Summary::stale`] is set.
    pub fn allow_stale(self, allow_stale: bool) -> Self {
        Self { allow_stale, ..self }
    }
}

impl Admin<'_> {
    /// Writes a backup of both keyspaces to `to`, verifies its checksum, and returns a summary of its contents.
    ///
    /// This needs the role `root`. The client's timeout limits only the wait for the first byte. The backup contains
    /// all password hashes, so keep it secret. Writes to `to` block the calling thread.
    ///
    /// # Errors
    /// - [`BackupError::Cluster`] if the backup did not start: with [`ErrorCode::Forbidden`] without the role `root`,
    ///   [`ErrorCode::NoLeader`] without a quorum, [`ErrorCode::NotReady`] while a part of the ring is unavailable, or
    ///   another of the [common errors](Error#common-errors).
    /// - [`BackupError::Incomplete`] if the download was interrupted or its checksum is wrong.
    /// - [`BackupError::Io`] if writing to `to` failed.
    pub async fn backup(self, to: impl Write) -> Result<Summary, BackupError> {
        self.backup_with(BackupOptions::default(), to).await
    }

    /// Like [`Self::backup`], with options.
    ///
    /// # Errors
    /// As for [`Self::backup`].
    pub async fn backup_with(self, options: BackupOptions, mut to: impl Write) -> Result<Summary, BackupError> {
        let target = RequestTarget::new("/backup")
            .with_optional_query("without_ring", options.without_ring.then_some(true))
            .with_optional_query("stale", options.allow_stale.then_some(true));
        let incomplete = |why: &str| BackupError::Incomplete(why.to_owned());
        let request = Request {
            may_wait_on_node: true,
            streams_response: true,
            ignores_attempt_timeout: true,
            ..Request::get(target.into_string())
        };
        let mut response = self.client.send_with_retries(&request, Destination::Any, None).await?;
        let mut body = response
            .body_stream
            .take()
            .ok_or_else(|| response.invalid_response_error(false, "the response is not a backup".to_owned()))?;
        let mut verifier = Verifier::new(io::empty());
        loop {
            let piece = match timeout(IDLE_TIMEOUT, body.chunk()).await {
                Ok(Ok(Some(piece))) => piece,
                Ok(Ok(None)) => break,
                Ok(Err(_)) | Err(_) => {
                    return Err(incomplete("the download was interrupted; check `muster doctor` and the node's log"));
                }
            };
            verifier.update(&piece);
            to.write_all(&piece)?;
        }
        to.flush()?;
        let verified = verifier.finish().map_err(|error| incomplete(&error.to_string()))?;
        serde_json::from_slice(&verified.last_block).map_err(|error| incomplete(&format!("invalid summary: {error}")))
    }
}
