//! Read-only accessors for the member list and the counters.

use bytes::Bytes;
use uuid::Uuid;

use super::membership::lww::Row;
use super::membership::member::{Member, MemberState};
use super::{State, Stats, Swim, wire};

impl Swim {
    /// This member's id.
    #[must_use]
    pub const fn id(&self) -> Uuid {
        self.identity.id
    }

    /// The hash of the cluster's name, for stream prefaces.
    #[must_use]
    pub const fn cluster_hash(&self) -> wire::ClusterHash {
        self.cluster
    }

    /// Whether this member has completed a full-state exchange since it started.
    #[must_use]
    pub const fn is_synced(&self) -> bool {
        self.own.synced
    }

    /// Whether this member's disk was rolled back; see [`Event::RolledBack`](super::Event::RolledBack).
    #[must_use]
    pub const fn is_rolled_back(&self) -> bool {
        self.own.rolled_back
    }

    /// Returns all known members sorted by id, including failed and departed ones. This member is included once its
    /// first timestamp is persisted.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.table.iter().filter_map(|(id, row)| self.row_to_member(id, row)).collect()
    }

    /// Returns the member with this id.
    #[must_use]
    pub fn member(&self, id: Uuid) -> Option<Member> {
        self.row_to_member(id, self.table.get(&id)?)
    }

    /// The number of live members, including this one.
    #[must_use]
    pub fn live_member_count(&self) -> usize {
        self.probe_order.len() + 1
    }

    /// Returns a copy of the replicated membership data: each member's latest incarnation and removal.
    #[must_use]
    pub fn state(&self) -> State {
        let mut state = State::default();
        for (id, row) in self.table.iter() {
            if let Some(incarnation) = &row.incarnation {
                state.add_set.insert(id, (incarnation.address, incarnation.timestamp));
            }
            if let Some(removal) = row.removal() {
                let address = row.incarnation.as_ref().map(|incarnation| incarnation.address);
                state.remove_set.insert(id, (address, removal.timestamp));
            }
        }
        state
    }

    /// Returns the counters since the member started.
    #[must_use]
    pub const fn stats(&self) -> Stats {
        Stats { health: self.health.score(), ..self.stats }
    }

    fn row_to_member(&self, id: Uuid, row: &Row) -> Option<Member> {
        let incarnation = row.incarnation.as_ref()?;
        let state = row.state()?;
        let peer = self.table.slot_of(&id).and_then(|slot| self.peers.get(&slot));
        let duplicate_until = if id == self.identity.id {
            self.own.duplicate_until
        } else {
            self.records.get(&id).and_then(|record| record.duplicate_until)
        };
        Some(Member {
            id,
            address: incarnation.address,
            metadata: Bytes::copy_from_slice(&incarnation.metadata),
            boot: incarnation.boot,
            versions: incarnation.versions,
            state,
            incarnation: incarnation.timestamp,
            last_heard: peer.and_then(|peer| peer.last_heard),
            round_trip: peer.and_then(|peer| peer.round_trips.last()),
            suspected_by: self.suspicions.get(id).map(|suspicion| suspicion.accusers().to_vec()).unwrap_or_default(),
            duplicate: duplicate_until.is_some(),
        })
    }

    /// Checks the state machine's invariants. For tests.
    ///
    /// # Errors
    /// A description of the first violated invariant.
    #[doc(hidden)]
    pub fn check_invariants(&self) -> Result<(), String> {
        let mut probe_order: Vec<Uuid> =
            self.probe_order.iter().filter_map(|slot| self.table.id_at_slot(slot)).collect();
        probe_order.sort();
        let live: Vec<Uuid> = self
            .table
            .iter()
            .filter(|(id, row)| *id != self.identity.id && row.state().is_some_and(MemberState::is_live))
            .map(|(id, _)| id)
            .collect();
        if probe_order != live {
            return Err(format!("the probe order has {probe_order:?}, but the live members are {live:?}"));
        }
        for (id, row) in self.table.iter() {
            let suspected = self.suspicions.get(id).map(|suspicion| suspicion.timestamp);
            if suspected
                != row.active_suspicion().and(row.incarnation.as_ref()).map(|incarnation| incarnation.timestamp)
            {
                return Err(format!("the suspicion of {id} does not match {row:?}"));
            }
            let has_age = self.records.get(&id).is_some_and(|record| record.removed.is_some());
            if !self.leaving.has_begun() && row.removal().is_some() != has_age {
                return Err(format!("the tombstone of {id} has no age"));
            }
        }
        if *self.table.digest() != self.table.recompute_digest() {
            return Err("the digest does not match the rows".to_owned());
        }
        if self.table.len() > self.max_members
            || self.peers.keys().any(|slot| self.table.get_by_slot(*slot).is_none())
            || self.records.keys().any(|id| !self.table.contains_key(id))
        {
            return Err("the table is over capacity, or local data refers to an unknown member".to_owned());
        }
        let own = self.table.get(&self.identity.id).and_then(|row| row.incarnation.as_ref());
        if own != self.own.incarnation.as_ref() {
            return Err("the table does not contain this member's current incarnation".to_owned());
        }
        Ok(())
    }
}
