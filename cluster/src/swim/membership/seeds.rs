//! Seeds: addresses at which to look for members. A member contacts them until it has found the cluster. After that, it
//! periodically contacts the seeds that are not live members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use uuid::Uuid;

use super::member::{MemberState, is_usable_address};
use crate::swim::Swim;
use crate::swim::io::MAX_SEEDS;
use crate::swim::timer::Timer;
use crate::time::Now;

/// How many seeds a member contacts at a time until it has joined a cluster.
const SEEDS_AT_ONCE: usize = 3;

/// The longest pause between attempts to contact the seeds before joining, in protocol periods.
const MAX_BACK_OFF_PERIODS: u32 = 2;

/// The seed addresses, and the state of the attempts to contact them.
#[derive(Debug, Default)]
pub(crate) struct Seeds {
    addresses: Vec<SocketAddr>,
    /// The id of the member last seen at each seed address, cached to avoid scanning the table.
    members: BTreeMap<SocketAddr, Uuid>,
    /// The index of the next seed to contact.
    next: usize,
    /// The delay before the next attempt while this member has not joined. It starts at the gossip interval and doubles
    /// with each attempt.
    back_off: Duration,
    /// Incremented whenever the seed list changes, so that timers set for an earlier list can be ignored.
    round: u64,
}

impl Seeds {
    pub(crate) const fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Records which member has this address, if it is a seed address.
    pub(crate) fn record_member_address(&mut self, id: Uuid, address: SocketAddr) {
        if self.addresses.contains(&address) {
            self.members.insert(address, id);
        }
    }
}

impl Swim {
    pub(crate) fn handle_seeds(&mut self, now: Now, addresses: Vec<SocketAddr>) {
        let mut seeds: Vec<SocketAddr> = Vec::new();
        for address in addresses {
            if seeds.len() < MAX_SEEDS
                && is_usable_address(&address)
                && address != self.identity.address
                && !seeds.contains(&address)
            {
                seeds.push(address);
            }
        }
        // Sort before comparing with the current list, because DNS returns addresses in varying order.
        seeds.sort_unstable();
        if seeds == self.seeds.addresses || self.leaving.has_begun() {
            return;
        }
        self.seeds.addresses = seeds;
        self.seeds.members.clear();
        let seeds = &mut self.seeds;
        for (id, row) in self.table.iter() {
            if let Some(incarnation) = &row.incarnation {
                seeds.record_member_address(id, incarnation.address);
            }
        }
        // Start at a random seed, so that new members don't all contact the same seed.
        self.seeds.next = self.rng.random_range(0..self.seeds.addresses.len().max(1));
        self.seeds.back_off = self.parameters.gossip_interval;
        self.seeds.round += 1;
        self.announce_self_if_ready(now);
        self.contact_seeds(now, self.seeds.round);
    }

    pub(crate) fn contact_seeds(&mut self, now: Now, round: u64) {
        if round != self.seeds.round || self.seeds.is_empty() || self.leaving.has_begun() {
            return;
        }
        let alone = self.probe_order.is_empty() || !self.own.synced;
        // Once we have joined, only seeds that are not live members matter, because they may be on the other side of a
        // partition.
        let limit = if alone { SEEDS_AT_ONCE } else { 1 };
        let Seeds { addresses, next, .. } = &self.seeds;
        let mut chosen = Vec::new();
        for index in (*next..addresses.len()).chain(0..*next) {
            let address = addresses[index];
            let is_useful = alone || !self.has_live_member_at(&address);
            if is_useful && !self.exchanges.has_exchange_with(address, None) {
                chosen.push((index, address));
                if chosen.len() == limit {
                    break;
                }
            }
        }
        for (index, address) in chosen {
            self.seeds.next = (index + 1) % self.seeds.addresses.len();
            self.exchange_full_state(now, address, None);
        }
        // Retry with exponential backoff while we are alone, and at a fixed interval once we have joined.
        let wait = if alone { self.seeds.back_off } else { self.parameters.seed_interval };
        let next = if alone { wait.saturating_mul(2) } else { self.parameters.gossip_interval };
        let max = self.parameters.probe_interval.saturating_mul(MAX_BACK_OFF_PERIODS);
        self.seeds.back_off = next.min(max).min(self.parameters.seed_interval);
        let wait = self.add_jitter(wait);
        self.timers.set(now.mono + wait, Timer::Seeds { round });
    }

    fn has_live_member_at(&self, address: &SocketAddr) -> bool {
        let row = self.seeds.members.get(address).and_then(|id| self.table.get(id));
        let here = row.and_then(|row| row.incarnation.as_ref()).is_some_and(|member| member.address == *address);
        here && row.and_then(|row| row.state()).is_some_and(MemberState::is_live)
    }
}
