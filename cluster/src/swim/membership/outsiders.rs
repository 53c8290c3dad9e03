//! Keeps clusters apart that have the same name and keys, and meet at a reused address.
//!
//! The application's [`MemberFilter`] decides from the metadata who belongs to this cluster. Everyone else is an
//! *outsider*:
//!
//! - An outsider has no row in the table, so it is neither probed nor passed on to other members.
//! - What an outsider says about third parties is ignored.
//! - Only the receiver filters, so the sender needs no filter and the wire format is not involved.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::apply::Source;
use super::lww::Incarnation;
use super::member::{Member, MemberState};
use crate::swim::Swim;
use crate::swim::wire::Statement;
use crate::time::{Mono, Now};

/// The most outsiders that are listed. Further outsiders are kept out all the same.
const MAX_OUTSIDERS: usize = 64;
/// How long an outsider is listed after its last contact. A seed is contacted several times within this period.
const OUTSIDER_TTL: Duration = Duration::from_secs(60);

/// Compares this member's metadata with another member's.
pub type MemberFilter = fn(own: &[u8], other: &[u8]) -> Affiliation;

/// The result of a [`MemberFilter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Affiliation {
    /// Both belong to the same cluster.
    Same,
    /// It is too early to tell. The other member stays if the cluster knows it already, but cannot introduce itself.
    Undecided,
    /// They belong to different clusters.
    Different,
}

impl Swim {
    /// Sets the filter. Call this before the first input. Without a filter, the cluster's name and keys decide alone.
    pub fn set_filter(&mut self, filter: Option<MemberFilter>) {
        self.filter = filter;
    }

    /// Returns the processes that the filter has recently kept out, if they were in direct contact with this member.
    #[must_use]
    pub fn outsiders(&self) -> Vec<Member> {
        self.outsiders.values().cloned().collect()
    }

    /// Returns whether a statement about another member may be merged. Forgets that member if the statement shows that
    /// it is an outsider.
    pub(crate) fn filter_statement(&mut self, now: Mono, statement: &Statement, source: Option<Source>) -> bool {
        if self.filter.is_none() {
            return true;
        }
        let id = statement.id();
        // A new member loses nothing here, because each page of its state begins with its own incarnation.
        if source.is_some_and(|source| source.id != id && self.address_of(source.id).is_none()) {
            return false;
        }
        let Statement::Alive { incarnation, .. } = statement else { return true };
        if self.table.get(&id).is_some_and(|row| !row.is_new_information(statement))
            || self.outsiders.get(&id).is_some_and(|known| known.incarnation > incarnation.timestamp)
        {
            return false;
        }

        let is_direct = source.is_some_and(|source| source.id == id);
        let is_member = match self.affiliation(&incarnation.metadata) {
            Affiliation::Same => true,
            Affiliation::Undecided => !is_direct || self.address_of(id).is_some(),
            Affiliation::Different => false,
        };
        if is_member || is_direct {
            self.outsiders.remove(&id);
            self.forget_outsider_at(incarnation.address);
        }
        if !is_member {
            self.forget_member(id);
            if is_direct && self.outsiders.len() < MAX_OUTSIDERS {
                self.outsiders.insert(id, describe_outsider(now, id, incarnation));
            }
        }
        is_member
    }

    /// Filters the members and the outsiders again, because this member's own metadata may have changed.
    pub(crate) fn reapply_filter(&mut self, now: Now) {
        if self.filter.is_none() {
            return;
        }
        for member in self.members() {
            if member.id != self.identity.id && self.affiliation(&member.metadata) == Affiliation::Different {
                self.forget_member(member.id);
            }
        }
        for outsider in self.outsiders() {
            if self.affiliation(&outsider.metadata) == Affiliation::Same {
                self.exchange_full_state(now, outsider.address, Some(outsider.id));
            }
        }
    }

    pub(crate) fn forget_outsider_at(&mut self, address: SocketAddr) {
        self.outsiders.retain(|_, outsider| outsider.address != address);
    }

    pub(crate) fn forget_silent_outsiders(&mut self, now: Mono) {
        self.outsiders.retain(|_, it| it.last_heard.is_some_and(|heard| now.saturating_since(heard) < OUTSIDER_TTL));
    }

    fn affiliation(&self, metadata: &[u8]) -> Affiliation {
        self.filter.map_or(Affiliation::Same, |filter| filter(&self.identity.metadata, metadata))
    }
}

