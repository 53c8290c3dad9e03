//! Checks regularly that this node can connect to its peers, and that they can connect to this node.
//!
//! ```text
//! members, --join, registry seeds ── connect ──> a failure that is not just a dead node ──> warning
//!                                       └── ask for an address check ──> move to a better address, or warning
//! live members ── link check (`raft/health/link_monitor.rs`) ──> the health model
//! ```
//!
//! - Only this node's own connections cause warnings, so a stranger's packets cannot.
//! - Nothing is changed or reported unless two rounds in a row agree, so one lost packet has no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::OptionFuture;
use muster_api::health::{Code, Condition, Level};
use muster_cluster::runtime::{Metrics, OpenError, Peer};
use muster_cluster::swim::MemberState;
use muster_cluster::swim::wire::Refusal;
use muster_cluster::world;
use muster_common::tasks::join_all;
use muster_common::upgrade::UPGRADE_ADVICE;
use muster_doctor::words::format_short_id;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use super::ClusterJoiner;
use crate::members::address::resolve_all;
use crate::members::address_check::{self, ADDRESS_STREAM, AddressReport, choose_better_host, describe_open_error};
use crate::members::discovery::Discovery;

/// The shortest pause between two rounds. The pause doubles as long as nothing changes.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// The longest pause while a peer is missing or something is wrong.
const MAX_TROUBLED_PAUSE: Duration = Duration::from_secs(4);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The shortest time between two rounds that check the links to all live members.
const MIN_LINK_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The number of live members that check this node's address in a round.
const WITNESSES: usize = 3;
/// The most addresses that are tried for a peer with a host name.
const MAX_ADDRESSES_PER_NAME: usize = 3;
/// The most missing peers that are contacted in a round.
const MAX_MISSING_PEERS: usize = 12;
/// The interval in which gossip's counters are compared.
const COUNTER_WINDOW: Duration = Duration::from_secs(15);
/// UDP is reported as blocked if this many probes in a window have succeeded only over TCP.
const MIN_TCP_ONLY_PROBES: u64 = 3;
/// Packet loss is reported if direct probes have failed and then worked again this often in the last few windows. A loss
/// of 5 % causes about six such cases.
const MIN_LOSSES: u64 = 3;
const LOSS_WINDOWS: usize = 4;

const PORT_ADVICE: &str = "Publish or open the peer port of each node for TCP and UDP, under the same number. If a node \
    has another address, name it with --advertise.";
const ADDRESS_ADVICE: &str = "If that is not this node's address, set or correct --advertise. Otherwise publish or open \
    its peer port for TCP and UDP, under the same number.";
const MISMATCH_ADVICE: &str = "If a node of another cluster is the new owner of that address, leave that node as it is. \
    If it was meant to be in this cluster, check --secret and --cluster. To secure a running cluster, follow \
    \"Securing an open cluster\" in docs/operations/secret.md.";
const NETWORK_ADVICE: &str = "Give every node --allowed-networks with the addresses of all nodes, or secure the cluster \
    with --secret. A cluster with users needs one of the two even in a private network.";
const LOSS_ADVICE: &str = "Look for a congested or faulty network, or for an overloaded machine.";
const NEW_OWNER_ADVICE: &str = "Unless it is the missing node without its disk, leave that node as it is. Start the \
    missing node at another address, or replace it. See docs/operations/identity.md.";

/// A peer to connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Contact {
    /// How messages refer to the peer.
    label: String,
    id: Option<Uuid>,
    /// The peer's address, as `host:port`.
    address: String,
    /// Where the peer may be instead, if it is behind NAT.
    observed_ip: Option<IpAddr>,
    /// Whether a registry has just heard from the peer, and the peer or this node has no cluster.
    is_joining: bool,
}

/// The result of contacting a peer.
enum Outcome {
    /// The peer has responded at this address, perhaps with a report.
    Reached(SocketAddr, Option<AddressReport>),
    Failed(Condition),
    /// The peer seems to be down, or is this node.
    Absent,
}

/// The results of one round.
#[derive(Default)]
struct Round {
    /// The warnings, by the peer that they are about, or `None` for this node's own address.
    warnings: BTreeMap<Option<Contact>, Condition>,
    better_host: Option<IpAddr>,
    /// Whether a peer has reached this node at its advertised address.
    is_confirmed: bool,
    /// Whether a peer did not know this node's current address.
    is_incomplete: bool,
}

