//! Tracks the addresses of other nodes. Also passes them to the vote guard, which asks those nodes whether this
//! node's disk is an old copy.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use log::warn;
use muster_api::registry::Seed;
use muster_cluster::runtime::View;
use muster_cluster::swim::MemberState;
use muster_common::tasks::join_all;
use muster_common::warnings;
use muster_replication::raft::{Disqualification, MemberHints, RegistryListing};
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::ClusterJoiner;
use crate::members::discovery::DiscoveryState;
use crate::members::route;

/// The number of peer addresses saved for a restart without a registry. At least one of these peers must be up when the
/// node restarts.
pub(super) const MAX_SAVED_PEERS: usize = 32;
/// The timeout for a DNS lookup. The resolver itself waits half a minute for an unresponsive server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before retrying to save the peers. A disk can stay full for a long time.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const SAVE_PEERS: &str = "save the peer addresses for the next start";

impl ClusterJoiner {
    pub(super) async fn forward_seeds_to_gossip(&self) {
        let Some(discovery) = &self.context.discovery else { return };
        let mut state = discovery.subscribe_state();
        loop {
            let seeds: Vec<String> = state.borrow_and_update().seeds.iter().map(|seed| seed.peer.clone()).collect();
            if let Err(error) = self.gossip.cluster.add_seeds(seeds) {
                warn!(error:%; "a registry returned an invalid seed address: {error}");
            }
            if state.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves the addresses of live members, for a restart without a registry.
    pub(super) async fn persist_peer_addresses(&self) {
        let remembered = self.context.saved_peer_addresses().await;
        let keep = |peers| self.context.with_identity(move |identity| identity.set_peer_addresses(peers));
        save_peers_on_change(self.gossip.cluster.watch_members(), live_peer_addresses, remembered, keep).await;
    }

    /// Saves the voters and their addresses. The saved peers cannot tell who votes, because they outlast their nodes.
    pub(super) async fn persist_voters(&self) {
        let view = &self.replication.view;
        let save = async || {
            loop {
                let list = view.member_list();
                let voters = BTreeMap::from_iter(
                    view.voters().into_iter().map(|id| (id, list.members.get(&id).map(|it| it.peer))),
                );
                match self.context.with_identity(move |identity| identity.set_voters(&voters)).await {
                    Ok(()) => return,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };
        let mut members = self.gossip.members.clone();
        loop {
            let changed = async {
                tokio::select! {
                    () = view.wait_for_membership_change() => {}
                    Ok(()) = members.changed() => {}
                }
            };
            // Start to wait first, so that a change during the write is not missed.
            tokio::join!(biased; changed, save());
        }
    }

    /// Saves whether this node's log has diverged, so that `recover` can warn against its disk.
    pub(super) async fn persist_divergence(&self) {
        let mut eligibility = self.replication.guard.eligibility();
        let mut saved = self.context.with_identity(|identity| identity.has_diverged()).await;
        loop {
            let is_proven =
                matches!(eligibility.borrow_and_update().disqualification, Some(Disqualification::Diverged(_)));
            let has_diverged = is_proven || (saved && !self.replication.reads.has_caught_up());
            if has_diverged != saved
                && self.context.with_identity(move |it| it.set_diverged(has_diverged)).await.is_ok()
            {
                saved = has_diverged;
            }
            let _: Result<_, _> = timeout(RETRY_DELAY, eligibility.changed()).await;
        }
    }

    /// Tells the registries when this node's cluster was created, and which clusters it has replaced through a restore or a
    /// recovery.
    pub(super) async fn announce_cluster_origin(&self) {
        let Some(discovery) = &self.context.discovery else { return };
        let mut configuration = self.replication.view.subscribe_configuration();
        let mut told = Default::default();
        loop {
            let origin =
                (self.replication.ancestry.announced_clusters(), self.replication.ancestry.unix_time_of_creation());
            if origin != told {
                discovery.update_registration(|it| (it.replaces, it.created) = origin.clone());
                told = origin;
            }
            if configuration.changed().await.is_err() {
                return;
            }
        }
    }

    /// Resolves the addresses in `--join`, leaving out this node's own address.
    async fn resolve_join_addresses(&self) -> Vec<String> {
        // This node appears in the gossip view only a moment after startup.
        let me = self.gossip.cluster.id();
        let mut views = self.gossip.cluster.watch_members();
        let view = views.wait_for(|view| view.member(me).is_some()).await.map(|view| view.clone());
        let own = view.ok().and_then(|view| Some(view.member(me)?.address));
        let is_own = |address: &SocketAddr| {
            own.is_some_and(|own| *address == own || (address.port() == own.port() && route::is_local_ip(address.ip())))
        };
        let named = self.context.flags.join.iter().map(|name| async move {
            match timeout(LOOKUP_TIMEOUT, lookup_host(name)).await {
                Ok(Ok(found)) => found.filter(|address| !is_own(address)).map(|address| address.to_string()).collect(),
                Ok(Err(_)) | Err(_) => vec![name.clone()],
            }
        });
        join_all(named).await.concat()
    }

    /// Tells the vote guard which other nodes may exist, so that it can ask them whether this node's disk is an old
    /// copy.
    pub(super) async fn report_peers_to_vote_guard(&self) {
        // A second search would delay the first write, while the takeover is already announced.
        if self.context.is_known_to_be_alone {
            let alone = MemberHints { known_addresses: Vec::new(), registries: RegistryListing::NoOtherMembers };
            return self.replication.guard.handle_member_hints(alone);
        }
        let mut remembered = self.context.saved_peer_addresses().await;
        remembered.extend(self.resolve_join_addresses().await);
        let tell = |registries| {
            self.replication.guard.handle_member_hints(MemberHints { known_addresses: remembered.clone(), registries })
        };
        let Some(discovery) = &self.context.discovery else { return tell(RegistryListing::NotConfigured) };
        let mut state = discovery.subscribe_state();
        loop {
            tell(registry_listing_status(&state.borrow_and_update(), self.replication.view.cluster_id()));
            if state.changed().await.is_err() {
                return;
            }
        }
    }
}

fn live_peer_addresses(view: &Arc<View>) -> Vec<String> {
    let others = view.members.iter().filter(|member| member.id != view.local);
    let live = others.filter(|member| member.state == MemberState::Alive);
    live.map(|member| member.address.to_string()).take(MAX_SAVED_PEERS).collect()
}

/// Saves the peer addresses whenever gossip's member list changes, and retries after a failure.
async fn save_peers_on_change<V, E: Display, F: Future<Output = Result<(), E>>>(
    mut views: watch::Receiver<V>,
    peers: impl Fn(&V) -> Vec<String>,
    mut kept: Vec<String>,
    keep: impl Fn(Vec<String>) -> F,
) {
    let mut failing = false;
    loop {
        if failing {
            sleep(RETRY_DELAY).await;
        } else if views.changed().await.is_err() {
            return;
        }
        let newest = peers(&views.borrow_and_update());
        // A node that sees no peers keeps the last addresses it saved.
        if newest.is_empty() || newest == kept {
            warnings::track_task(SAVE_PEERS, &Ok::<_, E>(()));
            failing = false;
            continue;
        }
        let saved = keep(newest.clone()).await;
        warnings::track_task(SAVE_PEERS, &saved);
        failing = saved.is_err();
        if !failing {
            kept = newest;
        }
    }
}

/// Checks whether the registries list another member of this cluster. Stale responses from an unreachable registry
/// don't count.
fn registry_listing_status(state: &DiscoveryState, own: Option<Uuid>) -> RegistryListing {
    let ours = |seed: &Seed| seed.cluster_id.is_some() && seed.cluster_id == own;
    match state.responding_registries {
        0 => RegistryListing::NoResponse,
        _ if state.seeds.iter().any(ours) => RegistryListing::HasOtherMembers,
        _ => RegistryListing::NoOtherMembers,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn members_that_could_not_be_written_are_written_later() {
        let (seen, views) = watch::channel(vec!["a".to_owned()]);
        let tries = RefCell::new(Vec::new());
        let full = RefCell::new(true);
        let keep = async |peers: Vec<String>| {
            tries.borrow_mut().push((peers.join(","), *full.borrow()));
            if *full.borrow() { Err("no room") } else { Ok(()) }
        };
        let story = async {
            for (peers, is_full) in [("b", true), ("b", false), ("b", false), ("", false), ("c", false)] {
                full.replace(is_full);
                seen.send_replace(peers.split_terminator(',').map(str::to_owned).collect());
                sleep(RETRY_DELAY + RETRY_DELAY / 2).await;
            }
        };
        tokio::select! {
            () = save_peers_on_change(views, Clone::clone, vec!["a".to_owned()], keep) => {}
            () = story => {}
        }
        let expected = [("b", true), ("b", true), ("b", false), ("c", false)];
        assert_eq!(tries.into_inner(), expected.map(|(peers, full)| (peers.to_owned(), full)));
    }
}
