//! `muster cluster retire`, which removes a node permanently.

use std::time::Duration;

use clap::Args;
use muster_client::api::cluster::{Member, MemberState};
use muster_client::api::ring::{ForgetRequest, RingNode};
use muster_client::api::{ErrorCode, Outcome};
use muster_client::{Client, Error};
use muster_doctor::views::current_members;
use tokio::time::sleep;
use uuid::Uuid;

use crate::failure::{Failure, Status};
use crate::node::{self, NamedNode};
use crate::output::{self, Format};

/// How often `leave` checks whether the node has left.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes probe each other every second, and wait up to two seconds for a response.
const PROBE_ROUND: Duration = Duration::from_secs(3);
/// A shorter prefix of an id is more likely a mistyped name, such as `3` for `n3`.
const MIN_ID_PREFIX: usize = 4;

/// Permanently remove a node from the cluster, whether it is up or down
///
/// A node that is up first hands over the leadership and its ring data. The command waits for that even beyond
/// --timeout, and the node still leaves if you interrupt it. For a node that is down, the ring data is copied from the
/// other owners in the background.
///
/// The cluster refuses (exit status 1) if the voters, or a slot of the ring, would have no quorum without the node.
///
/// To stop a node only for a while, send it SIGTERM: it stays a member and returns when it is started again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster retire n3

If two nodes have lost their disks, the ring slots that both owned cannot move. To continue from the last copy, \
which may lack some writes:
  muster cluster retire n3 --abandon-data
  muster cluster retire n4 --abandon-data
This needs a leader. If a majority of the voters is lost, see docs/operations/recovery.md.")]
pub(crate) struct Retire {
    #[arg(help = node::HELP)]
    node: String,

    /// Give up the ring data of a node that is down. Writes that only abandoned nodes have are lost
    ///
    /// The other nodes also stop keeping tombstones for the node, which they otherwise do for 30 days. This flag works
    /// for a node that was already retired or replaced, too.
    #[arg(long)]
    abandon_data: bool,
}

impl Retire {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.admin().members().await?.members;
        let ring = client.ring().layout().await?.nodes;
        let candidates = self.list_candidates(&members, &ring);
        let &Candidate { id, name, is_in_use, .. } = node::find_by_name_or_id(&self.node, &candidates)?;
        if self.node != name && self.node.len() < MIN_ID_PREFIX {
            let why = format!(
                "`{}` is not a node's name, and an id needs at least {MIN_ID_PREFIX} characters. Nothing was changed",
                self.node
            );
            return Err(Failure::new(Status::Usage, why));
        }

        if self.abandon_data && responds_to_probe(client, id).await? {
            let name = output::escape_bytes(name.as_bytes());
            let why =
                format!("{name} is still up; without --abandon-data, it hands over its data. Nothing was changed");
            return Err(Failure::new(Status::Failed, why));
        }

        // Abandon the data first, because the leader does not remove a node that a slot needs for its quorum.
        if self.abandon_data && ring.iter().any(|node| node.id == id) {
            client.ring().forget(id, ForgetRequest { force: true }).await?;
            let name = output::escape_bytes(name.as_bytes());
            output::print_to_stderr(&format!(
                "abandoned the ring data of {name}; writes that no other node has are lost"
            ));
        }
        // Gossip takes seconds to notice a failure, so let the leader decide: it probes the node, and refuses this
        // request if the node is up.
        if is_in_use
            && let Some(member) = members.iter().find(|member| member.id == id)
            && let Err(error) = client.admin().remove(id).await
        {
            if error.code() != Some(ErrorCode::Conflict) {
                return Err(error.into());
            }
            let left = leave(client, member, format).await;
            // If both requests were refused, report the refusal that applies to the node's state.
            if left.is_err() && responds_to_probe(client, id).await == Ok(false) {
                return Err(error.into());
            }
            return left;
        }
        report_removal(client, name, id, format).await
    }

    /// Lists the nodes that gossip or the ring knows. The ring remembers a removed node for longer.
    fn list_candidates<'a>(&self, members: &'a [Member], ring: &'a [RingNode]) -> Vec<Candidate<'a>> {
        let mut candidates = Vec::new();
        for node in ring {
            let is_preferred = self.abandon_data && !node.alive;
            candidates.push(Candidate { id: node.id, name: &node.name, is_in_use: true, is_preferred });
        }
        for member in members.iter().filter(|member| ring.iter().all(|node| node.id != member.id)) {
            let is_in_use = current_members(members).any(|current| current.id == member.id);
            candidates.push(Candidate { id: member.id, name: &member.name, is_in_use, is_preferred: false });
        }
        candidates
    }
}

