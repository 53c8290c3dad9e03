//! How much work reads of the past and small reads do. The [random test](super::random) checks their results.

use super::*;
use crate::disk::reservation::Reservation;
use crate::model::{Cursor, Lifetime};

#[derive(Debug)]
struct NoRoom;

impl Reservation for NoRoom {
    fn reserve(&self, _: usize) -> Result<(), ReadError> {
        Err(ReadError::NoMemory)
    }
}

/// Applies each write as an entry of its own, and returns the revision.
fn write_all(state: &State, writes: impl IntoIterator<Item = Operation>) -> u64 {
    let entries =
        (state.applied().unwrap().index + 1..).zip(writes).map(|(at, write)| entry(at, 0, vec![write.into()]));
    state.apply(&Vec::from_iter(entries)).unwrap();
    state.reader().unwrap().revision()
}

fn delete(key: &str) -> Operation {
    Operation::Delete(key.to_owned().into(), Condition::Always)
}

/// Returns a reader whose scans fail after about `rows` short rows.
fn limited_reader(state: &State, rows: i64) -> Reader {
    state.reader().unwrap().with_budget(ScanBudget::new(rows * 60))
}

#[test]
fn an_old_version_of_a_busy_key_is_found_without_reading_the_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let with_ttl = |n: u64| Put { lifetime: Lifetime::Ttl(1_000), ..Put::new("counter", n.to_string()) }.into();
    // The revisions 3 n + 2 to 3 n + 4 belong to round n.
    write_all(&state, (0..1_000).flat_map(|n| [with_ttl(n), put("lock", &n.to_string()), delete("lock")]));
    let check = |state: &State, rows| {
        for n in [3, 400, 998] {
            let get = |key: &[u8], revision| limited_reader(state, rows).get(key, Some(revision)).unwrap();
            assert_eq!(get(b"counter", 3 * n + 2).unwrap().value, n.to_string());
            assert_eq!(get(b"lock", 3 * n + 3).unwrap().value, n.to_string());
            assert_eq!(get(b"lock", 3 * n + 4), None);
            let page = limited_reader(state, rows).read_key_versions(&"lock".into(), Some(3 * n + 3), 3).unwrap().0;
            assert_eq!(Vec::from_iter(page.iter().map(|change| change.revision)), [3 * n + 3, 3 * n + 1, 3 * n]);
        }
    };
    check(&state, 30);
    // The search has cached the events that it began with.
    let from_memory = |n: u64| state.read_if_in_memory(|reader| reader.get(b"counter", Some(3 * n + 2)));
    assert_eq!([400, 700].map(|n| from_memory(n).flatten().map(|found| found.value)), [Some("400".into()), None]);
    // After a restart, the search begins at the start of a segment.
    state.persist().unwrap();
    drop(state);
    check(&open(&dir), 150);
}

#[test]
fn the_keys_of_a_listing_share_one_search() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let rewrite = |round: usize| {
        write_all(&state, (0..100).map(|n| put(&format!("a/{:02}", (n * 37 + round) % 100), &round.to_string())))
    };
    let revisions = Vec::from_iter((0..20).map(rewrite));
    // Following each key back would read 1,900 rows.
    let query = PageQuery { revision: Some(revisions[1]), ..everything() };
    let items = limited_reader(&state, 400).read_page(&query).unwrap().items;
    assert_eq!(Vec::from_iter(items.into_iter().map(|(_, found)| found.value)), ["1"; 100]);

    // The rows that the search reads ahead need memory too, although this page alone would fit.
    let list = |revision| {
        let reader = state.reader().unwrap().with_reservation(Some(Arc::new(NoRoom)));
        reader.read_page(&PageQuery { revision, limit: 10, ..everything() }).map(drop)
    };
    assert_eq!([list(None), list(query.revision)], [Ok(()), Err(ReadError::NoMemory)]);
}

