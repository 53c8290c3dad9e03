//! Decides which IP addresses the peer port talks to. Whoever it talks to can join, and so gets all data.
//!
//! | this node | talks to |
//! |---|---|
//! | has a secret that it enforces | every address |
//! | has users, but no secret | loopback, and the networks that `--allowed-networks` names |
//! | otherwise | loopback, and `--allowed-networks` or its default |
//!
//! - The rule applies in both directions. A stranger could otherwise register with an open registry, and wait for the
//!   leader's call.
//! - A running node also talks to its members, wherever they are, because cutting them off could cost the quorum. It
//!   reports that as critical, and does not start again with the same flags.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use muster_api::health::{Code, Condition};
use muster_common::rate_limit::LogRateLimit;
use muster_listener::AllowedNetworks;
use muster_replication::raft::{ClusterView, offline};
use muster_store::datadir::identity::Identity;
use muster_store::model::auth::users::Users;
use muster_store::storage::{StoppedReplica, Storage};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::context::Mode;
use super::peer_keys::PeerKeys;

/// The two ways to have both users, and members on other machines.
pub const USERS_ADVICE: &str = "Either secure the cluster with a secret (see \"Securing an open cluster\" in \
    docs/operations/secret.md), or give every node MUSTER_ALLOWED_NETWORKS (--allowed-networks) with the addresses of \
    the nodes. Any host in those networks can join and read all data. While authentication is off, the list must have \
    the clients too";
/// The two ways to have members outside the private networks.
pub(crate) const NETWORKS_ADVICE: &str = "Add the addresses of all nodes and clients to MUSTER_ALLOWED_NETWORKS \
    (--allowed-networks) on every node, and consider securing the cluster with a secret (docs/operations/secret.md)";

static REFUSALS: LogRateLimit = LogRateLimit::new();

/// The rule for one run of a node.
#[derive(Debug)]
pub(crate) struct PeerFilter {
    networks: AllowedNetworks,
    keys: Option<PeerKeys>,
    users: watch::Receiver<Arc<Users>>,
    /// Authentication counts as enabled until this many changes of users are applied, because it will be by then.
    /// Gossip starts before the log is replayed, and before restored data is opened.
    pending_user_changes: u64,
    /// The addresses of the members, according to the data directory at the start.
    recorded_members: BTreeSet<IpAddr>,
    view: OnceLock<Weak<ClusterView>>,
    /// Where the last connection of each member came from. Behind NAT, that may not be the member's address.
    sources: Mutex<BTreeMap<Uuid, IpAddr>>,
}

impl PeerFilter {
    /// Creates the filter of a node that has opened its data. Blocks.
    pub(crate) fn new(
        networks: &AllowedNetworks,
        keys: Option<&PeerKeys>,
        storage: &Storage,
        mode: &Mode,
        recorded_members: BTreeSet<IpAddr>,
    ) -> Self {
        let pending_user_changes = match mode {
            _ if keys.is_some() => 0,
            Mode::Restored(restored) => restored.has_users.into(),
            _ => Some(offline::read_pending_users(storage)).filter(|it| it.enabled).map_or(0, |it| it.changes),
        };
        Self {
            networks: networks.clone(),
            keys: keys.cloned(),
            users: storage.state().subscribe_users(),
            pending_user_changes,
            recorded_members,
            view: OnceLock::new(),
            sources: Mutex::default(),
        }
    }

    /// Lets the filter see the current members.
    pub(crate) fn set_view(&self, view: &Arc<ClusterView>) {
        self.view.get_or_init(|| Arc::downgrade(view));
    }

    /// Whether authentication is enabled, or will be once this node has applied what its disk holds.
    pub(crate) fn has_users(&self) -> bool {
        let users = self.users.borrow();
        users.enabled || users.changes < self.pending_user_changes
    }

