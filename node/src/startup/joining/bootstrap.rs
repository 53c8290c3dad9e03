//! Bootstraps the cluster, or waits until another node has done so and admits this node.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use log::{info, warn};
use muster_cluster::world;
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

use super::ClusterJoiner;
use super::archive::ArchiveVerdict;
use super::election::{BootstrapElection, ElectionStep};
use crate::members::discovery::{BootstrapClaimStore, Decision, Discovery};
use crate::members::member_list::{BootstrapVote, MemberList};
use crate::members::restored::RestoredData;
use crate::model::{Author, settings};
use crate::startup::StartError;
use crate::storage::run_blocking_in_place;

/// The timeout for writing one initial setting to the new cluster's configuration.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node waits for gossip to find a member of an existing cluster before it relies on the registries. Gossip
/// needs a few round trips.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a waiting node checks whether the other nodes are up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before retrying a write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

impl ClusterJoiner {
    /// Bootstraps or joins the cluster. Returns `Ok` only if this node must restart to bootstrap from its restored
    /// data.
    pub(super) async fn bootstrap_or_join(&self) -> Result<(), StartError> {
        let dir = self.context.flags.data_dir.clone();
        let failed = |cause| StartError::Restored { dir: dir.clone(), cause };
        match (self.decide_bootstrap_unless_restore_conflicts().await?, &self.context.restored) {
            (Some(id), Some(restored)) => {
                info!(
                    event = "bootstrap", cluster:% = id;
                    "bootstrapping cluster {id} with the restored data; restarting to open it"
                );
                return run_blocking_in_place(|| {
                    RestoredData { cluster_id: Some(id), ..restored.clone() }.write_marker_file(&dir)
                })
                .map_err(failed);
            }
            (Some(id), None) => self.bootstrap_cluster(id).await?,
            (None, Some(_)) => {
                info!("another node has bootstrapped the cluster from the same backup; deleting this node's copy");
                run_blocking_in_place(|| RestoredData::discard(&dir)).map_err(failed)?;
            }
            (None, None) => {}
        }
        self.join_wait_reason.send_replace(None);
        std::future::pending().await
    }

    /// Like [`Self::decide_cluster_to_bootstrap`], but a node with restored data stops taking part in the bootstrap
    /// while another cluster or backup conflicts with its data.
    async fn decide_bootstrap_unless_restore_conflicts(&self) -> Result<Option<Uuid>, StartError> {
        let mut joined = self.storage.subscribe_cluster_id();
        loop {
            let conflict = tokio::select! {
                biased;
                conflict = self.wait_for_restore_conflict() => conflict,
                cluster = self.decide_cluster_to_bootstrap() => {
                    let Some(id) = cluster? else { return Ok(None) };
                    // Check once more that no other cluster or backup conflicts with the restored data. A node that
                    // resumes its bootstrap after a crash gets here without having checked.
                    let Some(conflict) = self.find_restore_conflict().await else { return Ok(Some(id)) };
                    conflict
                }
            };
            warn!(event = "cluster_conflict"; "{conflict}");
            self.join_wait_reason.send_replace(Some(conflict.to_string()));
            self.gossip.own_metadata.send_modify(|own| own.bootstrap_vote = None);
            tokio::select! {
                _ = joined.wait_for(Option::is_some) => return Ok(None),
                () = self.wait_until_restore_conflict_changes(conflict) => self.join_wait_reason.send_replace(None),
            };
        }
    }

    /// Returns the id of the cluster that this node must bootstrap, or `None` once it has joined a cluster.
    async fn decide_cluster_to_bootstrap(&self) -> Result<Option<Uuid>, StartError> {
        let claimed = self.load_claim().await;
        if let Some(id) = self.storage.cluster_id() {
            // The node already has a cluster id. If that id is still saved as its bootstrap claim, a crash interrupted
            // the bootstrap, which must now be resumed.
            return Ok(if claimed == Some(id) { claimed } else { None });
        }
        let was_member = self.context.with_identity(|identity| identity.must_rejoin_cluster()).await;
        let Some(discovery) = &self.context.discovery else {
            return self.decide_bootstrap_without_registry(claimed, was_member).await;
        };
        let has_peers = was_member || !self.context.flags.join.is_empty();
        // A leader may admit this node before the registries have chosen a bootstrap node.
        let mut joined = self.storage.subscribe_cluster_id();
        tokio::select! {
            _ = joined.wait_for(Option::is_some) => Ok(None),
            chosen = self.wait_until_chosen_to_bootstrap(discovery, has_peers) => chosen.map(Some),
        }
    }

