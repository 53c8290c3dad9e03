//! [Rebuilds](crate::maintenance::healer::rebuild) a node whose data is too corrupt for it to run.
//!
//! Such a node cannot join gossip, so it dials the addresses that it knows under a temporary id, and asks each node for
//! the permission until the leader grants it. It changes nothing before that.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_client::{Credentials, Registry};
use muster_cluster::world;
use muster_common::tasks::join_all;
use muster_replication::peers::Peers;
use muster_replication::peers::tagged::Tagged;
use muster_store::datadir::identity::Identity;
use muster_store::integrity::salvage;
use muster_store::storage;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::StartError;
use super::supervisor::ClientPort;
use crate::admin::readiness::WaitKind;
use crate::flags::Flags;
use crate::maintenance::healer::rebuild::{DECISION_TIMEOUT, RebuildCause, RebuildRefusal, RebuildRequest};
use crate::maintenance::healer::wire::{HEALER_STREAM, HealerCall, HealerResponse};
use crate::members::peer_keys::PeerKeys;

/// The pause after a refusal.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// What a corrupt node still knows about itself and its cluster.
pub(super) struct Applicant<'a> {
    flags: &'a Flags,
    peer_keys: Option<&'a PeerKeys>,
    identity: Option<Identity>,
    cluster_id: Option<Uuid>,
    registries: Vec<Registry>,
    cause: &'a RebuildCause,
    last_index: u64,
}

impl<'a> Applicant<'a> {
    /// Returns `None` if no other node can have the data, or if this node is fenced. Otherwise checks the ring's files, which the failed start may
    /// not have reached, and updates `cause`. Blocks.
    pub(super) fn new(
        flags: &'a Flags,
        peer_keys: Option<&'a PeerKeys>,
        credentials: &Credentials,
        cause: &'a mut RebuildCause,
    ) -> Result<Option<Self>, StartError> {
        let identity = Identity::read(&flags.data_dir).ok().map(|(identity, _)| identity);
        let cluster_id = storage::read_cluster_id(&flags.data_dir).ok().flatten();
        let may_have_peers = match &identity {
            Some(identity) => identity.knows_other_voters() && !identity.has_left_cluster(),
            None => cluster_id.is_some() && !(flags.join.is_empty() && flags.registry_address.is_empty()),
        };
        let is_fenced = identity.as_ref().and_then(Identity::takeover).is_some_and(|it| it.fences(cluster_id));
        if !may_have_peers || is_fenced {
            return Ok(None);
        }
        if identity.as_ref().is_some_and(Identity::has_ring_data) && salvage::is_ring_lost(&flags.data_dir) {
            cause.is_ring_lost = true;
        }
        let last_index = salvage::last_log_index(&flags.data_dir);
        let registries = flags.registry_address.iter().map(|url| Registry::with_credentials(url, credentials));
        let registries = registries.collect::<Result<_, _>>().map_err(StartError::Registry)?;
        Ok(Some(Self { flags, peer_keys, identity, cluster_id, registries, cause, last_index }))
    }

    /// Asks until the leader permits the rebuild. Returns false if waiting is pointless.
    pub(super) async fn wait_for_permission(&self, port: &mut impl ClientPort) -> Result<bool, StartError> {
        // Only the log says what is corrupt, because anyone may read these messages.
        let describe = |refusal: &RebuildRefusal| {
            WaitKind::Rebuild.because(format!("this node has corrupt data, and cannot rebuild itself yet: {refusal}"))
        };
        port.stand_by(self.flags, describe(&RebuildRefusal::NoLeader)).await?;
        let keys = self.peer_keys.map(PeerKeys::current).unwrap_or_default();
        let peers = Peers::without_members(
            &self.flags.cluster,
            world::uuid(),
            keys,
            tokio::sync::watch::channel(self.cluster_id).1,
        )
        .await?;
        let mut logged = None;
        loop {
            let (names, is_complete) = self.find_addresses().await;
            if names.is_empty() && is_complete {
                return Ok(false);
            }
            let resolved = join_all(names.into_iter().map(lookup_host)).await;
            let addresses = BTreeSet::from_iter(resolved.into_iter().flatten().flatten());
            let asked = addresses.into_iter().map(|address| timeout(DECISION_TIMEOUT, self.ask(&peers, address)));
            let decisions = join_all(asked).await.into_iter().flatten().flatten();
            let of_leaders = decisions.filter(|decision| *decision != Err(RebuildRefusal::NoLeader));
            // A node that has lost its cluster id may also have asked the leader of another cluster.
            let refusal = match of_leaders.min_by_key(|decision| *decision == Err(RebuildRefusal::NotAMember)) {
                Some(Ok(())) => return Ok(true),
                Some(Err(refusal)) => refusal,
                None => RebuildRefusal::NoLeader,
            };
            let kind = std::mem::discriminant(&refusal);
            if logged.replace(kind) != Some(kind) {
                log::warn!(event = "rebuild_refused", reason:% = refusal; "this node cannot rebuild itself yet: {refusal}");
            }
            if matches!(refusal, RebuildRefusal::TurnedOff | RebuildRefusal::NotAMember) {
                return Ok(false);
            }
            port.stand_by(self.flags, describe(&refusal)).await?;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the peer addresses from the last run, from `--join` and from the registries, and whether all registries
    /// have responded.
    async fn find_addresses(&self) -> (Vec<String>, bool) {
        let mut names = self.flags.join.clone();
        names.extend(self.identity.iter().flat_map(Identity::peer_addresses).cloned());
        let mut is_complete = true;
        for registry in &self.registries {
            let nodes = registry.nodes(&self.flags.cluster).await;
            is_complete &= nodes.is_ok();
            names.extend(nodes.into_iter().flatten().filter(|node| node.name != self.flags.name).map(|node| node.peer));
        }
        (names, is_complete)
    }

    /// Returns the decision of the node at `address`, or `None` if no member of this node's cluster responds there.
    async fn ask(&self, peers: &Peers, address: SocketAddr) -> Option<Result<(), RebuildRefusal>> {
        // Identify the node first, because a node without a cluster would join any cluster that a caller names.
        let cluster_id = peers.query_node_identity(address).await?.1.id()?;
        if self.cluster_id.is_some_and(|own| own != cluster_id) {
            return None;
        }
        let id = self.identity.as_ref().map(Identity::id);
        let free_bytes = muster_store::log::free_bytes(&self.flags.data_dir).unwrap_or(u64::MAX);
        let request = RebuildRequest::new(
            self.flags,
            id,
            self.cluster_id.is_some(),
            self.cause,
            free_bytes,
            Some(self.last_index),
        );
        match peers.call_address(address, cluster_id, HEALER_STREAM, Tagged(HealerCall::Rebuild(request))).await?.0 {
            HealerResponse::Rebuild { decision } => Some(decision),
            _ => None,
        }
    }
}
