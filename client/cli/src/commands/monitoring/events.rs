//! `muster status events`

use std::time::SystemTime;

use clap::Args;
use clap::builder::PossibleValuesParser;
use muster_client::Client;
use muster_client::api::events::{ClusterEvent, ClusterEvents, KINDS};
use muster_client::api::time::Time;

use crate::failure::Failure;
use crate::output::{self, Format};

/// Show what has happened to the cluster
///
/// Lists elections, nodes that came and went, changes of voters, repairs, rebuilds, restores, upgrades, changed
/// settings, and outages of disks and of the archive, oldest first. It needs no quorum. Each node keeps its last 50
/// events of each kind.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status events --since 12h
  muster status events --kind election,node")]
pub(crate) struct Events {
    /// Show only the events since this time, such as 12h or 2026-12-29T09:30:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Time>,

    /// Show only these kinds of events
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(KINDS))]
    kind: Vec<String>,
}

impl Events {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let ClusterEvents { mut events, silent, .. } = client.admin().events().await?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let since = self.since.map_or(0, |time| time.second(now));
        events.retain(|event| {
            event.time_ms / 1_000 >= since && (self.kind.is_empty() || self.kind.contains(&event.kind))
        });
        let row = |ClusterEvent { time_ms, kind, message, seen_by, .. }: &ClusterEvent| {
            let seen_by = if seen_by.is_empty() { "-".to_owned() } else { seen_by.join(",") };
            [&Time::At(time_ms / 1_000).to_string(), kind, &seen_by, message]
                .map(|text| output::escape_control_chars(text))
        };
        output::print_page(format, ["TIME", "KIND", "SEEN BY", "EVENT"], &events, row, true)?;
        if !silent.is_empty() {
            let names = output::escape_control_chars(&silent.join(", "));
            output::print_to_stderr(&format!("These nodes did not respond, so their events are missing: {names}"));
        }
        Ok(())
    }
}
