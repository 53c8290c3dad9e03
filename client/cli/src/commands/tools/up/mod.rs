//! `muster up`: starts a registry and some nodes on this machine as child processes.

mod layout;
mod process;
mod ready;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use layout::ClusterSpec;
pub(crate) use layout::find_program;
use muster_common::settings::{Kind, Role, Sources};
use process::{Child, ExitedProcess};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// The default number of nodes: the smallest cluster that tolerates a failure.
const DEFAULT_NODES: u8 = 3;
/// The maximum number of nodes. More would be of no use on one machine.
const MAX_NODES: u8 = 15;
/// How long a node gets to shut down. It first finishes the requests in flight and fsyncs its data.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Start a cluster on this machine to try it out
///
/// Starts a registry and some nodes, and stops them on Ctrl-C. Data and logs stay in DIR, and the next `up` reuses
/// them. All ports listen on 127.0.0.1 only. `muster-registry` and `muster-node` must be in the same directory as
/// `muster`, or on the PATH.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster up
  muster up --nodes 5 --dir /tmp/five
  muster up --base-port 0 --registry-port 0     with any free ports

Node n1 has the client port 8050 and the peer port 8051, n2 has 8052 and 8053, and so on.
A node that dies is reported but not restarted. Kill one, and watch how the others react.")]
pub(crate) struct Up {
    /// Number of nodes [default: as many as DIR holds, or 3]
    #[arg(
        long,
        value_name = "N",
        env = "MUSTER_NODES",
        value_parser = clap::value_parser!(u8).range(1..=MAX_NODES as i64)
    )]
    nodes: Option<u8>,

    /// The directory for data and logs
    #[arg(long, value_name = "DIR", env = "MUSTER_DIR", default_value = "muster-up")]
    dir: PathBuf,

    /// Client port of the first node; the other ports follow. 0 chooses free ports at each start
    #[arg(long, value_name = "PORT", env = "MUSTER_BASE_PORT", default_value_t = 8050)]
    base_port: u16,

    /// Port of the registry. 0 chooses a free one
    #[arg(long, value_name = "PORT", env = "MUSTER_REGISTRY_PORT", default_value_t = 8080)]
    registry_port: u16,

    /// Create a secret in DIR, so that clients need TLS and credentials. Later runs with the same DIR keep using the
    /// secret
    #[arg(long, env = "MUSTER_SECURE")]
    secure: bool,
}

impl Up {
    pub(crate) async fn run(self, sources: &Sources, format: Format) -> Result<(), Failure> {
        if sources.flags.contains_key("context") {
            return Err(Failure::new(
                Status::Usage,
                "`muster up` starts a cluster of its own, so it takes no --context",
            ));
        }
        let cluster = sources.first_for_client("cluster");
        let held = layout::existing_node_count(&self.dir);
        // The nodes get the name as a flag, so they cannot tell that no shell has expanded it.
        if let Some(name) = &cluster {
            let checked = name.check(Kind::ClusterName, if held == 0 { Role::NewNode } else { Role::Member });
            if let Some(warning) = checked.map_err(|why| Failure::new(Status::Usage, why))? {
                log::warn!("{warning}");
            }
        }
        let cluster =
            &*cluster.as_ref().map_or(crate::connect::DEFAULT_CLUSTER.into(), |name| name.value.to_string_lossy());
        let nodes = self.nodes.unwrap_or(if held == 0 { DEFAULT_NODES } else { held });
        if nodes < held {
            let dir = self.dir.display();
            let what = format!("{dir} has data of {held} nodes; starting only {nodes} of them may not give a quorum");
            return Err(Failure::new(
                Status::Usage,
                format!("{what}\nStart all with --nodes {held}, or use another --dir."),
            ));
        }
        let mut layout = ClusterSpec::prepare(&self.dir, nodes, self.base_port, self.registry_port, cluster).await?;
        layout.configure_secret(self.secure)?;
        // Listen for signals before the first process starts, so that none is missed.
        let mut stop = StopSignals::new()?;
        let mut children = Vec::new();
        let started = start_cluster(&layout, &mut children, &mut stop, format).await;
        let result = match started {
            Ok(true) => report_child_exits(&mut children, &mut stop).await,
            Ok(false) => Ok(()),
            Err(failure) => Err(failure),
        };
        if result.is_ok() {
            print_status(&format!("stopping; the data stays in {}", layout.dir.display()));
        }
        stop_all_processes(children, &mut stop).await;
        result
    }
}

/// Listens for Ctrl-C and SIGTERM.
struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Starts all processes and waits until they are ready. Returns false if a signal came first.
async fn start_cluster<'a>(
    layout: &'a ClusterSpec,
    children: &mut Vec<Child<'a>>,
    stop: &mut StopSignals,
    format: Format,
) -> Result<bool, Failure> {
    for spec in layout.all_processes() {
        children.push(Child::start(spec)?);
    }
    let show = format == Format::Table && io::stderr().is_terminal();
    let (ready, left) = tokio::select! {
        ready = ready::wait_until_ready(layout, children, show) => ready?,
        () = stop.wait() => return Ok(false),
    };
    for name in &left {
        let data = layout.dir.join(name);
        print_status(&format!(
            "{name} has left the cluster and was stopped. To start it as a new node, delete {}",
            data.display()
        ));
    }
    // Dropping a `Child` kills its process. That is safe for nodes that have left the cluster, because the cluster no
    // longer uses their data.
    children.retain(|child| !left.contains(&child.spec.name));
    print_cluster_info(layout, children, ready, format)?;
    Ok(true)
}

