//! Many nodes join at once. The charts repeat those of the project "Ring", whose cluster grew from 10 to 32 nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_e2e::Cluster;
use tokio::time::sleep;

use super::{Metrics, is_settled, layout, metrics, steady_load, target, wait_for};
use crate::chart::{Chart, Line};
use crate::options::Options;
use crate::report::{Section, after, count};
use crate::requests::Operation;

/// The owners of a key.
const COPIES: u64 = 3;
/// Ten times as long as the moves may take.
const TIMEOUT: Duration = Duration::from_secs(600);

type Points = Vec<(f64, f64)>;

/// The metrics that the nodes have reported, over time in seconds.
#[derive(Debug, Default)]
struct Timeline {
    last: BTreeMap<usize, Metrics>,
    /// Megabytes per second that all nodes together send to each other.
    traffic: Points,
    /// The same of the busiest node.
    busiest: Points,
    /// Keys on each node.
    keys: BTreeMap<usize, Points>,
}

impl Timeline {
    /// Waits a second, and reads the metrics of all nodes that are ready.
    async fn sample(&mut self, cluster: &mut Cluster, start: Instant) {
        sleep(Duration::from_secs(1)).await;
        let at = start.elapsed().as_secs_f64();
        let mut rates = Vec::new();
        for (number, node) in cluster.nodes.iter_mut().enumerate() {
            if node.process.ready_now().is_none() {
                continue;
            }
            node.ready().await;
            let Some(now) = metrics(node, &cluster.http).await else { continue };
            self.keys.entry(number).or_default().push((at, now.records as f64));
            if let Some(last) = self.last.insert(number, now) {
                rates.push((now.sent - last.sent) as f64 / 1e6 / (now.at - last.at).as_secs_f64());
            }
        }
        if !rates.is_empty() {
            self.traffic.push((at, rates.iter().sum()));
            self.busiest.push((at, rates.into_iter().fold(0.0, f64::max)));
        }
    }

    /// Copies of keys on all nodes.
    fn copies(&self) -> u64 {
        self.last.values().map(|metrics| metrics.records).sum()
    }

    fn charts(self, nodes: usize, joining: usize) -> [Chart; 2] {
        let line = |name: &str, points| Line::new(name, points, false);
        let chart = |file, what: &str, unit, lines| Chart {
            file,
            title: format!("{what} while {joining} nodes join {nodes}"),
            axes: ["seconds", unit],
            logarithmic: false,
            lines,
        };
        let name =
            |number| if number < nodes { format!("first {nodes} nodes") } else { format!("{joining} new nodes") };
        let keys = self.keys.into_iter().map(|(number, points)| line(&name(number), points)).collect();
        let traffic = vec![line("all nodes", self.traffic), line("busiest node", self.busiest)];
        [
            chart("ring-traffic.svg", "Traffic between nodes", "MB/s", traffic),
            chart("ring-keys.svg", "Keys on each node", "keys", keys),
        ]
    }
}

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(50_000);
    let nodes = if options.quick { 3 } else { 10 };
    let joining = if options.quick { 2 } else { 22 };
    let baseline_seconds = options.duration(6).as_secs().max(1);
    let mut cluster = Cluster::start(nodes).await;
    let target = target(&cluster.nodes, keys, options);
    target.each_once(Operation::Write).await;
    assert!(wait_for(&cluster, TIMEOUT, |ring| is_settled(ring, nodes)).await, "the first nodes own the ring");

    let start = Instant::now();
    let mut load = steady_load(&target);
    let mut timeline = Timeline::default();
    for _ in 0..baseline_seconds {
        timeline.sample(&mut cluster, start).await;
    }
    let before = load.take_tally();

    let began = Instant::now();
    for _ in 0..joining {
        let node = cluster.add(&[]);
        cluster.nodes[node].spawn();
    }
    let mut moved = None;
    while moved.is_none() && began.elapsed() < TIMEOUT {
        timeline.sample(&mut cluster, start).await;
        moved = layout(&cluster).await.filter(|ring| is_settled(ring, nodes + joining)).map(|_| began.elapsed());
    }
    let meanwhile = load.take_tally();

    let mut cleaned = None;
    while cleaned.is_none() && began.elapsed() < TIMEOUT {
        timeline.sample(&mut cluster, start).await;
        cleaned = (timeline.copies() == COPIES * keys).then(|| began.elapsed());
    }
    for _ in 0..baseline_seconds {
        timeline.sample(&mut cluster, start).await;
    }

    let mut section = Section::new("The ring grows");
    section.note(format!(
        "{joining} nodes join {nodes} at once, while clients write and read {} keys of {} bytes. All slots had moved \
         {}, and the old copies were gone {}.",
        count(keys),
        target.value_size,
        after(moved),
        after(cleaned)
    ));
    section.latencies(&[("before", before), ("while slots move", meanwhile), ("later", load.stop().await)]);
    timeline.charts(nodes, joining).into_iter().for_each(|chart| section.chart(chart));
    section
}
