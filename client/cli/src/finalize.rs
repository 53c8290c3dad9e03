//! `muster finalize-upgrade`

use clap::Args;
use muster_client::Client;
use muster_client::api::ErrorCode;

use crate::failure::{Failure, Status};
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
        if let Err(error) = client.finalize_upgrade().await {
            // Release 3.8 does not know the call.
            return Err(match error.code() {
                Some(ErrorCode::NotFound) => Failure::new(Status::ConditionNotMet, "upgrade all nodes first"),
                _ => error.into(),
            });
        }
        output::remark("the upgrade is finalized");
        Ok(())
    }
}
