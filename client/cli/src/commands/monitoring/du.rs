//! `muster status du`

use std::time::Duration;

use clap::Args;
use muster_client::api::Key;
use muster_client::api::usage::{DataSize, MAX_ROWS};
use muster_client::api::users::KeyspaceKind;

use crate::connect::ConnectOptions;
use crate::failure::Failure;
use crate::output::{self, Format};

/// The default timeout for scanning the keys, used if `--timeout` is not given.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Show keys and bytes by prefix, the largest first
///
/// Counts the keys that you may read and their current values. `muster status` shows disk usage, which also includes
/// the log and the history.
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
        let keyspace = if self.ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv };
        let mut usage = client.admin().usage(keyspace, &self.prefix, self.depth.into()).await?;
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
                }
                if rest.keys > 0 {
                    rows.push(("(others)".to_owned(), rest));
                }
                rows.push(("(total)".to_owned(), usage.total));
                let row = |(prefix, stored): &(String, DataSize)| {
                    [output::format_size(stored.bytes), stored.keys.to_string(), prefix.clone()]
                };
                output::print_page(format, ["SIZE", "KEYS", "PREFIX"], &rows, row, true)?;
            }
        }
        Ok(())
    }
}
