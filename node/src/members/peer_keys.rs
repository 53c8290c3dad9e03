//! The keys that encrypt peer traffic. They are read from the file given by `--secret` or `--keys-file`, and reloaded
//! when that file changes.
//!
//! The node never writes to that file. If the file becomes unusable, the node keeps the keys that it has.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::Cluster;
use muster_common::tls::{FileError, ReloadError, Reloading};
use muster_secret::SecretFile;

use crate::flags::Flags;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The file that provides the peer keys. It always has at least one key. Cheap to clone.
#[derive(Debug, Clone)]
pub enum PeerKeys {
    /// The file given by `--secret`.
    Secret(SecretFile),
    /// The file given by `--keys-file`.
    KeysFile(Arc<Reloading<Keyring>>),
}

impl PeerKeys {
    /// Reads the file given by `--keys-file`, and starts watching it.
    pub fn open_keys_file(path: &Path) -> Result<Self, FileError> {
        let path = path.to_owned();
        let file = Reloading::new(vec![path.clone()], move || read_keys_file(&path))?;
        Ok(Self::KeysFile(Arc::new(file)))
    }

    /// Reads the keys for a command that runs no node. There are none without `--secret` or `--keys-file`.
    pub(crate) fn read_once(flags: &Flags) -> Result<Keyring, FileError> {
        Ok(match (&flags.tls.secret, &flags.keys_file) {
            (Some(path), _) => Self::Secret(SecretFile::open(path)?).current(),
            (None, Some(path)) => Self::open_keys_file(path)?.current(),
            (None, None) => Keyring::default(),
        })
    }

    /// Returns the most recently loaded keys, without any disk I/O.
    pub(crate) fn current(&self) -> Keyring {
        match self {
            Self::Secret(file) => file.current().keyring().clone(),
            Self::KeysFile(file) => Keyring::clone(&file.current()),
        }
    }

    /// Returns why the file cannot be reloaded at the moment, if there is a reason.
    pub(crate) fn reload_error(&self) -> Option<ReloadError> {
        match self {
            Self::Secret(file) => file.reload_error(),
            Self::KeysFile(file) => file.reload_error(),
        }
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

fn read_keys_file(path: &Path) -> Result<Keyring, FileError> {
    let text = std::fs::read_to_string(path).map_err(|error| FileError::new(path, error))?;
    let keys = Keyring::parse(&text).map_err(|error| FileError::new(path, error))?;
    // Reject a file without a key. Otherwise editing the file could turn off encryption on a secured node, which must
    // require `--allow-insecure`.
    if keys.has_no_keys() {
        return Err(FileError::new(
            path,
            "the file contains only `plain`; add a key, or omit --keys-file to run without encryption",
        ));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `muster keys` made a node of release 3.8 save its current keys in the file of `--keys-file`, in this form.
    #[test]
    fn a_file_that_release_3_8_rewrote_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "# Keep this file secret. `muster keys` and the node rewrite it.\n\
                    AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8= # 0123456789abcdef\n\
                    plain\n";
        std::fs::write(&file, text).unwrap();
        let keys = read_keys_file(file.path()).unwrap();
        assert_eq!(keys.encryption_key().unwrap().secret()[31], 31);
        assert!(keys.accepts_plaintext());
    }
}
