//! Shows that the checkers of the ring's layouts reject broken ones.

use std::sync::Arc;

use muster_ring_core::Step::{Fill, Switch};
use muster_ring_core::{Layout, Member, Move, NodeNumber, Slot, Step};
use muster_sim::layouts::{Layouts, check_settled};
use uuid::Uuid;

fn id(node: u32) -> Uuid {
    Uuid::from_u128(node.into())
}

fn stable(epoch: u64, owners: &[u32]) -> Slot {
    Slot { epoch, owners: owners.iter().copied().map(NodeNumber).collect(), next: None }
}

/// A slot that moves away from nodes 0 and 1.
fn moving(epoch: u64, step: Step, to: &[u32]) -> Slot {
    Slot { next: Some(Move { owners: stable(0, to).owners, step }), ..stable(epoch, &[0, 1]) }
}

fn layout(version: u64, slots: &[Slot]) -> Arc<Layout> {
    let member = |node| Member { id: id(node), has_data: true, ..Member::default() };
    let members = (0..4).map(|node| (NodeNumber(node), member(node))).collect();
    Arc::new(Layout { version, copies: 2, members, slots: slots.to_vec(), ..Layout::default() })
}

/// The checkers that object if a node uses these versions of a slot.
fn violations(versions: [(u64, Slot); 2]) -> Vec<&'static str> {
    let mut layouts = Layouts::default();
    versions.into_iter().for_each(|(version, slot)| layouts.note(id(0), &layout(version, &[slot]), 0));
    layouts.check().iter().map(|violation| violation.checker).collect()
}

#[test]
fn only_the_allowed_steps_pass() {
    let old = stable(1, &[0, 1]);
    let fill = moving(1, Fill, &[0, 2]);
    let switch = moving(1, Switch, &[0, 2]);
    for (was, slot, checker) in [
        (&old, moving(2, Fill, &[0, 2]), None),
        (&fill, moving(2, Switch, &[0, 2]), None),
        (&switch, stable(2, &[0, 2]), None),
        (&old, moving(2, Fill, &[2, 2]), Some("placed")),
        (&old, moving(2, Fill, &[0, 9]), Some("placed")),
        (&old, moving(2, Fill, &[0]), Some("placed")),
        (&old, moving(1, Fill, &[0, 2]), Some("epochs")),
        (&old, moving(2, Switch, &[0, 2]), Some("epochs")),
        (&fill, stable(2, &[0, 2]), Some("epochs")),
        (&fill, moving(2, Switch, &[0, 3]), Some("epochs")),
        (&switch, stable(2, &[0, 1]), Some("epochs")),
    ] {
        assert_eq!(violations([(1, was.clone()), (2, slot.clone())]), checker.as_slice(), "{was:?} to {slot:?}");
    }
}

#[test]
fn a_changed_or_older_version_is_rejected() {
    assert_eq!(violations([(1, stable(1, &[0, 1])), (1, stable(1, &[0, 2]))]), ["epochs"]);
    assert_eq!(violations([(2, stable(1, &[0, 1])), (1, stable(1, &[0, 1]))]), ["epochs"]);
}

#[test]
fn an_uneven_ring_is_not_at_rest() {
    let rests = |slot| check_settled(&layout(1, &[stable(1, &[0, 2]), slot]), &(0..3).map(id).collect()).is_ok();
    assert!(rests(stable(1, &[0, 1])));
    for slot in [stable(1, &[0, 2]), stable(1, &[1, 3]), stable(1, &[1]), moving(1, Fill, &[1, 2])] {
        assert!(!rests(slot.clone()), "{slot:?}");
    }
}

/// `served` excuses every request outside a steady period, so these periods must not shrink unnoticed.
#[test]
fn the_ring_is_steady_between_moves_and_losses() {
    let mut layouts = Layouts::default();
    layouts.note(id(0), &layout(1, &[stable(1, &[0, 1])]), 10);
    layouts.note_loss(id(1), 30);
    layouts.note(id(0), &layout(2, &[moving(2, Fill, &[0, 2])]), 50);
    layouts.note(id(0), &layout(3, &[stable(3, &[0, 2])]), 70);
    let steady = [5..15, 15..25, 25..35, 35..45, 55..65, 75..85].map(|period| layouts.was_steady(period));
    assert_eq!(steady, [false, true, false, false, false, true]);
}
