//! The spellings of release 4.1. They are hidden from the help, and keep their meaning and their output.

use clap::Subcommand;
use uuid::Uuid;

use super::cluster::{check, compact, config, finalize, leader, retire};
use super::monitoring::{du, events, locks, members, ready, registry, top};
use super::security::user;
use crate::connect::ConnectOptions;
use crate::failure::Failure;
use crate::node::{self, StateNames};
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub(crate) enum Alias {
    Members(members::Members),
    Ready(ready::Ready),
    Events(events::Events),
    Du(du::Du),
    Top(top::Top),
    Locks(locks::Locks),
    Config(config::Config),
    Check(check::Check),
    Compact(compact::Compact),
    FinalizeUpgrade(finalize::FinalizeUpgrade),
    Login(user::Login),
    /// The same as `muster status leader`
    Leader {
        #[command(subcommand)]
        action: Option<LeaderAction>,
    },
    /// The same as `muster status registry`
    Registry {
        /// The same as `muster cluster release-name`
        #[arg(long, value_name = "CLUSTER_ID")]
        forget: Option<Option<Uuid>>,
    },
    /// Like `muster cluster retire`, but only for a node that is up
    Leave {
        node: String,
    },
    /// Like `muster cluster retire`, but only for a node that is down
    Remove {
        node: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum LeaderAction {
    Transfer(leader::Transfer),
}

impl Alias {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = || connect.build_client();
        match self {
            Self::Members(members) => members.run(&client()?, StateNames::Legacy, format).await,
            Self::Ready(ready) => ready.run(connect, format).await,
            Self::Events(events) => events.run(&client()?, format).await,
            Self::Du(du) => du.run(connect, format).await,
            Self::Top(top) => top.run(&client()?, format).await,
            Self::Locks(locks) => locks.run(&client()?, format).await,
            Self::Config(config) => config.run(&client()?, format).await,
            Self::Check(check) => check.run(connect, format).await,
            Self::Compact(compact) => compact.run(&client()?, format).await,
            Self::FinalizeUpgrade(finalize) => finalize.run(&client()?).await,
            Self::Login(login) => login.run(&client()?, format).await,
            Self::Leader { action: None } => leader::print_leader(&client()?, format).await,
            Self::Leader { action: Some(LeaderAction::Transfer(transfer)) } => transfer.run(&client()?, format).await,
            Self::Registry { forget: None } => registry::Registry {}.run(connect, format).await,
            Self::Registry { forget: Some(cluster_id) } => {
                registry::ReleaseName { cluster_id }.run(connect, format).await
            }
            Self::Leave { node } => {
                let client = client()?;
                let members = client.members().await?.members;
                retire::leave(&client, node::find_by_name_or_id(&node, &members)?, format).await
            }
            Self::Remove { node } => {
                let client = client()?;
                let members = client.members().await?.members;
                let member = node::find_by_name_or_id(&node, &members)?;
                client.remove(member.id).await?;
                retire::report_removal(&client, &member.name, member.id, format).await
            }
        }
    }
}
