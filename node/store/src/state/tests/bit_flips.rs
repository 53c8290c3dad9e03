//! Flips bits in the files of the state. The state must refuse the file by name, or answer as before: never with a
//! wrong value or a missing key.
//!
//! The bits are random. Their number for each file and the seed can be set:
//!
//! ```sh
//! MUSTER_FLIPS=100000 MUSTER_SEED=7 cargo test --workspace --lib flips -- --nocapture
//! ```
//!

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lsm_tree::AbstractTree;
use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::{ClusterOperation, Command, Condition, Envelope, Idempotency, Keys, Operation};
use crate::state::snapshot::SnapshotReader;

/// The default number of bits for each file.
const FEW: usize = 20;
/// Entries in each state.
const ENTRIES: u64 = 48;

fn told(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// A value that hardly compresses, so that a few fill a block of a table.
fn long(index: u64) -> String {
    let mut chance = StdRng::seed_from_u64(index);
    (0..200 + 40 * (index % 16)).map(|_| char::from(chance.random_range(b' '..=b'~'))).collect()
}

/// The entry at `index`: a put, an overwrite, a delete, a retry, a membership or a setting.
fn nth(index: u64) -> StateEntry {
    let key = |n: u64| format!("{}/{n:02}", n % 3);
    let text = long(index);
    let first = match index % 7 {
        3 => Operation::Delete(key(index / 2).into(), Condition::Always).into(),
        4 => ClusterOperation::Configure { name: format!("setting/{index}"), value: text.clone() }.into(),
        5 => Write {
            command: Command::Kv(put(&key(index), &text)),
            envelope: Envelope::keyed(Idempotency { key: format!("retry {index}"), digest: index }),
        },
        _ => put(&key(index), &text).into(),
    };
    if index.is_multiple_of(11) {
        let position = Position { term: 1, index };
        return StateEntry { position, change: StateChange::Membership(Bytes::from(format!("members {index}"))) };
    }
    entry(index, index, vec![first, put("always", &text).into()])
}

/// All answers of a state, and all its rows.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Said {
    progress: ApplyProgress,
    page: Vec<(Bytes, Versioned)>,
    revision: u64,
    configuration: BTreeMap<String, String>,
    membership: Option<Bytes>,
    rows: Vec<u8>,
}

fn ask(state: &State) -> Result<Said, StateError> {
    let said = StateError::Read;
    let progress = *state.subscribe_progress().borrow();
    let page = state.reader().and_then(|reader| reader.read_page(&Keys::ALL.into())).map_err(said)?;
    let revision = page.revision;
    // Single reads use filters and another index than a page. Missing keys are read as well.
    for n in 0..=ENTRIES {
        let key = format!("{}/{n:02}", n % 3);
        let listed = page.items.iter().find(|(listed, _)| *listed == key).map(|(_, found)| found);
        let (found, _) = state.get(key.as_bytes()).map_err(said)?;
        assert_eq!(found.as_ref(), listed, "{key}: alone and in the list");
    }
    let mut rows = Vec::new();
    let mut reader: SnapshotReader = state.snapshot_view()?.start_reading()?;
    while let Some(frame) = reader.next_frame()? {
        // Leave out the framing. Each flush begins a new file of the history, and so a new frame of events.
        let is_events = frame[16] == 3;
        rows.extend_from_slice(&frame[if is_events { 33 } else { 16 }..]);
    }
    let configuration = (**state.subscribe_configuration().borrow()).clone();
    Ok(Said { progress, page: page.items, revision, configuration, membership: state.read_membership()?, rows })
}

/// The expected answers after each number of entries.
fn model() -> Vec<Said> {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    let mut said = vec![ask(&state).unwrap()];
    for index in 1..=ENTRIES {
        state.apply(&[nth(index)]).unwrap();
        said.push(ask(&state).unwrap());
    }
    said
}

fn flush(state: &State) {
    state.persist().unwrap();
}

fn merge_all(state: &State) -> Result<(), StateError> {
    let generation = state.current_generation();
    let engine = generation.engine()?;
    engine.tree().major_compact(64 << 20, 0).map_err(|error| engine.convert_error(error))
}

/// Several tables.
fn grown(dir: &Path) {
    let state = State::open(dir, &without_cache()).unwrap();
    for index in 1..=ENTRIES {
        state.apply(&[nth(index)]).unwrap();
        if matches!(index, 12 | 24 | 36) {
            flush(&state);
        }
    }
}

/// The same after a compaction, all in tables.
fn compacted(dir: &Path) {
    let state = State::open(dir, &without_cache()).unwrap();
    for index in 1..=ENTRIES {
        state.apply(&[nth(index)]).unwrap();
        if index.is_multiple_of(12) {
            flush(&state);
        }
    }
    merge_all(&state).unwrap();
    state.current_generation().engine().unwrap().collect_value_garbage(roomy_disk()).unwrap();
}

/// A state that began with a snapshot and has newer rows in another table.
fn received(dir: &Path) {
    let from = tempfile::tempdir().unwrap();
    let sender = open(&from);
    for index in 1..=ENTRIES / 2 {
        sender.apply(&[nth(index)]).unwrap();
    }
    let state = State::open(dir, &without_cache()).unwrap();
    state.apply(&[nth(1)]).unwrap();
    let mut writer = state.receive_snapshot().unwrap();
    let mut reader = sender.snapshot_view().unwrap().start_reading().unwrap();
    while let Some(frame) = reader.next_frame().unwrap() {
        writer.write_frame(&frame).unwrap();
    }
    state.install_snapshot(writer.finish().unwrap()).unwrap();
    for index in ENTRIES / 2 + 1..=ENTRIES {
        state.apply(&[nth(index)]).unwrap();
    }
    // Another thread deletes the engine before.
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while dir.join("1").exists() {
        assert!(std::time::Instant::now() < deadline, "the old engine stays");
        std::thread::yield_now();
    }
}

