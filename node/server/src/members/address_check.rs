//! Lets a peer check this node's address. A node behind NAT, such as Docker's, learns its external address this way.
//!
//! ```text
//! node at 172.17.0.2 on machine A ── connects ──> peer, which sees the source address A
//!                                                   ├── 172.17.0.2:8051   another node responds
//!                                 <── report ───────┴── A:8051            the node with this id responds
//! ```
//!
//! - An address works only if the node with the right id responds there, because every machine has a 172.17.0.2.
//! - The request names no host, so it cannot make the peer connect to a host of the caller's choice. The peer tries only
//!   the address that gossip has for the node, the source of the request, and the hosts in the peer's own flags.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::BytesMut;
use muster_cluster::runtime::{Cluster, OpenError, Peer};
use muster_common::tasks::join_all;
use muster_replication::peers::frame::{self, FrameReader};
use muster_replication::peers::greeting::{self, Hello, Welcome};
use muster_replication::peers::tagged::Tagged;
use muster_replication::peers::{NO_PROTOCOL, PeerStream};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use uuid::Uuid;

use super::address::resolve_all;
use super::context::NodeContext;
use super::discovery::Discovery;

/// The stream kind of address checks.
pub(crate) const ADDRESS_STREAM: u8 = 22;

/// How long a peer may take for its report. It makes two rounds of connections, and may have to resolve names.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most addresses that a peer tries besides the advertised one.
const MAX_ALTERNATIVES: usize = 8;

/// A peer's attempt to connect to the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) address: SocketAddr,
    /// Why the node did not respond there, or `None` if it did.
    pub(crate) error: Option<String>,
}

/// What a peer has found out about the node's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressReport {
    /// The attempt at the address in the peer's member list, or `None` if the peer does not know the node yet.
    pub(crate) advertised: Option<Attempt>,
    /// The other attempts, best first. There are none if the advertised address works.
    pub(crate) alternatives: Vec<Attempt>,
}

impl AddressReport {
    pub(crate) fn has_reached_node(&self) -> bool {
        self.advertised.as_ref().is_some_and(|attempt| attempt.error.is_none())
    }
}

/// Asks the peer on a new [`ADDRESS_STREAM`] for its report. Returns `None` if it refuses.
pub(crate) async fn request_report(mut stream: PeerStream) -> Result<Option<AddressReport>, Elapsed> {
    let request = async {
        // Name no cluster, because a peer without a cluster would join it.
        let mut buffer = BytesMut::new();
        frame::encode_frame(&mut buffer, 0, &Tagged(Hello::default())).ok()?;
        stream.write_all(&buffer).await.ok()?;
        // Use one reader for both frames, because they may arrive together.
        let mut reader = FrameReader::for_handshake(stream);
        let (_, Tagged(Welcome::Granted {})) = reader.next_frame().await.ok()?? else { return None };
        let (_, Tagged(report)) = reader.next_frame().await.ok()??;
        Some(report)
    };
    timeout(REPORT_TIMEOUT, request).await
}

/// Checks the address of the node that has opened `stream`, and sends it the report.
pub(crate) async fn send_report(gossip: &Cluster, context: &NodeContext, mut stream: PeerStream) -> io::Result<()> {
    greeting::send_welcome(&mut stream, &Welcome::Granted {}).await?;
    let id = stream.peer();
    let mut report = AddressReport { advertised: None, alternatives: Vec::new() };
    if let Some(advertised) = gossip.view().member(id).map(|member| member.address) {
        report.advertised = Some(dial(gossip, id, advertised).await);
        if !report.has_reached_node() {
            let addresses = list_alternatives(context, advertised, stream.address().ip()).await;
            report.alternatives = join_all(addresses.into_iter().map(|address| dial(gossip, id, address))).await;
        }
    }
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, 0, &Tagged(report))?;
    stream.write_all(&buffer).await
}

/// Returns the other addresses at which a node may be found. The `source` of its connection is not always enough: a
/// peer on the same machine sees only Docker's gateway, and outgoing traffic may use a shared address.
async fn list_alternatives(context: &NodeContext, advertised: SocketAddr, source: IpAddr) -> Vec<SocketAddr> {
    let mut names = context.flags.join.clone();
    names.extend(context.discovery.iter().flat_map(Discovery::registry_addresses));
    let configured = resolve_all(names).await.into_iter().map(|address| address.ip());
    let mut tried = BTreeSet::from([advertised.ip()]);
    let hosts = [source.to_canonical()].into_iter().chain(configured);
    let hosts = hosts.filter(|host| !host.is_loopback() && tried.insert(*host));
    hosts.map(|host| SocketAddr::new(host, advertised.port())).take(MAX_ALTERNATIVES).collect()
}