    /// Waits until the registries choose this node to bootstrap, and returns the id of the new cluster.
    async fn wait_until_chosen_to_bootstrap(&self, discovery: &Discovery, has_peers: bool) -> Result<Uuid, StartError> {
        let mut member_list = self.gossip.members.clone();

        // The cluster may be older than the registries, so give gossip a moment to find its members.
        if has_peers
            && timeout(PEER_TIMEOUT, member_list.wait_for(|list| has_live_cluster_member(list, None))).await.is_ok()
        {
            info!("waiting for a peer's cluster to admit this node, although the registries may not know that cluster");
            wait_until_no_live_cluster_member(&mut member_list, None).await;
        }

        loop {
            let cluster_id = match discovery.decide_bootstrap_or_join(self).await? {
                Decision::Bootstrap { cluster_id } => return Ok(cluster_id),
                Decision::Join { cluster_id } => cluster_id,
            };
            info!(peer_cluster:% = cluster_id; "waiting for cluster {cluster_id} to admit this node");

            // The cluster that the registries named may never admit this node, because its bootstrap node can lose its
            // disk before any other node has joined. An operator then deletes the cluster's record from the registries,
            // and this node starts over.
            discovery.wait_until_cluster_is_gone(cluster_id).await;

            // Even if the registries no longer know the cluster, keep waiting while gossip sees live members of it. The
            // registries may have lost their data, and the members may be unable to register again.
            wait_until_no_live_cluster_member(&mut member_list, Some(cluster_id)).await;
            info!(
                peer_cluster:% = cluster_id;
                "the registries no longer know cluster {cluster_id}; looking for a cluster to bootstrap or join"
            );
        }
    }

