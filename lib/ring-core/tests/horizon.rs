//! Three owners of one key, random schedules: they write and delete by themselves, are away, compare their copies, and
//! hear of the horizon late. Their clocks differ, and messages arrive late, twice or never.
//!
//! Beside each copy there is a model, which takes the same steps but keeps every tombstone. Both must always have the
//! same values. `MUSTER_SEED=0..100000` runs more schedules. A failure names its seed.

#![allow(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use muster_ring_core::plan::{PlannerInput, Report, plan_next_layout_change, propose_horizon};
use muster_ring_core::{Actor, CausalContext, Layout, NodeNumber, Record, Slot, VersionVector, Write};
use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

const OWNERS: usize = 3;
const MINUTE: u64 = muster_ring_core::record::timestamp_from_millis(60_000);

/// A rule that a control breaks.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    TombstonesRemovedAtOnce,
    AbsentOwnersIgnored,
    LateMessagesTaken,
}

/// An owner's copy of the key. It is also the message to another owner.
#[derive(Debug, Clone, Default)]
struct Replica {
    record: Record,
    model: Record,
    horizon: u64,
}

#[derive(Default)]
struct Owner {
    copy: Replica,
    is_away: bool,
    clock: u64,
    settled: u64,
    /// When the current round of comparisons began, and the owners that remain.
    round: Option<(u64, Vec<usize>)>,
}

#[derive(Default)]
struct World {
    flaw: Option<Flaw>,
    layout: Layout,
    owners: [Owner; OWNERS],
    sent: Vec<Replica>,
    /// How often an owner has removed a tombstone.
    removed: u64,
}

fn values(record: &Record) -> (bool, Vec<u64>) {
    let values = record.versions().iter().filter(|version| version.value.is_some());
    (record.has_live_value(), values.map(|version| version.write).collect())
}

impl World {
    fn timestamp(&mut self, at: usize) -> u64 {
        let owner = &mut self.owners[at];
        owner.clock = owner.clock.max(owner.copy.horizon) + 1;
        owner.clock
    }

    fn write(&mut self, at: usize, id: u64, value: Option<Bytes>, seen: Option<VersionVector>) {
        let actor = Actor(at as u64);
        let now = self.timestamp(at);
        let seen = seen.map_or(CausalContext::All, CausalContext::Through);
        let write = Write { id, is_repeated: false, actor, now, seen, value, metadata: Default::default() };
        let copy = &mut self.owners[at].copy;
        copy.record.apply_write(write.clone()).unwrap();
        copy.model.apply_write(write).unwrap();
        self.sent.push(copy.clone());
    }

    /// Returns whether the owner takes the copy.
    fn receive(&mut self, at: usize, sent: &Replica) -> bool {
        let own = &mut self.owners[at].copy;
        if sent.record.may_resurrect_deleted_value(sent.horizon, own.horizon)
            && self.flaw != Some(Flaw::LateMessagesTaken)
        {
            return false;
        }
        own.record.merge(&sent.record);
        own.model.merge(&sent.model);
        true
    }

    fn forget_deletes(&mut self, at: usize) {
        let Replica { record, horizon, .. } = &mut self.owners[at].copy;
        let before = record.versions().len();
        record.remove_old_tombstones(if self.flaw == Some(Flaw::TombstonesRemovedAtOnce) {
            u64::MAX
        } else {
            *horizon
        });
        self.removed += u64::from(record.versions().len() < before);
    }

    /// Compares with the next owner of the round. If that fails, the round does not count.
    fn compare(&mut self, at: usize) {
        let first = (self.timestamp(at), (0..OWNERS).filter(|peer| *peer != at).collect());
        let (began, mut peers) = self.owners[at].round.take().unwrap_or(first);
        let peer = peers.pop().unwrap();
        let own = self.owners[at].copy.clone();
        let theirs = self.owners[peer].copy.clone();
        let is_done = match self.owners[at].is_away || self.owners[peer].is_away {
            true => self.flaw == Some(Flaw::AbsentOwnersIgnored),
            false => self.receive(at, &theirs) && self.receive(peer, &own),
        };
        if is_done && peers.is_empty() {
            self.owners[at].settled = began;
        } else if is_done {
            self.owners[at].round = Some((began, peers));
        }
    }

