//! The flags, the identity and the registries, which most parts of `members` need.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::keyring::Keyring;
use muster_cluster::world::spawn_blocking;
use muster_store::datadir::identity::Identity;
use muster_store::datadir::restored::RestoredData;
use muster_store::storage::Storage;
use parking_lot::Mutex;

use super::discovery::Discovery;
use super::peer_filter::PeerFilter;
use super::peer_keys::PeerKeys;
use crate::flags::Flags;

/// The flags, the identity and the registries of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NodeContext {
    /// The flags of the process.
    pub flags: Arc<Flags>,
    /// The node's identity file.
    pub identity: Arc<Mutex<Identity>>,
    /// The agent for the registries, if the node has any.
    pub discovery: Option<Discovery>,
    /// The source of the keys that encrypt peer traffic: the file given by `--secret`.
    pub peer_keys: Option<PeerKeys>,
    /// Decides which addresses the peer port talks to.
    pub(crate) peer_filter: Arc<PeerFilter>,
    /// Decides which parts are built.
    pub mode: Mode,
    /// Whether this is the first run of a recovered node, which has just searched for other members, and found none.
    pub(crate) is_known_to_be_alone: bool,
}

/// How a node runs, which decides its parts. The supervisor derives it at each start or restart.
///
/// The first three modes search for a cluster. They have all parts of a member, so an admission needs no restart.
/// `--replica` applies in every mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// The node has never had a cluster.
    New,
    /// The node has quarantined the data of a cluster, which may be newer than any archive.
    Rejoining,
    /// The node has data from `muster restore`.
    Restored(RestoredData),
    /// The node belongs to a cluster.
    Member,
    /// The node serves a copy from `restore --isolated` or `recover --isolated`, without a peer port, registries, seeds or an archive.
    Isolated,
}

impl NodeContext {
    /// Creates the context of a node without registries, a secret or recorded members, for tests.
    pub fn alone(flags: Flags, identity: Identity, storage: &Storage, mode: Mode) -> Self {
        let peer_filter = Arc::new(PeerFilter::new(&flags.allowed_networks, None, storage, &mode, BTreeSet::new()));
        let (flags, identity) = (Arc::new(flags), Arc::new(identity.into()));
        Self { flags, identity, discovery: None, peer_keys: None, peer_filter, mode, is_known_to_be_alone: false }
    }

    pub(crate) fn restored(&self) -> Option<&RestoredData> {
        if let Mode::Restored(restored) = &self.mode { Some(restored) } else { None }
    }

    /// Returns the current keys from `--secret`.
    pub(crate) fn secrets(&self) -> Keyring {
        self.peer_keys.as_ref().map(PeerKeys::current).unwrap_or_default()
    }

    /// Reads or changes the identity on a blocking thread.
    pub(crate) async fn with_identity<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Identity) -> T + Send + 'static,
    ) -> T {
        run_locked_on_blocking_thread(&self.identity, run).await
    }

    /// Returns the seed addresses: the members saved by the last run, `--join`, and the seeds from the registries.
    pub(crate) async fn seed_addresses(&self) -> Vec<String> {
        if self.mode == Mode::Isolated {
            return Vec::new();
        }
        let mut seeds: BTreeSet<String> = self.saved_peer_addresses().await.into_iter().collect();
        seeds.extend(self.flags.join.iter().cloned());
        if let Some(discovery) = &self.discovery {
            seeds.extend(discovery.subscribe_state().borrow().seeds.iter().map(|seed| seed.peer.clone()));
        }
        seeds.into_iter().collect()
    }

    /// Returns the peer addresses saved in the identity file, which belong to members that were recently alive.
    pub(crate) async fn saved_peer_addresses(&self) -> Vec<String> {
        self.with_identity(|identity| identity.peer_addresses().to_vec()).await
    }
}

/// Runs `run` under the lock on a blocking thread. Changing the identity needs two fsyncs, and a hung disk must not
/// stall gossip and reads on a small machine where one thread runs all tasks. Once started, a change completes even if
/// the caller is cancelled.
async fn run_locked_on_blocking_thread<T, R>(
    shared: &Arc<Mutex<T>>,
    run: impl FnOnce(&mut T) -> R + Send + 'static,
) -> R
where
    T: Send + 'static,
    R: Send + 'static,
{
    let shared = shared.clone();
    match spawn_blocking(move || run(&mut shared.lock())).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will drop the caller.
            Err(_) => std::future::pending().await,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_tasks_run_while_a_write_hangs() {
        let disk = Arc::new(Mutex::new(0));
        let (mend, mended) = std::sync::mpsc::channel();
        let write = run_locked_on_blocking_thread(&disk, move |written| {
            mended.recv().unwrap();
            *written = 1;
        });
        let other = async { mend.send(()).unwrap() };
        tokio::join!(write, other);
        assert_eq!(*disk.lock(), 1);
    }
}
