//! Reads, also under a load of writes.

use super::*;

#[test]
fn pages_are_bounded_in_keys_and_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    for (index, key) in (0..).zip(["a", "b/1", "b/2", "b/3", "c"]) {
        apply(&state, index, 0, plain(put(key, "value")));
    }
    let query = |prefix: &'static str, start_after: Option<&'static str>, limit| PageQuery {
        keys: Keys::Prefix(prefix.into()),
        start_after: start_after.map(Bytes::from),
        revision: None,
        limit,
        keys_only: true,
    };
    assert_eq!(keys(&state, &query("b/", None, 10)), ["b/1", "b/2", "b/3"]);
    assert_eq!(keys(&state, &query("b/", Some("a"), 10)), ["b/1", "b/2", "b/3"]);
    assert_eq!(keys(&state, &query("b/", Some("b/1"), 10)), ["b/2", "b/3"]);
    assert_eq!(keys(&state, &query("b/", Some("c"), 10)), Vec::<String>::new());
    let two = page(&state, &query("b/", None, 2));
    assert!(two.more && two.items.len() == 2 && two.items[0].1.value.is_empty() && two.revision == 6);
    assert!(!page(&state, &query("b/", None, 3)).more);
    let large = "x".repeat(3 << 20);
    for (index, key) in (5..).zip(["l/1", "l/2", "l/3"]) {
        apply(&state, index, 0, plain(put(key, &large)));
    }
    let page = page(&state, &Keys::Prefix("l/".into()).into());
    assert!(page.more && page.items.len() == 1, "two of 3 MiB are more than a page");
}

#[test]
fn a_level_is_listed_without_reading_the_keys_below_it() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let writes = (0..1_000).map(|number| plain(put(&format!("{}/{number}", number % 2), "value")));
    state.apply(&[entry(1, 0, writes.collect())]).unwrap();
    let reader = || state.reader().unwrap().with_budget(ScanBudget::new(10_000));
    assert_eq!(reader().read_level(&everything(), b"/").unwrap().prefixes, ["0/", "1/"]);
    assert_eq!(reader().read_page(&everything()), Err(ReadError::Interrupted));
}

#[test]
fn a_deleted_key_is_absent_at_the_revision_of_the_delete() {
    const TIMES: u64 = 4_000;
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for revision in 2..=TIMES {
                let write = match revision % 2 {
                    0 => plain(put("key", "value")),
                    _ => plain(Operation::Delete("key".into(), Condition::Always)),
                };
                state.apply(&[entry(revision - 2, 0, vec![write])]).unwrap();
            }
        });
        while !writer.is_finished() {
            let (found, revision) = state.get(b"key").unwrap();
            assert_eq!(found.is_some(), revision % 2 == 0, "{found:?} at {revision}");
        }
    });
}

#[test]
fn readers_never_see_half_a_batch() {
    /// Writes of an entry: the first row of its batch is the key's, and then it takes a while to the last, which says
    /// how far the log was applied.
    const LONG: u64 = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 1..=40 {
                let others = (1..LONG).map(|at| plain(put(&format!("other/{at}"), "value")));
                let last = match index % 2 {
                    1 => plain(put("key", "value")),
                    _ => plain(Operation::Delete("key".into(), Condition::Always)),
                };
                state.apply(&[entry(index, 0, others.chain([last]).collect())]).unwrap();
            }
        });
        // Tables are written while entries are committed.
        scope.spawn(|| {
            while state.subscribe_progress().borrow().revision < 40 * LONG {
                state.persist().unwrap();
            }
        });
        while !writer.is_finished() {
            let (found, revision) = state.get(b"key").unwrap();
            assert_eq!(found.is_some(), revision / LONG % 2 == 1, "{found:?} at {revision}");
        }
    });
}

/// Puts 500 keys under `prefix`, and returns the revision.
fn put_many(state: &State, prefix: &str) -> u64 {
    let writes = (0..500).map(|key| plain(put(&format!("{prefix}{key:03}"), "v"))).collect();
    state.apply(&[entry(state.applied().unwrap().index + 1, 0, writes)]).unwrap();
    state.reader().unwrap().revision()
}

#[test]
fn a_count_at_an_old_revision_does_not_read_the_later_versions() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let [first, ..] = [(); 5].map(|()| put_many(&state, "a/"));
    // One version of all keys has 29 KB.
    let reader = state.reader().unwrap().with_budget(ScanBudget::new(40_000));
    assert_eq!(reader.view_at_revision(Some(first - 1)).unwrap().count_keys(&Keys::ALL, None), Ok(499));
}

#[test]
fn a_listing_at_a_recent_revision_does_not_read_the_older_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    put_many(&state, "a/");
    values::write(&state, delete_prefix("a/"));
    values::write(&state, put("a/250", "again"));
    let revision = Some(state.reader().unwrap().revision());
    values::write(&state, delete_prefix("a/"));
    // The deletion rows have 11 KB.
    let reader = state.reader().unwrap().with_budget(ScanBudget::new(4_000));
    let items = reader.read_page(&PageQuery { revision, ..everything() }).unwrap().items;
    assert_eq!(Vec::from_iter(items.into_iter().map(|(_, found)| found.value)), ["again"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn a_listing_of_deleted_keys_reads_their_events_together() {
    let count_reads = || -> u64 {
        let io = fs::read_to_string("/proc/thread-self/io").unwrap();
        io.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let revision = Some(put_many(&state, "a/"));
    values::write(&state, delete_prefix("a/"));
    let before = count_reads();
    assert_eq!(keys(&state, &PageQuery { revision, ..everything() }).len(), 500);
    let reads = count_reads() - before;
    assert!(reads < 150, "{reads} reads");
}

#[test]
fn the_newest_revision_includes_what_a_reader_can_see() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let progress = state.subscribe_progress();
    let generation = state.current_generation();
    std::thread::scope(|scope| {
        // While this is borrowed, the applier stops between its commit and the announcement of its position.
        let announced = progress.borrow();
        let applier = scope.spawn(|| apply(&state, 1, 0, plain(put("k", "v"))));
        while generation.engine().unwrap().snapshot().get(&rows::row_name(rows::KEY, b"k")).unwrap().is_none() {
            assert!(!applier.is_finished());
            std::thread::yield_now();
        }
        assert_eq!((announced.revision, state.newest_revision()), (1, 2));
    });
}
