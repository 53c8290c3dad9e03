//! The list of all benchmarks.

use crate::options::Options;
use crate::report::Section;
use crate::{aging, background, breadth, gossip, machine, versus};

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
        name: "versus/floods",
        about: "A quiet client beside four kinds of flood, compared with etcd",
        measure: |options| block_on(versus::floods::measure(options)),
    },
    Benchmark {
        name: "versus/fleet",
        about: "5,000 clients with leases and watches lose a node, compared with etcd",
        measure: |options| block_on(versus::fleet::measure(options)),
    },
    Benchmark {
        name: "versus/apiserver",
        about: "A real kube-apiserver with 100,000 objects, compared with etcd",
        measure: |options| block_on(versus::apiserver::measure(options)),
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
        name: "aging/growth",
        about: "Writes, disk bytes and reads with up to 3 million values of 1 KiB",
        measure: |options| block_on(aging::growth::measure(options)),
    },
    Benchmark {
        name: "background/soak",
        about: "Whether every resource levels off in two hours of a mixed load",
        measure: |options| block_on(background::soak::measure(options)),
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
];

impl Benchmark {
    fn group(&self) -> &str {
        self.name.split_once('/').map_or(self.name, |(group, _)| group)
    }

    /// Whether it measures `muster-node`, and not code that is linked into this program.
    pub(crate) fn starts_nodes(&self) -> bool {
        self.group() != "gossip"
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
        assert_eq!(select(&["aging/churn".into()]).unwrap().len(), 1);
        assert!(select(&["aging".into()]).unwrap().len() > 1);
        assert!(select(&["aging".into(), "agin".into()]).is_err());
    }
}
