//! `muster status du`

use std::io;
use std::time::Duration;

use clap::Args;
use muster_client::api::usage::{DataSize, MAX_ROWS, Usage};
use muster_client::api::users::KeyspaceKind;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Error};

use crate::connect::ConnectOptions;
use crate::failure::Failure;
use crate::output::{self, Cell, Format};

/// The default timeout for scanning the keys, used if `--timeout` is not given.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Show keys and bytes by prefix, the largest first
///
/// Counts the keys that you may read. SIZE is their current values, KEPT their kept versions, and HISTORY their changes
/// in one node's history. `-o plain` counts only the current values, which is faster. `muster status` shows disk usage.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status du
  muster status du /registry/ --depth 2
  muster status du --ring")]
pub(crate) struct Du {
    /// Count only keys that start with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = crate::key_parser())]
    prefix: Key,

    /// Group the keys by this many directory levels below the prefix
    #[arg(long, short, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    depth: u8,

    /// Show this many rows, up to 500
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u16).range(1..=MAX_ROWS as i64)
    )]
    limit: u16,

    /// Count the ring instead of /kv. This reads the whole ring, as a backup does
    #[arg(long)]
    ring: bool,
}

impl Du {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        // Fail within the normal timeout if no node is reachable, before starting the long scan.
        connect.build_client()?.admin().members().await?;
        let client = connect.build_client_with_timeout(connect.timeout_or(SCAN_TIMEOUT))?;
        let (mut usage, has_history) = self.fetch(&client, format).await?;
        usage.groups.truncate(self.limit.into());
        let mut rows = Vec::from_iter(
            usage.groups.iter().map(|group| (output::escape_bytes(group.prefix.as_bytes()), group.stored)),
        );
        match format {
            Format::Json => output::print_json(&usage)?,
            Format::Plain => {
                for (prefix, DataSize { keys, bytes, .. }) in rows {
                    output::print_tab_separated([bytes.to_string(), keys.to_string(), prefix])?;
                }
            }
            Format::Table => {
                let mut rest = usage.total;
                for (_, shown) in &rows {
                    rest.keys = rest.keys.saturating_sub(shown.keys);
                    rest.bytes = rest.bytes.saturating_sub(shown.bytes);
                    rest.kept_bytes = rest.kept_bytes.saturating_sub(shown.kept_bytes);
                    rest.history_bytes = rest.history_bytes.saturating_sub(shown.history_bytes);
                }
                if rest != DataSize::default() {
                    rows.push(("(others)".to_owned(), rest));
                }
                rows.push(("(total)".to_owned(), usage.total));
                print_table(&rows, has_history)?;
            }
        }
        Ok(())
    }

    /// Returns the sizes, and whether they include the kept versions and the history.
    async fn fetch(&self, client: &Client, format: Format) -> Result<(Usage, bool), Error> {
        if !self.ring && format != Format::Plain {
            match client.admin().usage_with_history(&self.prefix, self.depth.into()).await {
                // A node of release 5.0 counts only the current values.
                Err(error) if error.code() == Some(ErrorCode::BadRequest) => {}
                usage => return Ok((usage?, true)),
            }
        }
        let keyspace = if self.ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv };
        Ok((client.admin().usage(keyspace, &self.prefix, self.depth.into()).await?, false))
    }
}

fn print_table(rows: &[(String, DataSize)], has_history: bool) -> io::Result<()> {
    let rows = rows.iter().map(|(prefix, it)| {
        let [size, kept, history] = [it.bytes, it.kept_bytes, it.history_bytes].map(output::format_size);
        [size, it.keys.to_string(), kept, history, prefix.clone()].map(Cell::from)
    });
    if has_history {
        return output::print_table(["SIZE", "KEYS", "KEPT", "HISTORY", "PREFIX"], &Vec::from_iter(rows), true);
    }
    let rows = rows.map(|[size, keys, _, _, prefix]| [size, keys, prefix]);
    output::print_table(["SIZE", "KEYS", "PREFIX"], &Vec::from_iter(rows), true)
}
