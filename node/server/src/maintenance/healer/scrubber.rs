//! Runs the [scrub](muster_store::integrity::scrub) of both keyspaces: once per check interval, and for `muster cluster check`.

use std::convert::Infallible;
use std::time::Duration;

use muster_api::users::KeyspaceKind;
use muster_store::error::StateError;
use muster_store::integrity::scrub::{Scrub, ScrubCursor};
use muster_store::storage::Storage;
use tokio::time::{Instant, sleep};

use super::journal::RunningScrub;
use super::{Healer, POLL_INTERVAL};

/// How often a running scrub saves its position. A restart repeats at most this much work.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

impl Healer {
    pub(super) async fn run_scrubs(&self) -> Infallible {
        let mut requests = self.requested_round.subscribe();
        let mut tried = None;
        loop {
            let round = *requests.borrow_and_update();
            let is_requested = round > self.progress.lock().scrubbed_round;
            let next_scrub = async {
                let running =
                    if is_requested { RunningScrub::default() } else { self.wait_for_scheduled_scrub(tried).await };
                self.scrub(running, is_requested).await;
            };
            tokio::select! {
                () = next_scrub => {
                    tried = Some(self.view.clock.now());
                    self.progress.lock().scrubbed_round = round;
                }
                // Start over, because `muster cluster check` reports on the data as it is now.
                _ = requests.changed() => {}
            }
        }
    }

    /// Returns the scrub that a restart has interrupted, or waits until a new one is due.
    async fn wait_for_scheduled_scrub(&self, tried: Option<Duration>) -> RunningScrub {
        if let Some(running) = self.journal.content.lock().running_scrub.clone() {
            log::info!(bytes = running.bytes_read; "resuming the scrub after {} MiB", running.bytes_read >> 20);
            return running;
        }
        let scrubbed = self.journal.content.lock().scrubbed;
        while !self.is_due(scrubbed, tried) {
            sleep(POLL_INTERVAL).await;
        }
        RunningScrub::default()
    }

    async fn scrub(&self, mut running: RunningScrub, is_requested: bool) {
        if let Err(error) = self.check_for_deleted_files().await.and(self.repair_metadata().await) {
            running.record_error(&error);
        }
        if let Err(error) = self.scrub_keyspaces(&mut running, is_requested).await {
            running.record_error(&error);
        }
        match &running.error {
            None => {
                log::info!(event = "scrub_finished", bytes = running.bytes_read; "scrubbed {} MiB", running.bytes_read >> 20)
            }
            Some(error) => log::error!(event = "scrub_failed", error; "the scrub could not read all data: {error}"),
        }
        {
            let mut journal = self.journal.content.lock();
            journal.running_scrub = None;
            if running.error.is_none() {
                journal.scrubbed = Some(self.view.clock.now());
            }
            journal.scrub_error = running.error;
        }
        self.journal.save().await;
        self.wake_repairs();
    }

    async fn scrub_keyspaces(&self, running: &mut RunningScrub, is_requested: bool) -> Result<(), StateError> {
        let mut scrub = Scrub::resume(running.cursor.clone());
        let mut saved = Instant::now();
        loop {
            self.journal.content.lock().running_scrub = Some(running.clone());
            if saved.elapsed() >= SAVE_INTERVAL {
                self.journal.save().await;
                saved = Instant::now();
            }

            let keyspace = running.keyspace;
            let step;
            (step, scrub) =
                self.with_storage(move |storage| Ok((storage.scrub_step(keyspace, &mut scrub), scrub))).await?;
            match (step, keyspace) {
                (Ok(Some(bytes)), _) => {
                    running.bytes_read += bytes;
                    self.throttle(bytes, is_requested).await;
                }
                (Ok(None), KeyspaceKind::Kv) => {
                    running.keyspace = KeyspaceKind::Ring;
                    scrub = Scrub::resume(ScrubCursor::default());
                }
                (Ok(None), KeyspaceKind::Ring) => return Ok(()),
                (Err(error), _) => running.record_error(&error),
            }

            // Repair between the stages, because the search for live values cannot read a corrupt history.
            if scrub.cursor.stage != running.cursor.stage {
                self.repair_marked_data().await;
            }
            running.cursor = scrub.cursor.clone();
        }
    }

    /// Rewrites corrupt or missing metadata files from their in-memory copies. Also opens the ring's store for the scrub.
    pub(super) async fn repair_metadata(&self) -> Result<(), StateError> {
        if self.storage.has_deleted_files() {
            return Ok(());
        }
        let ring = self.ring.local_store().await?;
        let identity = self.context.identity.clone();
        let repaired = self.with_storage(move |storage| {
            let mut paths = storage.repair_metadata()?;
            paths.extend(identity.lock().repair_file()?);
            if let Some(ring) = ring {
                paths.extend(ring.repair_member_file()?);
            }
            Ok(paths)
        });
        for path in repaired.await? {
            self.record_repaired_file(&path, None);
        }
        for path in self.with_storage(Storage::restore_value_file_layouts).await? {
            let action = format!("recreated {}, which was missing or incomplete", self.storage.relative_path(&path));
            self.journal.add_repair(self.view.clock.now(), action, None);
        }
        Ok(())
    }
}

impl RunningScrub {
    fn record_error(&mut self, error: &StateError) {
        self.error.get_or_insert_with(|| error.to_string());
    }
}
