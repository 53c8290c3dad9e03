//! Fuzz entry points for the rows of the state and the files of its engine; see `crate::fuzz`.

use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::generation::Generation;
use super::{State, StateChange, StateEntry};
use crate::engine::precheck::{check_engine_files, check_table_list};
use crate::event_log::record::{EventRecord, parse_records};
use crate::files::OpenError;
use crate::fuzz::assert_encoding_round_trips;
use crate::model::{Operation, Outcome, Position, Put};
use crate::options::StorageOptions;
use crate::rows;
use crate::rows::{AppliedState, PartialEntry, RowHeader};

/// Parses the input as the name or the value of a row of every family.
pub(crate) fn fuzz_state_row(bytes: &[u8]) {
    let _ = (
        rows::Deletion::parse(bytes),
        rows::parse_lease_row_name(bytes),
        rows::parse_expiry_row_name(bytes),
        rows::parse_session_row_name(bytes),
    );
    if let Some(applied) = rows::parse_applied_state(bytes) {
        let again = postcard::to_vec(&applied).expect("encoding cannot fail");
        assert_eq!(rows::parse_applied_state(&again), Some(applied));
    }
    if let Some(found) = rows::parse_key_row(&Bytes::copy_from_slice(bytes)) {
        let (head, _) = rows::parse_key_row_header(bytes).expect("a valid row has a header");
        assert_eq!(
            rows::parse_key_row(&rows::encode_key_row(head, found.content_type.as_deref(), &found.value)),
            Some(found)
        );
    }
    // Build a history record with a valid length and checksum from the input, so that parsing gets past those checks.
    let (key, rest) = bytes.split_at(bytes.len() / 8);
    let (row, previous) = rest.split_at(rest.len() / 2);
    let mut record = Vec::new();
    EventRecord { at: Default::default(), is_delete: key.len() % 2 == 0, key, row, previous }.encode(0, &mut record);
    let marks = crate::corruption::CorruptionMarks::in_memory("none".as_ref());
    let values =
        crate::values::ValueLog::new("none".as_ref(), marks.into(), StorageOptions::default().thresholds).view();
    for record in [Bytes::from(record), Bytes::copy_from_slice(bytes)] {
        parse_records(&record, 0).flatten().for_each(|parsed| drop(parsed.decode_event(&record, &values)));
    }
    assert_encoding_round_trips::<rows::Lease>(bytes);
    assert_encoding_round_trips::<Vec<Outcome>>(bytes);
}

pub(crate) fn row_samples() -> Vec<Vec<u8>> {
    let plain = RowHeader { create: 3, modify: 500, version: 1, lease: None, address: None };
    let part = PartialEntry { index: 8, writes: 1, deleted: 300, path: vec![true], ..PartialEntry::default() };
    let position = Some(Position { term: 2, index: 9 });
    let applied = AppliedState {
        key_ttls: 0,
        position,
        revision: 7,
        log_time_ms: 1_000,
        part: Some(part),
        history: Default::default(),
    };
    let outcomes = vec![Outcome::Put { revision: 7, created: true }, Outcome::IdempotencyMismatch];
    vec![
        rows::encode_key_row(plain, None, b"value").to_vec(),
        rows::encode_key_row(RowHeader { address: Some(9), ..plain }, Some(b"text/plain"), b"value").to_vec(),
        postcard::to_vec(&applied).unwrap(),
        postcard::to_vec(&outcomes).unwrap(),
        rows::expiry_row_name(77, "key"),
        rows::session_row_name(5, 6),
    ]
}

/// Uses the input as the file `current`, next to an engine that cannot be opened. Checks that no input causes a file to
/// be deleted.
pub(crate) fn fuzz_current_file(dir: &Path, bytes: &[u8]) {
    let engine = dir.join("17");
    if !engine.exists() {
        fs::create_dir(&engine).unwrap();
        fs::write(engine.join("current"), "of no engine").unwrap();
    }
    fs::write(dir.join("current"), bytes).unwrap();
    let refused =
        Generation::open_current(dir, &StorageOptions::default()).expect_err("no generation can be opened").to_string();
    assert!(refused.contains(&dir.display().to_string()), "{refused}");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "no file may be created or removed: {refused}");
    assert_eq!(fs::read(engine.join("current")).unwrap(), b"of no engine");
}

pub(crate) fn current_samples() -> Vec<Vec<u8>> {
    ["1\n", "17\n", "17", "18446744073709551615\n", " 3 ", ""].map(|text| text.as_bytes().to_vec()).to_vec()
}

/// Fuzzes the checks that run before an engine is opened. The first 25 bytes of the input become the engine's `current`
/// file, the rest becomes the table list, and the whole input becomes a table.
pub(crate) fn fuzz_engine_files(engine: &Path, bytes: &[u8]) {
    let write = |path: &Path, bytes: &[u8]| {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    };
    let _: io::Result<()> = fs::remove_dir_all(engine);
    let (current, list) = bytes.split_at(bytes.len().min(25));
    write(&engine.join("current"), current);
    write(&engine.join("tables/7"), bytes);
    let named = |error: &OpenError| assert!(error.to_string().contains(&engine.display().to_string()), "{error}");
    let _ = check_engine_files(engine).inspect_err(named);
    let Some(version) = current.first_chunk() else { return };
    let path = engine.join(format!("v{}", u64::from_le_bytes(*version)));
    write(&path, list);
    let unsummed = check_table_list(engine).inspect_err(named);
    // The check must pass exactly if `current` has the correct checksum.
    assert!(
        unsummed.is_ok() == (current.len() == 25 && current[24] == 0 && current[8..24] == xxh3_128(list).to_le_bytes())
    );
    if current.len() == 25 {
        write(&engine.join("current"), &[&version[..], &xxh3_128(list).to_le_bytes(), &[0]].concat());
        check_table_list(engine).unwrap();
    }
}

/// Returns seed inputs: a table, `current` followed by its table list, and each of those two files alone.
pub(crate) fn engine_samples() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path(), &StorageOptions::default()).unwrap();
    let writes = vec![Operation::from(Put::new("key", "value")).into()].into();
    let change = StateChange::Writes { log_time_ms: 1, writes };
    state.apply(&[StateEntry { position: Position { term: 1, index: 1 }, change }]).unwrap();
    drop(state);
    let engine = dir.path().join("1");
    let current = fs::read(engine.join("current")).unwrap();
    let list = format!("v{}", u64::from_le_bytes(*current.first_chunk().unwrap()));
    let list = fs::read(engine.join(list)).unwrap();
    vec![fs::read(engine.join("tables/0")).unwrap(), [&current[..], &list].concat(), current, list]
}