impl ClusterJoiner {
    /// Runs rounds until the node stops, and publishes their results.
    pub(super) async fn check_connectivity(&self) {
        let mut abandoned = BTreeSet::new();
        let mut previous = Round::default();
        let mut pause = MIN_PAUSE;
        let mut links_checked = Instant::now();
        loop {
            let (missing, live) = self.list_contacts().await;
            if links_checked.elapsed() >= MIN_LINK_CHECK_INTERVAL {
                links_checked = Instant::now();
                for id in live.iter().filter_map(|member| member.id) {
                    self.replication.peers.links.request_check(id);
                }
            }
            let round = self.run_round(&missing, &live, &abandoned).await;
            if let Some(host) = round.better_host.filter(|_| round.better_host == previous.better_host) {
                abandoned.extend(self.advertised_address().map(|address| address.ip()));
                log::info!(
                    event = "address_changed", address:% = host;
                    "this node now advertises {host}, because peers reach it there and not at its previous address"
                );
                self.gossip.external_host.send_replace(Some(host));
            }
            self.publish_round(&round, &previous);

            let is_changing = round.better_host.is_some() || !round.warnings.keys().eq(previous.warnings.keys());
            let is_troubled = round.is_incomplete || !round.warnings.is_empty() || !missing.is_empty();
            let longest = if is_troubled { MAX_TROUBLED_PAUSE } else { MAX_PAUSE };
            pause = if is_changing { MIN_PAUSE } else { longest.min(pause * 2) };
            previous = round;
            if self.wait_for_other_contacts(&(missing, live), pause).await {
                pause = MIN_PAUSE;
            }
        }
    }

    /// Waits for `pause`, unless the contacts change first. Returns whether they have changed.
    async fn wait_for_other_contacts(&self, contacts: &(Vec<Contact>, Vec<Contact>), pause: Duration) -> bool {
        let deadline = Instant::now() + pause;
        let mut members = self.gossip.members.clone();
        let mut registries = self.context.discovery.as_ref().map(Discovery::subscribe_state);
        loop {
            sleep(MIN_PAUSE).await;
            if self.list_contacts().await != *contacts {
                return true;
            }
            tokio::select! {
                () = sleep_until(deadline) => return false,
                Ok(()) = members.changed() => {}
                Some(Ok(())) = OptionFuture::from(registries.as_mut().map(watch::Receiver::changed)) => {}
            }
        }
    }

    /// Returns the peers that should be alive but are not according to gossip, and those that are alive.
    async fn list_contacts(&self) -> (Vec<Contact>, Vec<Contact>) {
        let view = &self.replication.view;
        let member_list = view.member_list();
        let contact = |label: String, id, address| Contact { label, id, address, observed_ip: None, is_joining: false };
        let (mut missing, mut live) = (Vec::new(), Vec::new());
        for (&id, member) in member_list.members.iter().filter(|(id, _)| **id != view.me()) {
            let member_contact = contact(member_list.display_name(id), Some(id), member.peer.to_string());
            if member.state == MemberState::Alive {
                live.push(member_contact);
            } else if view.is_raft_member(id) {
                missing.push(member_contact);
            }
        }

        let seeds = self.context.discovery.iter().flat_map(|it| it.subscribe_state().borrow().seeds.clone());
        for seed in seeds {
            // Behind NAT, gossip may list a node as alive that it has never reached.
            let is_joining = seed.cluster_id.is_none() || view.cluster_id().is_none();
            if is_joining || !live.iter().any(|member| member.id == Some(seed.id)) {
                let label = format!("the registered node {}", format_short_id(seed.id));
                let observed_ip = Some(seed.observed_ip);
                missing.push(Contact { observed_ip, is_joining, ..contact(label, Some(seed.id), seed.peer) });
            }
        }
        // Without a leader, this node may have lost touch with all members, or may know only wrong addresses.
        if view.leader().is_none() || live.is_empty() || !self.connectivity.borrow().is_address_confirmed {
            let mut addresses = BTreeSet::from_iter(self.context.flags.join.clone());
            if view.leader().is_none() {
                addresses.extend(self.context.saved_peer_addresses().await);
            }
            addresses.retain(|address| missing.iter().chain(&live).all(|known| known.address != *address));
            missing.extend(addresses.into_iter().map(|address| contact("the node".to_owned(), None, address)));
        }
        missing.truncate(MAX_MISSING_PEERS);
        (missing, live)
    }

