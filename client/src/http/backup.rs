//! Backups of the log keyspace.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use muster_common::checksum;
use tokio::time::timeout;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::transport::Request;
use crate::api::header;

/// A node may be silent for a minute in the middle of a backup.
const SILENCE: Duration = Duration::from_secs(60);

/// Why there is no backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// No node has sent a whole one.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The file cannot be written, or does not read back as it was sent.
    #[error(transparent)]
    File(#[from] io::Error),
}

impl Client {
    /// Writes a backup into a new file, syncs it, and verifies its checksum. Returns its revision.
    ///
    /// It needs the role `root`. The client's timeout limits only the wait for the first byte. The file has the hashes of
    /// all passwords, so only its owner may read it. After an error, the caller deletes it. Blocks on the disk.
    pub async fn backup(&self, path: &Path) -> Result<u64, BackupError> {
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(path)?;
        let request = Request { waits: true, streams: true, slow: true, ..Request::get("/backup".to_owned()) };
        let mut answer = self.call(&request, Aim::Any, None).await?;
        let (Some(revision), Some(mut body)) = (answer.number(header::REVISION), answer.rest.take()) else {
            return Err(answer.garbled(false, "the answer is not a backup".to_owned()).into());
        };
        loop {
            match timeout(SILENCE, body.chunk()).await {
                Ok(Ok(Some(piece))) => file.write_all(&piece)?,
                Ok(Ok(None)) => break,
                Ok(Err(_)) | Err(_) => return Err(answer.garbled(false, "the backup broke off".to_owned()).into()),
            }
        }
        file.sync_all()?;
        Ok(checksum::is_intact(path)?.then_some(revision).ok_or_else(|| io::Error::other("its checksum is wrong"))?)
    }
}
