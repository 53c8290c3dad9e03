//! Members join one by one while packets are lost (SWIM, section 5, "false positives", and a similar test of the Go
//! library).

use std::time::Duration;

use muster_cluster::sim::Sim;
use muster_cluster::swim::Parameters;

use super::foca;
use super::group::Observer;
use super::swim::papers_settings;
use crate::options::Options;
use crate::report::{Section, two};
use crate::statistics::{mean, quantile};

const MEMBERS: usize = 17;
const PERIODS: u32 = 87;
const LOSS: f64 = 0.1;

/// The cluster sizes that members saw, once the last one should have been known.
pub(crate) struct Sizes {
    /// For every member and period.
    pub(crate) all: Vec<f64>,
    /// The smallest one in each period.
    pub(crate) least: Vec<f64>,
}

impl Sizes {
    pub(crate) const fn new() -> Self {
        Self { all: Vec::new(), least: Vec::new() }
    }

    /// Notes the sizes that members see at the end of a period.
    pub(crate) fn note(&mut self, period: u32, seen: &[usize]) {
        // One member joins in each period. The last one gets the same time again to become known.
        if period < 2 * MEMBERS as u32 {
            return;
        }
        self.all.extend(seen.iter().map(|size| *size as f64));
        self.least.extend(seen.iter().min().map(|size| *size as f64));
    }

    fn add(&mut self, other: Self) {
        self.all.extend(other.all);
        self.least.extend(other.least);
    }

    fn row(&self, name: &str) -> Vec<String> {
        vec![
            name.to_owned(),
            two(mean(&self.all)),
            format!("{:.2} %", 100.0 * self.full()),
            two(mean(&self.least)),
            format!("{:.0}", quantile(&self.least, 0.0)),
        ]
    }

    /// The share of samples that show the whole cluster.
    fn full(&self) -> f64 {
        self.all.iter().filter(|size| **size == MEMBERS as f64).count() as f64 / self.all.len() as f64
    }
}

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("Seventeen members join one by one at 10 % loss");
    let runs = options.rounds(200);
    section.note(format!(
        "One member joins in each of the first 17 periods, and 10 % of the datagrams are lost. The table shows the \
         cluster sizes that members see at the end of periods 35 to 87, in {runs} runs. Streams lose nothing, \
         because TCP retransmits."
    ));
    let paper = papers_settings();
    let exchanged =
        Parameters { exchange_interval: Duration::from_secs(30), dead_probe_interval: Duration::from_secs(5), ..paper };
    let lan = Parameters::LAN;
    let mut rows = Vec::new();
    let mut met = Vec::new();
    for (name, parameters) in [
        ("Muster, the paper's settings (plain SWIM, K = 1, 2 s, no gossip packets, no exchange)", paper),
        ("the same with our exchanges and probes of failed members", exchanged),
        ("Muster, preset `lan` as shipped", lan),
    ] {
        let mut sizes = Sizes::new();
        (0..runs).for_each(|run| sizes.add(joined(parameters, options.seed + run)));
        met.push((name, sizes.full()));
        rows.push(sizes.row(name));
    }
    for (name, shipped) in [
        ("foca 2.0, the same periods, relays, transmissions and suspicion time-outs", false),
        ("foca 2.0, its own `new_lan`", true),
    ] {
        let mut sizes = Sizes::new();
        (0..runs).for_each(|run| sizes.add(foca::joined(shipped, MEMBERS, PERIODS, LOSS, options.seed + run)));
        rows.push(sizes.row(name));
    }
    rows.push(["Go library `membership` (published)", "16.5 to 16.9", "-", "-", "14"].map(str::to_owned).to_vec());
    rows.push(["SWIM, the paper's own, with suspicion", "12", "-", "-", "-"].map(str::to_owned).to_vec());
    section.table(&["", "size seen (mean)", "17 seen in", "smallest of all members (mean)", "least ever"], &rows);
    for (name, full) in met {
        section.check(full >= 0.97, format!("17 in at least 97 % of samples, {name}: {:.2} %", 100.0 * full));
    }
    section
}

fn joined(parameters: Parameters, seed: u64) -> Sizes {
    let mut sim = Sim::new(parameters, seed, Observer::default());
    sim.network.loss = LOSS;
    let seeds = vec![Sim::<()>::address_for_number(1)];
    let mut sizes = Sizes::new();
    for period in 0..PERIODS {
        if sim.len() < MEMBERS {
            let host = sim.add_next_host();
            sim.start(host, seeds.clone());
        }
        sim.run(parameters.probe_interval);
        let seen: Vec<usize> =
            sim.hosts().filter_map(|host| host.swim.as_ref()).map(|swim| swim.live_member_count()).collect();
        sizes.note(period, &seen);
    }
    sizes
}
