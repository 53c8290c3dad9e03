//! `muster status`

use std::time::Duration;

use clap::{Args, Subcommand};
use muster_client::api::cluster::{Disk, Link, Member, MemberState, Members, Replica, Role, Status as NodeStatus};
use muster_client::api::health::MemberHealth;
use muster_client::api::time::Time;
use muster_doctor::views::{self, NodeView, current_members, nodes_reachable_only_via_peers};

use super::{du, events, locks, members, ready, registry, top};
use crate::commands::cluster::leader;
use crate::commands::data::ring;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status as Exit};
use crate::node;
use crate::output::{self, Cell, Format, TextStyle};
use crate::survey::query_all_nodes;

/// Show the state of the cluster: nodes, ring, events, usage and more
///
/// Without arguments, it shows the fault tolerance, and each node's role, lag and disk. With NODE, it shows everything
/// about that node. `muster doctor` explains problems.
#[derive(Debug, Args)]
#[command(subcommand_value_name = "VIEW", subcommand_help_heading = "Views", disable_help_subcommand = true)]
#[command(override_usage = "muster status [OPTIONS] [NODE | VIEW]")]
#[command(after_help = "Examples:
  muster status
  muster status n2
  muster status events --since 12h
  muster status -o json | jq '.[].revision'")]
pub(crate) struct Status {
    #[arg(help = node::HELP)]
    node: Option<String>,

    #[command(subcommand)]
    view: Option<View>,
}

#[derive(Debug, Subcommand)]
enum View {
    Members(members::Members),
    /// Show the leader, or exit with 5 if there is none
    Leader,
    /// Show each node's share of the ring, and the progress of moves and repairs
    ///
    /// A slot is a partition of the keys, and SHARE is a node's share of all replicas. KEYS includes deleted keys that
    /// still have a tombstone. REPAIRED counts the records that the node has repaired since it started. HINTS counts
    /// writes that other owners missed and the node has not yet delivered (hinted handoff). COMPARED says when the node
    /// last compared its data with all other owners (anti-entropy).
    Ring,
    Events(events::Events),
    Du(du::Du),
    Top(top::Top),
    Locks(locks::Locks),
    Registry(registry::Registry),
    Ready(ready::Ready),
    Live(ready::Live),
}

impl View {
    async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = || connect.build_client();
        match self {
            Self::Members(members) => members.run(&client()?, format).await,
            Self::Leader => leader::print_leader(&client()?, format).await,
            Self::Ring => ring::print_layout(&client()?, format).await,
            Self::Events(events) => events.run(&client()?, format).await,
            Self::Du(du) => du.run(connect, format).await,
            Self::Top(top) => top.run(&client()?, format).await,
            Self::Locks(locks) => locks.run(&client()?, format).await,
            Self::Registry(registry) => registry.run(connect, format).await,
            Self::Ready(ready) => ready.run(connect, format).await,
            Self::Live(live) => live.run(connect, format).await,
        }
    }
}

impl Status {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        if let Some(view) = self.view {
            if self.node.is_some() {
                return Err(Failure::new(Exit::Usage, "name either a node or a view; --endpoint chooses whom to ask"));
            }
            return view.run(connect, format).await;
        }
        let client = &connect.build_client()?;
        let members = client.admin().members().await?;
        let views = query_all_nodes(client, []).await;
        if let Some(text) = self.node {
            let member = node::find_by_name_or_id(&text, &members.members)?;
            let status =
                find_member_status(member, &views).ok_or_else(|| unreachable_member_failure(member, &views))?;
            return match format {
                Format::Json => Ok(output::print_json(&status)?),
                Format::Plain | Format::Table => print_node_details(status, &members.members, format),
            };
        }
        let answered: Vec<&NodeStatus> = views.iter().filter_map(|view| view.status.as_ref().ok()).collect();
        match format {
            Format::Json => output::print_json(&answered)?,
            Format::Plain => {
                for status in answered {
                    let term = status.term.to_string();
                    let revision = status.revision.to_string();
                    let role = node::role_name(displayed_role(status)).to_owned();
                    let id = status.id.to_string();
                    output::print_tab_separated([
                        status.name.clone(),
                        id,
                        role,
                        term,
                        revision,
                        status.applied_index.to_string(),
                    ])?;
                }
            }
            Format::Table => print_overview(&members, &views, &answered)?,
        }
        Ok(())
    }
}

