//! Waits until all processes are ready, and reports which are not.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use muster_client::{Client, Registry};

use super::layout::ClusterSpec;
use super::process::{self, Child};
use crate::failure::{Failure, Status};

/// The pause between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between progress messages if there is no progress bar.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);
/// How many log lines to show if a process exits before it is ready.
const LAST_LINES: usize = 5;

/// Waits until all processes are ready, and fails if one of them exits. There is no timeout, because a node may have
/// much data to recover. Returns the elapsed time, and the names of the nodes that have left their cluster.
pub(super) async fn wait_until_ready(
    layout: &ClusterSpec,
    children: &mut [Child<'_>],
    show: bool,
) -> Result<(Duration, Vec<String>), Failure> {
    let started = Instant::now();
    let left = tokio::select! {
        left = poll_until_ready(layout, show) => left?,
        Some(ended) = process::wait_for_any_exit(children) => {
            let name = &ended.spec.name;
            let log = &ended.spec.log;
            let what = format!("{name} exited before it was ready ({}); the other processes were stopped", ended.how);
            let message = format!("{what}. The end of {}:\n{}", log.display(), last_log_lines(log));
            return Err(Failure::new(Status::Failed, message));
        }
    };
    Ok((started.elapsed(), left))
}

async fn poll_until_ready(layout: &ClusterSpec, show: bool) -> Result<Vec<String>, Failure> {
    let registry = Registry::new(&layout.registry.health_check_url())?;
    let nodes = layout.nodes.iter().map(|spec| {
        let client = Client::builder()
            .endpoint(spec.health_check_url())
            .discovery(false)
            .attempt_timeout(Duration::from_secs(1));
        Ok((spec.name.as_str(), client.build()?))
    });
    let nodes = nodes.collect::<Result<Vec<_>, muster_client::Error>>()?;
    let bar = if show { ProgressBar::new(1 + nodes.len() as u64) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{spinner} {pos}/{len} ready, {elapsed}  {wide_msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    let mut said = Instant::now();
    loop {
        let mut waiting = Vec::new();
        let mut left = Vec::new();
        if !registry.readiness().await.is_ok_and(|health| health.ok) {
            waiting.push("the registry".to_owned());
        }
        for (name, client) in &nodes {
            match client.admin().readiness().await {
                Ok(health) if health.ok => {}
                // A node that has left its cluster never becomes ready, so do not wait for it.
                Ok(health) if health.has_left_cluster() => left.push((*name).to_owned()),
                Ok(health) => {
                    let failed = health.checks.values().find(|check| !check.ok);
                    let why = failed.map_or("not ready", |check| check.message.as_str());
                    waiting.push(format!("{name}: {why}"));
                }
                Err(_) => waiting.push((*name).to_owned()),
            }
        }
        if waiting.is_empty() {
            bar.finish_and_clear();
            return Ok(left);
        }
        bar.set_position((1 + nodes.len() - waiting.len()) as u64);
        bar.set_message(format!("waiting for {}", waiting.join("; ")));
        if !show && said.elapsed() > MESSAGE_INTERVAL {
            said = Instant::now();
            super::print_status(&format!("still waiting for {}", waiting.join("; ")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn last_log_lines(log: &std::path::Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LAST_LINES)..]
        .iter()
        .map(|line| format!("  {line}"))
        .collect::<Vec<_>>()
        .join("\n")
}
