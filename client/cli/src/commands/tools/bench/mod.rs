//! `muster bench`: throughput and latency under load.

mod report;
mod worker;

use std::io::IsTerminal;
use std::num::{NonZeroU32, NonZeroUsize};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use muster_client::api::quantity::{Size, Span};
use muster_client::api::session::Session;
use muster_client::{Client, Credentials};
use muster_common::flags::parse_positive_count;
use muster_load::Load;
use report::Report;
use uuid::Uuid;
use worker::BenchPlan;

use crate::child::TerminationSignals;
use crate::failure::{Failure, Status};
use crate::output::Format;
use crate::survey::query_all_nodes;

/// 16 MiB: the largest value that a node can be set to accept.
const MAX_VALUE_SIZE: u64 = 16 << 20;
/// The number of connections that write the keys before a read benchmark.
const PRELOAD_CONNECTIONS: usize = 32;
const BUILD_ADVICE: &str = "for meaningful results, use `cargo build --release`";

/// Measure the cluster's throughput and latency
///
/// Each connection sends one request after another. Writes and linearizable reads go to the leader, and local reads go
/// to all nodes. The `write` row of the results measures deduplicated writes, as the client library sends them. The
/// `plain write` row measures plain HTTP writes, which have no session or idempotency key. Each row is measured for
/// --duration. The benchmark's keys start with `muster-bench/` and a random name, and are deleted afterwards.
///
/// Exits with 5 if no request succeeded.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster bench
  muster bench --mix read --consistency local --connections 32
  muster bench --duration 1m -o json

Run it on a separate machine: on a node's machine, it takes processor time from the node.
A latency is the time from sending a request to having read its whole response.")]
pub(crate) struct Bench {
    /// Number of concurrent requests. The default is enough to keep a small cluster busy
    #[arg(long, env = "MUSTER_CONNECTIONS", value_name = "N", default_value = "64",
          value_parser = parse_positive_count::<NonZeroU32>)]
    connections: NonZeroU32,

    /// Size of each value. The default is typical of a user session or a configuration setting
    #[arg(long, env = "MUSTER_VALUE_SIZE", value_name = "SIZE", default_value = "256")]
    value_size: Size,

    /// Number of different keys. With the default, all keys fit into the nodes' caches
    #[arg(long, env = "MUSTER_KEYS", value_name = "N", default_value = "10000",
          value_parser = parse_positive_count::<NonZeroUsize>)]
    keys: NonZeroUsize,

    /// Kind of load. `mixed` is four reads for each write
    #[arg(long, env = "MUSTER_MIX", value_enum, default_value_t)]
    mix: Mix,

    /// How fresh reads must be
    #[arg(long, env = "MUSTER_CONSISTENCY", value_enum, default_value_t)]
    consistency: Consistency,

    /// How long to run each measurement
    #[arg(long, env = "MUSTER_DURATION", value_name = "DURATION", default_value = "10s")]
    duration: Span,

    /// Send writes and linearizable reads to all nodes, which forward them to the leader
    #[arg(long, env = "MUSTER_SPREAD")]
    spread: bool,
}

/// Kind of load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mix {
    #[default]
    Write,
    Read,
    Mixed,
}

/// How fresh reads must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// From the node's own copy
    Local,
    /// Confirmed by a quorum
    #[default]
    Linearizable,
}

impl Bench {
    pub(crate) async fn run(self, client: &Client, credentials: &Credentials, format: Format) -> Result<(), Failure> {
        if self.value_size.0 > MAX_VALUE_SIZE {
            return Err(Failure::new(
                Status::Usage,
                format!("invalid --value-size {}: the maximum is 16MiB", self.value_size),
            ));
        }
        if self.duration.0.is_zero() {
            return Err(Failure::new(Status::Usage, "invalid --duration 0s: the minimum is 1ms"));
        }
        let plan = self.build_plan(client, credentials).await?;
        let prefix = plan.prefix();
        let mut signals = TerminationSignals::install_handlers()?;
        let run = async {
            self.measure(plan, format).await?;
            Ok(client.delete_prefix(prefix.as_str()).await.map(drop)?)
        };
        let ended: Result<(), Failure> = tokio::select! {
            ended = run => ended,
            signal = signals.recv() => Err(Failure::from_signal(signal, "the benchmark was interrupted")),
        };
        // No later run deletes these keys.
        ended.inspect_err(|_| log::warn!("to delete the keys of this run, use `muster del --prefix {prefix}`"))
    }

