//! The list of all benchmarks.

use crate::options::Options;
use crate::report::Section;
use crate::versus::floods::Role;
use crate::{aging, background, breadth, gossip, history, machine, ring, versus};

pub(crate) struct Benchmark {
    /// `GROUP/NAME`, or `GROUP` if it is the only one. The group is a directory of this package.
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) measure: fn(&Options) -> Section,
}

pub(crate) const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "breadth",
        about: "The CPU time of every feature through its interfaces, compared with etcd",
        measure: breadth::measure,
    },
    Benchmark {
        name: "versus/requests",
        about: "Small writes and reads, compared with etcd",
        measure: |options| block_on(versus::small::measure(options)),
    },
    Benchmark {
        name: "versus/kubernetes",
        about: "Updates and watches over one gRPC connection, compared with etcd",
        measure: |options| block_on(versus::kubernetes::measure(options)),
    },
    Benchmark {
        name: "versus/large",
        about: "Values of 10 KB, with counts and listings, compared with etcd",
        measure: |options| block_on(versus::large::measure(options)),
    },
    Benchmark {
        name: "versus/keys",
        about: "Counts and a range delete with a million keys, compared with etcd",
        measure: |options| block_on(versus::keys::measure(options)),
    },
    Benchmark {
        name: "versus/copies",
        about: "A backup, a restore and a new node with 1 GB, compared with etcd",
        measure: |options| block_on(versus::copies::measure(options, "large", 100_000, 10_000)),
    },
    Benchmark {
        name: "versus/small-copies",
        about: "The same with 500,000 small values",
        measure: |options| block_on(versus::copies::measure(options, "small", 500_000, 100)),
    },
    Benchmark {
        name: "versus/failover",
        about: "The time until the next write after the leader fails, compared with etcd",
        measure: |options| block_on(versus::failover::measure(options)),
    },
    Benchmark {
        name: "versus/distance",
        about: "Writes with a round trip of 30 ms between the nodes, compared with etcd",
        measure: |options| block_on(versus::distance::measure(options)),
    },
    Benchmark {
        name: "versus/control-plane",
        about: "The load of 5,000 Kubernetes nodes, compared with etcd",
        measure: |options| block_on(versus::control_plane::measure(options)),
    },
    Benchmark {
        name: "versus/floods",
        about: "A quiet client beside four kinds of flood, compared with etcd",
        measure: |options| block_on(versus::floods::measure(options, Role::Leader)),
    },
    Benchmark {
        name: "versus/relayed",
        about: "The same with floods of writes that a follower relays",
        measure: |options| block_on(versus::floods::measure(options, Role::Follower)),
    },
    Benchmark {
        name: "versus/shares",
        about: "The same busy writers at each of three nodes, compared with etcd",
        measure: |options| block_on(versus::floods::measure_shares(options)),
    },
    Benchmark {
        name: "versus/resume",
        about: "400 watches resume 20,000 changes behind, compared with etcd",
        measure: |options| block_on(versus::resume::measure(options)),
    },
    Benchmark {
        name: "versus/fleet",
        about: "10,000 clients with leases and watches lose a node, compared with etcd",
        measure: |options| block_on(versus::fleet::measure(options)),
    },
    Benchmark {
        name: "versus/apiserver",
        about: "A real kube-apiserver with 100,000 objects, compared with etcd",
        measure: |options| block_on(versus::apiserver::measure(options)),
    },
    Benchmark {
        name: "versus/counter",
        about: "Increments of one key, compared with puts",
        measure: |options| block_on(versus::writes::measure_increments(options)),
    },
    Benchmark {
        name: "versus/kept",
        about: "The CPU time of a put whose versions are kept, compared with a plain put",
        measure: |options| block_on(versus::writes::measure_kept_versions(options)),
    },
    Benchmark {
        name: "versus/fsync",
        about: "Writes with an fsync of 3 ms, compared with etcd (needs strace)",
        measure: |options| block_on(versus::writes::measure_slow_fsync(options)),
    },
    Benchmark {
        name: "versus/zookeeper",
        about: "Small writes and local reads, compared with ZooKeeper (needs Java)",
        measure: |options| block_on(versus::small::measure_beside_zookeeper(options)),
    },
    Benchmark {
        name: "aging/churn",
        about: "Listing and locking an empty prefix that has seen 100,000 keys",
        measure: |options| block_on(aging::churn::measure(options)),
    },
    Benchmark {
        name: "aging/deletes",
        about: "Large revokes, expiries and deletes, and how long they delay a renewal",
        measure: |options| block_on(aging::deletes::measure(options)),
    },
    Benchmark {
        name: "aging/growth",
        about: "Writes, disk bytes and reads with up to 3 million values of 1 KiB",
        measure: |options| block_on(aging::growth::measure_large(options)),
    },
    Benchmark {
        name: "aging/overwrites",
        about: "The same, followed by overwrites with garbage collection",
        measure: |options| block_on(aging::growth::measure_overwrites(options)),
    },
    Benchmark {
        name: "aging/small",
        about: "The same with 100,000 keys",
        measure: |options| block_on(aging::growth::measure_small(options)),
    },
    Benchmark {
        name: "history/absence",
        about: "Under the load of 5,000 Kubernetes nodes, a node returns and another joins",
        measure: |options| block_on(history::absence::measure(options)),
    },
    Benchmark {
        name: "history/watches",
        about: "The rate of writes with 1,010 watches",
        measure: |options| block_on(history::watches::cost(options)),
    },
    Benchmark {
        name: "history/delay",
        about: "The time from an acknowledgement to its event",
        measure: |options| block_on(history::watches::delay(options)),
    },
    Benchmark {
        name: "history/idle",
        about: "The memory of 10,000 idle watches",
        measure: |options| block_on(history::watches::idle(options)),
    },
    Benchmark {
        name: "history/stalled",
        about: "A client does not read its watch for a minute",
        measure: |options| block_on(history::watches::stalled(options)),
    },
    Benchmark {
        name: "history/leases",
        about: "100,000 leases end in the same second",
        measure: |options| block_on(history::removal::leases(options)),
    },
    Benchmark {
        name: "history/ttls",
        about: "The time until a dead client's lock is free, during a flood of keys with a TTL",
        measure: |options| block_on(history::ttls::measure(options)),
    },
    Benchmark {
        name: "history/compact",
        about: "A million revisions are compacted",
        measure: |options| block_on(history::removal::compact(options)),
    },
    Benchmark {
        name: "history/tail",
        about: "The slowest writes while the engine merges and a node joins",
        measure: |options| block_on(history::tail::measure(options)),
    },
    Benchmark {
        name: "background/scrub",
        about: "The latency of writes during a scrub",
        measure: |options| block_on(background::scrub::measure(options)),
    },
    Benchmark {
        name: "background/archive",
        about: "The rate of writes with a healthy and a hanging bucket (needs MinIO)",
        measure: |options| block_on(background::archive::measure_throughput(options)),
    },
    Benchmark {
        name: "background/restore",
        about: "A cluster with 1 GB restores itself (needs MinIO)",
        measure: |options| block_on(background::archive::measure_restore(options)),
    },
    Benchmark {
        name: "background/soak",
        about: "Whether every resource levels off in two hours of a mixed load",
        measure: |options| block_on(background::soak::measure(options)),
    },
    Benchmark {
        name: "ring/grow",
        about: "22 nodes join 10 at once",
        measure: |options| block_on(ring::grow::measure(options)),
    },
    Benchmark {
        name: "ring/join",
        about: "A fourth node joins three that have a million keys",
        measure: |options| block_on(ring::join::measure(options)),
    },
    Benchmark {
        name: "ring/return",
        about: "A node returns after it has missed writes",
        measure: |options| block_on(ring::outage::measure_return(options)),
    },
    Benchmark {
        name: "ring/kill",
        about: "One of three nodes is killed under load",
        measure: |options| block_on(ring::outage::measure_kill(options)),
    },
    Benchmark {
        name: "ring/freeze",
        about: "The slowest write after an owner freezes, compared with a frozen leader",
        measure: |options| block_on(ring::freeze::measure(options)),
    },
    Benchmark {
        name: "gossip/swim",
        about: "Message load and detection time, as in the SWIM paper (simulated)",
        measure: gossip::swim::measure,
    },
    Benchmark {
        name: "gossip/joins",
        about: "Members join while packets are lost (simulated)",
        measure: gossip::joins::measure,
    },
    Benchmark {
        name: "gossip/spread",
        about: "The time until all members know of a crash or a join (simulated)",
        measure: gossip::spread::measure,
    },
    Benchmark {
        name: "gossip/convergence",
        about: "The time until all members have a broadcast (simulated)",
        measure: gossip::convergence::measure,
    },
    Benchmark {
        name: "gossip/lifeguard",
        about: "False positives with slow members, as in the Lifeguard paper (simulated)",
        measure: gossip::lifeguard::measure,
    },
    Benchmark {
        name: "gossip/exhaustion",
        about: "False positives with overloaded processors (simulated)",
        measure: gossip::exhaustion::measure,
    },
    Benchmark {
        name: "gossip/deaths",
        about: "Real processes are killed (needs root)",
        measure: gossip::processes::deaths,
    },
    Benchmark {
        name: "gossip/accuracy",
        about: "Real processes lose packets or processor time (needs root)",
        measure: gossip::processes::accuracy,
    },
    Benchmark {
        name: "gossip/member",
        about: "The processor time of a member that knows 16,384 others",
        measure: gossip::scale::member::measure,
    },
    Benchmark {
        name: "gossip/process",
        about: "The memory and processor time of a process among 1,000 members",
        measure: |options| block_on(gossip::scale::process::measure(options)),
    },
    #[cfg(feature = "storage")]
    Benchmark {
        name: "storage/log",
        about: "Appends to the log, compared with a bare file",
        measure: crate::storage::log::measure,
    },
    #[cfg(feature = "storage")]
    Benchmark {
        name: "storage/state",
        about: "Writes, reads and snapshots of the state, and its memory",
        measure: crate::storage::state::measure,
    },
];

