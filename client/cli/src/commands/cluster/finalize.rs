//! `muster cluster finalize-upgrade`

use clap::Args;
use muster_client::Client;

use crate::failure::Failure;
use crate::output;

/// Finalize an upgrade of nodes that run with --hold-version
///
/// This enables the features of the new release. Afterwards the previous release refuses the data, so the only way back
/// is a backup. You can leave --hold-version set, in which case the next upgrade must be finalized too.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster backup before.backup && muster cluster finalize-upgrade")]
pub(crate) struct FinalizeUpgrade {}

impl FinalizeUpgrade {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        client.admin().finalize_upgrade().await?;
        output::print_to_stderr("the upgrade is finalized");
        Ok(())
    }
}
