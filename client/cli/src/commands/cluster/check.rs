//! `muster cluster check`

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use muster_client::Client;
use muster_client::api::integrity::{CheckReport, DataRepair, NodeCheck};
use muster_doctor::words::format_count;

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::offline;
use crate::output::{self, Format};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node that restarts or rebuilds itself misses the rest of a round, so the check repeats up to this many rounds.
const MAX_ROUNDS: usize = 3;

/// Check all data for corruption now, and repair it
///
/// Every node reads all its data from its disk, compares it with the other replicas, and repairs what it can. The nodes
/// also do this by themselves once a day. The exit status is 1 if anything is still wrong or could not be checked. If you
/// interrupt the command, the nodes continue.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster check
  muster cluster check --data-dir /var/lib/muster")]
pub(crate) struct Check {
    /// Check the data directory of a stopped node instead, without changing it
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl Check {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        if let Some(dir) = &self.data_dir {
            if format == Format::Json {
                return Err(Failure::new(Status::Usage, "--data-dir has no JSON output; use the exit status"));
            }
            return offline::exec(offline::node_command(connect)?.arg("--data-dir").arg(dir).arg("check"));
        }
        let client = connect.build_client()?;
        let before = client.admin().check_report().await?;
        let mut progress = Progress { bar: ProgressBar::new_spinner(), printed: BTreeSet::new() };
        let report = run_rounds(&client, &mut progress).await;
        progress.bar.finish_and_clear();
        let report = report?;

        if format == Format::Json {
            output::print_json(&report)?;
        } else {
            print_report(&report, &before)?;
        }
        match report.nodes.iter().filter(|node| !node.problems.is_empty()).count() {
            0 => Ok(()),
            count => {
                let nodes = format_count(count, "node has", "nodes have");
                Err(Failure::new(
                    Status::Failed,
                    format!("{nodes} not passed the check; run `muster doctor` for advice"),
                ))
            }
        }
    }
}

/// Runs rounds until every node that responds has completed one, and returns the last report.
async fn run_rounds(client: &Client, progress: &mut Progress) -> Result<CheckReport, Failure> {
    let mut rounds = 0;
    loop {
        rounds += 1;
        let mut report = client.admin().start_check().await?;
        let round = report.nodes.iter().map(|node| node.round).fold(1, u64::max);
        while report.nodes.iter().any(|node| node.activity.is_some()) {
            progress.show(&report);
            tokio::time::sleep(POLL_INTERVAL).await;
            report = client.admin().check_report().await?;
        }
        let mut is_complete = true;
        for node in report.nodes.iter_mut().filter(|node| node.integrity.is_some() && node.round < round) {
            node.problems.push("could not be checked, because it restarted or joined during the check".to_owned());
            is_complete = false;
        }
        if is_complete || rounds == MAX_ROUNDS {
            return Ok(report);
        }
    }
}

/// Shows what the nodes are doing on standard error: in one changing line on a terminal, and line by line otherwise.
struct Progress {
    bar: ProgressBar,
    printed: BTreeSet<String>,
}

impl Progress {
    fn show(&mut self, report: &CheckReport) {
        let mut parts = Vec::new();
        for node in &report.nodes {
            let Some(activity) = &node.activity else { continue };
            let text = output::escape_control_chars(&format!("{} is {activity}", node.name));
            if self.bar.is_hidden() && self.printed.insert(text.clone()) {
                output::print_to_stderr(&text);
            }
            parts.push(match node.integrity.as_ref().and_then(|integrity| integrity.scrub_percent) {
                Some(percent) => format!("{text} ({percent} %)"),
                None => text,
            });
        }
        self.bar.set_message(parts.join(", "));
        self.bar.tick();
    }
}

/// Prints the repairs that `before` does not have, and the remaining problems.
fn print_report(report: &CheckReport, before: &CheckReport) -> std::io::Result<()> {
    let earlier: Vec<&DataRepair> = before.nodes.iter().flat_map(repairs_of).collect();
    for node in &report.nodes {
        let repairs = repairs_of(node).filter(|repair| !earlier.contains(repair)).map(DataRepair::to_string);
        let verdict = if node.problems.is_empty() { vec!["is intact".to_owned()] } else { node.problems.clone() };
        for line in repairs.chain(verdict) {
            output::print_line(&output::escape_control_chars(&format!("{} {line}", node.name)))?;
        }
    }
    Ok(())
}

fn repairs_of(node: &NodeCheck) -> impl Iterator<Item = &DataRepair> {
    node.integrity.iter().flat_map(|integrity| &integrity.repairs)
}