fn describe_outsider(now: Mono, id: Uuid, incarnation: &Incarnation) -> Member {
    Member {
        id,
        address: incarnation.address,
        metadata: Bytes::copy_from_slice(&incarnation.metadata),
        boot: incarnation.boot,
        versions: incarnation.versions,
        state: MemberState::Alive,
        incarnation: incarnation.timestamp,
        last_heard: Some(now),
        round_trip: None,
        suspected_by: Vec::new(),
        duplicate: false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::swim::anti_entropy::exchange::tests::{identity, now};
    use crate::swim::wire::VERSIONS;
    use crate::swim::{Config, HlcTimestamp, Identity, Input, KnownMembers, Output};

    /// Returns member 1 of the cluster `a`, which knows member 2. The metadata is the cluster, or `?`.
    fn member() -> Swim {
        let all = [1, 2].map(|number| Identity { metadata: Bytes::from_static(b"a"), ..identity(number) });
        let known = KnownMembers::new(&all);
        let mut swim = Swim::with_known_members(Config::lan("c"), all[0].clone(), 1, now(0), &known).unwrap();
        swim.set_filter(Some(|own, other| match other {
            b"?" => Affiliation::Undecided,
            _ if own == other => Affiliation::Same,
            _ => Affiliation::Different,
        }));
        swim
    }

    fn tell(swim: &mut Swim, sender: u64, subject: u64, cluster: &str, ms: u64) {
        let Identity { id, boot, address, .. } = identity(subject);
        let (timestamp, metadata) = (HlcTimestamp::from_wall(now(ms).wall), cluster.as_bytes().into());
        let incarnation = Arc::new(Incarnation { timestamp, boot, address, versions: VERSIONS, metadata });
        let source = Source { id: identity(sender).id, address: identity(sender).address };
        swim.apply_statement(now(ms), Statement::Alive { id, incarnation }, Some(source));
    }

    /// Returns the numbers of the members and of the outsiders.
    fn lists(swim: &Swim) -> [Vec<u128>; 2] {
        swim.check_invariants().unwrap();
        [swim.members(), swim.outsiders()].map(|list| list.iter().map(|member| member.id.as_u128()).collect())
    }

    #[test]
    fn an_outsider_enters_neither_by_itself_nor_through_a_member() {
        let mut swim = member();
        tell(&mut swim, 3, 3, "b", 1);
        tell(&mut swim, 2, 4, "b", 1);
        tell(&mut swim, 3, 5, "a", 1);
        tell(&mut swim, 6, 6, "?", 1);
        assert_eq!(lists(&swim), [vec![1, 2], vec![3, 6]]);
        tell(&mut swim, 6, 6, "a", 2);
        assert_eq!(lists(&swim), [vec![1, 2, 6], vec![3]]);
        swim.delete_expired_records(now(61_000));
        assert_eq!(lists(&swim), [vec![1, 2, 6], vec![]]);
    }

    #[test]
    fn a_suspect_that_has_chosen_another_cluster_does_not_return_with_old_gossip() {
        let mut swim = member();
        tell(&mut swim, 2, 3, "?", 1);
        let suspicion = Statement::new_suspicion(identity(3).id, HlcTimestamp::from_wall(now(1).wall), swim.id());
        assert!(swim.apply_statement(now(1), suspicion, None));
        tell(&mut swim, 3, 3, "b", 2);
        tell(&mut swim, 2, 3, "?", 1);
        assert_eq!(lists(&swim), [vec![1, 2], vec![3]]);
    }

    #[test]
    fn a_member_that_changes_its_cluster_forgets_the_old_one_and_calls_the_new_one() {
        let mut swim = member();
        tell(&mut swim, 3, 3, "b", 0);
        swim.handle(now(0), Input::Metadata(Bytes::from_static(b"b"))).unwrap();
        let Some(Output::PersistTimestamp { timestamp }) = swim.poll() else { panic!("no new incarnation") };
        swim.handle(now(0), Input::TimestampPersisted { timestamp }).unwrap();
        assert_eq!(lists(&swim), [vec![1], vec![3]]);
        let mut outputs = std::iter::from_fn(|| swim.poll());
        assert!(outputs.any(|output| matches!(output, Output::OpenStream { to, .. } if to == identity(3).address)));
    }
}
