//! Bootstraps the cluster, or waits until another node has done so and admits this node.
//!
//! ```text
//! observe ──> decide ──> wait, vote, bootstrap, or restore the archive ──> again, until the node has a cluster
//! ```

use std::future::pending;
use std::time::Duration;

use futures_util::future::OptionFuture;
use log::{info, warn};
use muster_cluster::world;
use muster_common::settings::{Kind, Source};
use muster_store::datadir::restored::RestoredData;
use muster_store::model::{Author, records, settings};
use muster_store::threads::run_blocking_in_place;
use tokio::sync::watch;
use uuid::Uuid;

use super::ClusterJoiner;
use super::archive::ArchiveWatcher;
use super::choice::Choice;
use super::decision::{Decision, WaitReason, decide};
use super::observer::Observer;
use crate::admin::readiness::{WaitKind, Waiting};
use crate::lifecycle::StartError;
use crate::members::discovery::{BootstrapRefusal, Discovery};

/// The timeout for writing one initial setting to the new cluster's configuration.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting node decides again if neither gossip nor a registry has news.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before retrying a write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// How a node's search for a cluster has ended.
enum Outcome {
    Joined,
    /// This node bootstraps the cluster with this id, which is saved on its disk and in the registries.
    Bootstraps(Uuid),
    RestoredArchive,
}

impl ClusterJoiner {
    /// Bootstraps or joins the cluster. Returns `Ok` only if this node must restart to use its restored data.
    pub(super) async fn bootstrap_or_join(&self) -> Result<(), StartError> {
        let archive = ArchiveWatcher::new(self);
        let choice = watch::Sender::new(Choice::None);
        let outcome = tokio::select! {
            biased;
            outcome = self.find_cluster(archive.as_ref(), choice.subscribe()) => outcome?,
            never = self.keep_choosing_cluster(&choice) => match never {},
            Some(never) = OptionFuture::from(archive.as_ref().map(ArchiveWatcher::run)) => match never {},
        };
        let dir = &self.context.flags.data_dir;
        let failed = |cause| StartError::Restored { dir: dir.clone(), cause };
        match (outcome, self.context.restored()) {
            (Outcome::RestoredArchive, _) => return Ok(()),
            (Outcome::Bootstraps(id), Some(restored)) => {
                info!(
                    event = "bootstrap", cluster:% = id;
                    "bootstrapping cluster {id} with the restored data; restarting to open it"
                );
                let committed = RestoredData { cluster_id: Some(id), ..restored.clone() };
                return run_blocking_in_place(|| committed.write_marker_file(dir)).map_err(failed);
            }
            (Outcome::Bootstraps(id), None) => self.bootstrap_cluster(id).await?,
            (Outcome::Joined, Some(_)) => {
                info!("another node has bootstrapped the cluster from the same backup; deleting this node's copy");
                run_blocking_in_place(|| RestoredData::discard(dir)).map_err(failed)?;
            }
            (Outcome::Joined, None) => {}
        }
        pending().await
    }