    async fn run_round(&self, missing: &[Contact], live: &[Contact], abandoned: &BTreeSet<IpAddr>) -> Round {
        // Vary the witnesses, because those on this node's machine may reach an address that others cannot.
        let first = world::random() as usize % live.len().max(1);
        let witnesses = live.iter().cycle().skip(first).take(WITNESSES.min(live.len()));
        let contacts = Vec::from_iter(missing.iter().chain(witnesses));
        let outcomes = join_all(contacts.iter().map(|contact| self.contact_peer(contact))).await;

        let own = self.advertised_address();
        let mut round = Round::default();
        let mut reports = Vec::new();
        for (contact, outcome) in contacts.iter().zip(&outcomes) {
            match outcome {
                Outcome::Reached(_, Some(report))
                    if report.advertised.as_ref().is_some_and(|it| Some(it.address) == own) =>
                {
                    reports.push(report);
                }
                // Gossip may be unable to tell the peer, because the peer's own address may be wrong too.
                Outcome::Reached(address, Some(_)) => {
                    round.is_incomplete = true;
                    let _: Result<_, _> = self.gossip.cluster.exchange_with(*address).await;
                }
                Outcome::Reached(_, None) => round.is_confirmed = true,
                Outcome::Failed(warning) => drop(round.warnings.insert(Some((*contact).clone()), warning.clone())),
                Outcome::Absent => {}
            }
        }

        round.is_confirmed |= reports.iter().any(|report| report.has_reached_node());
        if self.context.may_choose_address() {
            round.better_host = choose_better_host(&reports, abandoned);
        }
        if let Some(report) = reports.iter().find(|report| !report.has_reached_node() && round.better_host.is_none()) {
            let attempts = report.advertised.iter().chain(&report.alternatives);
            let tried = attempts.map(|it| format!("{} ({})", it.address, it.error.as_deref().unwrap_or("works")));
            let what = format!("a peer cannot reach this node, and has tried {}", Vec::from_iter(tried).join(", "));
            round.warnings.insert(None, Code::WRONG_ADDRESS.warning(what, ADDRESS_ADVICE));
        }
        round
    }

    async fn contact_peer(&self, contact: &Contact) -> Outcome {
        let gossip = &self.gossip.cluster;
        let mut addresses = resolve_all([contact.address.clone()]).await;
        addresses.truncate(MAX_ADDRESSES_PER_NAME);
        let observed = contact.observed_ip.zip(addresses.first()).map(|(ip, at)| SocketAddr::new(ip, at.port()));
        addresses.extend(observed.filter(|observed| !addresses.contains(observed)));

        let mut failures = Vec::new();
        for address in addresses {
            let peer = contact.id.map_or(Peer::Address(address), |id| Peer::Member { id, address });
            match gossip.open_stream(peer, ADDRESS_STREAM).await {
                Ok(stream) if stream.peer() == gossip.id() => {}
                Ok(stream) => {
                    let report = address_check::request_report(stream).await;
                    return report.map_or(Outcome::Absent, |report| Outcome::Reached(address, report));
                }
                Err(error) => failures.push((address, error)),
            }
        }
        let tried = failures.iter().map(|(address, error)| format!("{address} ({})", describe_open_error(error)));
        let what = format!("cannot connect to {} at {}", contact.label, Vec::from_iter(tried).join(" or "));
        if failures.iter().any(|(_, error)| self.shows_fenced_node(error)) {
            // `neighbors` reports that node, with the right advice.
            Outcome::Absent
        } else if contact.id.is_some_and(|id| failures.iter().any(|(_, error)| self.shows_foreign_node(id, error))) {
            let what =
                format!("the address of {}, {}, has a new owner in another cluster", contact.label, contact.address);
            Outcome::Failed(Code::OTHER_CLUSTER.warning(what, NEW_OWNER_ADVICE))
        } else if failures.iter().any(|(_, error)| matches!(error, OpenError::Refused { reason: Refusal::Version, .. }))
        {
            let what = format!("{what}, which runs a release that cannot talk to this one");
            let advice = format!("{UPGRADE_ADVICE}. If that is done already, keep the old node stopped.");
            Outcome::Failed(Code::PEER_OUTDATED.warning(what, advice))
        } else if failures.iter().any(|(_, error)| is_outside_allowed_networks(error)) {
            Outcome::Failed(Code::PEER_UNREACHABLE.warning(what, NETWORK_ADVICE))
        } else if failures.iter().any(|(_, error)| suggests_mismatch(error)) {
            let secret =
                if self.context.peer_keys.is_some() { "another secret" } else { "a secret, unlike this node," };
            let what = format!("{what}, which may have {secret} or another cluster name");
            Outcome::Failed(Code::PEER_UNREACHABLE.warning(what, MISMATCH_ADVICE))
        } else if contact.is_joining && !failures.is_empty() {
            Outcome::Failed(Code::PEER_UNREACHABLE.warning(what, PORT_ADVICE))
        } else {
            Outcome::Absent
        }
    }

