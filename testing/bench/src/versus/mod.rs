//! Compares Muster with etcd, or with its previous release, under the same load.
//!
//! Each system has its own cluster, and the clusters take turns within each round.

pub(crate) mod apiserver;
pub(crate) mod copies;
pub(crate) mod distance;
pub(crate) mod failover;
pub(crate) mod fleet;
pub(crate) mod floods;
pub(crate) mod keys;
pub(crate) mod kubernetes;
pub(crate) mod large;
mod results;
mod slow_fsync;
pub(crate) mod small;
mod stopwatch;
mod store;
pub(crate) mod writes;
mod zookeeper;

pub(crate) use copies::free_addresses;
use results::Row;
pub(crate) use results::{Results, Sample, Unit};
pub(crate) use stopwatch::Stopwatch;
use store::Topology;
pub(crate) use store::{ETCD_QUOTA, Store};

use crate::options::{Options, System};

/// The title and the unit of a row, with the sample of one store in one round.
pub(crate) type Figure = (String, Unit, Sample);

/// Starts a new store for each system and round, one at a time. `measure` must always return the same rows.
pub(crate) async fn compare_new_stores(
    options: &Options,
    nodes: usize,
    rounds: u64,
    measure: impl AsyncFn(&Store) -> Vec<Figure>,
) -> Results {
    compare_owned_stores(options, nodes, rounds, async |store| measure(&store).await).await
}

/// Like [`compare_new_stores`], for a measurement that restarts servers.
async fn compare_owned_stores(
    options: &Options,
    nodes: usize,
    rounds: u64,
    measure: impl AsyncFn(Store) -> Vec<Figure>,
) -> Results {
    let systems = options.systems(&[System::Grpc, System::Etcd]);
    let mut results = Results { names: vec![String::new(); systems.len()], rows: Vec::new() };
    for round in 1..=rounds {
        for (column, system) in systems.iter().enumerate() {
            let store = Store::start(*system, System::Grpc, Topology::new(nodes), options).await;
            results.names[column].clone_from(&store.name);
            for (index, (title, unit, sample)) in measure(store).await.into_iter().enumerate() {
                eprintln!("{title}, round {round}, {}: {}", results.names[column], unit.show(sample.value));
                if index == results.rows.len() {
                    results.rows.push(Row::new(&title, unit, systems.len()));
                }
                results.rows[index].samples[column].push(sample);
            }
        }
    }
    results
}

/// Running stores, and their results so far.
struct Comparison<'a> {
    options: &'a Options,
    stores: Vec<Store>,
    results: Results,
}

impl<'a> Comparison<'a> {
    /// Starts the systems that the flags name, or else `default`. Each gets this many nodes.
    async fn start(options: &'a Options, default: &[System], nodes: usize) -> Self {
        Self::start_in(options, default, Topology::new(nodes)).await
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
        if !self.options.selects(title) {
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
