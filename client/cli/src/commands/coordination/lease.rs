//! `muster lease`

use std::time::Duration;

use clap::{Args, Subcommand};
use muster_client::Client;
use muster_client::api::lease::{LeaseId, LeaseInfo};
use muster_client::api::quantity::Span;

use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Grant, renew, show, list or revoke leases
///
/// The keys of a lease are deleted when it ends. Exits with 3 if the lease has ended.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  lease=$(muster lease grant 10s -o plain)
  muster put services/web/1 10.0.0.7:80 --lease $lease
  muster lease renew $lease --keep        the key stays while this runs")]
pub(crate) struct Lease {
    #[command(subcommand)]
    command: LeaseCommand,
}

#[derive(Debug, Subcommand)]
enum LeaseCommand {
    /// Create a lease
    Grant {
        /// How long it lives after the grant and after each renewal, at least 1s
        ttl: Span,
    },
    /// Renew a lease for its full TTL
    Renew {
        id: LeaseId,
        /// Keep renewing it until this command is stopped
        #[arg(long)]
        keep: bool,
    },
    /// Show the time that a lease has left, and its keys
    Show { id: LeaseId },
    /// List the leases; the table leaves out keys with a TTL, unless --all is given
    List {
        /// Show the leases of keys with a TTL in the table too. The other formats always have them
        #[arg(long)]
        all: bool,
    },
    /// End a lease and delete its keys
    Revoke { id: LeaseId },
}

impl Lease {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let ended = |id| {
            Failure::new(
                Status::NotFound,
                format!("lease {id} not found: it has expired, was revoked, or was never granted"),
            )
        };
        match self.command {
            LeaseCommand::Grant { ttl } => {
                let granted = client.grant_lease(ttl.0).await?;
                print_result(format, &granted, granted.id, format!("granted the lease {} for {ttl}", granted.id))
            }
            LeaseCommand::Renew { id, keep } => {
                let renewed = client.renew_lease(id).await?.ok_or_else(|| ended(id))?;
                print_result(format, &renewed, renewed.ttl, format!("renewed the lease {id} for {}", renewed.ttl))?;
                if !keep {
                    return Ok(());
                }
                let mut pause = renewed.ttl.0 / 3;
                loop {
                    tokio::time::sleep(pause).await;
                    pause = match client.renew_lease(id).await {
                        Ok(renewed) => renewed.ok_or_else(|| ended(id))?.ttl.0 / 3,
                        Err(error) => {
                            log::warn!("failed to renew lease {id}: {error}");
                            Duration::from_millis(100)
                        }
                    };
                }
            }
            LeaseCommand::Show { id } => {
                let mut info = client.lease_info(id, None).await?.ok_or_else(|| ended(id))?;
                while let Some(after) = info.next.take() {
                    let more = client.lease_info(id, Some(&after)).await?.ok_or_else(|| ended(id))?;
                    info.keys.extend(more.keys);
                    info.next = more.next;
                }
                let keys: String =
                    info.keys.iter().map(|key| format!("\n{}", output::escape_bytes(key.as_bytes()))).collect();
                let left = output::format_age(Duration::from_millis(info.remaining_ms));
                let count = output::format_count(info.keys.len(), "key", "keys");
                print_result(
                    format,
                    &info,
                    format!("{}{keys}", info.remaining_ms),
                    format!("{left} of {} are left; {count}{keys}", info.ttl),
                )
            }
            LeaseCommand::List { all } => print_leases(client, format, all || format != Format::Table).await,
            LeaseCommand::Revoke { id } => {
                let revoked = client.revoke_lease(id).await?;
                let keys = output::format_count(revoked.deleted as usize, "key", "keys");
                print_result(format, &revoked, revoked.deleted, format!("revoked the lease {id} and deleted {keys}"))
            }
        }
    }
}

async fn print_leases(client: &Client, format: Format, all: bool) -> Result<(), Failure> {
    let row = |lease: &LeaseInfo| {
        let mut keys = Vec::from_iter(lease.keys.iter().map(|key| output::escape_bytes(key.as_bytes())));
        keys.extend(lease.next.as_ref().map(|_| "…".to_owned()));
        [
            lease.id.to_string(),
            lease.ttl.to_string(),
            output::format_age(Duration::from_millis(lease.remaining_ms)),
            keys.join(", "),
        ]
    };
    let mut after = None;
    loop {
        let page = if all { client.admin().leases(after).await? } else { client.admin().granted_leases(after).await? };
        output::print_page(format, ["LEASE", "TTL", "LEFT", "KEYS"], &page.leases, row, after.is_none())?;
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

fn print_result(
    format: Format,
    json: &impl serde::Serialize,
    plain: impl ToString,
    sentence: String,
) -> Result<(), Failure> {
    match format {
        Format::Json => output::print_json(json)?,
        Format::Plain => output::print_line(&plain.to_string())?,
        Format::Table => output::print_line(&sentence)?,
    }
    Ok(())
}