/// All files under a folder, by their paths in it.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    fn into(base: &Path, dir: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                into(base, &path, found);
            } else {
                found.insert(path.strip_prefix(base).unwrap().to_owned(), fs::read(&path).unwrap());
            }
        }
    }
    let mut found = BTreeMap::new();
    into(dir, dir, &mut found);
    found
}

fn write_all(dir: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) {
    for (path, bytes) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn turned(bytes: &[u8], bit: usize) -> Vec<u8> {
    let mut turned = bytes.to_vec();
    turned[bit / 8] ^= 1 << (bit % 8);
    turned
}

/// The effect of a flipped bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    /// Refused when it was opened.
    Refused,
    /// Opened, and an error when it was read.
    Unread,
    /// No effect.
    Same,
}

/// Opens the state, reads everything, applies the rest, and reads again. Panics on a wrong answer.
fn check(dir: &Path, model: &[Said]) -> Fate {
    let named = |error: &str| assert!(error.contains(&dir.display().to_string()) && !error.contains('\n'), "{error}");
    let state = match State::open(dir, &without_cache()) {
        Ok(state) => state,
        Err(error) => {
            named(&error.to_string());
            return Fate::Refused;
        }
    };
    let said = match ask(&state) {
        Ok(said) => said,
        Err(error) => {
            named(&error.to_string());
            return Fate::Unread;
        }
    };
    assert_eq!(said, model[ENTRIES as usize]);
    match merge_all(&state).and_then(|()| ask(&state)) {
        Ok(said) => assert_eq!(said, model[ENTRIES as usize], "after a merge"),
        Err(error) => {
            named(&error.to_string());
            return Fate::Unread;
        }
    }
    Fate::Same
}

/// Flips bits of every file, one at a time.
fn flip_all(name: &str, build: impl Fn(&Path)) {
    let model = model();
    let dir = tempfile::tempdir().unwrap();
    build(dir.path());
    let good = files(dir.path());
    let seed = seeds::first(rand::random());
    let mut chance = StdRng::seed_from_u64(seed);
    let mut fates = BTreeMap::<Fate, usize>::new();
    let mut wrong = Vec::new();
    for (path, bytes) in &good {
        let bits = bytes.len() * 8;
        let many = usize::try_from(told("MUSTER_FLIPS", FEW as u64)).unwrap().min(bits);
        let mut of_file: BTreeMap<Fate, usize> = BTreeMap::new();
        for bit in sample(&mut chance, bits, many) {
            let dir = tempfile::tempdir().unwrap();
            write_all(dir.path(), &good);
            fs::write(dir.path().join(path), turned(bytes, bit)).unwrap();
            let fate = catch_unwind(AssertUnwindSafe(|| check(dir.path(), &model)));
            let Ok(fate) = fate else {
                wrong.push(format!("bit {bit} of {}", path.display()));
                continue;
            };
            *of_file.entry(fate).or_default() += 1;
            *fates.entry(fate).or_default() += 1;
        }
        eprintln!("{name}, {} ({bits} bits): {of_file:?}", path.display());
    }
    eprintln!("{name}, seed {seed}: {fates:?}");
    assert_eq!(wrong, [""; 0], "{name}, seed {seed}");
    assert!(fates.contains_key(&Fate::Refused) && fates.contains_key(&Fate::Same), "{fates:?}");
}

#[test]
fn a_flipped_bit_of_a_state_with_several_tables() {
    flip_all("grown", grown);
}

#[test]
fn a_flipped_bit_of_a_state_that_was_compacted() {
    flip_all("compacted", compacted);
}

#[test]
fn a_flipped_bit_of_a_state_that_was_received() {
    flip_all("received", received);
}

#[test]
fn a_bit_that_flips_in_use_never_gives_a_wrong_answer() {
    let model = model();
    let dir = tempfile::tempdir().unwrap();
    grown(dir.path());
    let good = files(dir.path());
    let seed = seeds::first(rand::random());
    let mut chance = StdRng::seed_from_u64(seed);
    let tables: Vec<_> =
        good.iter().filter(|(path, _)| path.iter().any(|part| part == "tables" || part == "values")).collect();
    let mut refused = 0;
    let mut same = 0;
    for round in 0..told("MUSTER_FLIPS", 8 * FEW as u64) {
        let dir = tempfile::tempdir().unwrap();
        write_all(dir.path(), &good);
        let state = State::open(dir.path(), &without_cache()).unwrap();
        let (path, bytes) = tables[chance.random_range(0..tables.len())];
        let bit = chance.random_range(0..bytes.len() * 8);
        // In its place: the state has the file open.
        fs::write(dir.path().join(path), turned(bytes, bit)).unwrap();
        let asked = catch_unwind(AssertUnwindSafe(|| ask(&state)));
        match asked.unwrap_or_else(|_| panic!("seed {seed}, round {round}: bit {bit} of {}", path.display())) {
            Ok(said) => {
                assert_eq!(said, model[ENTRIES as usize], "seed {seed}: bit {bit} of {}", path.display());
                same += 1;
            }
            Err(error) => {
                assert!(error.to_string().contains(&dir.path().display().to_string()), "{error}");
                refused += 1;
            }
        }
    }
    eprintln!("seed {seed}: {refused} refused, {same} made no difference");
    assert!(refused > 0 && same > 0, "{refused} refused, {same} made no difference");
}

fn without_cache() -> StorageOptions {
    StorageOptions { cache_bytes: 0, ..StorageOptions::small() }
}
