//! Checks the layouts of the ring that the nodes use over time.
//!
//! | checker | property |
//! |---|---|
//! | `placed` | a slot has distinct owners, never fewer than before; [once settled](check_settled), nodes own equal parts |
//! | `epochs` | a version names one layout, no node returns to an older one, and a slot takes only the allowed steps |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use muster_ring_core::{Layout, NodeNumber, Slot, Step};
use muster_sim_runtime::Millis;
use muster_test_support::checkers::Violation;
use uuid::Uuid;

/// All layouts that nodes have used.
#[derive(Debug, Default)]
pub struct Layouts {
    by_version: BTreeMap<u64, Arc<Layout>>,
    /// The last version of each node, also before a restart.
    used: BTreeMap<Uuid, u64>,
    conflicts: Vec<String>,
    /// Nodes that have lost their disks.
    lost: BTreeSet<Uuid>,
    /// The periods in which slots moved, or a lost node still owned some.
    changes: Vec<Range<Millis>>,
    /// When the last node received the first layout.
    created: Millis,
}

impl Layouts {
    /// Notes that a node begins to use a layout.
    pub fn note(&mut self, node: Uuid, layout: &Arc<Layout>, now: Millis) {
        let version = layout.version;
        // A starting node has no layout, and answers no request.
        if version == 0 {
            return;
        }
        if version == 1 && !self.used.contains_key(&node) {
            self.created = now;
        }
        if let Some(before) = self.used.insert(node, version).filter(|before| *before > version) {
            self.conflicts.push(format!("{node} returns from version {before} to {version}"));
        }
        if self.by_version.entry(version).or_insert_with(|| layout.clone()) != layout {
            self.conflicts.push(format!("{node} uses another layout as version {version}"));
        }
        self.note_changes(now);
    }

    /// Notes that a node has lost its disk.
    pub fn note_loss(&mut self, node: Uuid, now: Millis) {
        self.lost.insert(node);
        self.note_changes(now);
    }

    fn note_changes(&mut self, now: Millis) {
        let changes = self.latest().is_some_and(|layout| {
            let lost: Vec<NodeNumber> = self.lost.iter().filter_map(|id| layout.node_number(*id)).collect();
            layout.slots.iter().any(|slot| slot.next.is_some() || lost.iter().any(|node| slot.is_held_by(*node)))
        });
        match (self.changes.last_mut().filter(|last| last.end == Millis::MAX), changes) {
            (Some(last), false) => last.end = now,
            (None, true) => self.changes.push(now..Millis::MAX),
            (Some(_), true) | (None, false) => {}
        }
    }

    /// Whether the ring existed throughout this period, no slot moved, and no owner was lost.
    pub fn was_steady(&self, period: Range<Millis>) -> bool {
        let overlaps = |change: &Range<Millis>| change.start <= period.end && period.start <= change.end;
        self.created < period.start && !self.changes.iter().any(overlaps)
    }

    /// The latest layout of any node, once the ring exists.
    pub fn latest(&self) -> Option<&Arc<Layout>> {
        self.by_version.values().next_back()
    }

    /// The slots that are at this step of a move in the latest layout.
    pub fn at_step(&self, step: Step) -> impl Iterator<Item = &Slot> {
        let slots = self.latest().into_iter().flat_map(|layout| &layout.slots);
        slots.filter(move |slot| slot.next.as_ref().is_some_and(|next| next.step == step))
    }

    /// Returns the violations so far, with at most one slot for each version.
    pub fn check(&self) -> Vec<Violation> {
        let conflicts = self.conflicts.iter().map(|what| Violation { checker: "epochs", what: what.clone() });
        let mut violations: Vec<Violation> = conflicts.collect();
        for (version, layout) in &self.by_version {
            // All nodes may skip a version.
            let before = self.by_version.get(&(version - 1));
            violations.extend(layout.slots.iter().enumerate().find_map(|(at, slot)| {
                let was = before.map(|before| &before.slots[at * before.slots.len() / layout.slots.len()]);
                let checker = match was {
                    Some(was) if was == slot => return None,
                    _ if !is_placed(layout, slot) => "placed",
                    Some(was) if slot.epoch != *version || !may_follow(was, slot) => "epochs",
                    _ => return None,
                };
                Some(Violation {
                    checker,
                    what: format!("version {version} changes slot {at} from {was:?} to {slot:?}"),
                })
            }));
        }
        violations
    }
}

/// Only `leave` may reduce the number of owners. Runs in which nodes leave ignore this check.
fn is_placed(layout: &Layout, slot: &Slot) -> bool {
    slot.write_groups().all(|group| {
        let is_new_member = |(at, node)| layout.members.contains_key(node) && !group[..at].contains(node);
        (slot.owners.len()..=layout.copies).contains(&group.len()) && group.iter().enumerate().all(is_new_member)
    })
}

fn may_follow(was: &Slot, slot: &Slot) -> bool {
    let step = |slot: &Slot| slot.next.as_ref().map(|next| next.step);
    match (step(was), step(slot)) {
        // A move begins, gets another target, or is rolled back.
        (None | Some(Step::Fill), Some(Step::Fill)) | (Some(Step::Fill), None) => slot.owners == was.owners,
        (Some(Step::Fill), Some(Step::Switch)) => slot.write_groups().eq(was.write_groups()),
        (Some(Step::Switch), None) => slot.owners == was.owners_after_move(),
        (None, None | Some(Step::Switch)) | (Some(Step::Switch), Some(Step::Fill | Step::Switch)) => false,
    }
}

/// Checks that no slot moves, and that exactly these nodes own the slots, in parts that differ by at most one replica.
///
/// # Errors
/// The first difference.
pub fn check_settled(layout: &Layout, nodes: &BTreeSet<Uuid>) -> Result<(), String> {
    let copies = layout.copies.min(nodes.len());
    if let Some(slot) = layout.slots.iter().find(|slot| slot.next.is_some() || slot.owners.len() != copies) {
        return Err(format!("a slot is {slot:?}"));
    }
    let load = |node: NodeNumber| layout.slots.iter().filter(|slot| slot.owners.contains(&node)).count();
    let loads: Vec<usize> = nodes.iter().map(|id| layout.node_number(*id).map_or(0, load)).collect();
    let all = layout.slots.len() * copies;
    let is_fair = |load: &usize| (all / nodes.len()..=all.div_ceil(nodes.len())).contains(load);
    if loads.iter().sum::<usize>() != all || !loads.iter().all(is_fair) {
        return Err(format!("the nodes own {loads:?} of {all} replicas"));
    }
    Ok(())
}