/// Finds a member's status by id, because another node may now be listening at its address.
fn find_member_status<'a>(member: &Member, views: &'a [NodeView]) -> Option<&'a NodeStatus> {
    views.iter().filter_map(|view| view.status.as_ref().ok()).find(|status| status.id == member.id)
}

fn unreachable_member_failure(member: &Member, views: &[NodeView]) -> Failure {
    let view = views.iter().find(|view| view.address == member.http);
    let why = view.and_then(|view| view.status.as_ref().err()).map_or(String::new(), |why| format!(": {why}"));
    let name = output::escape_bytes(member.name.as_bytes());
    let address = &member.http;
    if matches!(member.state, MemberState::Failed | MemberState::Left) {
        return Failure::new(Exit::Unavailable, format!("{name} ({address}) is down{why}"));
    }
    let hint = "If this address is not reachable from here, specify another with --endpoint.";
    Failure::new(Exit::Unavailable, format!("failed to reach {name} ({address}){why}\n{hint}"))
}

fn print_overview(members: &Members, views: &[NodeView], answered: &[&NodeStatus]) -> Result<(), Failure> {
    output::print_line(&format_cluster_summary(members, answered))?;
    if let Some(ring) = views::merge_ring_reports(views) {
        output::print_line(&ring::format_ring_summary(&ring))?;
        if let Some(zones) = ring::format_small_zones_warning(&ring) {
            output::print_line(&zones)?;
        }
    }
    if let Some(until) = answered.iter().filter_map(|status| status.retention_paused_until_ms).max() {
        output::print_line(&format_retention_pause(until))?;
    }
    let last = answered.iter().map(|status| status.last_log_index).max().unwrap_or_default();
    let shown: Vec<&Member> = current_members(&members.members).collect();
    let elsewhere = nodes_reachable_only_via_peers(views);
    let row =
        |member: &&Member| member_row(member, find_member_status(member, views), last, elsewhere.contains(&member.id));
    let rows: Vec<_> = shown.iter().map(row).collect();
    let heading =
        ["NAME", "ROLE", "TERM", "REVISION", "BEHIND", "KEYS", "DISK USED", "DISK FREE", "SYNC P99", "VERSION"];
    output::print_table(heading, &rows, true)?;
    for member in &shown {
        for fault in views::member_faults(views, member.id) {
            output::print_line(&output::escape_bytes(format!("{} {}.", member.name, fault.what).as_bytes()))?;
        }
    }
    for view in views.iter().filter(|view| view.foreign.is_some()) {
        if let Err(why) = &view.status {
            output::print_line(&output::escape_bytes(format!("{}: {why}.", view.address).as_bytes()))?;
        }
    }
    // A node that has been replaced is no longer a member, but keeps its slots until they have moved.
    for owner in views::merge_ring_reports(views).unwrap_or_default().nodes {
        if !owner.alive && owner.slots > 0 && shown.iter().all(|member| member.id != owner.id) {
            let name = output::escape_bytes(owner.name.as_bytes());
            output::print_line(&format!(
                "{name} ({}) is down and still owns {} slots.",
                node::format_short_id(owner.id),
                owner.slots
            ))?;
        }
    }
    let silent = shown.iter().filter(|member| elsewhere.contains(&member.id));
    let silent: Vec<String> = silent.map(|member| format!("{} ({})", member.name, member.http)).collect();
    if !silent.is_empty() {
        let names = output::escape_bytes(silent.join(", ").as_bytes());
        output::print_line(&format!(
            "Not queried or not reachable from here: {names}. Add working addresses with --endpoint."
        ))?;
    }
    Ok(())
}

