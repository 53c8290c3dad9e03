//! `muster status members`

use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::cluster::{Member, MemberState, Role};

use crate::failure::Failure;
use crate::node;
use crate::output::{self, Cell, Format, TextStyle};

/// List the members as one node sees them
///
/// STATE is up, suspect or down, according to gossip. A suspect member has missed a probe. ROLE is the member's Raft
/// role, or `-` for a node that has not been admitted yet or was retired.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status members
  muster status members -o json | jq -r '.members[] | select(.state == \"failed\") | .name'

`muster doctor` compares the views of all nodes.")]
pub(crate) struct Members {}

impl Members {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let members = client.admin().members().await?;
        match format {
            Format::Json => output::print_json(&members)?,
            Format::Plain => {
                for member in &members.members {
                    let state = node::member_state_name(member.state).to_owned();
                    let role = node::member_role_name(member, member.role).to_owned();
                    let http = member.http.clone();
                    let peer = member.peer.clone();
                    let trip = member.round_trip_ms.map_or("-".to_owned(), |ms| format!("{ms:.3}"));
                    let by: Vec<_> = member.suspected_by.iter().map(ToString::to_string).collect();
                    let by = if by.is_empty() { "-".to_owned() } else { by.join(",") };
                    output::print_tab_separated([
                        member.name.clone(),
                        member.id.to_string(),
                        state,
                        role,
                        http,
                        peer,
                        trip,
                        by,
                    ])?;
                }
            }
            Format::Table => {
                let row = |member: &Member| {
                    let leads = member.role == Some(Role::Leader);
                    let role = Cell::new(
                        node::member_role_name(member, member.role),
                        if leads { TextStyle::Strong } else { TextStyle::Plain },
                    );
                    let seen = match member.last_seen_ms {
                        _ if member.id == members.local => "this node".to_owned(),
                        Some(ms) => format!("{} ago", output::format_age(Duration::from_millis(ms))),
                        None => "never".to_owned(),
                    };
                    let trip = member.round_trip_ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms"));
                    let name = output::escape_bytes(member.name.as_bytes());
                    let id = node::format_short_id(member.id);
                    let http = member.http.as_str();
                    let peer = member.peer.as_str();
                    let state = state_cell(member, &members.members);
                    [name.into(), id.into(), state, role, http.into(), peer.into(), trip.into(), seen.into()]
                };
                let rows: Vec<_> = members.members.iter().map(row).collect();
                let heads = ["NAME", "ID", "STATE", "ROLE", "CLIENT PORT", "PEER PORT", "ROUND TRIP", "LAST SEEN"];
                output::print_table(heads, &rows, true)?;
            }
        }
        Ok(())
    }
}

/// Formats a member's state. For a suspect member, it also names the members that suspect it.
fn state_cell(member: &Member, all: &[Member]) -> Cell {
    if member.state != MemberState::Suspect || member.suspected_by.is_empty() {
        return node::state_cell(member.state);
    }
    let by: Vec<_> = member
        .suspected_by
        .iter()
        .map(|id| output::escape_bytes(node::name_or_short_id(*id, all).as_bytes()))
        .collect();
    Cell::new(format!("{} by {}", node::member_state_name(member.state), by.join(", ")), TextStyle::Warning)
}
