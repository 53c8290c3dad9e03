//! Loading the items of a backup.

use std::num::NonZeroU64;
use std::ops::ControlFlow::Continue;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::backup::{Item, KeyOrder, KeyRecord};
use crate::model::{LeaseId, Lifetime};
use crate::rows::{DEADLINE, GRANTED, KEY, LEASE, LEASED};

const LOG_TIME_MS: u64 = 1_000;

pub(super) fn load(dir: &TempDir, order: KeyOrder, items: &[Item]) -> Result<State, StateError> {
    let state = open(dir);
    let position = Position { term: 1, index: 1 };
    state.load_backup(position, 1_000, LOG_TIME_MS, order, |add| items.iter().cloned().try_for_each(add))?;
    Ok(state)
}

pub(super) fn export(state: &State) -> Vec<Item> {
    let mut items = Vec::new();
    let exported = state.reader().unwrap().export_backup_items(|item| {
        items.push(item);
        Continue(())
    });
    exported.unwrap();
    items
}

fn lease_id(number: u64) -> LeaseId {
    LeaseId(NonZeroU64::new(number).unwrap())
}

fn lease(number: u64) -> Item {
    Item::Lease { id: lease_id(number), ttl_ms: 5_000, is_key_ttl: false }
}

fn key(name: &'static str, value: &str, lease: Option<u64>) -> Item {
    let (value, lease) = (value.to_owned().into(), lease.map(lease_id));
    let record = KeyRecord { value, content_type: None, create_revision: 2, modify_revision: 3, version: 2, lease };
    Item::Key(name.into(), Some(record))
}

/// Returns the rows of the leases and of their indexes.
fn lease_rows(state: &State) -> Vec<(Vec<u8>, Vec<u8>)> {
    let rows = state.current_generation().engine().unwrap().snapshot().range(..).map(Result::unwrap);
    let rows = rows.filter(|(name, _)| [DEADLINE, GRANTED, LEASE, LEASED].contains(&name[0]));
    rows.map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

#[test]
fn a_backup_restores_the_rows_that_the_writes_made() {
    for seed in muster_test_support::seeds::all(0..2) {
        let mut random = StdRng::seed_from_u64(seed);
        let leases = Vec::from_iter((1..40).map(|number| lease_id(number << 56 | number)));
        let grant = |id| plain(Operation::Grant { id: Some(id), ttl_ms: 5_000, owner: Owner::Unknown });
        let mut writes = Vec::from_iter(leases.iter().copied().map(grant));
        writes.push(plain(ClusterOperation::Configure { name: "color".into(), value: "blue".into() }));
        for number in 0..200 {
            let lifetime = match random.random_range(0..3) {
                0 => Lifetime::Unlimited,
                1 => Lifetime::Ttl(random.random_range(1..5)),
                _ => Lifetime::Lease(*leases.choose(&mut random).unwrap()),
            };
            let value = "v".repeat(random.random_range(0..400));
            writes.push(plain(Operation::from(Put { lifetime, ..Put::new(format!("{number}"), value) })));
        }
        let original_dir = tempfile::tempdir().unwrap();
        let original = open(&original_dir);
        original.apply(&[entry(0, LOG_TIME_MS, writes)]).unwrap();
        let items = export(&original);

        for order in [KeyOrder::Sorted, KeyOrder::History] {
            let dir = tempfile::tempdir().unwrap();
            let loaded = load(&dir, order, &items).unwrap();
            let copy = crashed_copy(&dir);
            for state in [&loaded, &open(&copy)] {
                assert_eq!(export(state), items, "seed {seed}");
                assert_eq!(lease_rows(state), lease_rows(&original), "seed {seed}");
                assert_eq!(state.lock_lessor().count(), leases.len());
                assert_eq!(state.progress.borrow().key_ttls, original.progress.borrow().key_ttls);
            }
            let flushed_keys = loaded.current_generation().engine().unwrap().flushed_snapshot().scan_prefix(&[KEY]);
            assert_eq!(flushed_keys.count(), 200);
            assert_eq!(
                loaded.current_generation().engine().unwrap().committed_batches(),
                1,
                "keys bypass the memtable"
            );
        }
    }
}

#[test]
fn only_the_last_change_in_a_history_counts() {
    let large = "v".repeat(1_000);
    let history = [
        lease(1),
        lease(2),
        key("c", &large, Some(1)),
        key("b", "old", Some(1)),
        key("a", "old", None),
        key("d", "its lease is missing", Some(3)),
        Item::Key("a".into(), None),
        key("b", &large, Some(2)),
        Item::Key("c".into(), None),
        key("c", "new", None),
    ];
    let dir = tempfile::tempdir().unwrap();
    let state = load(&dir, KeyOrder::History, &history).unwrap();
    assert_eq!(export(&state), [0, 1, 7, 9, 5].map(|at| history[at].clone()));
    for (id, left) in [(1, &["b", "c", "d"][..]), (2, &["c", "d"])] {
        apply(&state, 1 + id, 0, plain(Operation::Revoke(lease_id(id))));
        assert_eq!(keys(&state, &everything()), left);
    }
}

#[test]
fn a_backup_that_is_out_of_order_is_refused() {
    let [a, b] = ["a", "b"].map(|name| key(name, "", None));
    for items in [[b, a.clone()], [a.clone(), a.clone()], [a, lease(1)], [lease(1), lease(1)]] {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(load(&dir, KeyOrder::Sorted, &items), Err(StateError::UnorderedBackup)), "{items:?}");
    }
}