/// Prints the addresses, and what to try next.
fn print_cluster_info(
    layout: &ClusterSpec,
    children: &[Child<'_>],
    took: Duration,
    format: Format,
) -> Result<(), Failure> {
    match format {
        Format::Json => {
            let shown: Vec<_> = children.iter().map(ProcessJson::from_child).collect();
            output::print_json(&serde_json::json!({ "processes": shown, "ready_ms": took.as_millis() as u64 }))?;
        }
        Format::Plain => children.iter().try_for_each(|child| output::print_tab_separated(process_row(child)))?,
        Format::Table => {
            let rows: Vec<_> = children.iter().map(|child| process_row(child).map(output::Cell::from)).collect();
            output::print_table(["NAME", "ADDRESS", "PEER PORT", "PROCESS", "LOG"], &rows, true)?;
            output::print_line(&format!(
                "\nReady after {:.1} s. {}",
                took.as_secs_f64(),
                next_steps_hint(layout, children)
            ))?;
        }
    }
    Ok(())
}

/// A process in the JSON output.
#[derive(Serialize)]
struct ProcessJson<'a> {
    name: &'a str,
    http: String,
    peer_port: Option<u16>,
    pid: u32,
    log: &'a Path,
}

impl<'a> ProcessJson<'a> {
    fn from_child(child: &Child<'a>) -> Self {
        let spec = child.spec;
        Self { name: &spec.name, http: spec.url(), peer_port: spec.peer, pid: child.pid, log: &spec.log }
    }
}

fn process_row(child: &Child<'_>) -> [String; 5] {
    let spec = child.spec;
    let peer = spec.peer.map_or("-".to_owned(), |port| port.to_string());
    [spec.name.clone(), spec.url(), peer, child.pid.to_string(), spec.log.display().to_string()]
}

fn next_steps_hint(layout: &ClusterSpec, children: &[Child<'_>]) -> String {
    // Use the second node in the example. Index 0 is the registry.
    let other = children.get(2).or(children.last()).map_or_else(String::new, |child| child.spec.url());
    let name = layout.cluster.as_str();
    let cluster =
        if name == "muster" { String::new() } else { format!(" MUSTER_CLUSTER={}", output::shell_quote(name)) };
    let (secret, read, dashboard) = match &layout.secret {
        Some(file) => (
            format!(" MUSTER_SECRET={}", output::shell_quote_path(file)),
            "muster get greeting".to_owned(),
            "`muster dashboard` opens the dashboard.".to_owned(),
        ),
        None => (String::new(), format!("curl {other}/kv/greeting"), format!("The dashboard is at {other}/")),
    };
    // With both the registry and the nodes, the commands still work after any process is killed.
    let endpoints = Vec::from_iter(children.iter().skip(1).take(3).map(|child| child.spec.url())).join(",");
    format!(
        "In another terminal, try:\n\n  export MUSTER_REGISTRY_ADDRESS={}{cluster}{secret}\n  \
         export MUSTER_ENDPOINT={endpoints}\n  \
         muster put greeting hello\n  {read}\n  muster status\n  muster status leader\n\n\
         and kill the leader to see what happens. {dashboard}\n\
         Ctrl-C stops the cluster; the data stays in {}.",
        layout.registry.url(),
        layout.dir.display()
    )
}

/// Reports each child process that exits, until a signal arrives or all have exited.
async fn report_child_exits(children: &mut [Child<'_>], stop: &mut StopSignals) -> Result<(), Failure> {
    loop {
        let ended = tokio::select! {
            ended = process::wait_for_any_exit(children) => ended,
            () = stop.wait() => return Ok(()),
        };
        match ended {
            Some(ExitedProcess { spec, how }) => print_status(&format!(
                "{} has exited ({how}); the other processes keep running. Its log is {}\n  To start it again: {}",
                spec.name,
                spec.log.display(),
                spec.command_line()
            )),
            None => return Err(Failure::new(Status::Failed, "all processes have exited; see their logs")),
        }
    }
}

/// Stops all nodes, and then the registry.
async fn stop_all_processes(mut children: Vec<Child<'_>>, stop: &mut StopSignals) {
    let nodes = children.split_off(1.min(children.len()));
    for group in [nodes, children] {
        group.iter().for_each(Child::terminate);
        let deadline = async {
            tokio::select! {
                () = tokio::time::sleep(SHUTDOWN_TIMEOUT) => {}
                () = stop.wait() => {}
            }
        };
        process::wait_for_all_or_kill(group, deadline).await;
    }
}

/// Prints a message to standard error. Standard output has only the addresses, for scripts.
pub(super) fn print_status(text: &str) {
    // If standard error is closed, there is no other place for the message.
    output::print_to_stderr(&format!("muster: {text}"));
}
