//! Kept versions. [`super::random`] compares them with the model after each entry; these tests cover the rest.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use muster_api::users::KeyspaceKind::Kv;
use muster_api::versions::MAX_RULES;

use super::backups::{export, load};
use super::corruption::{first_file, flip, marked};
use super::healing::{corrupt_values, digest, repair_from, scrub};
use super::model::{Kept, Model};
use super::random::normal;
use super::values::{compact, fill, filled, write};
use super::*;
use crate::model::backup::{Item, KeyOrder};
use crate::model::{Origin, Rejection};

fn keep(prefix: &str, versions: u32) -> ClusterOperation {
    ClusterOperation::KeepVersions { prefix: prefix.to_owned().into(), versions }
}

/// A state with a rule that keeps three versions of every key.
fn keeping() -> (TempDir, State) {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    write(&state, keep("", 3));
    (dir, state)
}

fn revisions(state: &State, key: &'static str) -> Vec<u64> {
    let (changes, _) = state.reader().unwrap().read_key_versions(&key.into(), None, 100).unwrap();
    changes.iter().map(|change| change.revision).collect()
}

fn to_kept(change: &Change) -> Kept {
    let Attribution { time, author, message } = change.attribution.clone();
    Kept { revision: change.revision, value: change.current.as_ref().map(normal), time, author, message }
}

/// Checks that the state has exactly the model's kept versions, and nothing that was trimmed.
pub(super) fn check_rows(state: &State, model: &Model) {
    let expected = model.kept.iter().flat_map(|(key, list)| list.iter().map(move |kept| (kept.revision, key.to_vec())));
    let with_message = model.kept.values().flatten().filter(|kept| kept.message.is_some());
    let snapshot = state.current_generation().engine().unwrap().snapshot();
    let versions = snapshot.scan_prefix(&[rows::KEPT_VERSION]).map(|row| {
        let (name, _) = row.unwrap();
        rows::parse_kept_row_name(&name).map(|(revision, key)| (revision, key.to_vec())).unwrap()
    });
    assert_eq!(BTreeSet::from_iter(versions), BTreeSet::from_iter(expected));
    assert_eq!(snapshot.scan_prefix(&[rows::KEPT_MESSAGE]).count(), with_message.count());
    assert_eq!(snapshot.scan_prefix(&[rows::KEPT_LIST]).count(), model.kept.len());
}

/// Checks that the history of a key begins with its kept versions.
pub(super) fn check_list(state: &State, reader: &Reader, model: &Model, key: &Bytes) {
    let Some(list) = model.kept.get(key) else { return };
    let read = reader.read_key_versions(key, None, list.len());
    if !was_cut(state, &read) {
        assert_eq!(&Vec::from_iter(read.unwrap().0.iter().rev().map(to_kept)), list, "{key:?}");
    }
}

/// Returns whether a read has failed because the size limit has deleted events after its reader was created.
fn was_cut<T>(state: &State, read: &Result<T, ReadError>) -> bool {
    let history = state.subscribe_progress().borrow().history;
    matches!(read, Err(ReadError::Rejected(Rejection::Compacted { oldest })) if (history.floor + 1..=history.complete_from).contains(oldest))
}

/// Checks that a key's state at a revision is either right or unknown. Returns whether it is known.
pub(super) fn check_state_at(state: &State, reader: &Reader, model: &Model, key: &Bytes, revision: u64) -> bool {
    let read = reader.read_key_versions(key, Some(revision), 1);
    if let Err(ReadError::UnknownVersion { oldest, .. }) = read {
        assert!(revision < oldest && model.kept.get(key).is_none_or(|list| revision < list[0].revision));
        return false;
    }
    if was_cut(state, &read) {
        return false;
    }
    let found = read.unwrap().0.pop().and_then(|change| change.current);
    assert_eq!(found.as_ref().map(normal).as_ref(), model.at(revision).get(key), "{key:?} at {revision}");
    true
}

/// Returns all pages of changes, and the start of the history if they went beyond it.
fn read_all(reader: &Reader, mut query: ChangeQuery) -> Result<(Vec<Change>, Option<u64>), ReadError> {
    let mut found = Vec::new();
    loop {
        let page = reader.read_changes(&query)?;
        found.extend(page.changes);
        let Some(next) = page.next else { return Ok((found, page.kept_only_before)) };
        query.before = Some(ChangeCursor::parse(&next.to_string()).unwrap());
    }
}

