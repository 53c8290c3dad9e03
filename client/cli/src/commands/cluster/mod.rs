//! `muster cluster`: the commands that change the members, the leader or the settings, and those for maintenance.

mod check;
mod compact;
mod config;
mod finalize;
pub(crate) mod leader;
mod retire;
mod versions;

use clap::Subcommand;

use super::monitoring::registry;
use crate::connect::ConnectOptions;
use crate::failure::Failure;
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    Config(config::Config),
    Retire(retire::Retire),
    TransferLeader(leader::Transfer),
    Check(check::Check),
    Compact(compact::Compact),
    KeepVersions(versions::KeepVersions),
    PurgeVersions(versions::PurgeVersions),
    FinalizeUpgrade(finalize::FinalizeUpgrade),
    ReleaseName(registry::ReleaseName),
}

impl Cluster {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = || connect.build_client();
        match self {
            Self::Config(config) => config.run(&client()?, format).await,
            Self::Retire(retire) => retire.run(&client()?, format).await,
            Self::TransferLeader(transfer) => transfer.run(&client()?, format).await,
            Self::Check(check) => check.run(connect, format).await,
            Self::Compact(compact) => compact.run(&client()?, format).await,
            Self::KeepVersions(keep) => keep.run(connect, format).await,
            Self::PurgeVersions(purge) => purge.run(&client()?, format).await,
            Self::FinalizeUpgrade(finalize) => finalize.run(&client()?).await,
            Self::ReleaseName(release) => release.run(connect, format).await,
        }
    }
}
