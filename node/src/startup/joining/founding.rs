//! Founds the cluster, or waits until another node has done so and admits this one.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use log::{info, warn};
use muster_cluster::world;
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

use super::Joining;
use super::founder::{Electorate, Next};
use crate::members::discovery::{Claims, Settled};
use crate::members::member_list::{FounderVote, MemberList};
use crate::members::restored::Restored;
use crate::model::{Author, settings};
use crate::startup::StartError;
use crate::storage::in_place;

/// The time-out for writing the founder's flags into the new cluster.
const SEEDING: Duration = Duration::from_secs(5);
/// How long a node waits for a peer of `--join`. Gossip takes a few round trips.
const PEERS: Duration = Duration::from_secs(2);
/// How often a node looks again whether the nodes that it waits for are there.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before another try to write to a full disk.
const ROOM: Duration = Duration::from_millis(500);

impl Joining {
    /// Returns only if this node has to restart, because it bootstraps the cluster with its restored data.
    pub(super) async fn settle(&self) -> Result<(), StartError> {
        let dir = self.context.flags.data_dir.clone();
        let failed = |cause| StartError::Restored { dir: dir.clone(), cause };
        match (self.decide().await?, &self.context.restored) {
            (Some(id), Some(restored)) => {
                info!("bootstrapping cluster {id} with the restored data; the node restarts to open it");
                return in_place(|| Restored { cluster_id: Some(id), ..restored.clone() }.write(&dir)).map_err(failed);
            }
            (Some(id), None) => self.bootstrap(id).await?,
            (None, Some(_)) => {
                info!("another node has bootstrapped the cluster from the same backup; deleting this node's copy");
                in_place(|| Restored::discard(&dir)).map_err(failed)?;
            }
            (None, None) => {}
        }
        self.waits_for.send_replace(None);
        std::future::pending().await
    }

    /// Like [`Self::to_found`], but a restored node withdraws from the bootstrap while it has a conflict.
    async fn decide(&self) -> Result<Option<Uuid>, StartError> {
        let mut joined = self.storage.follow_cluster_id();
        loop {
            let conflict = tokio::select! {
                biased;
                conflict = self.wait_for_conflict() => conflict,
                cluster = self.to_found() => {
                    let Some(id) = cluster? else { return Ok(None) };
                    // A claim from before a crash gets here without any check.
                    let Some(conflict) = self.find_conflict().await else { return Ok(Some(id)) };
                    conflict
                }
            };
            warn!("{conflict}");
            self.waits_for.send_replace(Some(conflict.to_string()));
            self.gossip.own.send_modify(|own| own.founder_vote = None);
            tokio::select! {
                _ = joined.wait_for(Option::is_some) => return Ok(None),
                () = self.wait_out(conflict) => self.waits_for.send_replace(None),
            };
        }
    }

    /// The cluster that this node has to found. `None`: it belongs to one.
    async fn to_found(&self) -> Result<Option<Uuid>, StartError> {
        let claimed = self.unconfirmed().await;
        if let Some(id) = self.storage.cluster_id() {
            // A founder that stopped half-way continues.
            return Ok(claimed.filter(|claimed| *claimed == id));
        }
        let was_member = self.context.with_identity(|identity| identity.joins()).await;
        let Some(discovery) = &self.context.discovery else { return self.without_registry(claimed, was_member).await };
        let joins = was_member || !self.context.flags.join.is_empty();
        // A leader may admit this node before the registries have chosen a founder.
        let mut joined = self.storage.follow_cluster_id();
        let mut member_list = self.gossip.members.clone();
        let founder = async {
            // The cluster may be older than the registries. Gossip finds its members in a moment.
            if joins && timeout(PEERS, member_list.wait_for(|member_list| lives(member_list, None))).await.is_ok() {
                info!("waiting for the cluster of a peer to let this node in, although the registries may not know it");
                deserted(&mut member_list, None).await;
            }
            loop {
                match discovery.settle(self).await? {
                    Settled::Founder { cluster_id } => return Ok(Some(cluster_id)),
                    Settled::Join { cluster_id } => {
                        info!("waiting for cluster {cluster_id} to let this node in");
                        // The founder's disk may be lost before it admitted another node. An operator then deletes the
                        // record.
                        discovery.gone(cluster_id).await;
                        // Or the registries have lost their data, and the members cannot reach them.
                        deserted(&mut member_list, Some(cluster_id)).await;
                        info!(
                            "the registries know cluster {cluster_id} no more; this node looks again for one to found \
                             or to join"
                        );
                    }
                }
            }
        };
        tokio::select! {
            _ = joined.wait_for(Option::is_some) => Ok(None),
            founder = founder => founder,
        }
    }

