//! The keys that encrypt peer traffic. They are read from the file given by `--secret`, and reloaded when that file
//! changes.
//!
//! The node never writes to that file. If the file becomes unusable, the node keeps the keys that it has.

use std::path::Path;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::Cluster;
use muster_common::tls::{FileError, ReloadError};
use muster_secret::SecretFile;

use crate::flags::Flags;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The file that provides the peer keys. It always has at least one key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerKeys(pub(crate) SecretFile);

impl PeerKeys {
    /// Reads a secret file, and starts watching it.
    pub fn open(path: &Path) -> Result<Self, FileError> {
        SecretFile::open(path).map(Self)
    }

    /// Reads the keys for a command that runs no node. There are none without `--secret`.
    pub(crate) fn read_once(flags: &Flags) -> Result<Keyring, FileError> {
        match &flags.tls.secret {
            Some(path) => Ok(Self::open(path)?.current()),
            None => Ok(Keyring::default()),
        }
    }

    /// Returns the most recently loaded keys, without any disk I/O.
    pub(crate) fn current(&self) -> Keyring {
        self.0.current().keyring().clone()
    }

    /// Whether peers without a key are refused. That is not so yet while an open cluster is being secured.
    pub(crate) fn is_enforced(&self) -> bool {
        self.0.current().is_enforced()
    }

    /// Returns why the file cannot be reloaded at the moment, if there is a reason.
    pub(crate) fn reload_error(&self) -> Option<ReloadError> {
        self.0.reload_error()
    }

    /// Applies each change of the file to gossip, until the node stops.
    pub(super) async fn apply_key_changes_to_gossip(self, gossip: Cluster) {
        let mut reported_hang = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let keys = self.current();
            if gossip.keys() != keys {
                gossip.replace_keys(&keys);
                log::info!(
                    event = "peer_keys_changed";
                    "the peer keys are now {}; the first one encrypts",
                    keys.entry_names().join(", ")
                );
            }
            // The thread that reloads the file logs invalid contents, but it cannot log that it is stuck.
            match self.reload_error() {
                Some(error @ ReloadError::Hanging(_)) => {
                    if !reported_hang {
                        log::warn!(
                            event = "reload_failed", error:%;
                            "reload failed: {error}; still using the previous content"
                        );
                    }
                    reported_hang = true;
                }
                Some(ReloadError::Invalid(_)) | None => reported_hang = false,
            }
        }
    }
}
