//! `muster status leader` and `muster cluster transfer-leader`

use clap::Args;
use muster_client::Client;

use crate::failure::Failure;
use crate::node;
use crate::output::{self, Format};

/// Transfer leadership to another voter without failing any write
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster transfer-leader        to the voter that is best prepared
  muster cluster transfer-leader n2")]
pub(crate) struct Transfer {
    #[arg(help = node::HELP)]
    node: Option<String>,
}

impl Transfer {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let to = match self.node {
            Some(text) => Some(node::find_by_name_or_id(&text, &client.admin().members().await?.members)?.id),
            None => None,
        };
        client.admin().transfer_leader(to).await?;
        print_leader(client, format).await
    }
}

pub(crate) async fn print_leader(client: &Client, format: Format) -> Result<(), Failure> {
    let leader = client.admin().leader().await?;
    match format {
        Format::Json => output::print_json(&leader)?,
        Format::Plain => {
            output::print_tab_separated([leader.name, leader.id.to_string(), leader.http, leader.term.to_string()])?;
        }
        Format::Table => {
            let name = output::escape_bytes(leader.name.as_bytes());
            let id = node::format_short_id(leader.id);
            output::print_line(&format!("{name} ({id}) leads at {} in term {}", leader.http, leader.term))?;
        }
    }
    Ok(())
}
