//! Command-line options.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};

use crate::cell::Cell;

/// Compare Muster with etcd, and with the limits of this machine, under the same load.
#[derive(Debug, Parser)]
#[command(name = "versus")]
pub(crate) struct Options {
    /// Number of rounds; each measures every cell once on every system [quick: 1, sustained: 3]
    // Seven give a median with three values on either side.
    #[arg(long, env = "VERSUS_ROUNDS", default_value = "7")]
    #[arg(default_value_ifs([("quick", "true", "1"), ("sustained", "true", "3")]))]
    pub(crate) rounds: usize,

    /// Duration of a measurement in seconds [quick: 1, sustained: 120]
    // 3 s are 300 ticks of `/proc`, which gives even the least busy server about thirty.
    #[arg(long, env = "VERSUS_SECONDS", default_value = "3")]
    #[arg(default_value_ifs([("quick", "true", "1"), ("sustained", "true", "120")]))]
    seconds: f64,

    /// Run one short round as a smoke test; its results mean little
    #[arg(long)]
    pub(crate) quick: bool,

    /// Overwrite many keys at the leader for minutes, first without and then with reads. Changes the defaults of the
    /// other options
    #[arg(long)]
    pub(crate) sustained: bool,

    /// Numbers of keys, in ascending order. Each is loaded and measured; several give a chart [sustained: 400000]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..), default_value = "10000")]
    #[arg(default_value_ifs([("quick", "true", "10000"), ("sustained", "true", "400000")]))]
    pub(crate) sizes: Vec<u64>,

    /// Size of a value in bytes, at most 8192 [sustained: 1024]
    // The load generator ignores the flow control of HTTP/2.
    #[arg(long, default_value = "256", default_value_if("sustained", "true", "1024"))]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(..=8192))]
    pub(crate) value_size: usize,

    /// Cells to measure [sustained: write-64,mixed-64]
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Cell::SHORT, env = "VERSUS_CELLS")]
    #[arg(default_value_if("sustained", "true", "write-64,mixed-64"))]
    pub(crate) cells: Vec<Cell>,

    /// Systems to measure [sustained: muster,etcd]
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Who::Muster, Who::Grpc, Who::Etcd, Who::Floor, Who::Bare])]
    #[arg(default_value_if("sustained", "true", "muster,etcd"))]
    pub(crate) systems: Vec<Who>,

    /// Members that receive the requests (`write-1-leader` always uses the leader) [sustained: leader]
    #[arg(long, value_enum, default_value_t = Route::Spread, env = "VERSUS_ROUTE")]
    #[arg(default_value_if("sustained", "true", "leader"))]
    pub(crate) route: Route,

    /// Path of etcd 3.5 or later [default: from PATH]
    #[arg(long, env = "ETCD", value_name = "FILE")]
    pub(crate) etcd: Option<PathBuf>,

    /// Output folder for the charts and the table [default: docs/benchmarks; quick: none]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    /// Run as the bare handler (used internally)
    #[arg(long, hide = true, value_name = "ADDR")]
    pub(crate) serve_bare: Option<SocketAddr>,

    /// Run as a process of the floor, with these followers (used internally)
    #[arg(long, hide = true, value_name = "ADDR", num_args = 0..)]
    pub(crate) serve_floor: Option<Vec<SocketAddr>>,

    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// A system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Who {
    /// Three Muster nodes and their registry.
    Muster,
    /// The same nodes over gRPC.
    Grpc,
    /// The ring keyspace of the same nodes.
    Ring,
    /// Three nodes of the release before, from `MUSTER_OLD_BIN_DIR`.
    Before,
    /// Three etcd members, over gRPC.
    Etcd,
    /// Three processes that only replicate and sync records.
    Floor,
    /// An actix handler that returns a constant.
    Bare,
}

/// The members that receive the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Route {
    /// All members equally, as behind a load balancer.
    Spread,
    /// The leader only.
    Leader,
}

impl Options {
    /// Whether nodes of this release are measured.
    pub(crate) fn wants_nodes(&self) -> bool {
        self.systems.iter().any(|who| matches!(who, Who::Muster | Who::Grpc | Who::Ring))
    }

    /// Duration of a measurement.
    pub(crate) fn measured(&self) -> Duration {
        Duration::try_from_secs_f64(self.seconds).unwrap_or(Duration::from_secs(3)).max(Duration::from_millis(100))
    }

    /// Warm-up before each measurement: a third of its duration. With a sustained load, these 40 s also let the kernel
    /// write what the system before has left in its cache, so that it does not count for this one.
    pub(crate) fn warm_up(&self) -> Duration {
        self.measured() / 3
    }

    /// Output folder, if any.
    pub(crate) fn out(&self) -> Option<PathBuf> {
        let published = || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmarks"));
        self.out.clone().or_else(|| (!self.quick).then(published))
    }
}