/// Checks that the changes of `keys` continue with exactly the kept versions before the history.
pub(super) fn check_changes_before_history(reader: &Reader, model: &Model, keys: Keys) {
    let oldest = model.floor.max(model.complete_from);
    let before = Some(ChangeCursor::Kept(oldest - 1, Bytes::new()));
    let (found, _) = read_all(reader, ChangeQuery { before, ..ChangeQuery::new(keys.clone(), 3) }).unwrap();
    let lists = model.kept.iter().filter(|(key, _)| keys.contains(key));
    let mut expected = Vec::from_iter(lists.flat_map(|(key, list)| list.iter().map(move |kept| (key, kept.clone()))));
    expected.retain(|(_, kept)| kept.revision < oldest);
    expected.sort_by_key(|(_, kept)| !kept.revision);
    assert_eq!(Vec::from_iter(found.iter().map(|change| (&change.key, to_kept(change)))), expected);
}

/// Checks that the changes of one revision are either refused, or right for each key that is listed or was kept then.
/// Returns whether kept versions supplied them.
pub(super) fn check_undo(state: &State, reader: &Reader, model: &Model, keys: Keys, revision: u64) -> bool {
    let query = ChangeQuery { revision: Some(revision), with_previous: true, ..ChangeQuery::new(keys.clone(), 2) };
    let (found, kept_only_before) = match read_all(reader, query) {
        read if was_cut(state, &read) => return false,
        Err(ReadError::UnknownVersion { .. } | ReadError::Rejected(Rejection::Compacted { .. })) => {
            assert!(revision <= model.oldest());
            return false;
        }
        read => read.unwrap(),
    };
    let rows = |change: &Change| [&change.current, &change.previous].map(|row| row.as_ref().map(normal));
    let found = BTreeMap::from_iter(found.iter().map(|change| (change.key.clone(), rows(change))));
    let was_kept = |key: &Bytes| model.kept_since.get(key).is_some_and(|since| *since <= revision);
    let events = model.events_of(&keys, revision).into_iter().take_while(|event| event.at.revision == revision);
    let expected = events.filter(|event| kept_only_before.is_none() || was_kept(&event.key));
    assert_eq!(found, BTreeMap::from_iter(expected.map(|event| (event.key, [event.current, event.previous]))));
    kept_only_before.is_some() && !found.is_empty()
}

/// Checks that a restore has the model's kept versions, and the cluster version that they need.
pub(super) fn check_restore(state: &State, model: &Model) {
    let (dir, items) = (tempfile::tempdir().unwrap(), export(state));
    let restored = open(&dir);
    let (position, revision) = (Position { term: 1, index: 1 }, model.revision + 1_000);
    restored
        .load_backup(position, revision, 0, KeyOrder::Sorted, |add| items.iter().cloned().try_for_each(add))
        .unwrap();
    check_rows(&restored, model);
    let reader = restored.reader().unwrap();
    model.kept.keys().for_each(|key| check_list(&restored, &reader, model, key));
    assert_eq!(reader.keep_rules().unwrap().0, model.rules);
    assert_eq!(restored.cluster_version() == ClusterVersion::V9, !model.rules.is_empty());
}

#[test]
fn a_restored_cluster_continues_its_lists() {
    let (_dir, state) = keeping();
    fill(&state, [0, 0, 0].into_iter());
    let dir = tempfile::tempdir().unwrap();
    let restored = load(&dir, KeyOrder::Sorted, &export(&state)).unwrap();
    fill(&restored, 0..1);
    assert_eq!(revisions(&restored, "k000"), [1_001, 4, 3]);
    assert!(matches!(export(&restored)[..], [Item::Setting(..), Item::KeepRules(_), ..]));
}

#[test]
fn a_large_current_value_counts_once_in_snapshots_backups_and_restores() {
    let (_dir, state) = keeping();
    fill(&state, 0..50);
    compact(&state);
    let dir = tempfile::tempdir().unwrap();
    let items = export(&state);
    let restored = load(&dir, KeyOrder::Sorted, &items).unwrap();
    let mut view = restored.snapshot_view().unwrap();
    view.omit_history().unwrap();
    let sizes = [
        view.estimate_size().unwrap().state_bytes,
        postcard::to_vec(&items).unwrap().len() as u64,
        restored.current_generation().engine().unwrap().value_log().bytes(),
    ];
    assert!(sizes.iter().all(|bytes| (50_000..75_000).contains(bytes)), "{sizes:?}");
}

#[test]
fn no_backup_has_half_of_a_new_rule() {
    let (_dir, state) = filled();
    state.lock_applier().unwrap().crash_after = Some(2);
    assert!(state.apply(&[entry(1_000, 0, vec![keep("", 3).into()])]).is_err());
    let exported = state.reader().unwrap().export_backup_items(|_| ControlFlow::Continue(()));
    assert!(matches!(exported, Err(ReadError::NotReady(_))));
}

