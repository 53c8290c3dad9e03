//! A pre-populated member list, which lets simulated members start as an already converged cluster.

use std::sync::Arc;

use super::lww::Incarnation;
use super::member::Identity;
use super::table::Table;
use crate::swim::detection::probe_order::ProbeOrder;
use crate::swim::wire::VERSIONS;
use crate::swim::{Config, ConfigError, Swim};
use crate::time::Now;

/// Live members that a simulated member knows when it starts.
#[derive(Debug, Clone, Default)]
pub struct KnownMembers {
    table: Table,
    probe_order: ProbeOrder,
}

impl KnownMembers {
    /// Creates a list in which each member is alive at its [`last_timestamp`](Identity::last_timestamp).
    pub fn new<'a>(members: impl IntoIterator<Item = &'a Identity>) -> Self {
        let mut table = Table::default();
        for member in members {
            table.update_row(member.id, |row| row.merge_incarnation(Arc::new(member.to_incarnation())));
        }
        let mut probe_order = ProbeOrder::default();
        // Each member shuffles its probe order while it probes, so the order here does not matter.
        let mut rng = rand::SeedableRng::seed_from_u64(0);
        for slot in table.iter().filter_map(|(id, _)| table.slot_of(&id)) {
            probe_order.insert(slot, &mut rng);
        }
        Self { table, probe_order }
    }
}

impl Identity {
    fn to_incarnation(&self) -> Incarnation {
        Incarnation {
            timestamp: self.last_timestamp,
            boot: self.boot,
            address: self.address,
            versions: VERSIONS,
            metadata: self.metadata.as_ref().into(),
        }
    }
}

impl Swim {
    /// Creates a member that is already part of a converged cluster. `identity` must be one of `members`. It needs no
    /// new timestamp and does not exchange the full state first.
    ///
    /// # Errors
    /// The same as for [`Swim::new`].
    ///
    /// # Panics
    /// If `identity` is not in `members`.
    pub fn with_known_members(
        config: Config,
        identity: Identity,
        seed: u64,
        now: Now,
        members: &KnownMembers,
    ) -> Result<Self, ConfigError> {
        let mut swim = Self::new_without_timestamp(config, identity, seed, now)?;
        let KnownMembers { table, probe_order } = members.clone();
        swim.table = table;
        swim.probe_order = probe_order;
        let own = swim
            .table
            .slot_of(&swim.identity.id)
            .and_then(|slot| Some((slot, swim.table.get_by_slot(slot)?.1.incarnation.clone()?)));
        let Some((slot, incarnation)) = own else { panic!("the member's own id is missing from the known members") };
        swim.probe_order.remove(slot);
        swim.own.resume_incarnation(incarnation);
        Ok(swim)
    }
}
