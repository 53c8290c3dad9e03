//! The history: large deletes, its files, and damage to them.

use muster_api::txn::Relation;

use super::*;
use crate::model::{Compare, Cursor, Field, Rejection, Step, Txn};
use crate::watch::Watches;

fn fill(state: &State, index: u64, count: usize, value: &str) {
    let writes = (0..count).map(|at| plain(put(&format!("p/{at:06}"), value))).collect();
    state.apply(&[entry(index, 0, writes)]).unwrap();
}

fn segments(dir: &TempDir) -> Vec<String> {
    let mut names = files(&dir.path().join("1/history"));
    names.sort();
    names
}

#[test]
fn readers_see_all_keys_of_a_prefix_delete_or_none() {
    const MANY: usize = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 1, MANY, "v");
    let deletion = MANY as u64 + 2;
    let last = format!("p/{:06}", MANY - 1);
    std::thread::scope(|scope| {
        let deleting = scope.spawn(|| apply(&state, 2, 0, plain(delete_prefix("p/"))));
        while !deleting.is_finished() {
            let all = page(&state, &everything());
            assert_eq!(all.items.len(), if all.revision < deletion { MANY } else { 0 });
            let (first, revision) = state.get(b"p/000000").unwrap();
            assert_eq!(first.is_some(), revision < deletion);
            assert!(first.is_some() || state.get(last.as_bytes()).unwrap().0.is_none(), "only the first is gone");
        }
        assert_eq!(deleting.join().unwrap(), Outcome::PrefixDeleted { revision: deletion, deleted: MANY as u64 });
    });
}

#[test]
fn a_delete_beyond_the_size_limit_drops_its_own_first_events() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 1, 40, &"v".repeat(20_000));
    let (lease, ann) = access::add_ann_with_lease(&state, 2);
    state.set_history_size_limit(100_000);
    state.lock_applier().unwrap().crash_after = Some(4);
    let delete = || [entry(3, 0, vec![plain(delete_prefix("p/"))])];
    state.apply(&delete()).unwrap_err();
    let copy = crashed_copy(&dir);
    let state = open(&copy);
    assert!(matches!(state.get(b"p/000000"), Err(ReadError::NotReady(_))), "half of the delete is visible");
    assert_eq!(state.allows_renewal(lease, &ann), Ok(true), "renewals can still be authorized");
    state.set_history_size_limit(100_000);
    assert_eq!(state.apply(&delete()).unwrap(), [[Outcome::PrefixDeleted { revision: 42, deleted: 40 }]]);
    assert!(state.history_bytes() < 250_000, "{}", state.history_bytes());
    let old = PageQuery { revision: Some(41), ..everything() };
    assert_eq!(state.reader().unwrap().read_page(&old), Err(Rejection::Compacted { oldest: 42 }.into()));
    let events =
        |from| state.read_events(&Keys::ALL, Cursor::start_of_revision(from).into()).map(|piece| piece.events.len());
    apply(&state, 3, 0, plain(put("new", "v")));
    assert_eq!((events(42), events(43)), (Err(Rejection::Compacted { oldest: 43 }.into()), Ok(1)));
    assert_eq!(keys(&state, &everything()), ["new"]);
}

#[test]
fn conditions_may_not_read_the_whole_store() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 1, 3, &"v".repeat(1 << 20));
    let all = Compare { keys: Keys::ALL, relation: Relation::Greater, field: Field::Version(0) };
    let txn = |count| Operation::Txn(Txn { compares: vec![all.clone(); count], ..Txn::default() }.into());
    assert!(matches!(apply(&state, 2, 0, plain(txn(5))), Outcome::Txn { path, .. } if path == [true]));
    assert_eq!(apply(&state, 3, 0, plain(txn(6))), Outcome::Rejected(Rejection::TooManyKeys));
}

#[test]
fn a_transaction_that_only_reads_may_not_scan_the_store_again_and_again() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 1, 8, &"v".repeat(1 << 20));
    let all = Compare { keys: Keys::ALL, relation: Relation::Greater, field: Field::Value(Bytes::new()) };
    let run = |count| {
        state.reader().unwrap().run_read_only_txn(&Txn { compares: vec![all.clone(); count], ..Txn::default() })
    };
    assert_eq!(run(16).unwrap().path, [true]);
    assert!(matches!(run(17), Err(ReadError::TooLarge(_))));
}

#[test]
fn values_that_outgrow_the_limit_are_not_copied() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let grow = |key: &str| plain(put(key, &"v".repeat(9 << 20)));
    let then = ["a", "b"].map(|key| Step::Put(Put { value: None, ..Put::new(key, "") })).into();
    let keep = plain(Operation::Txn(Txn { then, ..Txn::default() }.into()));
    let outcomes = state.apply(&[entry(1, 0, vec![grow("a"), plain(put("b", "")), keep.clone()])]).unwrap();
    assert!(matches!(outcomes[0][2], Outcome::Txn { .. }));
    let outcomes = state.apply(&[entry(2, 0, vec![grow("b"), keep])]).unwrap();
    assert_eq!(outcomes[0][1], Outcome::Rejected(Rejection::TooManyKeys));
}

