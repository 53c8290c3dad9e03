//! Simulated members that know each other from the start.

use std::sync::Arc;

use super::lww::Incarnation;
use super::member::Identity;
use super::roster::Roster;
use super::table::Table;
use super::wire::VERSIONS;
use super::{Config, ConfigError, Swim};
use crate::time::Now;

/// Live members that a simulated member knows when it starts.
#[derive(Debug, Clone, Default)]
pub struct KnownMembers {
    table: Table,
    roster: Roster,
}

impl KnownMembers {
    /// All of these, each alive at its [`last_stamp`](Identity::last_stamp).
    pub fn new<'a>(members: impl IntoIterator<Item = &'a Identity>) -> Self {
        let mut table = Table::default();
        for member in members {
            table.change(member.id, |row| row.add(Arc::new(member.incarnation())));
        }
        let mut roster = Roster::default();
        // Each member shuffles the roster while it probes, so the order here does not matter.
        let mut rng = rand::SeedableRng::seed_from_u64(0);
        for slot in table.iter().filter_map(|(id, _)| table.slot(&id)) {
            roster.insert(slot, &mut rng);
        }
        Self { table, roster }
    }
}

impl Identity {
    fn incarnation(&self) -> Incarnation {
        Incarnation {
            stamp: self.last_stamp,
            boot: self.boot,
            address: self.address,
            versions: VERSIONS,
            metadata: self.metadata.as_ref().into(),
        }
    }
}

impl Swim {
    /// A member that starts with the knowledge of a cluster in which it is already known: `identity` is one of
    /// `members`. It needs no new stamp and does not exchange the full state first.
    ///
    /// # Errors
    /// As [`Swim::new`].
    ///
    /// # Panics
    /// The member is not among `members`.
    pub fn with_known_members(
        config: Config,
        identity: Identity,
        seed: u64,
        now: Now,
        members: &KnownMembers,
    ) -> Result<Self, ConfigError> {
        let mut swim = Self::build(config, identity, seed, now)?;
        let KnownMembers { table, roster } = members.clone();
        swim.table = table;
        swim.roster = roster;
        let own = swim
            .table
            .slot(&swim.identity.id)
            .and_then(|slot| Some((slot, swim.table.at(slot)?.1.incarnation.clone()?)));
        let Some((slot, incarnation)) = own else { panic!("the member is not among those that it knows") };
        swim.roster.remove(slot);
        swim.own.resume(incarnation);
        Ok(swim)
    }
}
