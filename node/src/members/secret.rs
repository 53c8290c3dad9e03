//! Keeps the peer encryption keys in sync with the `--secret` file.

use std::io;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::{Cluster, KeyStore};
use muster_secret::SecretFile;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A key store that rejects all changes from `muster keys`. Keys derived from `--secret` must be rotated in that file,
/// which the registry also uses and which may be read-only.
pub(super) struct ReadOnly;

impl KeyStore for ReadOnly {
    fn store(&mut self, _: &Keyring) -> io::Result<()> {
        Err(io::Error::other("its keys come from --secret; use `muster secret rotate`"))
    }
}

/// Polls the file and applies its keys to gossip, until the node stops.
pub(super) async fn sync_keys_from_file(file: SecretFile, gossip: Cluster) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let secrets = file.current();
        if gossip.keys() != *secrets.keyring() {
            gossip.replace_keys(secrets.keyring());
        }
    }
}
