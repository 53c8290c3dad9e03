//! Tests of the state, and their helpers.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::*;
use crate::model::quota::Owner;
use crate::model::{
    ClusterOperation, Command, Condition, Envelope, Idempotency, Keys, Operation, Page, PageQuery, Put,
};
use crate::threads::tests::crash::copy;

mod access;
mod authors;
mod backups;
mod bit_flips;
mod corruption;
mod engine;
mod formats;
mod garbage;
mod healing;
mod history;
mod kept;
mod leases;
mod levels;
mod model;
mod past;
mod random;
mod reads;
mod reclaim;
mod releases;
mod starts;
mod values;
mod writes;

pub(crate) fn roomy_disk() -> DiskState {
    DiskState { free_bytes: 1 << 40, ..DiskState::default() }
}

pub(crate) fn open(dir: &TempDir) -> State {
    State::open(dir.path(), &StorageOptions::small()).unwrap()
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    Put { content_type: Some("text/plain".into()), ..Put::new(key.to_owned(), value.to_owned()) }.into()
}

fn delete_prefix(prefix: &str) -> Operation {
    Operation::DeletePrefix(prefix.to_owned().into())
}

/// A state that has applied the entry 0, which is blank.
fn open_started(dir: &TempDir) -> State {
    let state = open(dir);
    state.apply(&[entry(0, 0, Vec::new())]).unwrap();
    state
}

fn plain(operation: impl Into<Write>) -> Write {
    operation.into()
}

fn keyed(operation: Operation, key: &str, digest: u64) -> Write {
    Write { command: Command::Kv(operation), envelope: Envelope::keyed(Idempotency { key: key.into(), digest }) }
}

pub(crate) fn entry(index: u64, log_time_ms: u64, writes: Vec<Write>) -> StateEntry {
    StateEntry {
        position: Position { term: 1, index },
        change: StateChange::Writes { log_time_ms, writes: writes.into() },
    }
}

/// Applies one entry of one write.
fn apply(state: &State, index: u64, log_time_ms: u64, write: Write) -> Outcome {
    state.apply(&[entry(index, log_time_ms, vec![write])]).unwrap().remove(0).remove(0)
}

fn page(state: &State, query: &PageQuery) -> Page {
    state.reader().unwrap().read_page(query).unwrap()
}

fn keys(state: &State, query: &PageQuery) -> Vec<String> {
    page(state, query).items.iter().map(|(key, _)| key.escape_ascii().to_string()).collect()
}

fn everything() -> PageQuery {
    Keys::ALL.into()
}

/// Kills the process, starts it again, and replays the lost entries.
pub(super) fn crash(dir: &mut TempDir, state: &mut State, log: &[StateEntry]) {
    let copy = crashed_copy(dir);
    *state = open(&copy);
    *dir = copy;
    let from = state.subscribe_progress().borrow().applied.map_or(0, |applied| applied.index as usize + 1);
    state.apply(&log[from..]).unwrap();
}

/// Copies the files as a killed process leaves them.
pub(super) fn crashed_copy(dir: &TempDir) -> TempDir {
    // Unlike a crash, a copy takes time. Start over if a background flush or merge has replaced the tables meanwhile.
    loop {
        let before = table_versions(dir.path());
        let to = tempfile::tempdir().unwrap();
        copy(dir.path(), to.path());
        if table_versions(dir.path()) == before {
            return to;
        }
    }
}

/// Reads the file that names the current tables of each generation.
fn table_versions(dir: &Path) -> Vec<Vec<u8>> {
    files(dir).iter().filter_map(|generation| fs::read(format!("{generation}/current")).ok()).collect()
}

fn files(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path().display().to_string()).collect()
}
