//! `muster status locks`

use clap::Args;
use muster_client::Client;
use muster_client::api::lease::HeldLock;

use crate::failure::Failure;
use crate::output::{self, Cell, Format};

/// List held locks and elections, including those of etcd clients
///
/// Each holder has a row. `muster get KEY` may say who it is. `muster lock NAME --release TOKEN` takes a lock from its
/// holder. For a lock of etcd's API, use `muster lease revoke LEASE`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster status locks")]
pub(crate) struct Locks {}

impl Locks {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if client.admin().members().await?.leader.is_none() {
            output::print_to_stderr("The node has no leader, so this list may be outdated.");
        }
        let mut after = None;
        loop {
            let page = client.admin().locks(after.as_ref()).await?;
            print_locks(&page.locks, format, after.is_none())?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

fn print_locks(locks: &[HeldLock], format: Format, is_first_page: bool) -> std::io::Result<()> {
    let mut rows = locks.iter().flat_map(|lock| {
        lock.holders().map(move |holder| {
            [
                output::escape_bytes(lock.name.as_bytes()),
                format!("{} of {}", 1 + lock.other_holders.len(), lock.limit),
                lock.waiting.to_string(),
                holder.token.to_string(),
                holder.lease.to_string(),
                output::escape_bytes(holder.key.as_bytes()),
            ]
        })
    });
    match format {
        Format::Json => output::print_json_lines(locks),
        // Scripts can count a lock's rows, so they get no column for that.
        Format::Plain => rows.try_for_each(|[name, _held, waiting, token, lease, key]| {
            output::print_tab_separated([name, waiting, token, lease, key])
        }),
        Format::Table => {
            let rows = Vec::from_iter(rows.map(|row| row.map(Cell::from)));
            output::print_table(["LOCK", "HELD", "WAITING", "TOKEN", "LEASE", "KEY"], &rows, is_first_page)
        }
    }
}
