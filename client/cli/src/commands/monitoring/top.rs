//! `muster status top`

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::usage::{ClientTraffic, MAX_ROWS, MAX_TRAFFIC_DEPTH, PrefixTraffic, Requests, Traffic};
use muster_client::api::users::KeyspaceKind;

use crate::failure::Failure;
use crate::output::{self, Format};

/// The refresh interval of the display. It matches how often the nodes update their counts.
const REFRESH: Duration = Duration::from_secs(2);

/// Show requests by prefix and by client, the busiest first
///
/// It covers the last ten seconds at all nodes. Without the role root or operator, you see only your own requests. On a terminal,
/// it refreshes until you press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status top
  muster status top --once --depth 3")]
pub(crate) struct Top {
    /// Group the keys by this many directory levels, up to 3
    #[arg(long, short, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=MAX_TRAFFIC_DEPTH as i64))]
    depth: u8,

    /// Show this many prefixes and clients, up to 500
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u16).range(1..=MAX_ROWS as i64)
    )]
    limit: u16,

    /// Print once, also on a terminal
    #[arg(long)]
    once: bool,
}

impl Top {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let refreshes = !self.once && format == Format::Table && io::stdout().is_terminal();
        loop {
            let mut traffic = client.admin().traffic(self.depth.into()).await?;
            let is_cut = traffic.prefixes.len().max(traffic.clients.len()) > usize::from(self.limit);
            traffic.prefixes.truncate(self.limit.into());
            traffic.clients.truncate(self.limit.into());
            if refreshes {
                output::clear_screen()?;
                output::print_line("The last ten seconds. Press Ctrl-C to stop.\n")?;
            }
            print_traffic(&traffic, format)?;
            if is_cut {
                output::print_to_stderr("Some rows are left out; raise --limit to see them.");
            }
            if !refreshes {
                return Ok(());
            }
            tokio::time::sleep(REFRESH).await;
        }
    }
}

fn print_traffic(traffic: &Traffic, format: Format) -> io::Result<()> {
    if format == Format::Json {
        return output::print_json(traffic);
    }
    let of_prefix = |PrefixTraffic { keyspace, prefix, requests }: &PrefixTraffic| {
        let prefix = if *prefix == "" { b"(others)" } else { prefix.as_bytes() };
        traffic_row(requests, if *keyspace == KeyspaceKind::Ring { "ring" } else { "kv" }, prefix)
    };
    let of_client = |ClientTraffic { user, address, requests }: &ClientTraffic| {
        let [reads, writes, address, user] =
            traffic_row(requests, address.as_deref().unwrap_or("(others)"), user.as_deref().unwrap_or("-").as_bytes());
        [reads, writes, address, user, format!("{:.1}", requests.queued)]
    };
    output::print_page(format, ["READS/S", "WRITES/S", "KEYSPACE", "PREFIX"], &traffic.prefixes, of_prefix, true)?;
    output::print_line("")?;
    output::print_page(format, ["READS/S", "WRITES/S", "CLIENT", "USER", "QUEUED"], &traffic.clients, of_client, true)?;
    if let Some(user) = &traffic.only_user {
        let user = output::escape_bytes(user.as_bytes());
        output::print_to_stderr(&format!(
            "These are only the requests of {user}. The role operator sees all requests."
        ));
    }
    if !traffic.silent.is_empty() {
        output::print_to_stderr(&format!(
            "These nodes did not respond: {}",
            output::escape_bytes(traffic.silent.join(", ").as_bytes())
        ));
    }
    Ok(())
}

fn traffic_row(requests: &Requests, place: &str, name: &[u8]) -> [String; 4] {
    [format!("{:.1}", requests.reads), format!("{:.1}", requests.writes), place.to_owned(), output::escape_bytes(name)]
}