#[test]
fn repeated_reads_skip_the_events_of_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    let revision = write_all(&state, [put("key", "old")]);
    write_all(&state, (0..1_000).map(|_| put("other", "v")));
    write_all(&state, (0..1_000).map(|_| put("key", "new")));
    let read = |rows| limited_reader(&state, rows).get(b"key", Some(revision)).map(|found| found.unwrap().value);
    assert_eq!(read(100), Err(ReadError::Interrupted));
    for rows in [5_000, 5_000, 5_000, 100] {
        assert_eq!(read(rows).unwrap(), "old");
    }
}

#[test]
fn the_changes_of_a_prefix_are_read_backwards_in_bounded_pages() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    write_all(&state, [put("rare", "v")]);
    write_all(&state, (0..1_500).map(|n| put(&format!("a/{n:04}"), "v")));
    let revision = write_all(&state, [delete_prefix("a/")]);
    let query =
        |prefix: &'static str, before| ChangeQuery { before, ..ChangeQuery::new(Keys::Prefix(prefix.into()), 2) };

    // A page in the middle of a large revision costs no more than the first.
    for (before, keys) in [(None, ["a/1499", "a/1498"]), (Some(Cursor { revision, index: 700 }), ["a/0699", "a/0698"])]
    {
        let changes =
            limited_reader(&state, 30).read_changes(&query("a/", before.map(ChangeCursor::History))).unwrap().changes;
        assert_eq!(Vec::from_iter(changes.into_iter().map(|change| change.key)), keys);
    }

    let read = |before| state.reader().unwrap().read_changes(&query("rare", before)).unwrap();
    let ChangeList { changes, next, .. } = read(None);
    assert!(changes.is_empty() && next.is_some(), "the first page ends before the start of the history");
    let ChangeList { changes, next, .. } = read(next);
    assert_eq!((changes[0].revision, next), (2, None));
}

#[test]
fn a_small_read_needs_no_thread_while_its_rows_are_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    // The cached rows belong to one set of tables, which a merge in the background would replace.
    state.stop_table_merges();
    let old = write_all(&state, (0..200).map(|n| put(&format!("{}/{n}", ["few", "many"][usize::from(n > 1)]), "v")));
    write_all(&state, [put("few/0", "new"), put("large", &"v".repeat(1_000))]);
    write_all(&state, (0..100).map(|_| put("other", "v")));
    state.persist().unwrap();
    let list = |prefix: &'static str, revision| {
        let query = PageQuery { revision, ..Keys::Prefix(prefix.into()).into() };
        let read = |reader: &Reader| reader.read_page(&query).map(|page| page.items.len());
        let in_memory = state.read_if_in_memory(read);
        read(&state.reader_with(TableAccess::Caching).unwrap()).unwrap();
        in_memory
    };
    assert_eq!([list("few/", None), list("few/", None)], [None, Some(2)]);
    for (prefix, revision) in [("many/", None), ("large", None), ("few/", Some(old))] {
        assert_eq!([list(prefix, revision), list(prefix, revision)], [None, None], "{prefix}");
    }

    assert_eq!(state.get_if_in_memory(b"few/2"), Ok(None));
    let absent = state.get(b"few/2").unwrap();
    assert_eq!(state.get_if_in_memory(b"few/2"), Ok(Some(absent)));

    // Writes take effect at once, and the value that a put has replaced is in memory too.
    let revision = write_all(&state, [put("few/2", ""), put("few/3", ""), delete("few/1"), put("few/0", "")]);
    assert_eq!(list("few/", None), Some(3));
    let replaced = state.read_if_in_memory(|reader| reader.get(b"few/0", Some(revision - 1)));
    assert_eq!(replaced.flatten().unwrap().value, "new");
    state.persist().unwrap();
    assert_eq!([list("few/", None), list("few/", None)], [None, Some(3)]);
}

#[test]
fn a_read_from_memory_is_never_the_last_holder_of_a_value_file() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    write_all(&state, [put("large", &"v".repeat(1_000))]);
    let generation = state.current_generation();
    let held_files = |access| generation.engine().unwrap().snapshot_with(access).values.files.len();
    assert_eq!([TableAccess::Direct, TableAccess::CacheOnly].map(held_files), [1, 0]);
}