async fn dial(gossip: &Cluster, id: Uuid, address: SocketAddr) -> Attempt {
    let opened = gossip.open_stream(Peer::Member { id, address }, NO_PROTOCOL).await;
    Attempt { address, error: opened.err().as_ref().map(describe_open_error) }
}

/// Describes briefly why a connection failed, without its address.
pub(crate) fn describe_open_error(error: &OpenError) -> String {
    match error {
        OpenError::WrongMember { .. } => "another node responds there".to_owned(),
        OpenError::ConnectionRefused { .. } => "connection refused".to_owned(),
        OpenError::NotAllowed { .. } => "the address is outside the caller's allowed networks".to_owned(),
        OpenError::TimedOut { .. } => "timed out".to_owned(),
        OpenError::Closed { .. } => "closed without a response".to_owned(),
        OpenError::Unreachable { source, .. } => source.kind().to_string(),
        OpenError::NotAMember { source, .. } => source.to_string(),
        OpenError::Refused { reason, .. } => reason.to_string(),
        error => error.to_string(),
    }
}

/// Returns the host that the node should advertise instead of its current one, given the reports about that one.
///
/// The node moves only if a peer that cannot reach it has found it elsewhere. It returns to an `abandoned` host only if
/// that wins more peers than it may lose, so peers that disagree cannot move it back and forth.
pub(crate) fn choose_better_host(reports: &[&AddressReport], abandoned: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    let reached = reports.iter().filter(|report| report.has_reached_node()).count();
    let working = reports.iter().flat_map(|report| &report.alternatives).filter(|attempt| attempt.error.is_none());
    let hosts = Vec::from_iter(working.map(|attempt| attempt.address.ip()));
    let supporters = |host: &IpAddr| hosts.iter().filter(|other| *other == host).count();
    hosts.iter().copied().find(|host| !abandoned.contains(host) || supporters(host) > reached)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTAINER: &str = "172.17.0.2";
    const GATEWAY: &str = "172.17.0.1";
    const MACHINE: &str = "10.0.0.1";

    /// Returns a report from the hosts that were tried, each with whether it worked. The first is the advertised one.
    fn report(attempts: &[(&str, bool)]) -> AddressReport {
        let mut attempts = attempts.iter().map(|(host, works)| Attempt {
            address: SocketAddr::new(host.parse().unwrap(), 8051),
            error: (!works).then(String::new),
        });
        AddressReport { advertised: attempts.next(), alternatives: attempts.collect() }
    }

    #[test]
    fn a_node_moves_only_to_an_address_at_which_a_peer_has_found_it() {
        type Attempts = &'static [(&'static str, bool)];
        let cases: [(_, &[Attempts], &[&str], _); 9] = [
            ("no NAT", &[&[(MACHINE, true)]], &[], None),
            ("published ports", &[&[(CONTAINER, false), (MACHINE, true)]], &[], Some(MACHINE)),
            ("no published port, or a partition", &[&[(CONTAINER, false), (MACHINE, false)]], &[], None),
            ("a shared source", &[&[(CONTAINER, false), ("10.0.0.9", false), (MACHINE, true)]], &[], Some(MACHINE)),
            (
                "a peer on the same bridge",
                &[&[(CONTAINER, true)], &[(CONTAINER, false), (MACHINE, true)]],
                &[],
                Some(MACHINE),
            ),
            (
                "moved to the gateway",
                &[&[(GATEWAY, true)], &[(GATEWAY, false), (MACHINE, true)]],
                &[CONTAINER],
                Some(MACHINE),
            ),
            (
                "moved for the sake of one peer",
                &[&[(MACHINE, false), (CONTAINER, true)], &[(MACHINE, false), (CONTAINER, true)], &[(MACHINE, true)]],
                &[CONTAINER],
                Some(CONTAINER),
            ),
            ("peers disagree", &[&[(MACHINE, false), (CONTAINER, true)], &[(MACHINE, true)]], &[CONTAINER], None),
            (
                "the port is no longer published",
                &[&[(MACHINE, false), (CONTAINER, true)]],
                &[CONTAINER],
                Some(CONTAINER),
            ),
        ];
        for (case, reports, abandoned, expected) in cases {
            let reports = Vec::from_iter(reports.iter().map(|attempts| report(attempts)));
            let abandoned = abandoned.iter().map(|host| host.parse().unwrap()).collect();
            let chosen = choose_better_host(&Vec::from_iter(&reports), &abandoned);
            assert_eq!(chosen.map(|host| host.to_string()).as_deref(), expected, "{case}");
        }
    }
}
