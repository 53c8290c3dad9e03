//! The storage's part in self-healing: the scrub, repairs in place, and the digest.

use muster_api::users::KeyspaceKind::Kv;

use super::corruption::{first_file, flip, marked, marked_after_recheck, send_snapshot, stored};
use super::values::{fill, filled, write};
use super::*;
use crate::integrity::scrub::{Scrub, ScrubCursor};
use crate::model::{Cursor, records};
use crate::values::CorruptValue;

/// Scrubs from `cursor` on, and returns the cursor and the bytes read of each step.
fn scrub_from(state: &State, cursor: ScrubCursor) -> Vec<(ScrubCursor, u64)> {
    let generation = state.current_generation();
    let mut scrub = Scrub::resume(cursor);
    let mut steps = Vec::new();
    while let Some(step) = scrub.step(None, generation.engine().unwrap()).transpose() {
        steps.push((scrub.cursor.clone(), step.unwrap_or(0)));
    }
    steps
}

pub(super) fn scrub(state: &State) -> Vec<PathBuf> {
    scrub_from(state, ScrubCursor::default());
    marked(state)
}

pub(super) fn corrupt_values(state: &State) -> Vec<CorruptValue> {
    state.current_generation().engine().unwrap().find_corrupt_values().unwrap()
}

pub(super) fn repair_from(state: &State, peer: &State, value: &CorruptValue) {
    let copy = peer.read_intact_copy(&value.key, value.revision()).unwrap().unwrap();
    let row = value.restore_row(Kv, &copy).unwrap();
    assert!(state.current_generation().engine().unwrap().value_log().rewrite_value(value, &row).unwrap());
}

fn comparison_request() -> Write {
    records::COMPARISON_REQUESTED.set(1).into()
}

pub(super) fn digest(state: &State) -> StateDigest {
    write(state, comparison_request());
    state.take_checkpoint().unwrap().finish().unwrap()
}

const FAULTS: [fn(&Path); 3] = [
    |path| flip(path, path.metadata().unwrap().len() as usize / 2),
    |path| fs::File::options().write(true).open(path).unwrap().set_len(10).unwrap(),
    empty_file,
];

/// Truncates the file in place. A file that is deleted or replaced would stay readable through its open handle.
fn empty_file(path: &Path) {
    fs::write(path, "").unwrap();
}

#[test]
fn the_scrub_finds_each_fault_in_each_kind_of_file() {
    let dir = stored();
    let state = open(&dir);
    assert!(scrub(&state).is_empty());
    for file in ["values", "history", "tables"].map(|kind| first_file(&dir, kind)) {
        let intact = fs::read(&file).unwrap();
        for fault in FAULTS {
            fault(&file);
            assert!(scrub(&state).contains(&file), "{file:?}");
            fs::write(&file, &intact).unwrap();
            state.current_generation().engine().unwrap().corruption_marks().clear_if(|_| true);
        }
    }
}

#[test]
fn a_resumed_scrub_reads_only_the_rest() {
    let (dir, state) = filled();
    state.persist().unwrap();
    let steps = scrub_from(&state, ScrubCursor::default());
    let last = PathBuf::from(files(&dir.path().join("1/values")).into_iter().max().unwrap());
    flip(&first_file(&dir, "values"), 100);
    flip(&last, 100);
    scrub_from(&state, steps[steps.len() * 2 / 3].0.clone());
    assert_eq!(marked(&state), [last]);
}

#[test]
fn plain_and_packed_value_files_are_restored_byte_for_byte() {
    let (_peer_dir, peer) = filled();
    fill(&peer, 0..3);
    for fault in FAULTS {
        let (dir, state) = filled();
        fill(&state, 0..3);
        // The receiver of a snapshot has packed files.
        for generation in ["1", "2"] {
            let file = PathBuf::from(files(&dir.path().join(generation).join("values")).into_iter().min().unwrap());
            let intact = fs::read(&file).unwrap();
            fault(&file);
            scrub(&state);
            for value in corrupt_values(&state) {
                repair_from(&state, &peer, &value);
            }
            assert!(corrupt_values(&state).is_empty() && marked(&state).is_empty());
            assert_eq!(fs::read(&file).unwrap(), intact);
            send_snapshot(&peer, &state).unwrap();
        }
    }
}