    /// Like [`Self::decide_cluster_to_bootstrap`], for a node without a registry.
    async fn decide_bootstrap_without_registry(
        &self,
        claimed: Option<Uuid>,
        was_member: bool,
    ) -> Result<Option<Uuid>, StartError> {
        let names_peers = !self.context.flags.join.is_empty();
        let supports = self.context.with_identity(|identity| identity.bootstrap_vote()).await;
        // True if this node had already been elected as the bootstrap node before it restarted.
        let was_chosen = claimed.is_some() && supports == Some(self.gossip.cluster.id());
        let may_bootstrap = async {
            // A former member never bootstraps. It waits until its cluster admits it again.
            if was_member {
                let seeds = self.context.seed_addresses().await.join(", ");
                self.report_wait_reason(format!("waiting for a cluster member at one of {seeds}"));
                std::future::pending::<()>().await;
            }
            if names_peers && !was_chosen {
                self.wait_until_elected_to_bootstrap().await?;
            } else if claimed.is_none() {
                while !self.may_claim_bootstrap().await {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            Ok::<(), StartError>(())
        };
        let mut joined = self.storage.subscribe_cluster_id();
        tokio::select! {
            _ = joined.wait_for(Option::is_some) => return Ok(None),
            may = may_bootstrap => may?,
        }
        let id = match claimed {
            Some(claimed) => claimed,
            None => self.create_claim().await?,
        };
        let why = if names_peers { "as agreed with the other nodes" } else { "because no other node was specified" };
        info!(event = "bootstrap", cluster:% = id; "bootstrapping cluster {id}, {why}");
        Ok(Some(id))
    }

    /// Takes part in the election of the bootstrap node, and returns once this node has won it.
    async fn wait_until_elected_to_bootstrap(&self) -> Result<(), StartError> {
        let me = self.gossip.cluster.id();
        let flags = &self.context.flags;
        let mut supports = self.context.with_identity(|identity| identity.bootstrap_vote()).await;
        let mut members = self.gossip.members.clone();
        let mut named = vec![None; flags.join.len()];
        loop {
            // Find out which node is at each address in `--join`.
            let member_list = members.borrow_and_update().clone();
            self.identify_nodes_at_join_addresses(&mut named, &member_list).await;
            if flags.bootstrap_expect.is_none() && named.iter().all(|id| *id == Some(me)) {
                return Err(StartError::JoinsItself(flags.join.clone()));
            }

            // Publish this node's vote.
            let electorate = self.collect_bootstrap_votes(&member_list, &named, supports);
            self.gossip
                .own_metadata
                .send_if_modified(|own| own.bootstrap_vote.replace(electorate.vote) != Some(electorate.vote));

            // Join an existing cluster if there is one. Otherwise take the next step in the election.
            if has_live_cluster_member(&member_list, None) {
                self.report_wait_reason("waiting for a peer's cluster to admit this node".to_owned());
            } else {
                match electorate.next_step() {
                    ElectionStep::Bootstrap if self.may_claim_bootstrap().await => return Ok(()),
                    ElectionStep::Support(bootstrap_node) if self.may_vote_for(bootstrap_node, &electorate).await => {
                        // Save the vote to disk first. The next iteration of the loop then publishes it through gossip.
                        self.context.with_identity(move |identity| identity.set_bootstrap_vote(bootstrap_node)).await?;
                        supports = Some(bootstrap_node);
                        continue;
                    }
                    ElectionStep::Bootstrap | ElectionStep::Support(_) => {}
                    ElectionStep::Wait => {
                        self.report_wait_reason(
                            self.describe_wait_for_restored_peer()
                                .unwrap_or_else(|| electorate.wait_reason(&flags.join)),
                        );
                    }
                }
            }
            let _: Result<_, _> = timeout(POLL_INTERVAL, members.changed()).await;
        }
    }

    async fn may_vote_for(&self, node: Uuid, electorate: &BootstrapElection) -> bool {
        // An archive with data only forbids an empty cluster.
        let is_restored = electorate.restored.contains(&node);
        let obstacle =
            if is_restored { self.find_peer_obstacle().await } else { self.find_reason_not_to_bootstrap().await };
        self.may_proceed_else_report_obstacle(obstacle)
    }

    /// Collects the votes that gossip currently knows, together with this node's vote.
    fn collect_bootstrap_votes(
        &self,
        member_list: &MemberList,
        named: &[Option<Uuid>],
        supports: Option<Uuid>,
    ) -> BootstrapElection {
        let me = self.gossip.cluster.id();
        let bootstrap_expect = self.context.flags.bootstrap_expect;

        // Without `--bootstrap-expect`, expect this node and all nodes in `--join`. An address that has not responded
        // counts as one node.
        let identified: BTreeSet<Uuid> = named.iter().flatten().copied().chain([me]).collect();
        let unidentified = named.iter().filter(|id| id.is_none()).count();
        let total = u32::try_from(identified.len() + unidentified).unwrap_or(u32::MAX);
        let vote = BootstrapVote { expects: bootstrap_expect.map_or(total, NonZeroU32::get), supports };

        let mut others = BTreeMap::new();
        let mut restored = BTreeSet::new();
        for (id, member) in &member_list.members {
            if *id != me
                && member.state.is_live()
                && let Some(vote) = member.metadata.bootstrap_vote
            {
                others.insert(*id, vote);
            }
            if member.metadata.restore.is_some() {
                restored.insert(*id);
            }
        }
        BootstrapElection {
            me,
            vote,
            other_votes: others,
            restored,
            join_node_ids: named.to_vec(),
            needs_all_join_nodes: bootstrap_expect.is_none(),
        }
    }

    /// Updates the ids of the nodes at the addresses in `--join`. A node's id changes when it loses its disk.
    async fn identify_nodes_at_join_addresses(&self, named: &mut [Option<Uuid>], member_list: &MemberList) {
        let me = self.gossip.cluster.id();
        let lives = |id: Uuid| id == me || member_list.members.get(&id).is_some_and(|member| member.state.is_live());
        let found = join_all(self.context.flags.join.iter().map(|address| self.probe_nodes_at(address))).await;
        let alone = found.iter().filter(|contacts| contacts.len() == 1);
        let named_alone: BTreeSet<Uuid> = alone.map(|contacts| contacts[0].id).collect();
        for (id, contacts) in named.iter_mut().zip(&found) {
            // One address can resolve to many nodes, as a headless Kubernetes Service does. All nodes must agree on
            // which node the address stands for, so prefer a node that is the only node at some address, and then the
            // lowest id.
            let best = contacts.iter().map(|contact| contact.id).min_by_key(|id| (!named_alone.contains(id), *id));
            *id = best.or(id.filter(|id| lives(*id)));
        }
    }

    /// Returns `true` if `obstacle`, a reason not to bootstrap, is `None`. Otherwise reports it as the reason for
    /// waiting, and returns `false`.
    fn may_proceed_else_report_obstacle(&self, obstacle: Option<String>) -> bool {
        let Some(why) = obstacle else { return true };
        self.report_wait_reason(why);
        false
    }

    /// Reports in the log and in `/readyz` why this node is waiting. A reason from the archive takes precedence.
    pub(super) fn report_wait_reason(&self, mut what: String) {
        if let ArchiveVerdict::Forbids(reason) = &*self.archive_verdict.lock() {
            what.clone_from(reason);
        }
        if self.join_wait_reason.borrow().as_ref() != Some(&what) {
            info!(reason = what; "{what}");
            self.join_wait_reason.send_replace(Some(what));
        }
    }

    /// Bootstraps the cluster `id` with this node as its only member. The id must already be saved on disk and in the
    /// registries.
    async fn bootstrap_cluster(&self, id: Uuid) -> Result<(), StartError> {
        if self.storage.cluster_id().is_some_and(|other| other != id) {
            info!("another cluster admitted this node in the meantime");
            return self.save_bootstrap_claim(None).await;
        }
        self.join_wait_reason.send_replace(Some("the cluster is being bootstrapped".to_owned()));
        self.storage.set_cluster_id(id)?;
        self.replication.bootstrap_cluster().await?;
        self.write_initial_configuration().await;
        self.join_wait_reason.send_replace(None);
        // Clear the bootstrap claim last. As long as the claim is on disk, a node that restarts after a crash repeats
        // the bootstrap.
        self.save_bootstrap_claim(None).await
    }

    /// Initializes the new cluster's configuration from this node's flags.
    async fn write_initial_configuration(&self) {
        let values = [
            (settings::VOTERS, self.context.flags.voters.to_string()),
            (settings::REPLACE_AFTER, self.context.flags.replace_after.to_string()),
            (settings::CREATED, self.replication.view.clock.now().as_secs().to_string()),
        ];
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
}

/// Whether a live member belongs to `cluster`, or to any cluster if it is `None`.
fn has_live_cluster_member(member_list: &MemberList, cluster: Option<Uuid>) -> bool {
    member_list.members.values().any(|member| match member.metadata.cluster_id {
        Some(id) => member.state.is_live() && (cluster.is_none() || cluster == Some(id)),
        None => false,
    })
}

/// Waits until no live member belongs to `cluster`, or to any cluster if it is `None`.
async fn wait_until_no_live_cluster_member(member_list: &mut watch::Receiver<Arc<MemberList>>, cluster: Option<Uuid>) {
    // An error means that gossip has ended.
    let _: Result<_, _> = member_list.wait_for(|member_list| !has_live_cluster_member(member_list, cluster)).await;
}

impl BootstrapClaimStore for ClusterJoiner {
    type Error = StartError;

    async fn load_claim(&self) -> Option<Uuid> {
        self.context.with_identity(|identity| identity.bootstrap_claim()).await
    }

    async fn may_claim_bootstrap(&self) -> bool {
        // Former members must not bootstrap an empty cluster just because a registry has lost its record.
        if let Some(discovery) = &self.context.discovery
            && !discovery.subscribe_state().borrow().is_record_deleted
            && self.context.with_identity(|identity| identity.must_rejoin_cluster()).await
        {
            self.report_wait_reason(format!(
                "waiting for the cluster that this node belonged to, although the registry does not know it. Start its \
                 nodes. Only if their data is permanently lost, run `muster registry {} --forget`",
                discovery.subscribe_state().borrow().command_flags
            ));
            return false;
        }
        self.may_proceed_else_report_obstacle(
            self.find_reason_not_to_bootstrap().await.or_else(|| self.describe_wait_for_restored_peer()),
        )
    }

    async fn create_claim(&self) -> Result<Uuid, StartError> {
        let id = world::uuid();
        self.save_bootstrap_claim(Some(id)).await?;
        Ok(id)
    }

    async fn delete_claim(&self) -> Result<(), StartError> {
        self.save_bootstrap_claim(None).await
    }
}

impl ClusterJoiner {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::{Ipv4Addr, SocketAddr};
    use std::time::Duration;

    use muster_cluster::swim::MemberState;
    use tokio::time::sleep;

    use super::*;
    use crate::members::member_list::{MemberEntry, NodeMetadata};

    fn member_list(of: Uuid, state: MemberState) -> Arc<MemberList> {
        let entry = MemberEntry {
            metadata: NodeMetadata { cluster_id: Some(of), ..NodeMetadata::default() },
            peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)),
            state,
            incarnation: 1,
            last_heard: None,
            round_trip: None,
            suspected_by: Vec::new(),
            duplicate: false,
        };
        Arc::new(MemberList { members: BTreeMap::from([(Uuid::from_u128(1), entry)]) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_without_live_members_is_deserted() {
        let one = Uuid::from_u128(7);
        let other = Uuid::from_u128(8);
        let (says, mut seen) = watch::channel(member_list(one, MemberState::Alive));
        let waited = timeout(Duration::from_secs(60), wait_until_no_live_cluster_member(&mut seen, Some(one))).await;
        assert!(waited.is_err(), "one member is alive");
        let changes = async {
            sleep(Duration::from_secs(60)).await;
            says.send_replace(member_list(one, MemberState::Failed));
        };
        let since = tokio::time::Instant::now();
        tokio::join!(wait_until_no_live_cluster_member(&mut seen, Some(one)), changes);
        assert_eq!(since.elapsed().as_secs(), 60);
        says.send_replace(member_list(other, MemberState::Alive));
        wait_until_no_live_cluster_member(&mut seen, Some(one)).await;
        assert!(has_live_cluster_member(&seen.borrow(), None) && !has_live_cluster_member(&seen.borrow(), Some(one)));
    }
}