    /// Decides about the founding when this node has no registry.
    async fn without_registry(&self, claimed: Option<Uuid>, was_member: bool) -> Result<Option<Uuid>, StartError> {
        let names_peers = !self.context.flags.join.is_empty();
        let supports = self.context.with_identity(|identity| identity.supports()).await;
        // The others had agreed before this node stopped.
        let was_chosen = claimed.is_some() && supports == Some(self.gossip.cluster.id());
        let may_found = async {
            if was_member {
                let seeds = self.context.seeds().await.join(", ");
                self.wait_for(format!("waiting for a peer of {seeds} that has a cluster"));
                std::future::pending::<()>().await;
            }
            if names_peers && !was_chosen {
                self.chosen_as_founder().await?;
            } else if claimed.is_none() {
                while !self.may_claim().await {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            Ok::<(), StartError>(())
        };
        let mut joined = self.storage.follow_cluster_id();
        tokio::select! {
            _ = joined.wait_for(Option::is_some) => return Ok(None),
            may = may_found => may?,
        }
        let id = match claimed {
            Some(claimed) => claimed,
            None => self.write_claim().await?,
        };
        let why = if names_peers { "as the others agreed" } else { "since no other node was named" };
        info!("founding cluster {id}, {why}");
        Ok(Some(id))
    }

    /// Returns once the others have agreed that this node founds the cluster.
    async fn chosen_as_founder(&self) -> Result<(), StartError> {
        let me = self.gossip.cluster.id();
        let flags = &self.context.flags;
        let mut supports = self.context.with_identity(|identity| identity.supports()).await;
        let mut members = self.gossip.members.clone();
        let mut named = vec![None; flags.join.len()];
        loop {
            let member_list = members.borrow_and_update().clone();
            self.look_up(&mut named, &member_list).await;
            let all: BTreeSet<Uuid> = named.iter().flatten().copied().chain([me]).collect();
            if flags.bootstrap_expect.is_none() && named.iter().all(|id| *id == Some(me)) {
                return Err(StartError::Flag(format!(
                    "--join {} names no other node than this one; leave it out to found a cluster of one node, or add \
                     --bootstrap-expect with the number of nodes to wait for",
                    flags.join.join(",")
                )));
            }
            let others = member_list.members.iter().filter(|(id, member)| **id != me && member.state.is_live());
            let silent = named.iter().filter(|id| id.is_none()).count();
            let together = u32::try_from(all.len() + silent).unwrap_or(u32::MAX);
            let electorate = Electorate {
                me,
                vote: FounderVote { expects: flags.bootstrap_expect.map_or(together, NonZeroU32::get), supports },
                others: others.filter_map(|(id, member)| Some((*id, member.metadata.founder_vote?))).collect(),
                restored: member_list
                    .members
                    .iter()
                    .filter(|(_, it)| it.metadata.restore.is_some())
                    .map(|(id, _)| *id)
                    .collect(),
                needs_all: flags.bootstrap_expect.is_none(),
                named: named.clone(),
            };
            self.gossip.own.send_if_modified(|own| own.founder_vote.replace(electorate.vote) != Some(electorate.vote));
            if lives(&member_list, None) {
                self.wait_for("waiting for the cluster of a peer to let this node in".to_owned());
            } else {
                match electorate.next() {
                    Next::Found if self.may_claim().await => return Ok(()),
                    Next::Support(founder) if self.is_unobstructed(self.find_obstacle().await) => {
                        self.context.with_identity(move |identity| identity.set_supports(founder)).await?;
                        supports = Some(founder);
                        continue;
                    }
                    Next::Found | Next::Support(_) => {}
                    Next::Wait => {
                        self.wait_for(self.find_restored_peer().unwrap_or_else(|| electorate.waits_for(&flags.join)));
                    }
                }
            }
            let _: Result<_, _> = timeout(POLL_INTERVAL, members.changed()).await;
        }
    }

    /// Updates the ids of the nodes at the addresses of `--join`. A node that has lost its disk has a new one.
    async fn look_up(&self, named: &mut [Option<Uuid>], member_list: &MemberList) {
        let me = self.gossip.cluster.id();
        let lives = |id: Uuid| id == me || member_list.members.get(&id).is_some_and(|member| member.state.is_live());
        let found = join_all(self.context.flags.join.iter().map(|address| self.contact(address))).await;
        let alone = found.iter().filter(|contacts| contacts.len() == 1);
        let named_alone: BTreeSet<Uuid> = alone.map(|contacts| contacts[0].id).collect();
        for (id, contacts) in named.iter_mut().zip(&found) {
            // The name of a headless Service stands for many nodes. All nodes must count the same one of them.
            let best = contacts.iter().map(|contact| contact.id).min_by_key(|id| (!named_alone.contains(id), *id));
            *id = best.or(id.filter(|id| lives(*id)));
        }
    }

    /// Returns whether there is no obstacle, and otherwise reports it.
    fn is_unobstructed(&self, obstacle: Option<String>) -> bool {
        let Some(why) = obstacle else { return true };
        self.wait_for(why);
        false
    }

    /// Reports in the log and in `/readyz` why this node is waiting.
    fn wait_for(&self, what: String) {
        if self.waits_for.borrow().as_ref() != Some(&what) {
            info!("{what}");
            self.waits_for.send_replace(Some(what));
        }
    }

    /// Founds the cluster `id` with this node as its only member. The disk and the registries know the id already.
    async fn bootstrap(&self, id: Uuid) -> Result<(), StartError> {
        if self.storage.cluster_id().is_some_and(|other| other != id) {
            info!("another cluster has let this node in meanwhile");
            return self.note(None).await;
        }
        self.waits_for.send_replace(Some("the cluster is being founded".to_owned()));
        self.storage.set_cluster_id(id)?;
        self.replication.bootstrap().await?;
        self.seed_configuration().await;
        self.waits_for.send_replace(None);
        // This comes last, so that after a crash the node repeats the steps before it.
        self.note(None).await
    }

    /// Writes the founder's flags into the new cluster.
    async fn seed_configuration(&self) {
        let values = [
            (settings::VOTERS, self.context.flags.voters.to_string()),
            (settings::REPLACE_AFTER, self.context.flags.replace_after.to_string()),
            (settings::CREATED, self.replication.view.clock.now().as_secs().to_string()),
        ];
        for (name, value) in values {
            // It was written before a crash, and may have changed since.
            if self.replication.view.is_configured(name) {
                continue;
            }
            while let Err(error) = self.keyspace.configure(name, &value, &Author::Node, SEEDING).await {
                warn!("the new cluster's configuration is not written yet: {error}");
                // A full disk refuses it at once.
                tokio::time::sleep(ROOM).await;
            }
        }
    }
}

/// Whether a live member belongs to this cluster, or to any.
fn lives(member_list: &MemberList, cluster: Option<Uuid>) -> bool {
    let is_of = |id: Uuid| cluster.is_none_or(|cluster| cluster == id);
    member_list.members.values().any(|member| member.state.is_live() && member.metadata.cluster_id.is_some_and(is_of))
}

/// Waits until no live member does.
async fn deserted(member_list: &mut watch::Receiver<Arc<MemberList>>, cluster: Option<Uuid>) {
    // An error means that gossip has ended.
    let _: Result<_, _> = member_list.wait_for(|member_list| !lives(member_list, cluster)).await;
}

impl Claims for Joining {
    type Error = StartError;

    async fn unconfirmed(&self) -> Option<Uuid> {
        self.context.with_identity(|identity| identity.founding()).await
    }

    async fn may_claim(&self) -> bool {
        // A registry that has lost its record must not turn the former members of a cluster into an empty one.
        if let Some(discovery) = &self.context.discovery
            && !discovery.picture().borrow().forgotten
            && self.context.with_identity(|identity| identity.joins()).await
        {
            self.wait_for(format!(
                "waiting for the cluster that this node belonged to, although the registry does not know it. Start its \
                 nodes. Only if their data is lost for good, run `muster registry {} --forget`",
                discovery.picture().borrow().command_flags
            ));
            return false;
        }
        self.is_unobstructed(self.find_obstacle().await.or_else(|| self.find_restored_peer()))
    }

    async fn write_claim(&self) -> Result<Uuid, StartError> {
        let id = world::uuid();
        self.note(Some(id)).await?;
        Ok(id)
    }

    async fn drop_claim(&self) -> Result<(), StartError> {
        self.note(None).await
    }
}

impl Joining {
    /// Writes or deletes the claim. While the disk is full, this waits: a founder that gave up would only be restarted.
    async fn note(&self, founding: Option<Uuid>) -> Result<(), StartError> {
        let mut said = false;
        loop {
            match self.context.with_identity(move |identity| identity.set_founding(founding)).await {
                Err(error) if error.is_for_want_of_room() => {
                    if !said {
                        warn!("the founding waits until the disk has room: {error}");
                        said = true;
                    }
                    tokio::time::sleep(ROOM).await;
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
        let waited = timeout(Duration::from_secs(60), deserted(&mut seen, Some(one))).await;
        assert!(waited.is_err(), "one member is alive");
        let changes = async {
            sleep(Duration::from_secs(60)).await;
            says.send_replace(member_list(one, MemberState::Failed));
        };
        let since = tokio::time::Instant::now();
        tokio::join!(deserted(&mut seen, Some(one)), changes);
        assert_eq!(since.elapsed().as_secs(), 60);
        says.send_replace(member_list(other, MemberState::Alive));
        deserted(&mut seen, Some(one)).await;
        assert!(lives(&seen.borrow(), None) && !lives(&seen.borrow(), Some(one)));
    }
}
