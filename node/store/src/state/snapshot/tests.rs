//! Snapshots sent and received.

use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use crate::model::{Keys, Operation, Put, Write};
use crate::options::StorageOptions;
use crate::state::{State, StateChange, StateEntry};

fn open(dir: &TempDir) -> State {
    State::open(dir.path(), &StorageOptions::small()).unwrap()
}

fn put(key: String, value: Vec<u8>) -> Write {
    Operation::from(Put::new(key, value)).into()
}

/// Applies one entry that puts `count` keys.
fn fill(state: &State, index: u64, count: usize) {
    let writes: Vec<_> =
        (0..count).map(|at| put(format!("{at:06}"), format!("{index} {at}").repeat(20).into_bytes())).collect();
    let change = StateChange::Writes { log_time_ms: 0, writes: writes.into() };
    state.apply(&[StateEntry { position: Position { term: 1, index }, change }]).unwrap();
}

fn frames(state: &State) -> Vec<Bytes> {
    let mut reader = state.snapshot_view().unwrap().start_reading().unwrap();
    std::iter::from_fn(|| reader.next_frame().unwrap()).collect()
}

fn receive(state: &State, frames: &[Bytes]) -> Result<StagedSnapshot, StateError> {
    let mut writer = state.receive_snapshot()?;
    for frame in frames {
        writer.write_frame(frame)?;
    }
    writer.finish()
}

fn contents(state: &State) -> (Vec<(Bytes, Bytes)>, u64) {
    let page = state.reader().unwrap().read_page(&Keys::ALL.into()).unwrap();
    assert!(!page.more);
    (page.items.into_iter().map(|(key, found)| (key, found.value)).collect(), page.revision)
}

fn engines(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let mut names: Vec<_> =
        entries.filter(|entry| entry.path().is_dir()).map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Waits for what happens on a thread of its own.
fn eventually(what: &str, holds: impl Fn() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < Duration::from_secs(20), "never: {what}");
        std::thread::yield_now();
    }
}

#[test]
fn a_received_snapshot_replaces_the_state() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 7, 5000);
    fill(&receiver, 1, 10);
    let sent = frames(&sender);
    assert!(sent.len() > 4, "{} frames", sent.len());
    let staged = receive(&receiver, &sent).unwrap();
    assert_eq!(staged.applied(), Some(Position { term: 1, index: 7 }));
    assert_eq!(contents(&receiver).0.len(), 10, "nothing shows before it is installed");
    receiver.install_snapshot(staged).unwrap();
    assert_eq!(contents(&receiver), contents(&sender));
    assert_eq!(*receiver.subscribe_progress().borrow(), *sender.subscribe_progress().borrow());
    eventually("the old engine is removed", || engines(to.path()) == ["2"]);
    fill(&receiver, 8, 20);
    drop(receiver);
    let receiver = open(&to);
    fill(&sender, 8, 20);
    assert_eq!(contents(&receiver), contents(&sender));
}

#[test]
fn a_view_does_not_change_while_it_is_sent() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 0, 3000);
    let before = contents(&sender);
    let mut reader = sender.snapshot_view().unwrap().start_reading().unwrap();
    let mut writer = receiver.receive_snapshot().unwrap();
    let mut index = 1;
    while let Some(frame) = reader.next_frame().unwrap() {
        writer.write_frame(&frame).unwrap();
        fill(&sender, index, 3000);
        index += 1;
    }
    assert_eq!(reader.percent_done(), 100);
    receiver.install_snapshot(writer.finish().unwrap()).unwrap();
    assert_eq!(contents(&receiver), before);
    assert_ne!(contents(&sender), before);
}

#[test]
fn readers_of_the_old_state_finish_on_it() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 5, 10);
    fill(&receiver, 1, 2000);
    let mut old = receiver.snapshot_view().unwrap().start_reading().unwrap();
    old.next_frame().unwrap();
    receiver.install_snapshot(receive(&receiver, &frames(&sender)).unwrap()).unwrap();
    let mut rest = 0;
    while old.next_frame().unwrap().is_some() {
        rest += 1;
    }
    assert!(rest > 1);
    drop(old);
    eventually("the old engine is removed", || engines(to.path()) == ["2"]);
}

#[test]
fn damaged_or_missing_frames_are_refused() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 7, 3000);
    fill(&receiver, 1, 10);
    let good = frames(&sender);
    let before = contents(&receiver);
    let last = good.len() - 1;
    let mut flipped = good.clone();
    let mut bytes = flipped[1].to_vec();
    bytes[1000] ^= 1;
    flipped[1] = bytes.into();
    let mut swapped = good.clone();
    swapped.swap(1, 2);
    let mut doubled = good.clone();
    doubled.push(good[last].clone());
    let missing = [&good[..1], &good[2..]].concat();
    let headless = good[1..].to_vec();
    let empty = vec![good[0].clone(), frame::encode_end_frame(1, 0).into()];
    for bad in [flipped, swapped, doubled, missing, headless, good[..last].to_vec(), empty, Vec::new()] {
        let refusal = receive(&receiver, &bad).unwrap_err().to_string();
        assert!(refusal.contains("rejected the snapshot and kept the current state"), "{refusal}");
        assert_eq!(contents(&receiver), before);
    }
    eventually("what came is discarded", || engines(to.path()) == ["1"]);
    receiver.install_snapshot(receive(&receiver, &good).unwrap()).unwrap();
    assert_eq!(contents(&receiver), contents(&sender));
}

#[test]
fn a_crash_while_receiving_leaves_the_old_state() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    fill(&sender, 7, 3000);
    let before = {
        let receiver = open(&to);
        fill(&receiver, 1, 10);
        // All came, nothing was installed, and the process ends without a word.
        std::mem::forget(receive(&receiver, &frames(&sender)).unwrap());
        contents(&receiver)
    };
    assert_eq!(engines(to.path()), ["1", "2"]);
    // Unlike a real crash, this one leaves the threads of the new engine running. They may add a table while its
    // directory is being removed.
    let reopen = |_| State::open(to.path(), &StorageOptions::small()).ok().filter(|_| engines(to.path()) == ["1"]);
    assert_eq!(contents(&(0..10).find_map(reopen).unwrap()), before);
}

#[test]
fn a_snapshot_leaves_space_for_the_state_in_use() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 7, 10);
    let mut writer = receiver.receive_snapshot().unwrap();
    // No disk has that much.
    writer.reserve_bytes = u64::MAX;
    let refusal = writer.write_frame(&frames(&sender)[0]).unwrap_err().to_string();
    assert!(refusal.contains("not enough disk space"), "{refusal}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn an_install_without_space_marks_the_engine_in_use() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let sender = open(&from);
    let receiver = open(&to);
    fill(&sender, 7, 100);
    fill(&receiver, 1, 10);
    let staged = receive(&receiver, &frames(&sender)).unwrap();
    let before = contents(&receiver);
    // Writes there find a full disk.
    std::os::unix::fs::symlink("/dev/full", to.path().join("current.new")).unwrap();
    receiver.install_snapshot(staged).unwrap_err();
    assert!(receiver.ran_out_of_space());
    assert_eq!(contents(&receiver), before);
}