    async fn measure(&self, mut plan: BenchPlan, format: Format) -> Result<(), Failure> {
        if self.mix != Mix::Write {
            preload_keys(&plan, format).await?;
        }
        let mut report = Report::default();
        plan.session = Some(Session::new(Uuid::new_v4().as_u128()));
        self.run_load_and_record(&plan, &mut report, format).await;
        if self.mix == Mix::Write {
            plan.session = None;
            self.run_load_and_record(&plan, &mut report, format).await;
        }
        report.print(format)?;
        if report.has_no_successful_requests() {
            return Err(Failure::new(
                Status::Unavailable,
                "no request succeeded; run `muster doctor` to find the cause",
            ));
        }
        Ok(())
    }

    async fn run_load_and_record(&self, plan: &BenchPlan, report: &mut Report, format: Format) {
        let load = Load::start(plan.build_workers(self.connections.get() as usize), plan.keys);
        show_progress_for_duration(&load, self.duration.0, format).await;
        report.record_run(plan.session.is_some(), load.stop().await);
    }

    /// Builds the benchmark plan from the flags and the nodes that this machine can reach.
    async fn build_plan(&self, client: &Client, credentials: &Credentials) -> Result<BenchPlan, Failure> {
        client.admin().members().await?;
        let views = query_all_nodes(client, []).await;
        let scheme = credentials.scheme(client.endpoints().first().map(String::as_str));
        let login = credentials.login.as_ref().map(|login| format!("Authorization: {}\r\n", login.authorization()));
        let reached =
            views.iter().filter_map(|view| Some((format!("{scheme}://{}", view.address), view.status.as_ref().ok()?)));
        let reached: Vec<_> = reached.filter(|(_, status)| status.cluster_id.is_some()).collect();
        if reached.is_empty() {
            return Err(Failure::new(
                Status::Unavailable,
                "failed to reach any node that has joined a cluster; see `muster doctor`",
            ));
        }
        if reached.iter().any(|(_, status)| status.debug_build) {
            log::warn!("the nodes run an unoptimized build, which is about five times slower; {BUILD_ADVICE}");
        } else if cfg!(debug_assertions) {
            log::warn!("this is an unoptimized build of muster, which may not keep the nodes busy; {BUILD_ADVICE}");
        }
        let leader = reached.iter().find(|(_, status)| status.leader == Some(status.id) && !self.spread);
        Ok(BenchPlan {
            leader: leader.map(|(address, _)| address.clone()),
            nodes: reached.iter().map(|(address, _)| address.clone()).collect(),
            credentials: credentials.clone(),
            headers: format!("Host: localhost\r\n{}", login.unwrap_or_default()),
            run: rand::random(),
            keys: self.keys.get() as u64,
            value: vec![b'x'; usize::try_from(self.value_size.0).unwrap_or(usize::MAX)],
            mix: self.mix,
            consistency: self.consistency,
            session: None,
        })
    }
}

/// Writes every key once, so that reads find values.
async fn preload_keys(plan: &BenchPlan, format: Format) -> Result<(), Failure> {
    let bar = new_progress_bar(plan.keys, "writing the keys  {wide_bar} {pos}/{len}", format);
    let writers = BenchPlan { mix: Mix::Write, ..plan.clone() }.build_workers(PRELOAD_CONNECTIONS);
    let result = muster_load::send_each_key_once(writers, plan.keys, |done| bar.set_position(done)).await;
    bar.finish_and_clear();
    result
        .map(drop)
        .map_err(|why| Failure::new(Status::Unavailable, format!("failed to write the benchmark keys: {why}")))
}

async fn show_progress_for_duration(load: &Load, duration: Duration, format: Format) {
    let started = Instant::now();
    let bar = new_progress_bar(duration.as_millis() as u64, "measuring  {wide_bar} {msg}", format);
    let mut before = (0, started);
    while started.elapsed() < duration {
        tokio::time::sleep((duration.saturating_sub(started.elapsed())).min(Duration::from_millis(500))).await;
        let (done, failed) = load.request_counts();
        let now = Instant::now();
        let rate = (done - before.0) as f64 / now.duration_since(before.1).as_secs_f64().max(1e-9);
        before = (done, now);
        bar.set_position(started.elapsed().as_millis() as u64);
        bar.set_message(format!("{rate:.0}/s, {failed} failed"));
    }
    bar.finish_and_clear();
}

fn new_progress_bar(length: u64, template: &str, format: Format) -> ProgressBar {
    if format != Format::Table || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(length);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("=> "));
    }
    bar
}
