//! With `--secret`, the keys between the nodes follow that file.

use std::io;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::{Cluster, KeyStore};
use muster_secret::SecretFile;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Refuses the changes of `muster keys`, which would reach neither the registry nor a file that is mounted read-only.
pub(super) struct ReadOnly;

impl KeyStore for ReadOnly {
    fn store(&mut self, _: &Keyring) -> io::Result<()> {
        Err(io::Error::other("its keys come from --secret; use `muster secret rotate`"))
    }
}

/// Runs until the node stops.
pub(super) async fn follow(file: SecretFile, gossip: Cluster) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let secrets = file.current();
        if gossip.keys() != *secrets.keyring() {
            gossip.replace_keys(secrets.keyring());
        }
    }
}