    /// The leader collects reports, and commits the next layout.
    fn plan(&mut self) {
        let report = |owner: &Owner| {
            let tombstones = owner.copy.record.versions().iter().filter(|version| version.value.is_none());
            let oldest_tombstone = tombstones.map(|version| version.dot.timestamp).min();
            Report { settled: owner.settled, oldest_tombstone, ..Report::default() }
        };
        let waits_for_absent = self.flaw != Some(Flaw::AbsentOwnersIgnored);
        let present = (0..).zip(&self.owners).filter(|(_, owner)| !(owner.is_away && waits_for_absent));
        let reports = present.map(|(number, owner)| (NodeNumber(number), report(owner))).collect();
        let wanted = (0..OWNERS).map(|id| (Uuid::from_u128(id as u128), String::new())).collect();
        let horizon = propose_horizon(&self.layout, &reports).unwrap_or_default();
        if let Some(change) = plan_next_layout_change(
            &self.layout,
            &PlannerInput { copies: OWNERS, wanted, reports, horizon, ..PlannerInput::default() },
        ) {
            assert!(self.layout.try_apply_change(change));
        }
    }

    fn check(&self) -> Result<(), String> {
        let wrong = self.owners.iter().find(|owner| values(&owner.copy.record) != values(&owner.copy.model));
        wrong.map_or(Ok(()), |owner| Err(format!("other values than the model: {:?}", owner.copy)))
    }

    /// All owners return. They must then agree, and keep nothing of a deleted key.
    fn heal(&mut self) -> Result<(), String> {
        for _ in 0..6 {
            let now = self.owners.iter().map(|owner| owner.clock).max().unwrap() + 2 * MINUTE;
            for owner in &mut self.owners {
                owner.is_away = false;
                owner.clock = now;
                owner.copy.horizon = self.layout.horizon;
            }
            (0..2 * OWNERS).for_each(|at| self.compare(at % OWNERS));
            (0..OWNERS).for_each(|at| self.forget_deletes(at));
            self.plan();
        }
        self.check()?;
        let Replica { record, model, .. } = &self.owners[0].copy;
        let expected = if model.has_live_value() { record } else { &Record::default() };
        let wrong = self.owners.iter().find(|owner| owner.copy.record != *expected);
        wrong.map_or(Ok(()), |owner| Err(format!("{:?} remains instead of {expected:?}", owner.copy)))
    }
}

/// Runs a schedule. Returns how often tombstones were removed during the faults.
fn run(seed: u64, flaw: Option<Flaw>) -> Result<u64, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World { flaw, ..World::default() };
    world.layout.slots = vec![Slot { owners: (0..).map(NodeNumber).take(OWNERS).collect(), ..Slot::default() }];
    world.plan();
    for step in 0..800 {
        let at = rng.random_range(0..OWNERS);
        world.owners[at].clock += rng.random_range(0..MINUTE);
        let earlier = world.sent.get(rng.random_range(0..=world.sent.len())).cloned().unwrap_or_default();
        match rng.random_range(0..20) {
            // Writes pause, so that the horizon can pass the last one.
            0 if step % 200 >= 50 => {}
            0 => {
                let seen = rng.random_bool(0.3).then(|| earlier.record.version_vector().clone());
                world.write(at, step, rng.random_bool(0.5).then(Bytes::new), seen);
            }
            1 => world.owners[at].is_away = rng.random_bool(0.2),
            2..10 => world.compare(at),
            10..12 => world.plan(),
            12..14 => world.forget_deletes(at),
            _ if world.owners[at].is_away => {}
            14 => world.sent.push(world.owners[at].copy.clone()),
            15..17 => _ = world.receive(at, &earlier),
            _ => world.owners[at].copy.horizon = world.layout.horizon,
        }
        world.check().map_err(|why| format!("step {step}: {why}"))?;
    }
    let removed = world.removed;
    world.heal().map(|()| removed)
}

#[test]
fn removing_tombstones_changes_no_value() {
    let check = |seed| run(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    let removed: u64 = seeds::all(0..200).into_iter().map(check).sum();
    assert!(removed > 200 || !seeds::are_default(), "only {removed} tombstones were removed");
}

#[test]
fn each_control_brings_a_deleted_value_back() {
    for flaw in [Flaw::TombstonesRemovedAtOnce, Flaw::AbsentOwnersIgnored, Flaw::LateMessagesTaken] {
        let is_caught = |seed| run(seed, Some(flaw)).is_err_and(|why| why.contains("other values"));
        assert!((0..200).any(is_caught), "{flaw:?}");
    }
}