#[test]
fn a_page_skips_the_other_keys_of_a_large_revision() {
    let (_dir, state) = keeping();
    let keys = (0..1_000).map(|number| format!("{}/{number}", ["a", "c"][number % 2])).chain(["b".to_owned()]);
    state.apply(&[entry(2, 0, keys.map(|key| put(&key, "").into()).collect())]).unwrap();
    write(&state, delete_prefix(""));
    write(&state, put("last", ""));
    compact(&state);
    let before = Some(ChangeCursor::Kept(1_003, Bytes::new()));
    let query = ChangeQuery { before, ..ChangeQuery::new(Keys::Prefix("b".into()), 2) };
    let page = state.reader().unwrap().with_budget(ScanBudget::new(2_000)).read_changes(&query).unwrap();
    assert_eq!(Vec::from_iter(page.changes.iter().map(|change| change.revision)), [1_003, 1_002]);
}

#[test]
fn a_reader_from_before_a_cut_never_returns_part_of_a_revision() {
    let (_dir, state) = keeping();
    let puts = (0..1_000).map(|number| put(&format!("k{number:03}"), &"v".repeat(100)).into());
    state.apply(&[entry(2, 0, puts.collect())]).unwrap();
    write(&state, delete_prefix(""));
    write(&state, put("last", ""));
    state.persist().unwrap();
    let (reader, total) = (state.reader().unwrap(), state.history_bytes());
    let listing = ChangeQuery::new(Keys::ALL, 10_000);
    let undo = ChangeQuery { revision: Some(1_002), with_previous: true, ..listing.clone() };
    let mut refusals = 0;
    for tenth in 0..9 {
        state.drop_history_through(state.generation_number(), total * tenth / 10).unwrap();
        assert_eq!(read_all(&reader, listing.clone()).unwrap().0.len(), 2_001, "after a cut at {tenth} tenths");
        match read_all(&reader, undo.clone()) {
            Err(ReadError::Rejected(Rejection::Compacted { .. })) => refusals += 1,
            read => assert_eq!(read.unwrap().0.len(), 1_000),
        }
    }
    assert!(refusals > 0, "no cut has reached the delete");
}

#[test]
fn the_number_of_rules_is_limited() {
    let (_dir, state) = keeping();
    (1..MAX_RULES).for_each(|number| assert_eq!(write(&state, keep(&number.to_string(), 1)), Outcome::Configured));
    assert_eq!(write(&state, keep("more", 1)), Outcome::Rejected(Rejection::TooManyKeepRules));
    assert_eq!(write(&state, keep("1", 2)), Outcome::Configured);
}

#[test]
fn large_values_stay_while_they_are_kept_and_are_freed_by_a_purge() {
    let (_dir, state) = keeping();
    fill(&state, (0..5).flat_map(|_| 0..40));
    let stored_values = || {
        compact(&state);
        state.drop_history_through(state.generation_number(), u64::MAX).unwrap();
        state.persist().unwrap();
        let generation = state.current_generation();
        generation.engine().unwrap().collect_all_value_garbage(roomy_disk()).unwrap();
        generation.engine().unwrap().value_log().bytes() / 1_052
    };
    assert!((120..135).contains(&stored_values()), "{}", stored_values());
    assert_eq!(revisions(&state, "k007").len(), 3);
    for key in 0..40 {
        assert_eq!(write(&state, ClusterOperation::PurgeVersions(format!("k{key:03}").into())), Outcome::Purged(2));
    }
    assert!((40..55).contains(&stored_values()), "{}", stored_values());
}

#[test]
fn a_corrupt_kept_value_is_repaired_from_a_peer_without_history() {
    let [(dir, state), (_peer_dir, peer)] = [(); 2].map(|()| keeping());
    for replica in [&state, &peer] {
        fill(replica, (0..20).chain(0..20));
    }
    compact(&peer);
    peer.drop_history_through(peer.generation_number(), u64::MAX).unwrap();
    state.persist().unwrap();
    flip(&first_file(&dir, "values"), 100);
    scrub(&state);
    let [value] = &corrupt_values(&state)[..] else { panic!("one value is corrupt") };
    // The history has the value too, but dropping the history would not help.
    assert_eq!((value.describe_key(Kv).as_str(), value.replaced_at), ("/history/k000", None));
    repair_from(&state, &peer, value);
    assert!(corrupt_values(&state).is_empty() && marked(&state).is_empty());
    assert_eq!(revisions(&state, "k000"), [22, 2]);
}

