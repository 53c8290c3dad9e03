//! `muster leader` and `muster leader transfer`

use clap::{Args, Subcommand};
use muster_client::Client;

use crate::failure::Failure;
use crate::node;
use crate::output::{self, Format};

/// Show the leader, or transfer leadership
///
/// Exits with 5 while there is no leader.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster leader
  muster leader transfer        to the voter that is best prepared
  muster leader transfer n2")]
pub(crate) struct Leader {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Transfer leadership to another voter without failing any write, for example before maintenance
    Transfer {
        #[arg(help = node::HELP)]
        node: Option<String>,
    },
}

impl Leader {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if let Some(Action::Transfer { node }) = self.action {
            let to = match node {
                Some(text) => Some(node::find_by_name_or_id(&text, &client.members().await?.members)?.id),
                None => None,
            };
            client.transfer_leader(to).await?;
        }
        let leader = client.leader().await?;
        match format {
            Format::Json => output::print_json(&leader)?,
            Format::Plain => {
                output::print_tab_separated([
                    leader.name,
                    leader.id.to_string(),
                    leader.http,
                    leader.term.to_string(),
                ])?;
            }
            Format::Table => {
                let name = output::escape_bytes(leader.name.as_bytes());
                let id = node::format_short_id(leader.id);
                output::print_line(&format!("{name} ({id}) leads at {} in term {}", leader.http, leader.term))?;
            }
        }
        Ok(())
    }
}
