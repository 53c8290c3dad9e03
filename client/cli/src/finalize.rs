//! `muster finalize-upgrade`

use clap::Args;
use muster_client::Client;

use crate::failure::Failure;
use crate::output;

/// End an upgrade that --hold-version holds
///
/// This enables the features of the new release. Afterwards the previous release refuses the data, so the only way back
/// is a backup. The nodes may keep the flag, which then holds the next upgrade.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster backup before.backup && muster finalize-upgrade")]
pub(crate) struct FinalizeUpgrade {}

impl FinalizeUpgrade {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        client.finalize_upgrade().await?;
        output::remark("the upgrade is finalized");
        Ok(())
    }
}