#[test]
fn a_deleted_or_replaced_file_is_found_and_stays_readable_until_it_is_back() {
    for (kind, is_replaced) in [("values", false), ("values", true), ("history", false), ("history", true)] {
        let dir = stored();
        let state = open(&dir);
        let expected = page(&state, &everything());
        let generation = state.current_generation();
        let engine = generation.engine().unwrap();
        let find = || engine.value_log().find_deleted_file().or_else(|| engine.event_log().find_deleted_file());
        let (file, moved) = (first_file(&dir, kind), dir.path().join("moved"));
        fs::rename(&file, &moved).unwrap();
        if is_replaced {
            fs::write(&file, "").unwrap();
        }
        assert_eq!(engine.value_log().restore_layouts(), Ok(Vec::new()));
        assert_eq!((find(), file.exists()), (Some(file.clone()), is_replaced));
        assert_eq!(page(&state, &everything()), expected);
        state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into()).unwrap();
        fs::rename(&moved, &file).unwrap();
        assert_eq!(find(), None);
    }
}

#[test]
fn values_that_went_into_a_replaced_file_stay_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 0..1);
    let persisted = state.persist().unwrap();
    let (file, copy) = (first_file(&dir, "values"), dir.path().join("copy"));
    fs::copy(&file, &copy).and_then(|_| fs::rename(&copy, &file)).unwrap();
    fill(&state, 1..2);
    state.persist().unwrap_err();
    drop(state);
    let state = open(&dir);
    assert_eq!((state.applied(), scrub(&state)), (persisted, Vec::new()));
}

#[test]
fn foreign_files_outlast_their_generation_and_an_interrupted_start() {
    let dir = stored();
    fs::write(dir.path().join("1/tables/._muster-notes"), "").unwrap();
    let state = open(&dir);
    send_snapshot(&state, &state).unwrap();
    drop(state);
    drop(open(&dir));
    assert!(dir.path().join("1/tables/notes").exists());
    assert_eq!(["1", "1/tables"].map(|name| fs::read_dir(dir.path().join(name)).unwrap().count()), [1, 1]);
}

#[test]
fn a_new_value_file_replaces_no_unknown_file() {
    let dir = stored();
    let state = open(&dir);
    let generation = state.current_generation();
    let values = generation.engine().unwrap().value_log();
    let unknown = dir.path().join(format!("1/values/{:020}", values.end_address()));
    fs::write(&unknown, "unknown").unwrap();
    assert!(values.append(b"row", b"").is_err());
    assert_eq!(fs::read(unknown).unwrap(), b"unknown");
}

#[test]
fn a_wrong_copy_is_rejected() {
    let (_peer_dir, peer) = filled();
    let (dir, state) = filled();
    flip(&first_file(&dir, "values"), 100);
    scrub(&state);
    let [value] = corrupt_values(&state).try_into().unwrap();
    let right = peer.read_intact_copy(b"k000", value.revision()).unwrap().unwrap();
    let of_other_key = peer.read_intact_copy(b"k001", value.revision() + 1).unwrap().unwrap();
    assert!(value.restore_row(Kv, &right).is_some());
    for wrong in [of_other_key, right.slice(1..), Bytes::new()] {
        assert_eq!(value.restore_row(Kv, &wrong), None);
    }
}

#[test]
fn a_repair_of_the_newest_file_continues_after_a_crash() {
    let (_peer_dir, peer) = filled();
    let (dir, state) = filled();
    empty_file(files(&dir.path().join("1/values")).into_iter().max().unwrap().as_ref());
    scrub(&state);
    let values = corrupt_values(&state);
    repair_from(&state, &peer, &values[0]);
    // This value must not take the place of a value that is still missing.
    fill(&state, 500..501);
    state.persist().unwrap();

    let copy = crashed_copy(&dir);
    let restarted = open(&copy);
    let rest = corrupt_values(&restarted);
    assert!(!rest.is_empty() && rest.len() == values.len() - 1);
    for value in rest {
        repair_from(&restarted, &peer, &value);
    }
    assert!(marked_after_recheck(&restarted).is_empty() && scrub(&restarted).is_empty());
}