    /// Whether a fenced node of another cluster has responded instead of a member.
    fn shows_fenced_node(&self, error: &OpenError) -> bool {
        let OpenError::WrongMember { actual, .. } = error else { return false };
        self.replication.view.member_list().outsiders.get(actual).is_some_and(|node| node.metadata.is_fenced)
    }

    /// Whether a node of another cluster has responded instead of the node `id`.
    fn shows_foreign_node(&self, id: Uuid, error: &OpenError) -> bool {
        let view = &self.replication.view;
        match error {
            OpenError::Refused { by, reason: Refusal::OtherCluster, .. } => *by != id,
            OpenError::WrongMember { actual, .. } => view
                .member_list()
                .outsiders
                .get(actual)
                .is_some_and(|node| node.metadata.is_in_other_cluster(view.cluster_id())),
            _ => false,
        }
    }

    fn publish_round(&self, round: &Round, previous: &Round) {
        // The addresses of a fenced node's peers are expected to have new owners.
        let is_fenced = self.replication.view.is_fenced();
        let lasting =
            round.warnings.iter().filter(|(subject, _)| !is_fenced && previous.warnings.contains_key(*subject));
        let warnings = Vec::from_iter(lasting.map(|(_, warning)| warning.clone()));
        self.connectivity.send_modify(|published| {
            for Condition { what, advice, .. } in warnings.iter().filter(|new| !published.warnings.contains(new)) {
                log::warn!(event = "peer_unreachable"; "{what}. {advice}");
            }
            published.warnings = warnings;
            published.is_address_confirmed = round.is_confirmed && round.better_host.is_none();
            published.was_address_confirmed |= published.is_address_confirmed;
        });
    }

    /// Publishes warnings for the lasting conditions that only gossip's counters show.
    pub(super) async fn watch_gossip_counters(&self) {
        let mut before = Metrics::default();
        let mut losses = [0; LOSS_WINDOWS];
        while let Ok(now) = self.gossip.cluster.metrics().await {
            losses.rotate_right(1);
            losses[0] = now.swim.direct_paths_regained - before.swim.direct_paths_regained;
            let needs_tcp = now.swim.probes_stream >= before.swim.probes_stream + MIN_TCP_ONLY_PROBES;
            let mut warnings = Vec::new();
            // A blocked path never works in between.
            let is_lasting = losses.iter().filter(|count| **count > 0).count() > 1;
            if (is_lasting && losses.iter().sum::<u64>() >= MIN_LOSSES) || (needs_tcp && losses[0] > 1) {
                let level = if needs_tcp { Level::Warning } else { Level::Note };
                warnings.push(Code::PACKET_LOSS.at(level, "some packets to or from peers are lost", LOSS_ADVICE));
            } else if needs_tcp && let Some(peer) = now.swim.last_by_stream {
                let what = format!("reaches {} only over TCP, so gossip is slow", self.replication.view.name(peer));
                warnings.push(Code::UDP_BLOCKED.warning(what, "Publish or open the peer port for UDP too."));
            }
            if now.timestamp_errors > before.timestamp_errors + 1 {
                let what = "keeps failing to save its gossip timestamp, so its peers may consider it dead";
                warnings.push(Code::TASK_FAILING.warning(what, "The node's log has the details."));
            }
            self.connectivity.send_modify(|published| published.gossip_warnings = warnings);
            before = now;
            sleep(COUNTER_WINDOW).await;
        }
    }

    fn advertised_address(&self) -> Option<SocketAddr> {
        Some(self.gossip.members.borrow().members.get(&self.gossip.cluster.id())?.peer)
    }
}

fn is_outside_allowed_networks(error: &OpenError) -> bool {
    matches!(error, OpenError::NotAllowed { .. } | OpenError::Refused { reason: Refusal::Address, .. })
}

/// Whether a process listens, but rejects this node. A node does not respond to a peer without its secret.
fn suggests_mismatch(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::Closed { .. }
            | OpenError::NotAMember { .. }
            | OpenError::Refused { reason: Refusal::OtherCluster, .. }
    )
}