fn format_cluster_summary(members: &Members, answered: &[&NodeStatus]) -> String {
    let Some(best) = answered.iter().max_by_key(|status| views::rank_as_source(status)) else {
        return "no node reported its status".to_owned();
    };
    let leader = match (best.leader, &best.no_leader_reason) {
        (Some(id), _) => {
            let since =
                best.leader_since_ms.map(|ms| format!(" for {}", output::format_age(Duration::from_millis(ms))));
            format!(
                "{} leads{} in term {}",
                node::name_or_short_id(id, &members.members),
                since.unwrap_or_default(),
                best.term
            )
        }
        (None, Some(reason)) => format!("there is no leader: {reason}"),
        (None, None) => "there is no leader".to_owned(),
    };
    let voters = output::format_count(best.voters.len(), "voter", "voters");
    match best.leader {
        Some(_) => format!("{leader}; {voters}, {} tolerated now", format_failure_count(best.failures_tolerated)),
        None => format!("{leader}; {voters}"),
    }
}

fn format_retention_pause(until_ms: u64) -> String {
    format!("a revert has suspended history-keep until {}", Time::At(until_ms / 1_000))
}

fn format_member_health(health: &MemberHealth) -> String {
    let mut parts = vec![format!(
        "lag at most {} and {}",
        output::format_age(Duration::from_millis(health.lag_ms)),
        output::format_size(health.lag_bytes)
    )];
    parts.extend(health.clock_offset_ms.map(|offset| format!("clock offset {offset:+} ms")));
    parts.extend(health.faults.iter().map(|fault| output::escape_bytes(fault.what.as_bytes())));
    parts.join(", ")
}

fn format_key_count(status: &NodeStatus) -> String {
    status.keys.map_or("-".to_owned(), |keys| keys.to_string())
}

fn format_failure_count(tolerated: u32) -> String {
    output::format_count(tolerated as usize, "failure", "failures")
}

/// Formats how much the node has written to disk since it started, and how much of that clients have sent.
fn format_bytes_written(disk: &Disk) -> String {
    let written = disk.written_bytes;
    let applied = disk.applied_bytes;
    match applied {
        0 => output::format_size(written),
        _ => {
            format!(
                "{} to disk since the start, for {} of keys and values",
                output::format_size(written),
                output::format_size(applied)
            )
        }
    }
}

fn format_free_space(disk: &Disk) -> String {
    // Some file systems do not report their free space.
    if disk.free_bytes == 0 && !disk.full { "-".to_owned() } else { output::format_size(disk.free_bytes) }
}

/// Returns the role to display. A leader that has lost its quorum still reports the leader role, but is shown as a
/// voter.
fn displayed_role(status: &NodeStatus) -> Option<Role> {
    let leads = status.leader == Some(status.id);
    status.role.map(|role| if role == Role::Leader && !leads { Role::Voter } else { role })
}

fn member_row(member: &Member, status: Option<&NodeStatus>, last: u64, is_up: bool) -> [Cell; 10] {
    let name = output::escape_bytes(member.name.as_bytes()).into();
    let Some(status) = status else {
        let role = if is_up {
            Cell::new(node::member_role_name(member, member.role), TextStyle::Warning)
        } else {
            Cell::new("down", TextStyle::Bad)
        };
        let dash = || Cell::from("-");
        return [name, role, dash(), dash(), dash(), dash(), dash(), dash(), dash(), dash()];
    };
    let role = displayed_role(status);
    let disk = &status.disk;
    [
        name,
        Cell::new(
            node::member_role_name(member, role),
            if role == Some(Role::Leader) { TextStyle::Strong } else { TextStyle::Plain },
        ),
        status.term.to_string().into(),
        status.revision.to_string().into(),
        last.saturating_sub(status.applied_index).to_string().into(),
        format_key_count(status).into(),
        output::format_size(
            [disk.log_bytes, disk.state_bytes, disk.history_bytes, disk.ring_bytes]
                .into_iter()
                .fold(0, u64::saturating_add),
        )
        .into(),
        Cell::new(format_free_space(disk), if disk.full { TextStyle::Bad } else { TextStyle::Plain }),
        format!("{:.1} ms", disk.sync_ms_p99).into(),
        status.version.as_str().into(),
    ]
}

