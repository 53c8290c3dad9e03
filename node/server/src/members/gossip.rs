//! Runs gossip for this node: publishes its metadata and tracks the other members.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use muster_cluster::runtime::{Cluster, IncomingStream, Metrics, Options, TimestampFile, View};
use muster_cluster::swim::{self, Report};
use muster_cluster::world::net::{TcpListener, UdpSocket};
use muster_common::metrics::MetricsPage;
use muster_common::tasks;
use muster_replication::member_list::{MemberList, NodeMetadata, Phase};
use muster_replication::peers::port;
use muster_store::files::layout::INCARNATION;
use muster_store::model::ClusterVersion;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use super::address::{OwnAddress, ResolveError};
use super::context::NodeContext;

/// Why gossip cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GossipError {
    /// The name in `--advertise` does not resolve.
    #[error(transparent)]
    Advertise(#[from] ResolveError),
    /// The local address of the peer port cannot be read.
    #[error(transparent)]
    Socket(#[from] io::Error),
    /// The gossip runtime failed to start.
    #[error(transparent)]
    Protocol(#[from] muster_cluster::runtime::StartError),
}

/// This node's gossip instance.
#[derive(Debug)]
pub(crate) struct Gossip {
    /// The handle to the running gossip protocol.
    pub(crate) cluster: Cluster,
    /// All known members, including this node. Subscribers are not notified of changes that only affect probe results.
    pub(crate) members: watch::Receiver<Arc<MemberList>>,
    /// The metadata of this node, see [`Self::publish_metadata_changes`].
    pub(crate) own_metadata: watch::Sender<NodeMetadata>,
    /// A receiver for `own_metadata` that is created at startup and never marked as read. `publish_metadata_changes`
    /// clones it, and so also sees the changes that were made before that method was called.
    published: watch::Receiver<NodeMetadata>,
    own_address: OwnAddress,
    /// The host that this node advertises instead of its local address, because peers have found it there.
    pub(crate) external_host: watch::Sender<Option<IpAddr>>,
    peer_at: SocketAddr,
    http_at: SocketAddr,
}

impl Gossip {
    /// Determines this node's address and starts gossip. The returned receiver yields incoming peer connections.
    ///
    /// # Errors
    /// Fails if `--advertise` does not resolve, or if the last incarnation cannot be read.
    pub(crate) async fn start(
        context: &NodeContext,
        cluster_id: Option<Uuid>,
        sockets: Option<(UdpSocket, TcpListener)>,
        http_at: SocketAddr,
    ) -> Result<(Self, mpsc::Receiver<IncomingStream>), GossipError> {
        let peer_at = match &sockets {
            Some((_, tcp)) => tcp.local_addr()?,
            None => SocketAddr::new(http_at.ip(), port::CLOSED.port()),
        };
        let own_address = context.determine_own_address(peer_at.ip()).await?;
        let external = context.saved_external_host(own_address.host).await;
        context.publish_and_save_address(own_address, external).await;
        let host = external.unwrap_or(own_address.host);
        let flags = &context.flags;
        let is_new = context.with_identity(|identity| identity.has_never_been_ready()).await;
        let own = NodeMetadata {
            name: flags.name.clone(),
            http: context.advertised_client_address(http_at, host),
            cluster_id,
            priority: flags.priority,
            version: ClusterVersion::newest(),
            phase: if is_new { Phase::Joining } else { Phase::Serving },
            has_users: false,
            holds_version: flags.hold_version,
            restore: match context.restored() {
                Some(restored) => Some(restored.id),
                // If this node has bootstrapped its cluster from a backup, publish the restore id from the identity
                // file. Other restored nodes need that id to join, even before the new cluster has applied its first
                // log entry.
                None => context.with_identity(|identity| identity.restored_from()).await,
            },
            bootstrap_vote: None,
            is_fenced: false,
            awaited_cluster: None,
            is_read_replica: flags.replica,
            zone: flags.zone.clone().unwrap_or_default(),
        };
        let id = context.with_identity(|identity| identity.id()).await;
        let stamps = TimestampFile::new(flags.data_dir.join(INCARNATION));
        let config = swim::Config::lan(&flags.cluster.0);
        let mut options = Options::new(config, id, SocketAddr::new(host, peer_at.port()), stamps);
        options.metadata = own.encode();
        options.filter = Some(|own, other| {
            let [own, other] = [own, other].map(|bytes| NodeMetadata::decode(bytes).unwrap_or_default());
            own.affiliation_with(&other)
        });
        let filter = context.peer_filter.clone();
        options.allows_address = Arc::new(move |address| filter.allows(address));
        options.seeds = context.seed_addresses().await;
        if let Some(file) = &context.peer_keys {
            options.keys = file.current();
        }
        let (cluster, incoming) = match sockets {
            Some((udp, tcp)) => Cluster::start(options, udp, tcp).await?,
            None => Cluster::start_without_port(options).await?,
        };
        if let Some(file) = context.peer_keys.clone() {
            tasks::spawn(file.apply_key_changes_to_gossip(cluster.clone()));
        }
        let members = spawn_member_list_updater(&cluster);
        let (own, published) = watch::channel(own);
        let external_host = watch::Sender::new(external);
        Ok((
            Self { cluster, members, own_metadata: own, published, own_address, external_host, peer_at, http_at },
            incoming,
        ))
    }

    /// Publishes every change of this node's metadata through gossip.
    pub(crate) async fn publish_metadata_changes(&self) {
        let mut own = self.published.clone();
        while own.changed().await.is_ok() {
            let metadata = own.borrow_and_update().encode();
            let _: Result<_, _> = self.cluster.set_metadata(metadata).await;
        }
    }

    /// Watches for changes of this node's address and announces them.
    pub(crate) async fn announce_address_changes(&self, context: &NodeContext) {
        let mut own_address = self.own_address;
        let mut external_host = self.external_host.subscribe();
        loop {
            tokio::select! {
                new = context.wait_for_new_address(self.peer_at.ip(), own_address) => {
                    // The external address belongs to the old local address. Peers will find the new one.
                    if new.host != own_address.host {
                        self.external_host.send_replace(None);
                    }
                    own_address = new;
                }
                Ok(()) = external_host.changed() => {}
            }
            let external = external_host.borrow_and_update().filter(|host| *host != own_address.host);
            let host = external.unwrap_or(own_address.host);
            let http = context.advertised_client_address(self.http_at, host);
            let _: Result<_, _> = self.cluster.set_address(SocketAddr::new(host, self.peer_at.port())).await;
            self.own_metadata.send_if_modified(|own| {
                let changed = own.http != http;
                own.http = http;
                changed
            });
            context.publish_and_save_address(own_address, external).await;
        }
    }
}

/// Spawns a task that converts gossip's view into a member list, until gossip stops.
fn spawn_member_list_updater(cluster: &Cluster) -> watch::Receiver<Arc<MemberList>> {
    let mut views = cluster.watch_members();
    let read = |view: &View| Arc::new(MemberList::from_view(view));
    let (members, seen) = watch::channel(read(&views.borrow_and_update().clone()));
    tasks::spawn(async move {
        while views.changed().await.is_ok() {
            let next = read(&views.borrow_and_update().clone());
            // Probe results change constantly, so don't wake subscribers for them.
            members.send_if_modified(|before| {
                let changed = !before.equals_ignoring_probes(&next);
                *before = next;
                changed
            });
        }
    });
    seen
}

/// Adds gossip's counters to `/metrics`.
pub(crate) fn collect_gossip_counters(metrics: &Metrics, into: &mut MetricsPage) {
    let swim = &metrics.swim;
    into.add_counter("muster_gossip_datagrams_sent_total", "Datagrams sent.", metrics.datagrams_sent);
    into.add_counter("muster_gossip_datagrams_received_total", "Datagrams received.", metrics.datagrams_received);
    into.add_counter("muster_gossip_bytes_sent_total", "Bytes sent as datagrams.", metrics.datagram_bytes_sent);
    into.add_counter(
        "muster_gossip_bytes_received_total",
        "Bytes received as datagrams.",
        metrics.datagram_bytes_received,
    );
    into.add_labeled_counters(
        "muster_gossip_dropped_total",
        "Dropped packets and connections, by reason.",
        "reason",
        [
            ("socket_full", metrics.datagrams_dropped),
            ("socket_error", metrics.datagram_errors),
            ("malformed", swim.malformed),
            ("damaged", swim.corrupt + metrics.streams_corrupt),
            ("other_cluster", swim.foreign_cluster + metrics.refused_other_cluster),
            ("address", metrics.refused_address),
            ("unsealed", swim.unsealed + metrics.streams_unsealed),
            ("unknown_key", swim.unknown_keys + metrics.streams_unknown_key),
            ("bad_seal", swim.bad_seals + metrics.streams_bad_seal),
            ("replayed", swim.replayed),
            ("absurd_stamp", swim.implausible_timestamps),
            ("not_for_us", swim.not_for_us),
            ("too_many_members", swim.members_refused),
            ("overloaded", swim.overloaded + metrics.refused_busy),
            ("crowded_out", metrics.connections_crowded_out),
            ("late_preface", metrics.prefaces_late),
            ("malformed_preface", metrics.prefaces_malformed),
            ("version", metrics.refused_version),
        ],
    );
    into.add_counter(
        "muster_gossip_drifted_stamps_total",
        "HLC timestamps beyond the drift bound.",
        swim.drifted_timestamps,
    );
    into.add_counter(
        "muster_gossip_exchanges_dialled_total",
        "Full exchanges started by this node.",
        metrics.exchanges_dialled,
    );
    into.add_counter("muster_gossip_exchanges_failed_total", "Full exchanges that failed.", metrics.exchanges_failed);
    into.add_counter(
        "muster_gossip_exchange_bytes_sent_total",
        "Bytes of exchanges sent.",
        metrics.exchange_bytes_sent,
    );
    into.add_counter(
        "muster_gossip_exchange_bytes_received_total",
        "Bytes of exchanges received.",
        metrics.exchange_bytes_received,
    );
    into.add_labeled_counters(
        "muster_gossip_probes_total",
        "Finished probes, by how the first response arrived.",
        "result",
        [
            ("direct", swim.probes_direct),
            ("indirect", swim.probes_indirect),
            ("stream", swim.probes_stream),
            ("failed", swim.probes_failed),
        ],
    );
    into.add_labeled_counters(
        "muster_gossip_nacks_total",
        "Nacks from relays that got no response: received, missed, sent.",
        "what",
        [("received", swim.nacks_received), ("missed", swim.nacks_missed), ("sent", swim.nacks_sent)],
    );
    into.add_counter(
        "muster_gossip_late_timers_total",
        "Probe periods that began late on this node.",
        swim.timers_late,
    );
    into.add_counter("muster_peer_streams_accepted_total", "Accepted connections of peers.", metrics.streams_accepted);
    into.add_counter(
        "muster_peer_bytes_sent_total",
        "Bytes sent over connections to peers.",
        metrics.stream_bytes_sent,
    );
    into.add_counter(
        "muster_peer_bytes_received_total",
        "Bytes received over connections to peers.",
        metrics.stream_bytes_received,
    );
}

/// Adds gossip's gauges, round-trip histogram and suspicion counters to `/metrics`.
pub(crate) fn collect_gossip_report_metrics(report: &Report, into: &mut MetricsPage) {
    into.add_gauge("muster_gossip_health", "Health score of this node; 0 is healthy.", report.health);
    into.add_labeled_gauges(
        "muster_gossip_queue",
        "Queued and unfinished work, by kind.",
        "queue",
        [
            ("news", report.updates_queued),
            ("broadcasts", report.broadcasts_queued),
            ("relays", report.relays),
            ("exchanges", report.exchanges),
            ("timers", report.timers),
        ],
    );
    into.add_gauge("muster_gossip_loss_ratio", "Share of datagrams lost recently, as measured by probes.", report.loss);
    into.add_gauge(
        "muster_gossip_ping_chance",
        "Estimated chance that a member is probed in a period.",
        report.ping_chance,
    );
    into.add_gauge(
        "muster_gossip_all_know_seconds",
        "Estimated time until all members know of a change.",
        report.dissemination_time.as_secs_f64(),
    );
    let swim::Histogram { buckets, beyond, sum } = &report.round_trips;
    into.add_histogram("muster_gossip_round_trip_seconds", "Round trips of direct probes.", buckets, *beyond, *sum);
    collect_suspicion_metrics(report, into);
}

/// Adds the counters of how often one member has suspected another, labeled with both members. Gossip only tracks
/// recent pairs of members. The counts of older pairs are folded into one sample with empty labels, so that the sum
/// over all samples never decreases.
fn collect_suspicion_metrics(report: &Report, into: &mut MetricsPage) {
    let mut add = |name, help, count: fn(swim::AccusationCounts) -> u64| {
        let named =
            report.accusations.iter().map(|pair| ([pair.by.to_string(), pair.of.to_string()], count(pair.counts)));
        let older = ([String::new(), String::new()], count(report.other_accusations));
        into.add_multi_label_counters(name, help, ["by", "of"], named.chain([older]));
    };
    add("muster_gossip_accusations_total", "Times that one member suspected another.", |all| all.accused);
    add("muster_gossip_refutations_total", "Suspicions that the suspected member refuted.", |all| all.refuted);
    add("muster_gossip_convictions_total", "Suspicions after which the member failed or left.", |all| all.upheld);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_cluster::swim::{AccusationCounts, Accusations, Histogram};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_report_becomes_families_whose_buckets_add_up() {
        let verdicts = AccusationCounts { accused: 3, refuted: 2, upheld: 1 };
        let report = Report {
            live: 3,
            suspected: 1,
            known: 4,
            health: 2,
            updates_queued: 5,
            broadcasts_queued: 0,
            relays: 0,
            exchanges: 0,
            timers: 9,
            round_trips: Histogram {
                buckets: vec![(Duration::from_millis(1), 4), (Duration::from_millis(5), 2)],
                beyond: 1,
                sum: Duration::from_millis(20),
            },
            round_trip_p99: None,
            loss: 0.25,
            ping_chance: 0.75,
            dissemination_time: Duration::from_millis(400),
            accusations: vec![Accusations { by: Uuid::from_u128(1), of: Uuid::from_u128(2), counts: verdicts }],
            other_accusations: AccusationCounts::default(),
        };
        let mut page = MetricsPage::default();
        collect_gossip_report_metrics(&report, &mut page);
        let page = page.encode();
        for line in [
            "muster_gossip_health 2",
            "muster_gossip_queue{queue=\"news\"} 5",
            "muster_gossip_loss_ratio 0.25",
            "muster_gossip_all_know_seconds 0.4",
            "muster_gossip_round_trip_seconds_bucket{le=\"0.001\"} 4",
            "muster_gossip_round_trip_seconds_bucket{le=\"0.005\"} 6",
            "muster_gossip_round_trip_seconds_bucket{le=\"+Inf\"} 7",
            "muster_gossip_round_trip_seconds_sum 0.02",
            "muster_gossip_round_trip_seconds_count 7",
            "muster_gossip_refutations_total{by=\"00000000-0000-0000-0000-000000000001\",of=\"00000000-0000-0000-0000-000000000002\"} \
             2",
            "muster_gossip_convictions_total{by=\"\",of=\"\"} 0",
        ] {
            assert!(page.lines().any(|given| given == line), "{line} is not in\n{page}");
        }
    }
}