#[test]
fn a_replica_that_has_dropped_its_whole_history_keeps_working_and_matches_the_others() {
    let (_peer_dir, peer) = filled();
    let (dir, state) = filled();
    state.persist().unwrap();
    empty_file(&first_file(&dir, "history"));
    assert_eq!(scrub(&state).len(), 1);
    let first_kept = state.drop_history_through(state.generation_number(), u64::MAX).unwrap().unwrap();
    assert!(marked_after_recheck(&state).is_empty() && scrub(&state).is_empty());

    let (copy, receiver_dir) = (crashed_copy(&dir), tempfile::tempdir().unwrap());
    let (restarted, receiver) = (open(&copy), open(&receiver_dir));
    send_snapshot(&state, &receiver).unwrap();
    fill(&peer, 7..8);
    let expected = digest(&peer);
    for replica in [&state, &restarted, &receiver] {
        fill(replica, 7..8);
        let watch = |revision| replica.read_events(&Keys::ALL, Cursor::start_of_revision(revision).into());
        assert!(matches!(watch(first_kept - 1), Err(ReadError::Rejected(_))));
        assert_eq!(watch(first_kept).unwrap().events[0].key, "k007");
        assert_eq!(digest(replica), expected);
    }
}

#[test]
fn the_digest_is_taken_at_its_entry_however_the_entries_are_batched() {
    let writes = [keyed(put("a", "1"), "retry", 1), comparison_request(), plain(put("a", "2"))];
    let entries = Vec::from_iter((10..).zip(writes).map(|(index, write)| entry(index, index, vec![write])));
    let [alone, together] = [1, 3].map(|batch| {
        let dir = tempfile::tempdir().unwrap();
        let state = open_started(&dir);
        for entries in entries.chunks(batch) {
            state.apply(entries).unwrap();
        }
        state.take_checkpoint().unwrap().finish().unwrap()
    });
    assert_eq!(alone, together);
}

#[test]
fn a_difference_is_located() {
    let difference = |writes: [Write; 2]| {
        let [one, other] = writes.map(|differing| {
            let (_dir, state) = filled();
            write(&state, differing);
            digest(&state)
        });
        one.describe_difference(&other)
    };
    for size in [1, 1_000] {
        let range = difference(["x", "y"].map(|letter| put("k050", &letter.repeat(size)).into()));
        let [_, from, _, to, ""] = range.split('`').collect::<Vec<_>>()[..] else { panic!("{range}") };
        assert!((from..to).contains(&"k050"), "{range}");
    }
    assert_eq!(
        difference([5_000, 6_000].map(|ttl_ms| Operation::Grant { id: None, ttl_ms, owner: Owner::Unknown }.into())),
        "the leases"
    );
    let voters =
        ["3", "5"].map(|count| ClusterOperation::Configure { name: "voters".into(), value: count.into() }.into());
    assert_eq!(difference(voters), "the settings");
    assert_eq!(difference([1, 2].map(|hash| keyed(put("a", "1"), "retry", hash))), "the outcomes kept for retries");
}

#[test]
fn the_digest_is_the_same_in_every_release() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 0..100);
    write(&state, put("large", &"v".repeat(3_000)));
    write(&state, keyed(put("a", "1"), "retry", 1));
    write(&state, Operation::Grant { id: None, ttl_ms: 5_000, owner: Owner::Unknown });
    assert_eq!(crc32fast::hash(&postcard::to_vec(&digest(&state)).unwrap()), 1_617_661_685);
}

#[test]
fn medium_rows_do_not_change_the_digest() {
    let run = |keys| {
        let dir = tempfile::tempdir().unwrap();
        let state = open_started(&dir);
        let generation = state.current_generation();
        let values = generation.engine().unwrap().value_log();
        values.set_key_count(keys);
        for size in 0..300 {
            write(&state, put(&size.to_string(), &"x".repeat(size)));
        }
        (values.bytes(), digest(&state))
    };
    let [small, large] = [0, u64::MAX].map(run);
    assert!(small.0 < large.0);
    assert_eq!(small.1, large.1);
}