fn print_node_details(status: &NodeStatus, members: &[Member], format: Format) -> Result<(), Failure> {
    let ms = |ms: Option<u64>| ms.map(|ms| output::format_age(Duration::from_millis(ms)));
    let leader = match (status.leader, &status.no_leader_reason) {
        (Some(id), _) => format!("{} ({})", node::name_or_short_id(id, members), node::format_short_id(id)),
        (None, reason) => format!("none: {}", reason.as_deref().unwrap_or("reason unknown")),
    };
    let disk = &status.disk;
    let ring = match disk.ring_bytes {
        0 => String::new(),
        bytes => format!(", ring {}", output::format_size(bytes)),
    };
    let mut facts = vec![
        ("name", status.name.clone()),
        ("id", status.id.to_string()),
        ("version", status.version.clone()),
        ("cluster", status.cluster_id.map_or("none yet".to_owned(), |id| id.to_string())),
        ("role", node::role_name(displayed_role(status)).to_owned()),
        ("term", status.term.to_string()),
        ("leader", leader),
        ("leads for", ms(status.leader_since_ms).unwrap_or("-".to_owned())),
        ("revision", status.revision.to_string()),
        ("keys", format_key_count(status)),
        (
            "log",
            format!(
                "last {}, committed {}, applied {}",
                status.last_log_index, status.committed_index, status.applied_index
            ),
        ),
        ("tolerated", format_failure_count(status.failures_tolerated)),
        ("health", status.health_of(status.id).map_or("-".to_owned(), format_member_health)),
        (
            "disk",
            format!(
                "log {}, state {}, history {}{ring}, free {}",
                output::format_size(disk.log_bytes),
                output::format_size(disk.state_bytes),
                output::format_size(disk.history_bytes),
                format_free_space(disk)
            ),
        ),
        ("written", format_bytes_written(disk)),
        (
            "log sync",
            format!(
                "p50 {:.1} ms, p99 {:.1} ms{}",
                disk.sync_ms_p50,
                disk.sync_ms_p99,
                match (disk.stalled_ms, disk.full) {
                    (Some(ms), _) => format!(", no response for {} s", ms / 1_000),
                    (None, true) => ", full".to_owned(),
                    (None, false) => String::new(),
                }
            ),
        ),
    ];
    facts.extend(status.retention_paused_until_ms.map(|until| ("history", format_retention_pause(until))));
    if format == Format::Plain {
        return Ok(facts
            .into_iter()
            .try_for_each(|(name, value)| output::print_tab_separated([name.to_owned(), value]))?);
    }
    for (name, value) in facts {
        output::print_line(&format!("{name:<10}  {value}"))?;
    }
    let replica = |kind: &str, replica: &Replica| -> [Cell; 5] {
        let matched = replica.matched_index.map_or("-".to_owned(), |index| index.to_string());
        let lag = match (replica.snapshot_percent, replica.lag) {
            (Some(percent), _) => format!("snapshot {percent} %"),
            (None, lag) => lag.map_or("-".to_owned(), |lag| lag.to_string()),
        };
        let state = replica.state.map_or("-".into(), node::state_cell);
        [output::escape_bytes(replica.name.as_bytes()).into(), kind.into(), state, matched.into(), lag.into()]
    };
    let voters = status.voters.iter().map(|one| replica("voter", one));
    let is_read_replica = |one: &Replica| members.iter().any(|member| member.id == one.id && member.replica);
    let learners =
        status.learners.iter().map(|one| replica(if is_read_replica(one) { "replica" } else { "learner" }, one));
    let rows: Vec<_> = voters.chain(learners).collect();
    if !rows.is_empty() {
        output::print_line("")?;
        output::print_table(["NODE", "KIND", "STATE", "HOLDS", "BEHIND"], &rows, true)?;
    }
    let link = |link: &Link| -> [Cell; 4] {
        let state =
            if link.connected { Cell::new("connected", TextStyle::Good) } else { Cell::new("cut", TextStyle::Bad) };
        let trip = link.round_trip_ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms"));
        [
            node::name_or_short_id(link.id, members).into(),
            state,
            trip.into(),
            link.last_error.as_deref().unwrap_or("").into(),
        ]
    };
    let rows: Vec<_> = status.network.iter().map(link).collect();
    if !rows.is_empty() {
        output::print_line("")?;
        output::print_table(["STREAM TO", "STATE", "ROUND TRIP", "WHY"], &rows, true)?;
    }
    Ok(())
}
