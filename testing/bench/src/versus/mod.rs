//! Compares Muster with etcd, or with its previous release, under the same load.
//!
//! Each system has its own cluster, and all clusters run all the time. They take turns within each round.

pub(crate) mod apiserver;
pub(crate) mod control_plane;
pub(crate) mod copies;
pub(crate) mod distance;
pub(crate) mod failover;
pub(crate) mod keys;
pub(crate) mod kubernetes;
pub(crate) mod large;
mod results;
pub(crate) mod small;
mod store;

use results::{Results, Row, Sample, Unit};
use store::{Store, Topology};

use crate::options::{Options, System};

/// Running stores, and their results so far.
struct Comparison<'a> {
    options: &'a Options,
    stores: Vec<Store>,
    results: Results,
}

impl<'a> Comparison<'a> {
    /// Starts the systems that the flags name, or else `default`. Each gets this many nodes.
    async fn start(options: &'a Options, default: &[System], nodes: usize) -> Self {
        Self::start_in(options, default, Topology { nodes, way: None }).await
    }

    async fn start_in(options: &'a Options, default: &[System], topology: Topology) -> Self {
        let systems = options.systems(default);
        let mut stores: Vec<Store> = Vec::new();
        for system in systems {
            stores.push(Store::start(*system, systems[0], topology, options).await);
        }
        let names = stores.iter().map(|store| store.name.clone()).collect();
        Self { options, stores, results: Results { names, rows: Vec::new() } }
    }

    /// Measures every store in each round, and adds a row.
    async fn measure(&mut self, title: &str, unit: Unit, rounds: u64, measure: impl AsyncFn(&Store) -> Sample) {
        if self.options.only.as_ref().is_some_and(|text| !title.contains(text)) {
            return;
        }
        let count = self.stores.len();
        let mut samples = vec![Vec::new(); count];
        for round in 0..rounds as usize {
            // The order rotates, so that no store always meets the dirty pages of all others.
            for index in (0..count).map(|turn| (round + turn) % count) {
                let store = &self.stores[index];
                let sample = measure(store).await;
                eprintln!("{title}, round {}, {}: {}", round + 1, store.name, unit.show(sample.value));
                samples[index].push(sample);
            }
        }
        self.results.rows.push(Row { title: title.to_owned(), unit, samples });
    }

    /// Adds a row with the peak memory of each store's largest node.
    fn add_memory(&mut self) {
        let peaks = self.stores.iter().map(|store| Sample::of(store.peak_mib()));
        self.results.add_once("peak resident memory of a node", Unit::Mebibytes, peaks);
    }
}
