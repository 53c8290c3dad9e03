//! `muster leave` and `muster remove`, which remove a member permanently.

use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use muster_client::api::cluster::MemberState;
use muster_client::api::{ErrorCode, Outcome};
use muster_client::{Client, Error};
use tokio::time::sleep;
use uuid::Uuid;

use crate::failure::{Failure, Status};
use crate::node;
use crate::output::{self, Format};

/// How often `leave` checks whether the node has left.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Permanently remove a running node from the cluster
///
/// If the node is the leader, it transfers leadership first. Other nodes then copy its ring data, and the command waits
/// for that even beyond `--timeout`. The node still leaves if you interrupt the command. A node that has left has no
/// vote, and cannot rejoin with its old data.
///
/// To stop a node only for a while, send it SIGTERM: it stays a member and returns when it is started again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster leave n3

The cluster refuses (exit status 1) if the remaining voters could not form a quorum, or if other nodes cannot \
take the data.")]
pub(crate) struct Leave {
    #[arg(help = node::HELP)]
    node: String,
}

/// Permanently remove a dead node from the cluster
///
/// For a node that will not return. Use `leave` for a node that is running.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster remove n3

The cluster refuses (exit status 1) if the voters, or a slot of the ring, would have no quorum without the node.")]
pub(crate) struct Remove {
    #[arg(help = node::HELP)]
    node: String,
}

impl Leave {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.members().await?.members;
        let member = node::find_by_name_or_id(&self.node, &members)?;
        if (member.state, member.role) == (MemberState::Left, None) {
            let name = output::escape_bytes(member.name.as_bytes());
            return Err(Failure::new(Status::Failed, format!("{name} has already left the cluster")));
        }
        if let Err(error) = client.leave(member.id).await
            && !(error.outcome() == Outcome::Unknown && check_member_has_left(client, member.id).await)
        {
            // The request may have timed out while data was still moving. In that case, keep waiting.
            let nodes = client.ring().layout().await.map(|ring| ring.nodes).unwrap_or_default();
            // Keep waiting only if the node is really leaving: it is alive, and the ring plans to move all its slots
            // away (`target == 0`). The ring also moves the slots of a dead node, so both checks are needed.
            if !nodes.iter().any(|node| node.id == member.id && node.alive && node.target == 0) {
                return Err(error.into());
            }
            let name = output::escape_bytes(member.name.as_bytes());
            let _ = writeln!(
                io::stderr(),
                "muster: waiting for other nodes to copy the data of {name}; `muster ring` shows the progress"
            );
            while client.members().await?.members.iter().any(|now| now.id == member.id && now.role.is_some()) {
                sleep(POLL_INTERVAL).await;
            }
        }
        let next = "has left the cluster. Now stop its process or container, and delete its data dir or volume.";
        print_removal(&member.name, member.id, next, format)
    }
}

impl Remove {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.members().await?.members;
        let member = node::find_by_name_or_id(&self.node, &members)?;
        client.remove(member.id).await?;
        let ring = client.ring().layout().await.unwrap_or_default();
        let next = if ring.nodes.iter().any(|node| node.id == member.id && node.slots > 0) {
            "was removed from the cluster. Keep its disk until `muster ring` shows that its slots have moved."
        } else {
            "was removed from the cluster. Delete its data dir or volume before you start a node there again."
        };
        print_removal(&member.name, member.id, next, format)
    }
}

/// Checks whether a member has left although the leave request got no response. That can happen because a leaving node
/// closes its connections.
async fn check_member_has_left(client: &Client, id: Uuid) -> bool {
    sleep(POLL_INTERVAL).await;
    match client.members().await {
        Ok(list) => list.members.iter().all(|member| member.id != id || member.role.is_none()),
        // The client may know only the node that has just left, so ask that node directly.
        Err(Error::Refused { code: ErrorCode::NotReady, endpoint, .. }) => {
            let Ok(node) = client.at(&endpoint) else { return false };
            node.readiness().await.is_ok_and(|health| health.has_left_cluster())
        }
        Err(_) => false,
    }
}

fn print_removal(name: &str, id: Uuid, next: &str, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::print_json(&serde_json::json!({ "id": id, "name": name }))?,
        Format::Plain => output::print_line(&id.to_string())?,
        Format::Table => {
            output::print_line(&format!(
                "{} ({}) {next}",
                output::escape_bytes(name.as_bytes()),
                node::format_short_id(id)
            ))?;
        }
    }
    Ok(())
}