    /// Carries out one decision after another, until this node has a cluster or must create it.
    async fn find_cluster(
        &self,
        archive: Option<&ArchiveWatcher<'_>>,
        choice: watch::Receiver<Choice>,
    ) -> Result<Outcome, StartError> {
        let mut observer = Observer::new(self, archive, choice);
        let mut joined = self.storage.subscribe_cluster_id();
        let mut members = self.gossip.members.clone();
        let mut registries = self.context.discovery.as_ref().map(Discovery::subscribe_state);
        loop {
            // A leader may admit this node at any time.
            let (origin, seen) = tokio::select! {
                biased;
                _ = joined.wait_for(Option::is_some) => break,
                observed = observer.observe() => observed?,
            };
            match decide(origin, &seen) {
                Decision::Wait(reason) => {
                    if let WaitReason::Admission(other) = reason {
                        self.abandon_claim_for(other).await?;
                    }
                    self.report_wait_reason(reason).await;
                }
                // Save the vote to disk first. The next observation publishes it through gossip.
                Decision::Vote(id) => {
                    self.context.with_identity(move |identity| identity.set_bootstrap_vote(id)).await?;
                    continue;
                }
                Decision::Bootstrap => {
                    // A name with a stray quote or space finds no cluster, and must not start a second one. Restored
                    // data may come from a cluster that really had such a name.
                    let mistake = Kind::ClusterName.find_mistake(&self.context.flags.cluster, &Source::Flag);
                    if let (Some(mistake), None) = (mistake, self.context.restored()) {
                        return Err(StartError::MistakenClusterName(mistake));
                    }
                    if let Some(id) = self.claim_cluster().await? {
                        return Ok(Outcome::Bootstraps(id));
                    }
                }
                Decision::RestoreArchive => {
                    if let Some(archive) = archive
                        && archive.restore().await
                    {
                        return Ok(Outcome::RestoredArchive);
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Ok(()) = members.changed() => {}
                Some(Ok(())) = OptionFuture::from(registries.as_mut().map(watch::Receiver::changed)) => {}
            }
        }
        // If the cluster's id is still saved as this node's claim, a restart has interrupted the bootstrap.
        let claim = self.load_claim().await;
        Ok(claim.filter(|id| Some(*id) == self.storage.cluster_id()).map_or(Outcome::Joined, Outcome::Bootstraps))
    }

    /// Saves the id of a new cluster on disk, and then in the registries. Returns `None` if a registry refuses it.
    async fn claim_cluster(&self) -> Result<Option<Uuid>, StartError> {
        let id = self.load_claim().await.unwrap_or_else(world::uuid);
        self.save_bootstrap_claim(Some(id)).await?;
        let why = match &self.context.discovery {
            None if self.context.flags.join.is_empty() => "because no other node was specified",
            None => "as agreed with the other nodes",
            Some(discovery) => match discovery.record_bootstrap(id).await {
                Ok(()) => "as recorded in the registry",
                Err(BootstrapRefusal::OtherCluster(other)) => {
                    return self.abandon_claim_for(other).await.map(|()| None);
                }
                Err(BootstrapRefusal::NotYet(why)) => {
                    let why = format!("the bootstrap of cluster {id} is not recorded yet: {why}");
                    self.report_wait(WaitKind::Bootstrap.because(why));
                    return Ok(None);
                }
            },
        };
        info!(event = "bootstrap", cluster:% = id; "bootstrapping cluster {id}, {why}");
        Ok(Some(id))
    }

    /// Gives up this node's claim, if it has one, in order to join the cluster `other`.
    async fn abandon_claim_for(&self, other: Uuid) -> Result<(), StartError> {
        let (Some(id), Some(discovery)) = (self.load_claim().await, &self.context.discovery) else { return Ok(()) };
        info!(peer_cluster:% = other; "cluster {other} was bootstrapped first; abandoning cluster {id} to join it");
        self.save_bootstrap_claim(None).await?;
        discovery.abandon_bootstrap(id, other).await;
        Ok(())
    }

    async fn report_wait_reason(&self, reason: WaitReason) {
        let seeds = self.context.seed_addresses().await;
        let registry_flags =
            self.context.discovery.as_ref().map(|it| it.subscribe_state().borrow().command_flags.clone());
        let waiting = reason.describe(&self.context.flags, &registry_flags.unwrap_or_default(), &seeds);
        match reason {
            // The registry agent logs this reason itself.
            WaitReason::Registry(_) => drop(self.waiting.send_replace(Some(waiting))),
            _ => self.report_wait(waiting),
        }
    }

    /// Reports in the log, `/readyz` and the metrics why this node is waiting.
    pub(super) fn report_wait(&self, waiting: Waiting) {
        if self.waiting.send_replace(Some(waiting.clone())).as_ref() == Some(&waiting) {
            return;
        }
        match waiting.kind {
            WaitKind::Conflict => warn!(event = "cluster_conflict"; "{}", waiting.message),
            _ => info!(reason = waiting.message; "{}", waiting.message),
        }
    }

    /// Bootstraps the cluster `id` with this node as its only member.
    async fn bootstrap_cluster(&self, id: Uuid) -> Result<(), StartError> {
        if self.storage.cluster_id().is_some_and(|other| other != id) {
            info!("another cluster admitted this node in the meantime");
            return self.save_bootstrap_claim(None).await;
        }
        self.waiting.send_replace(Some(WaitKind::Starting.because("the cluster is being bootstrapped")));
        self.storage.set_cluster_id(id)?;
        self.replication.bootstrap_cluster().await?;
        self.write_initial_configuration().await;
        self.waiting.send_replace(None);
        // Clear the bootstrap claim last. As long as the claim is on disk, a node that restarts after a crash repeats
        // the bootstrap.
        self.save_bootstrap_claim(None).await
    }

    /// Initializes the new cluster's configuration from this node's flags.
    async fn write_initial_configuration(&self) {
        let (assembling, created) = (records::ASSEMBLING.name, records::CREATED.name);
        let mut values = Vec::new();
        // This comes first. If a crash interrupts the bootstrap, the setting `voters` then shows that it is done.
        if self.context.flags.expected_nodes() > 1 && !self.replication.view.has_setting(settings::VOTERS.name) {
            values.push((&*assembling, true.to_string()));
        }
        values.extend([
            (settings::VOTERS.name, self.context.flags.voters.to_string()),
            (settings::REPLACE_AFTER.name, self.context.flags.replace_after.to_string()),
            (&*created, self.replication.view.clock.now().as_secs().to_string()),
        ]);
        for (name, value) in values {
            // Don't overwrite an existing setting. A bootstrap that was interrupted by a crash wrote it, and an
            // operator may have changed it since.
            if self.replication.view.has_setting(name) {
                continue;
            }
            while let Err(error) =
                self.keyspace.set_cluster_setting(name, &value, &Author::Node, CONFIGURE_TIMEOUT).await
            {
                warn!(error:%; "failed to write the new cluster's configuration, retrying: {error}");
                // A full disk rejects the write immediately, so avoid a busy loop.
                tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
            }
        }
    }

    async fn load_claim(&self) -> Option<Uuid> {
        self.context.with_identity(|identity| identity.bootstrap_claim()).await
    }

    /// Saves or clears the bootstrap claim, which is the id of the cluster that this node is about to bootstrap.
    /// Retries while the disk is full, because exiting would only cause a restart loop.
    async fn save_bootstrap_claim(&self, bootstrap_claim: Option<Uuid>) -> Result<(), StartError> {
        let mut warned = false;
        loop {
            match self.context.with_identity(move |identity| identity.set_bootstrap_claim(bootstrap_claim)).await {
                Err(error) if error.is_disk_full() => {
                    if !warned {
                        warn!(event = "disk_full", error:%; "the bootstrap is waiting for free disk space: {error}");
                        warned = true;
                    }
                    tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
                }
                noted => return Ok(noted?),
            }
        }
    }
}