    /// Whether the peer port talks to `address`. Logs a refusal.
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let has_users = self.has_users();
        if self.is_in_networks(address, has_users)
            || (self.recorded_members.contains(&address) && self.has_unlocated_members())
            || self.member_addresses().iter().any(|(_, member)| *member == address)
        {
            return true;
        }
        if let Some(suppressed) = REFUSALS.try_acquire() {
            let reason = self.describe_rule(has_users);
            log::warn!(
                event = "address_refused", address:%, suppressed;
                "the peer port does not talk to {address}, because {reason}{suppressed}"
            );
        }
        false
    }

    /// Waits until a change of the users shuts out `address`.
    pub(crate) async fn wait_until_disallowed(&self, address: IpAddr) {
        let mut users = self.users.clone();
        while users.changed().await.is_ok() {
            if !self.allows(address) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns a recorded member that the module's table does not cover.
    pub(crate) fn find_excluded_recorded_member(&self) -> Option<IpAddr> {
        self.recorded_members.iter().copied().find(|address| !self.is_in_networks(*address, self.has_users()))
    }

    /// Notes that a connection of the node `id` has come from `source`.
    pub(crate) fn record_source(&self, id: Uuid, source: IpAddr) {
        let Some(view) = self.view().filter(|view| view.is_raft_member(id)) else { return };
        let mut sources = self.sources.lock();
        if sources.insert(id, source.to_canonical()).is_none() {
            sources.retain(|id, _| view.is_raft_member(*id));
        }
    }

    /// Returns the names and addresses of the members that the module's table does not cover, with or without users.
    pub(crate) fn describe_excluded_members(&self, has_users: bool) -> Vec<String> {
        let Some(view) = self.view() else { return Vec::new() };
        let mut members = self.member_addresses();
        members.retain(|(_, address)| !self.is_in_networks(*address, has_users));
        let mut named = Vec::from_iter(members.iter().map(|(id, address)| format!("{} at {address}", view.name(*id))));
        if self.has_unlocated_members() {
            let is_new = |address: &&IpAddr| members.iter().all(|(_, known)| known != *address);
            let recorded = self.recorded_members.iter().filter(is_new);
            let excluded = recorded.filter(|address| !self.is_in_networks(**address, has_users));
            named.extend(excluded.map(|address| format!("the node at {address}")));
        }
        named
    }

    /// Returns a condition if this node talks to an address only because a member has it.
    pub(crate) fn condition(&self) -> Option<Condition> {
        let has_users = self.has_users();
        let members = Some(self.describe_excluded_members(has_users)).filter(|members| !members.is_empty())?;
        let what = format!(
            "cannot rejoin {} after a restart, because {}",
            members.join(" and "),
            self.describe_rule(has_users)
        );
        let advice = if has_users && self.keys.is_none() { USERS_ADVICE } else { NETWORKS_ADVICE };
        Some(Code::MEMBER_NOT_ALLOWED.critical(what, format!("{advice}.")))
    }

    /// Implements the module's table.
    fn is_in_networks(&self, address: IpAddr, has_users: bool) -> bool {
        match &self.keys {
            None if has_users => self.networks.contains_explicitly(address),
            keys => self.networks.contains(address) || keys.as_ref().is_some_and(PeerKeys::is_enforced),
        }
    }

    fn describe_rule(&self, has_users: bool) -> &'static str {
        if has_users && self.keys.is_none() {
            "a node with users but without a secret talks only to loopback and to an explicit --allowed-networks"
        } else {
            "an open node talks only to --allowed-networks, which are the private networks by default"
        }
    }

    /// Whether only the data directory may know the address of a member, because gossip has not met it since the start.
    /// Otherwise a recorded address may have a new owner.
    fn has_unlocated_members(&self) -> bool {
        let Some(view) = self.view() else { return true };
        let list = view.member_list();
        view.voters().union(&view.learners()).any(|id| *id != view.me() && !list.members.contains_key(id))
    }

    /// Returns each known address of the other members.
    fn member_addresses(&self) -> BTreeSet<(Uuid, IpAddr)> {
        let Some(view) = self.view() else { return BTreeSet::new() };
        let mut all = BTreeSet::from_iter(self.sources.lock().clone());
        all.extend(view.member_list().members.iter().map(|(id, member)| (*id, member.peer.ip().to_canonical())));
        all.retain(|(id, _)| *id != view.me() && view.is_raft_member(*id));
        all
    }

    fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.get()?.upgrade()
    }
}

/// Returns the addresses of the other members, according to the locked data directory `dir`. Changes nothing. Blocks.
pub(crate) fn read_recorded_members(dir: &Path) -> BTreeSet<IpAddr> {
    let Ok((identity, _)) = Identity::read(dir) else { return BTreeSet::new() };
    let addresses = BTreeSet::from_iter(identity.member_addresses().map(|address| address.ip().to_canonical()));
    // The saved addresses outlast their nodes, as after a retirement or a recovery. Reading the log is slow, so ask it
    // only if this node may be alone.
    let is_only_member = || {
        let contents = StoppedReplica::read(dir).ok().and_then(|replica| offline::read_disk_contents(&replica).ok());
        contents.is_some_and(|contents| contents.voters.len() + contents.learners.len() == 1)
    };
    let has_remote_peers = addresses.iter().any(|address| !address.is_loopback());
    if has_remote_peers && !identity.knows_other_voters() && is_only_member() { BTreeSet::new() } else { addresses }
}