#[test]
fn the_digest_covers_kept_versions_however_they_are_stored() {
    let digest_with = |key_count: u64, old: &str, message: &str| {
        let (_dir, state) = keeping();
        state.current_generation().engine().unwrap().value_log().set_key_count(key_count);
        let origin = Origin { message: Some(message.into()), ..Origin::NODE };
        write(&state, Write { envelope: Envelope::Authored(origin), ..put("k", &old.repeat(100)).into() });
        write(&state, put("k", "new"));
        (state.current_generation().engine().unwrap().value_log().bytes() > 0, digest(&state))
    };
    let ((false, inline), (true, stubbed)) = (digest_with(0, "a", "m"), digest_with(1_000, "a", "m")) else {
        panic!("the replicas store the value alike")
    };
    assert_eq!(inline, stubbed);
    assert_ne!(inline, digest_with(0, "b", "m").1);
    assert_ne!(inline, digest_with(0, "a", "n").1);
}

#[test]
fn times_find_kept_versions() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let write_at = |second, change: Write| {
        write(&state, ClusterOperation::NoteTime(second));
        write(&state, change);
    };
    write_at(100, put("k", "before the rule").into());
    write_at(200, put("other", "").into());
    compact(&state);
    write_at(300, keep("k", 9).into());
    write_at(400, put("k", "second").into());
    write_at(500, put("k", "third").into());
    write_at(600, put("other", "").into());
    compact(&state);

    let reader = state.reader().unwrap();
    // The first change has no time, so it is only known to precede the rule.
    let found = [250, 301, 400, 401, 550].map(|second| reader.key_revision_at_time(b"k", second).ok());
    assert_eq!(found, [None, Some(2), Some(2), Some(4), Some(5)]);
    let since = |second| {
        let (found, kept_only_before) =
            read_all(&reader, ChangeQuery { since: Some(second), ..ChangeQuery::new(Keys::ALL, 1) }).unwrap();
        (Vec::from_iter(found.iter().map(|change| change.revision)), kept_only_before)
    };
    assert_eq!([since(601), since(500), since(1)], [(vec![], None), (vec![6, 5], Some(6)), (vec![6, 5, 4], Some(6))]);
}

#[test]
fn a_period_reaches_past_a_clock_that_stepped_back() {
    // The period is 9,000 to 10,000. The clock was once far ahead before it, and twice behind within it.
    let times = [8_000, 99_000, 8_500, 9_500, 2_000, 9_600, 2_100, 9_700];
    for compact_after in 0..=times.len() {
        let (_dir, state) = keeping();
        for (number, second) in (1..).zip(times) {
            write(&state, ClusterOperation::NoteTime(second));
            write(&state, put(&format!("k{number}"), ""));
            if number == compact_after {
                compact(&state);
            }
        }
        let query = ChangeQuery { since: Some(9_000), now: 10_000, ..ChangeQuery::new(Keys::ALL, 2) };
        let (found, _) = read_all(&state.reader().unwrap(), query).unwrap();
        let keys = Vec::from_iter(found.into_iter().map(|change| change.key));
        assert_eq!(keys, ["k8", "k7", "k6", "k5", "k4"], "compacted after {compact_after} writes");
    }
}

#[test]
fn an_undo_beyond_the_history_needs_rules_for_all_of_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let can_undo = |prefix: &'static str, revision| {
        write(&state, put("other", ""));
        compact(&state);
        let query = ChangeQuery { revision: Some(revision), ..ChangeQuery::new(Keys::Prefix(prefix.into()), 9) };
        state.reader().unwrap().read_changes(&query).is_ok()
    };
    write(&state, ClusterOperation::NoteTime(100));
    write(&state, keep("shop/flags/", 9));
    write(&state, put("shop/name", ""));
    write(&state, put("shop/flags/on", ""));
    assert_eq!(["shop/flags/o", "shop/flags/", "shop/", ""].map(|it| can_undo(it, 3)), [true, true, false, false]);

    // Revision 3 may also have deleted a key, of which a later rule knows nothing.
    write(&state, ClusterOperation::NoteTime(200));
    write(&state, keep("shop/", 9));
    write(&state, put("shop/name", "new"));
    let later = state.reader().unwrap().revision();
    assert_eq!([can_undo("shop/flags/", 3), can_undo("shop/", 3), can_undo("shop/", later)], [true, false, true]);
}

#[test]
fn a_page_of_kept_versions_is_bounded_and_its_end_names_no_hidden_key() {
    let (_dir, state) = keeping();
    write(&state, put("rare", ""));
    let puts = (0..3_000).map(|number| put(&format!("hidden/{number}"), "").into());
    state.apply(&[entry(state.applied().unwrap().index + 1, 0, puts.collect())]).unwrap();
    compact(&state);
    let (reader, query) = (state.reader().unwrap(), ChangeQuery::new(Keys::Prefix("rare".into()), 10));
    let first = reader.read_changes(&query).unwrap();
    assert!(matches!(first.next, Some(ChangeCursor::Kept(3.., key)) if key.is_empty()) && first.changes.is_empty());
    assert_eq!(read_all(&reader, query).unwrap().0.len(), 1);
}
