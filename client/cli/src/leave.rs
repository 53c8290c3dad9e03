//! `muster leave` and `muster remove`: removing a member for good.

use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::Outcome;
use muster_client::api::cluster::MemberState;
use tokio::time::sleep;
use uuid::Uuid;

use crate::failure::{Failure, Status};
use crate::node;
use crate::output::{self, Format};

/// How often `leave` checks whether the node has left.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Remove a running node from the cluster for good
///
/// If the node leads, it first hands over. Other nodes then copy its data of the ring. The command waits for that, also
/// longer than `--timeout`. If you stop the command meanwhile, the node still leaves. A node that has left has no vote,
/// and cannot rejoin with its old data.
///
/// To stop a node only for a while, send it SIGTERM: it stays a member and returns when it is started again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster leave n3

The cluster refuses (exit status 1) if the remaining voters could not form a majority, or if other nodes cannot \
take the data.")]
pub(crate) struct Leave {
    #[arg(help = node::HELP)]
    node: String,
}

/// Remove a dead node from the cluster for good
///
/// For a node that will not return. Use `leave` for a node that is running.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster remove n3

The cluster refuses (exit status 1) if the voters, or a slot of the ring, would have no majority without the node.")]
pub(crate) struct Remove {
    #[arg(help = node::HELP)]
    node: String,
}

impl Leave {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.members().await?.members;
        let member = node::resolve(&self.node, &members)?;
        if (member.state, member.role) == (MemberState::Left, None) {
            let name = output::escaped(member.name.as_bytes());
            return Err(Failure::new(Status::Failed, format!("{name} has already left the cluster")));
        }
        if let Err(error) = client.leave(member.id).await
            && !(error.outcome() == Outcome::Unknown && has_left(client, member.id).await)
        {
            // Moving the data can take longer than a request may.
            let nodes = client.ring().layout().await.map(|ring| ring.nodes).unwrap_or_default();
            // A dead node loses its slots too, but it does not leave.
            if !nodes.iter().any(|node| node.id == member.id && node.alive && node.target == 0) {
                return Err(error.into());
            }
            let name = output::escaped(member.name.as_bytes());
            let _ = writeln!(
                io::stderr(),
                "muster: waiting for other nodes to copy the data of {name}; `muster ring` shows the progress"
            );
            while client.members().await?.members.iter().any(|now| now.id == member.id && now.role.is_some()) {
                sleep(POLL_INTERVAL).await;
            }
        }
        let next = "has left the cluster. Now stop its process or container, and delete its data dir or volume.";
        report(&member.name, member.id, next, format)
    }
}

impl Remove {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.members().await?.members;
        let member = node::resolve(&self.node, &members)?;
        client.remove(member.id).await?;
        let ring = client.ring().layout().await.unwrap_or_default();
        let next = match ring.nodes.iter().any(|node| node.id == member.id && node.slots > 0) {
            true => "was removed from the cluster. Keep its disk until `muster ring` shows that its slots have moved.",
            false => "was removed from the cluster. Delete its data dir or volume before you start a node there again.",
        };
        report(&member.name, member.id, next, format)
    }
}

/// Checks whether a member has left although the request got no response. A node that leaves closes its connections.
async fn has_left(client: &Client, id: Uuid) -> bool {
    sleep(POLL_INTERVAL).await;
    match client.members().await {
        Ok(list) => list.members.iter().all(|member| member.id != id || member.role.is_none()),
        // The client knows no other node than the one that has left.
        Err(error) => error.to_string().contains("has left its cluster"),
    }
}

fn report(name: &str, id: Uuid, next: &str, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(&serde_json::json!({ "id": id, "name": name }))?,
        Format::Plain => output::line(&id.to_string())?,
        Format::Table => {
            output::line(&format!("{} ({}) {next}", output::escaped(name.as_bytes()), node::short(id)))?;
        }
    }
    Ok(())
}
