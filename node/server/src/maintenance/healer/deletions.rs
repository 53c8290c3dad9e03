//! Watches for files that are deleted while in use, and keeps the node alive while its open files are the last copy.

use std::future::pending;
use std::time::Duration;

use muster_common::warnings;
use muster_store::error::StateError;
use muster_store::files::OpenError;
use muster_store::storage::Storage;
use tokio::time::{sleep, timeout};

use super::Healer;

/// The pause between two checks, each of which looks up the name of every file in use.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Healer {
    /// Checks for deleted files regularly. Returns only if this node has lost files before it has joined a cluster,
    /// because it then has nothing to save, and no leader to ask for a rebuild.
    pub(crate) async fn watch_for_deleted_files(&self) -> OpenError {
        if cfg!(simulated) {
            return pending().await;
        }
        loop {
            warnings::track_task("check for deleted files", &self.check_for_deleted_files().await);
            if self.storage.has_deleted_files() && self.storage.cluster_id().is_none() {
                let dir = self.storage.dir().given_path().display();
                return OpenError::Io(format!(
                    "files in {dir} were deleted before this node joined a cluster; start it again"
                ));
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) async fn check_for_deleted_files(&self) -> Result<(), StateError> {
        // A simulated power failure replaces files.
        if cfg!(simulated) {
            return Ok(());
        }
        let check = |storage: &Storage| Ok((storage.check_for_deleted_files()?, storage.is_metadata_missing()));
        let (restored, is_metadata_missing) = self.with_storage(check).await?;
        for path in &restored {
            let action = format!("recreated {}, which was deleted while in use", self.storage.relative_path(path));
            self.journal.add_repair(self.view.clock.now(), action, None);
        }
        if self.storage.has_deleted_files() {
            return Ok(());
        }
        if is_metadata_missing {
            self.repair_metadata().await?;
        }
        if is_metadata_missing || !restored.is_empty() {
            self.journal.save().await;
        }
        Ok(())
    }

    /// Checks for deleted files a last time, and says what to do if the exit is about to lose some.
    pub(crate) async fn report_deleted_files_at_exit(&self) {
        // A hung disk must not prevent the exit.
        let _: Result<_, _> = timeout(CHECK_INTERVAL, self.check_for_deleted_files()).await;
        if self.storage.has_deleted_files() {
            log::error!(
                event = "shutdown";
                "stopping as requested, which loses the deleted files. If they were only moved, move them back. \
                 If no other node has the data, restore a backup; see docs/operations/corruption.md"
            );
        }
    }

    /// Waits for a `failure` that stops the node, but withholds it while files are deleted. A deletion causes such
    /// failures, and stopping would close the files.
    pub(crate) async fn withhold_while_files_deleted<T>(&self, failure: impl Future<Output = T>) -> T {
        let failure = failure.await;
        let _: Result<_, _> = self.check_for_deleted_files().await;
        while self.storage.has_deleted_files() {
            sleep(CHECK_INTERVAL).await;
        }
        failure
    }

    /// Rewrites the deleted files from which a rebuilt node takes its ports, its peers and its place in the ring.
    pub(super) async fn prepare_rebuild_of_deleted_files(&self) -> Result<(), StateError> {
        let ring = self.ring.local_store().await;
        let identity = self.context.identity.clone();
        self.with_storage(move |storage| {
            storage.give_up_deleted_files()?;
            identity.lock().repair_file()?;
            ring?.map_or(Ok(()), |ring| ring.repair_member_file().map(drop))
        })
        .await
    }
}