impl Benchmark {
    fn group(&self) -> &str {
        self.name.split_once('/').map_or(self.name, |(group, _)| group)
    }

    /// Whether it measures `muster-node`, and not code that is linked into this program.
    pub(crate) fn starts_nodes(&self) -> bool {
        !matches!(self.group(), "gossip" | "storage")
    }
}

/// The benchmarks with these names, or in these groups.
pub(crate) fn select(names: &[String]) -> Result<Vec<&'static Benchmark>, String> {
    let mut selected = Vec::new();
    for name in names {
        let before = selected.len();
        selected.extend(BENCHMARKS.iter().filter(|benchmark| benchmark.name == name || benchmark.group() == name));
        if selected.len() == before {
            return Err(format!("unknown benchmark {name:?}: `muster-bench list` shows the names"));
        }
    }
    Ok(selected)
}

/// Gives the load generator one thread for every two cores, because it shares them with the servers.
fn block_on(benchmark: impl Future<Output = Section>) -> Section {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(machine::cores().div_ceil(2)).enable_all();
    runtime.build().expect("threads can be started").block_on(benchmark)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_a_benchmark_or_a_group() {
        assert_eq!(select(&["ring/join".into()]).unwrap().len(), 1);
        assert!(select(&["ring".into()]).unwrap().len() > 1);
        assert!(select(&["ring".into(), "rin".into()]).is_err());
    }
}
