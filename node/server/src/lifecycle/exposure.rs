//! Checks at the start that the node will not shut out its members, and tells the operator who can get in.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use log::{info, warn};

use super::StartError;
use crate::flags::Flags;
use crate::members::context::NodeContext;
use crate::members::peer_keys::PeerKeys;

/// Fails if the peer port needs no key, and one of `members` is outside the allowed networks. A rolling upgrade to a
/// release with these networks then stops at its first node, while the others still have a quorum.
pub(super) fn check_members_are_allowed(
    flags: &Flags,
    keys: Option<&PeerKeys>,
    members: &BTreeSet<IpAddr>,
) -> Result<(), StartError> {
    match members.iter().find(|address| !flags.allowed_networks.contains(**address)) {
        Some(member) if !keys.is_some_and(PeerKeys::is_enforced) => Err(StartError::MemberNotAllowed(*member)),
        Some(_) | None => Ok(()),
    }
}

/// Logs which ports are open to other machines without credentials, or how a lone node lets other machines in.
pub(super) fn log_who_gets_in(context: &NodeContext, http_at: SocketAddr, peer_at: Option<SocketAddr>) {
    let NodeContext { flags, peer_keys, peer_filter, .. } = context;
    let is_explicit = flags.allowed_networks.is_explicit();
    let hosts = if is_explicit { "any host in --allowed-networks" } else { "any host in a private network" };
    let is_enforced = peer_keys.as_ref().is_some_and(PeerKeys::is_enforced);
    let has_users = peer_filter.has_users();
    let is_open = !is_enforced && !has_users && flags.tls.tls_client_ca.is_none();
    if is_open && !http_at.ip().is_loopback() {
        warn!(
            event = "insecure", address:% = http_at;
            "clients are not authenticated: {hosts} that can reach {http_at} can read and write all data (see --secret)"
        );
    } else if flags.defaults_to_loopback() {
        info!(
            event = "loopback_only";
            "this node serves only this machine. To let clients and nodes on other machines in, start it with --secret, \
             or in a network that you trust with --http 0.0.0.0:8050"
        );
    }
    let Some(peer_at) = peer_at.filter(|_| !is_enforced) else { return };
    if peer_keys.is_some() {
        info!(
            event = "insecure", address:% = peer_at;
            "peers without a key are accepted at {peer_at} until `muster secret rotate` has secured the cluster"
        );
    } else if has_users && !is_explicit {
        info!(
            event = "loopback_only";
            "nodes on other machines cannot join, because this cluster has users but no secret. To let them in, start \
             every node with --secret, or with --allowed-networks and the addresses of the nodes"
        );
    } else if !peer_at.ip().is_loopback() {
        warn!(
            event = "insecure", address:% = peer_at;
            "peer traffic is not encrypted or authenticated: {hosts} that can reach {peer_at} can read and write all \
             data; --secret prevents that"
        );
    } else if flags.is_lone() && !flags.defaults_to_loopback() {
        info!(
            event = "loopback_only";
            "nodes on other machines cannot join. To let them in, start this node with --secret, or in a network that \
             you trust with --peer 0.0.0.0:8051"
        );
    }
}
