//! Keeps addresses of other nodes, and tells the rollback guard which ones there may be.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use log::warn;
use muster_api::registry::Seed;
use muster_cluster::runtime::View;
use muster_cluster::swim::MemberState;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::Joining;
use crate::members::discovery::Picture;
use crate::members::route;
use crate::raft::{Others, Registries};

/// How many members are remembered for a start without a registry. One of them has to be alive then.
const REMEMBERED: usize = 32;
/// How long a name may take to resolve. A silent name server takes half a minute.
const LOOKUP: Duration = Duration::from_secs(2);
/// The pause after the members could not be written. A disk may stay full for long.
const AGAIN: Duration = Duration::from_secs(5);

impl Joining {
    pub(super) async fn follow_seeds(&self) {
        let Some(discovery) = &self.context.discovery else { return };
        let mut picture = discovery.picture();
        loop {
            let seeds: Vec<String> = picture.borrow_and_update().seeds.iter().map(|seed| seed.peer.clone()).collect();
            if let Err(error) = self.gossip.cluster.add_seeds(seeds) {
                warn!("a registry offers a seed that is none: {error}");
            }
            if picture.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps the addresses of live members, for a start without a registry.
    pub(super) async fn remember_peers(&self) {
        let remembered = self.context.remembered().await;
        let keep = |peers| self.context.with_identity(move |identity| identity.keep_peers(peers));
        keep_newest(self.gossip.cluster.members(), live_peers, remembered, keep).await;
    }

    /// Tells the registries which clusters this one replaced.
    pub(super) async fn tell_replaced_clusters(&self) {
        let Some(discovery) = &self.context.discovery else { return };
        let mut configuration = self.replication.view.configuration();
        let mut told = Vec::new();
        loop {
            configuration.borrow_and_update();
            let replaced = self.replication.view.replaced();
            if replaced != told {
                discovery.update(|registration| registration.replaces.clone_from(&replaced));
                told = replaced;
            }
            if configuration.changed().await.is_err() {
                return;
            }
        }
    }

    /// The addresses that `--join` names, except this node's own.
    async fn named_by_join(&self) -> Vec<String> {
        // Gossip lists this node only a moment after its start.
        let me = self.gossip.cluster.id();
        let mut views = self.gossip.cluster.members();
        let view = views.wait_for(|view| view.member(me).is_some()).await.map(|view| view.clone());
        let own = view.ok().and_then(|view| Some(view.member(me)?.address));
        let is_own = |address: &SocketAddr| {
            own.is_some_and(|own| *address == own || (address.port() == own.port() && route::is_own(address.ip())))
        };
        let named = self.context.flags.join.iter().map(|name| async move {
            match timeout(LOOKUP, lookup_host(name)).await {
                Ok(Ok(found)) => found.filter(|address| !is_own(address)).map(|address| address.to_string()).collect(),
                Ok(Err(_)) | Err(_) => vec![name.clone()],
            }
        });
        join_all(named).await.concat()
    }

    /// Tells the rollback guard which other nodes there may be.
    pub(super) async fn inform_guard(&self) {
        let mut remembered = self.context.remembered().await;
        remembered.extend(self.named_by_join().await);
        let tell =
            |registries| self.replication.guard.handle_others(Others { remembered: remembered.clone(), registries });
        let Some(discovery) = &self.context.discovery else { return tell(Registries::Unnamed) };
        let mut picture = discovery.picture();
        loop {
            tell(listed(&picture.borrow_and_update(), self.replication.view.cluster_id()));
            if picture.changed().await.is_err() {
                return;
            }
        }
    }
}

fn live_peers(view: &Arc<View>) -> Vec<String> {
    let others = view.members.iter().filter(|member| member.id != view.local);
    let live = others.filter(|member| member.state == MemberState::Alive);
    live.map(|member| member.address.to_string()).take(REMEMBERED).collect()
}

/// Keeps the peers of the newest view, and tries again after a failure.
async fn keep_newest<V, E: Display, F: Future<Output = Result<(), E>>>(
    mut views: watch::Receiver<V>,
    peers: impl Fn(&V) -> Vec<String>,
    mut kept: Vec<String>,
    keep: impl Fn(Vec<String>) -> F,
) {
    let mut failing = false;
    loop {
        if failing {
            sleep(AGAIN).await;
        } else if views.changed().await.is_err() {
            return;
        }
        let newest = peers(&views.borrow_and_update());
        // A node that sees no other keeps the last ones that it saw.
        if newest.is_empty() || newest == kept {
            failing = false;
            continue;
        }
        match keep(newest.clone()).await {
            Ok(()) => {
                kept = newest;
                failing = false;
            }
            Err(error) => {
                if !failing {
                    warn!("the members are not remembered for the next start yet: {error}");
                }
                failing = true;
            }
        }
    }
}

/// Whether the registries list another member of this cluster. Old answers of a silent registry do not count.
fn listed(picture: &Picture, own: Option<Uuid>) -> Registries {
    let ours = |seed: &Seed| seed.cluster_id.is_some() && seed.cluster_id == own;
    match picture.answering {
        0 => Registries::Silent,
        _ if picture.seeds.iter().any(ours) => Registries::Listed,
        _ => Registries::Nobody,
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
                sleep(AGAIN + AGAIN / 2).await;
            }
        };
        tokio::select! {
            () = keep_newest(views, Clone::clone, vec!["a".to_owned()], keep) => {}
            () = story => {}
        }
        let expected = [("b", true), ("b", true), ("b", false), ("c", false)];
        assert_eq!(tries.into_inner(), expected.map(|(peers, full)| (peers.to_owned(), full)));
    }
}
