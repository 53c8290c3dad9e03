//! Resolves and displays nodes. An argument can be a node's name, its id, or a prefix of its id.

use muster_client::api::cluster::{Member, MemberState, Role};
pub(crate) use muster_doctor::words::{format_short_id, member_state_name, name_or_short_id};
use uuid::Uuid;

use crate::failure::{Failure, Status};
use crate::output::{Cell, TextStyle};

/// Help for every argument that names a node.
pub(crate) const HELP: &str = "A node's name, its id, or a prefix of its id";

/// A node that a command-line argument can refer to by name or id.
pub(crate) trait NamedNode {
    fn id(&self) -> Uuid;
    fn name(&self) -> &str;
    /// Ranks the nodes that have the same name. The name refers to those with the highest rank.
    fn rank(&self) -> impl Ord;
}

impl NamedNode for Member {
    fn id(&self) -> Uuid {
        self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn rank(&self) -> impl Ord {
        // Gossip also says `Left` of a member that was only stopped, but such a member keeps its role.
        (self.state != MemberState::Left, self.role.is_some())
    }
}

/// Finds the member that `text` refers to. Exact ids and names take precedence over id prefixes.
pub(crate) fn find_by_name_or_id<'a, T: NamedNode>(text: &str, members: &'a [T]) -> Result<&'a T, Failure> {
    if text.is_empty() {
        // Reject an empty argument. It may come from an unset shell variable, and would match a member with an empty
        // name.
        return Err(Failure::new(Status::Usage, "the node name is empty; nothing was changed"));
    }
    let found = matching_members(text, members);
    match found.as_slice() {
        [one] => Ok(one),
        [] => {
            let known = members.iter().map(NamedNode::name).collect::<Vec<_>>().join(", ");
            Err(Failure::new(Status::NotFound, format!("member `{text}` not found; the members are: {known}")))
        }
        several => {
            let ids = several.iter().map(|member| member.id().to_string()).collect::<Vec<_>>().join(", ");
            Err(Failure::new(
                Status::Usage,
                format!(
                    "`{text}` is ambiguous; use one of these ids, which `muster status members` or \
                     `muster status ring` shows with their states: {ids}"
                ),
            ))
        }
    }
}

/// Returns the members that match `text` in the most specific way: by id, by name, or by id prefix.
fn matching_members<'a, T: NamedNode>(text: &str, members: &'a [T]) -> Vec<&'a T> {
    if let Ok(id) = text.parse::<Uuid>() {
        let by_id: Vec<&T> = members.iter().filter(|member| member.id() == id).collect();
        if !by_id.is_empty() {
            return by_id;
        }
    }

    // Several members may have the same name if it was reused.
    let mut by_name: Vec<&T> = members.iter().filter(|member| member.name() == text).collect();
    if let Some(best) = by_name.iter().copied().map(T::rank).max() {
        by_name.retain(|member| member.rank() == best);
        return by_name;
    }

    let prefix = text.to_ascii_lowercase();
    members.iter().filter(|member| member.id().to_string().starts_with(&prefix)).collect()
}

pub(crate) fn state_cell(state: MemberState) -> Cell {
    let tone = match state {
        MemberState::Alive => TextStyle::Good,
        MemberState::Suspect => TextStyle::Warning,
        MemberState::Failed | MemberState::Left => TextStyle::Bad,
    };
    Cell::new(member_state_name(state), tone)
}

/// Like [`role_name`], but tells a read replica from other learners.
pub(crate) fn member_role_name(member: &Member, role: Option<Role>) -> &'static str {
    if member.replica && role == Some(Role::Learner) { "replica" } else { role_name(role) }
}

pub(crate) fn role_name(role: Option<Role>) -> &'static str {
    match role {
        Some(Role::Leader) => "leader",
        Some(Role::Voter) => "voter",
        Some(Role::Learner) => "learner",
        None => "-",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u128, name: &str, state: MemberState) -> Member {
        Member {
            id: Uuid::from_u128(id),
            name: name.to_owned(),
            http: String::new(),
            peer: String::new(),
            state,
            incarnation: 0,
            role: None,
            replica: false,
            priority: 0,
            zone: String::new(),
            last_seen_ms: None,
            round_trip_ms: None,
            suspected_by: Vec::new(),
        }
    }

    #[test]
    fn a_node_is_found_by_name_by_id_and_by_the_start_of_an_id() {
        let n1 = member(0xa100_0000 << 96, "n1", MemberState::Alive);
        let n2 = member(0xa200_0000 << 96, "n2", MemberState::Alive);
        let members = [n1.clone(), n2.clone()];
        for text in ["n1", "a1", "A100", &n1.id.to_string()] {
            assert_eq!(find_by_name_or_id(text, &members).unwrap().name, "n1", "{text}");
        }
        for text in ["a", "n3", ""] {
            assert!(find_by_name_or_id(text, &members).is_err(), "{text}");
        }
    }

    #[test]
    fn a_member_that_left_does_not_keep_its_name() {
        let members = [member(1, "n1", MemberState::Left), member(2, "n1", MemberState::Alive)];
        assert_eq!(find_by_name_or_id("n1", &members).unwrap().id, Uuid::from_u128(2));
        let stopped = [members[0].clone(), Member { role: Some(Role::Voter), ..member(2, "n1", MemberState::Left) }];
        assert_eq!(find_by_name_or_id("n1", &stopped).unwrap().id, Uuid::from_u128(2));
        let twins = [member(1, "n1", MemberState::Alive), member(2, "n1", MemberState::Alive)];
        assert!(find_by_name_or_id("n1", &twins).is_err());
    }
}
