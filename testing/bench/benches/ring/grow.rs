//! Many nodes join at once. The charts repeat those of the project "Ring", whose cluster grew from 10 to 32 nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_e2e::Cluster;
use tokio::time::{MissedTickBehavior, interval};

use crate::Options;
use crate::chart::{Chart, Line};
use crate::load::{self, Figures, Load, after};
use crate::report::Section;

/// The owners of a key.
const COPIES: u64 = 3;
/// Ten times as long as the moves may take.
const LATEST: Duration = Duration::from_secs(600);

type Points = Vec<(f64, f64)>;

/// The figures that the nodes have reported, over time in seconds.
#[derive(Debug, Default)]
struct History {
    last: BTreeMap<usize, Figures>,
    /// Megabytes per second that all nodes together send to each other.
    traffic: Points,
    /// The same of the busiest node.
    busiest: Points,
    /// Keys on each node.
    keys: BTreeMap<usize, Points>,
}

impl History {
    /// Reads the metrics of all nodes that are ready.
    async fn look(&mut self, cluster: &mut Cluster, at: Duration) {
        let at = at.as_secs_f64();
        let mut rates = Vec::new();
        for (number, node) in cluster.nodes.iter_mut().enumerate() {
            if node.process.ready_now().is_none() {
                continue;
            }
            node.ready().await;
            let Some(now) = load::figures(node, &cluster.http).await else { continue };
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
        self.last.values().map(|figures| figures.records).sum()
    }

    fn charts(self, nodes: usize, joining: usize) -> [Chart; 2] {
        let line = |name: &str, points| Line { name: name.to_owned(), points, dashed: false };
        let chart = |file, what: &str, unit, lines| Chart {
            file,
            title: format!("{what} while {joining} nodes join {nodes}"),
            axes: ["seconds", unit],
            logarithmic: [false, false],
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
    let nodes = options.nodes;
    let joining = options.joining;
    let mut section = Section::new(&format!("{joining} nodes join {nodes} at once"));
    let mut cluster = Cluster::start(nodes).await;
    load::fill(&cluster, keys, options);
    let settled = load::wait_for(&cluster, LATEST, |ring| load::is_settled(ring, nodes)).await;
    settled.expect("the first nodes own the ring");

    let load = Load::start(&cluster, 0..nodes, keys, options);
    let mut history = History::default();
    let mut begun = None;
    let mut moved = None;
    let mut tidy = None;
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = load.elapsed();
        history.look(&mut cluster, now).await;
        println!("{:4} s: {} nodes have {} copies", now.as_secs(), history.last.len(), history.copies());
        let Some(begun) = begun else {
            if now >= options.calm() {
                begun = Some(now);
                for _ in 0..joining {
                    let node = cluster.add(&[]);
                    cluster.nodes[node].spawn();
                }
            }
            continue;
        };
        let took = now - begun;
        if moved.is_none() {
            let ring = load::ring(&cluster).await;
            moved = ring.filter(|ring| load::is_settled(ring, nodes + joining)).map(|_| took);
        } else if tidy.is_none() && history.copies() == COPIES * keys {
            tidy = Some(took);
        }
        if took > tidy.map_or(LATEST, |tidy| tidy + options.calm()) {
            break;
        }
    }
    let tally = load.end();

    let begun = begun.unwrap_or_default().as_secs() as usize;
    let ended = moved.map_or(usize::MAX, |moved| begun + moved.as_secs() as usize + 1);
    section.note(format!(
        "{} requests a second went to the first {nodes} nodes, for {keys} keys. All slots had moved {}, and no node had a \
         copy too many {}. The 99th percentile of all requests was {:.1} ms before, {:.1} ms meanwhile, and {:.1} ms \
         later.",
        options.rate,
        after(moved),
        after(tidy),
        load::p99(&tally, 0..begun),
        load::p99(&tally, begun..ended),
        load::p99(&tally, ended..usize::MAX),
    ));
    load::check(&mut section, &tally, &cluster);
    history.charts(nodes, joining).into_iter().for_each(|chart| section.chart(chart));
    section
}