/// A node that the argument may refer to.
struct Candidate<'a> {
    id: Uuid,
    name: &'a str,
    /// Whether the node is a member, or may still have ring data.
    is_in_use: bool,
    /// Whether `--abandon-data` is given and can apply to the node.
    is_preferred: bool,
}

impl NamedNode for Candidate<'_> {
    fn id(&self) -> Uuid {
        self.id
    }

    fn name(&self) -> &str {
        self.name
    }

    /// A node and its replacement usually rank equally, so that their name cannot retire the wrong one.
    fn rank(&self) -> impl Ord {
        self.is_preferred
    }
}

async fn responds_to_probe(client: &Client, id: Uuid) -> Result<bool, Error> {
    // The status has the results of the periodic probes, which may be older than the node's failure or return.
    sleep(PROBE_ROUND).await;
    Ok(client.admin().status().await?.health_of(id).is_some_and(|health| health.up))
}

/// Removes a member that is up, and waits until it has handed over its data.
async fn leave(client: &Client, member: &Member, format: Format) -> Result<(), Failure> {
    if (member.state, member.role) == (MemberState::Left, None) {
        let name = output::escape_bytes(member.name.as_bytes());
        return Err(Failure::new(Status::Failed, format!("{name} has already left the cluster")));
    }
    if let Err(error) = client.admin().leave(member.id).await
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
        output::print_to_stderr(&format!(
            "muster: waiting for other nodes to copy the data of {name}; `muster status ring` shows the progress"
        ));
        while client.admin().members().await?.members.iter().any(|now| now.id == member.id && now.role.is_some()) {
            sleep(POLL_INTERVAL).await;
        }
    }
    let next = "has left the cluster. Now stop its process or container, and delete its data dir or volume, except for \
                any `set-aside-*` that you still need. If it was your --endpoint, use another node from now on.";
    print_removal(&member.name, member.id, next, format)
}

/// Says that a node that is down was removed, and whether its disk is still needed.
async fn report_removal(client: &Client, name: &str, id: Uuid, format: Format) -> Result<(), Failure> {
    let ring = client.ring().layout().await.ok();
    // After a recovery, even a former member without slots may have the last copy of some ring keys.
    let next = if ring.is_none_or(|ring| ring.nodes.iter().any(|node| node.id == id)) {
        "was removed from the cluster. Keep its disk until `muster status ring` shows that its slots have moved. If \
         you have used `muster-node recover`, that disk may have the last copy of ring data, so first run \
         `muster-node rejoin --even-if-no-quorum` on it."
    } else {
        "was removed from the cluster. To start a node there again, move its data dir away or use another volume. \
         Keep the old data if it was abandoned, or until you are sure that nothing is missing."
    };
    print_removal(name, id, next, format)
}

/// Checks whether a member has left although the leave request got no response. That can happen because a leaving node
/// closes its connections.
async fn check_member_has_left(client: &Client, id: Uuid) -> bool {
    sleep(POLL_INTERVAL).await;
    match client.admin().members().await {
        Ok(list) => list.members.iter().all(|member| member.id != id || member.role.is_none()),
        // The client may know only the node that has just left, so ask that node directly.
        Err(Error::Refused { code: ErrorCode::NotReady, endpoint, .. }) => {
            let Ok(node) = client.at(&endpoint) else { return false };
            node.admin().readiness().await.is_ok_and(|health| health.has_left_cluster())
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
