//! The flags. Each benchmark has its own defaults, and ignores the flags that do not apply to it.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use muster_api::quantity::Span;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Use small sizes and one short round, to see whether everything works
    #[arg(long)]
    pub(crate) quick: bool,

    /// How often to repeat each measurement
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    rounds: Option<u64>,

    /// The length of each measurement, such as 500ms or 2m
    #[arg(long)]
    duration: Option<Span>,

    /// The number of keys
    #[arg(long, value_parser = value_parser!(u64).range(64..=10_000_000))]
    keys: Option<u64>,

    /// The number of clients in `versus/fleet`
    #[arg(long, value_parser = value_parser!(u32).range(4..=60_000))]
    clients: Option<u32>,

    /// The size of a value in bytes, at most 16384
    // The gRPC client in `requests` has no flow control.
    #[arg(long, value_parser = value_parser!(u16).range(..=16_384))]
    value_size: Option<u16>,

    /// Another directory for the results
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    /// The systems to compare. Ratios refer to the last one
    #[arg(long, value_enum, value_delimiter = ',', help_heading = "versus")]
    systems: Vec<System>,

    /// Measure only the loads whose title contains this text. May be repeated
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,

    /// The program etcd [default: the one that `testing/e2e/programs/install etcd` installs]
    #[arg(long, env = "ETCD", value_name = "FILE", help_heading = "versus")]
    pub(crate) etcd: Option<PathBuf>,

    /// The class path of ZooKeeper's server, for `java`
    #[arg(long, env = "ZOOKEEPER", default_value = "/usr/share/java/zookeeper.jar", help_heading = "versus")]
    pub(crate) zookeeper: String,

    /// A Python that has the packages muster-client and aetcd
    #[arg(long, env = "PYTHON", value_name = "FILE", default_value = "python3", help_heading = "breadth")]
    pub(crate) python: PathBuf,

    /// The program kube-apiserver
    #[arg(
        long,
        env = "KUBE_APISERVER",
        value_name = "FILE",
        default_value = "kube-apiserver",
        help_heading = "versus"
    )]
    pub(crate) kube_apiserver: PathBuf,

    /// The largest simulated cluster. 16384 members need 16 GiB of memory
    #[arg(long, default_value = "2048", default_value_if("quick", "true", "16"), help_heading = "gossip")]
    max_members: usize,

    /// The seed of the sizes and keys in `breadth`, or of the first simulated run. The other runs use the next numbers
    #[arg(long, default_value = "1")]
    pub(crate) seed: u64,
}

/// A store and the API through which it is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum System {
    /// Muster's `/kv` over HTTP
    Http,
    /// Muster through etcd's API
    Grpc,
    /// Muster's ring keyspace, `/d`
    Ring,
    /// Muster from `MUSTER_OLD_BIN_DIR`, through the API of the first system
    Old,
    /// etcd over gRPC
    Etcd,
    /// ZooKeeper over its own protocol
    Zookeeper,
}

impl Options {
    /// The systems that the flags name, or else all that a benchmark supports.
    pub(crate) fn systems<'a>(&'a self, supported: &'a [System]) -> &'a [System] {
        for system in &self.systems {
            assert!(*system == System::Old || supported.contains(system), "this benchmark cannot measure {system:?}");
        }
        if self.systems.is_empty() { supported } else { &self.systems }
    }

    /// Returns whether `--only` allows the load with this title.
    pub(crate) fn selects(&self, title: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|text| title.contains(text))
    }

    pub(crate) fn rounds(&self, default: u64) -> u64 {
        self.rounds.unwrap_or(if self.quick { 1 } else { default })
    }

    pub(crate) fn duration(&self, default_seconds: u64) -> Duration {
        let default = Duration::from_secs(default_seconds);
        self.duration.map_or(if self.quick { default / 10 } else { default }, |span| span.0)
    }

    pub(crate) fn keys(&self, default: u64) -> u64 {
        self.keys.unwrap_or(if self.quick { default / 50 } else { default })
    }

    pub(crate) fn clients(&self, default: u32) -> u32 {
        self.clients.unwrap_or(if self.quick { default / 50 } else { default })
    }

    pub(crate) fn value_size(&self, default: usize) -> usize {
        self.value_size.map_or(default, usize::from)
    }

    /// The sizes of simulated clusters, up to the maximum.
    pub(crate) fn sizes(&self, all: &[usize]) -> impl Iterator<Item = usize> {
        all.iter().copied().filter(|size| *size <= self.max_members)
    }
}
