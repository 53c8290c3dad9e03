//! How the ring keyspace (`/d`) moves and repairs its data.

pub(crate) mod freeze;
pub(crate) mod grow;
pub(crate) mod join;
pub(crate) mod outage;

use std::time::{Duration, Instant};

use muster_api::ring::Ring;
use muster_e2e::{Cluster, Http, Node, until};
use muster_load::Load;
use tokio::time::sleep;

use crate::options::Options;
use crate::requests::{Api, Operation, Target};

/// Reading the layout costs the node about a millisecond.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn target(nodes: &[Node], keys: u64, options: &Options) -> Target {
    Target {
        api: Api::Ring,
        servers: nodes.iter().map(Node::http).collect(),
        keys,
        value_size: options.value_size(256),
    }
}

/// Up to 1,000 writes and quorum reads a second: so few that the latencies do not measure a busy processor.
fn steady_load(target: &Target) -> Load {
    Load::start_with_rate_limit(target.workers(Operation::Mixed, 16), target.keys, 1_000.0)
}

/// A node's metrics at some time.
#[derive(Debug, Clone, Copy)]
struct Metrics {
    at: Instant,
    /// Bytes sent to other nodes since its start.
    sent: u64,
    /// Keys of the ring that it has.
    records: u64,
}

/// Reads a node's metrics.
async fn metrics(node: &Node, http: &Http) -> Option<Metrics> {
    let page = http.get(node.url("/metrics")).send().await.ok()?.text();
    let value = |series: &str| -> Option<u64> {
        page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
    };
    let sent = value("muster_peer_bytes_sent_total")? + value("muster_gossip_bytes_sent_total")?;
    Some(Metrics { at: Instant::now(), sent, records: value("muster_ring_records").unwrap_or_default() })
}

/// The ring as the first node knows it.
async fn layout(cluster: &Cluster) -> Option<Ring> {
    cluster.http.get(cluster.nodes[0].url("/cluster/ring")).send().await.ok()?.parsed()
}

/// Whether this many nodes own the ring, and no slot is waiting to move.
fn is_settled(ring: &Ring, nodes: usize) -> bool {
    ring.moving + ring.waiting == 0 && ring.nodes.iter().filter(|node| node.slots > 0).count() == nodes
}

/// Waits until the ring fulfils a condition. Returns whether it did so in time.
async fn wait_for(cluster: &Cluster, within: Duration, condition: impl Fn(&Ring) -> bool) -> bool {
    let poll = async || {
        sleep(POLL_INTERVAL).await;
        layout(cluster).await.filter(&condition)
    };
    until(within, poll).await.is_some()
}