#[test]
fn a_compaction_frees_files_and_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 1, 500, &"v".repeat(200));
    apply(&state, 2, 0, plain(delete_prefix("p/")));
    fill(&state, 3, 1, &"v".repeat(20_000));
    fill(&state, 4, 1, "v");
    state.persist().unwrap();
    let sending = state.snapshot_view().unwrap();
    apply(&state, 5, 0, plain(Operation::Compact(504)));
    state.delete_old_history(&state.subscribe_progress().borrow()).unwrap();
    assert!(segments(&dir).len() > 10, "a snapshot still reads them");
    drop(sending);
    assert!(segments(&dir).len() <= 2, "{:?}", segments(&dir));
    let generation = state.current_generation();
    assert!(generation.engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap());
    assert_eq!(generation.engine().unwrap().snapshot().scan_prefix(&[rows::DELETED]).count(), 0);
}

#[test]
fn a_damaged_history_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open_started(&dir), 1, 300, &"v".repeat(200));
    for at in [0, 1, segments(&dir).len() - 1] {
        let missing = crashed_copy(&dir);
        let cut = crashed_copy(&dir);
        fs::remove_file(&segments(&missing)[at]).unwrap();
        fs::File::options().write(true).open(&segments(&cut)[at]).unwrap().set_len(10).unwrap();
        for copy in [missing, cut] {
            let state = open(&copy);
            assert_eq!(corruption::marked_after_recheck(&state).len(), 1, "segment {at}");
            assert_eq!(keys(&state, &everything()).len(), 300);
            state.drop_history_through(state.generation_number(), u64::MAX).unwrap();
            drop(state);
            assert!(corruption::marked_after_recheck(&open(&copy)).is_empty(), "segment {at}");
        }
    }
    let mut bytes = fs::read(&segments(&dir)[0]).unwrap();
    bytes[100] ^= 1;
    fs::write(&segments(&dir)[0], bytes).unwrap();
    let state = open(&dir);
    assert!(matches!(state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into()), Err(ReadError::Storage(_))));
    assert_eq!(keys(&state, &everything()).len(), 300, "the latest keys need no history");
}

#[tokio::test]
async fn watches_of_the_same_keys_share_old_events() {
    let dir = tempfile::tempdir().unwrap();
    let state = Arc::new(open_started(&dir));
    fill(&state, 1, 10, "v");
    let watches = Arc::new(Watches::new(state));
    let one = Keys::One("p/000000".into());
    let [mut narrow, mut first, mut later] =
        [(one, 2), (Keys::ALL, 2), (Keys::ALL, 3)].map(|(keys, from)| watches.start_watch(keys, from));
    assert_eq!(narrow.next_events().await.unwrap().len(), 1);
    let first = first.next_events().await.unwrap();
    let later = later.next_events().await.unwrap();
    assert_eq!((first[0].at.revision, later[0].at.revision), (2, 3));
    assert!(Arc::ptr_eq(&first[1], &later[0]));
}

#[tokio::test]
async fn a_watch_gets_a_large_event_from_the_read_that_loads_it() {
    let dir = tempfile::tempdir().unwrap();
    let state = Arc::new(open_started(&dir));
    // Each value fills a batch, and the delete has them all in one revision.
    fill(&state, 1, 10, &"v".repeat(1_000));
    apply(&state, 2, 0, plain(delete_prefix("p/")));
    let watches = Arc::new(Watches::new(state));
    for revision in [2, 12] {
        let mut watcher = watches.start_watch(Keys::One("p/000000".into()), revision);
        let events = watcher.next_batch_or_empty().await.unwrap();
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.at.revision)), [revision]);
        assert!(watcher.delivered_revision() >= revision);
    }
}

#[test]
fn watches_that_resume_read_little_more_than_their_own_events() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    // The watched keys lie between the busy ones, and their events are spread over the history.
    let key = |n: u64| format!("{}/{}", n / 20 % 100, if n.is_multiple_of(20) { "config" } else { "status" });
    let writes = (0..4_000).map(|n| entry(n + 1, 0, vec![plain(put(&key(n), "v"))]));
    state.apply(&Vec::from_iter(writes)).unwrap();
    let mut bytes = 0;
    for n in 0..100 {
        let start = Bytes::from(format!("{n}/c"));
        let range = Keys::Range { start: start.clone(), end: Some(format!("{n}/d").into()) };
        for keys in [Keys::One(key(20 * n).into()), Keys::Prefix(start), range] {
            let mut next = HistoryPosition::from(Cursor::start_of_revision(2 + 10 * n));
            let mut revisions = Vec::new();
            while next.at.revision < 4_002 {
                let batch = state.read_events(&keys, next).unwrap();
                revisions.extend(batch.events.iter().map(|event| event.at.revision));
                (next, bytes) = (batch.to, bytes + batch.bytes as u64);
            }
            assert_eq!(revisions, [2 + 20 * n, 2_002 + 20 * n], "{keys:?}");
        }
    }
    assert!(bytes < 5 * state.history_bytes(), "300 watches have read {bytes} of {} bytes", state.history_bytes());
}
