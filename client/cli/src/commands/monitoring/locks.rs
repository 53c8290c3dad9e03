//! `muster status locks`

use clap::Args;
use muster_client::Client;
use muster_client::api::lease::HeldLock;

use crate::failure::Failure;
use crate::output::{self, Format};

/// List held locks and elections, including those of etcd clients
///
/// The value of the holder's key may say who it is. `muster lease revoke LEASE` takes a lock from its holder.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster status locks")]
pub(crate) struct Locks {}

impl Locks {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let row = |HeldLock { name, key, token, lease, waiting }: &HeldLock| {
            [
                output::escape_bytes(name.as_bytes()),
                waiting.to_string(),
                token.to_string(),
                lease.to_string(),
                output::escape_bytes(key.as_bytes()),
            ]
        };
        if client.admin().members().await?.leader.is_none() {
            output::print_to_stderr("The node has no leader, so this list may be outdated.");
        }
        let mut after = None;
        loop {
            let page = client.admin().locks(after.as_ref()).await?;
            output::print_page(
                format,
                ["LOCK", "WAITING", "TOKEN", "LEASE", "KEY"],
                &page.locks,
                row,
                after.is_none(),
            )?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
