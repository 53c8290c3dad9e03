//! The flags, the identity and the registries, which most parts of `members` need.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::world::spawn_blocking;
use muster_secret::SecretFile;
use parking_lot::Mutex;

use super::discovery::Discovery;
use super::identity::Identity;
use super::restored::Restored;
use crate::flags::Flags;

/// The flags, the identity and the registries of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Context {
    pub(crate) flags: Arc<Flags>,
    pub(crate) identity: Arc<Mutex<Identity>>,
    pub(crate) discovery: Option<Discovery>,
    /// The file of `--secret`.
    pub(crate) secret: Option<SecretFile>,
    /// The restored data that was waiting for a bootstrap when this node started.
    pub(crate) restored: Option<Restored>,
}

impl Context {
    /// Reads or changes the identity, on a thread that may block.
    pub(crate) async fn with_identity<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Identity) -> T + Send + 'static,
    ) -> T {
        with_lock(&self.identity, run).await
    }

    /// Addresses where another node may be: members of this node's last run, `--join`, and what the registries say.
    pub(crate) async fn seeds(&self) -> Vec<String> {
        let mut seeds: BTreeSet<String> = self.remembered().await.into_iter().collect();
        seeds.extend(self.flags.join.iter().cloned());
        if let Some(discovery) = &self.discovery {
            seeds.extend(discovery.picture().borrow().seeds.iter().map(|seed| seed.peer.clone()));
        }
        seeds.into_iter().collect()
    }

    /// The addresses of members that were alive lately.
    pub(crate) async fn remembered(&self) -> Vec<String> {
        self.with_identity(|identity| identity.peers().to_vec()).await
    }
}

/// A change syncs the disk twice. On a small machine one thread runs all tasks, and a disk that hangs must not stop
/// gossip and reads. A change that has begun ends also when its caller no longer waits.
async fn with_lock<T, R>(shared: &Arc<Mutex<T>>, run: impl FnOnce(&mut T) -> R + Send + 'static) -> R
where
    T: Send + 'static,
    R: Send + 'static,
{
    let shared = shared.clone();
    match spawn_blocking(move || run(&mut shared.lock())).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is ending, and the caller with it.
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
        let write = with_lock(&disk, move |written| {
            mended.recv().unwrap();
            *written = 1;
        });
        let other = async { mend.send(()).unwrap() };
        tokio::join!(write, other);
        assert_eq!(*disk.lock(), 1);
    }
}
