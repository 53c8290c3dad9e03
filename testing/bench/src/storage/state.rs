//! The rates and the memory of the state. The sender and the receiver of the snapshot are both in this process.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, process, thread};

use muster_store::model::{Keys, Operation, PageQuery, Position, Put, Write};
use muster_store::options::StorageOptions;
use muster_store::state::{State, StateChange, StateEntry};
use muster_store::storage::Storage;

use crate::machine;
use crate::options::Options;
use crate::report::Section;

const KEYS: u64 = 10_000;

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("The state");
    let dir = tempfile::tempdir().unwrap();
    let storage = open(&dir.path().join("a"));
    section.note(format!("empty: {}", memory()));
    load(storage.state(), options, &mut section);
    reads(storage.state(), options.duration(2), &mut section);
    drop(storage);
    let storage = open(&dir.path().join("a"));
    section.note(format!("{KEYS} keys, opened again: {}", memory()));
    snapshot(&storage, dir.path(), options, &mut section);
    section
}

fn open(dir: &Path) -> Storage {
    Storage::open(dir, &StorageOptions { reserve_bytes: 0, ..StorageOptions::default() }).unwrap()
}

/// The resident memory, and its peak since the last call.
fn memory() -> String {
    let resident = machine::resident_mib(process::id());
    let peak = machine::peak_mib(process::id());
    // 5: reset the peak.
    fs::write("/proc/self/clear_refs", "5").unwrap();
    format!("{resident:.0} MiB resident, {peak:.0} MiB at most")
}

fn entry(index: u64, keys: impl Iterator<Item = u64>, size: usize) -> StateEntry {
    let put = |key: u64| {
        // All values differ, so that nothing compresses.
        let value = (0..size as u64 / 8)
            .flat_map(|at| (key ^ at ^ index).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes())
            .collect::<Vec<_>>();
        let key = format!("bench/{key:012}");
        Write::from(Operation::from(Put::new(key, value)))
    };
    let change = StateChange::Writes { log_time_ms: index, writes: keys.map(put).collect() };
    StateEntry { position: Position { term: 1, index }, change }
}

fn next_index(state: &State) -> u64 {
    state.subscribe_progress().borrow().applied.map_or(0, |applied| applied.index + 1)
}

fn load(state: &State, options: &Options, section: &mut Section) {
    for (writes, entries) in [(1, 20_000), (16, 4_000), (64, 4_000)] {
        let entries = if options.quick { entries / 25 } else { entries };
        let mut took = Duration::ZERO;
        let before = machine::processor_time(&[process::id()]);
        for at in 0..entries {
            let one = entry(next_index(state), (0..writes).map(|w| (at * writes + w) * 7919 % KEYS), 256);
            let started = Instant::now();
            state.apply(&[one]).unwrap();
            took += started.elapsed();
        }
        let processor = machine::processor_time(&[process::id()]) - before;
        section.note(format!(
            "entries of {writes} writes: {:.0} writes/s, {:.1} µs an entry, {:.1} µs of processor time a write",
            (writes * entries) as f64 / took.as_secs_f64(),
            took.as_secs_f64() * 1e6 / entries as f64,
            processor.as_secs_f64() * 1e6 / (writes * entries) as f64,
        ));
    }
    section.note(format!("{KEYS} keys after the load: {}", memory()));
    thread::sleep(options.duration(6));
    section.note(format!("{KEYS} keys at rest: {}", memory()));
}

fn reads(state: &State, duration: Duration, section: &mut Section) {
    section.note(format!("get, 2 threads: {:.0}/s", read_rate(state, duration)));
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let index = next_index(state);
                state.apply(&[entry(index, (0..16).map(|write| (index * 16 + write) % KEYS), 256)]).unwrap();
                thread::sleep(Duration::from_micros(1500));
            }
        });
        section.note(format!("the same beside about 10,000 writes/s: {:.0}/s", read_rate(state, duration)));
        stop.store(true, Ordering::Relaxed);
    });
    let query = PageQuery { limit: 100, ..Keys::Prefix("bench/".into()).into() };
    let started = Instant::now();
    for _ in 0..1000 {
        assert_eq!(state.reader().unwrap().read_page(&query).unwrap().items.len(), 100);
    }
    section.note(format!("pages of 100: {:.0}/s", 1000.0 / started.elapsed().as_secs_f64()));
}

fn read_rate(state: &State, duration: Duration) -> f64 {
    let read = |offset: u64| {
        let started = Instant::now();
        let mut reads = 0;
        while started.elapsed() < duration {
            for _ in 0..100 {
                let key = (reads * 7919 + offset) % KEYS;
                assert!(state.get(format!("bench/{key:012}").as_bytes()).unwrap().0.is_some());
                reads += 1;
            }
        }
        reads as f64 / started.elapsed().as_secs_f64()
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| read(1));
        read(0) + other.join().unwrap()
    })
}

fn snapshot(storage: &Storage, dir: &Path, options: &Options, section: &mut Section) {
    let mib = options.keys(65_536) / 256;
    const VALUE: usize = 4096;
    let state = storage.state();
    for at in 0..mib * 4 {
        let keys = at * 64..(at + 1) * 64;
        state.apply(&[entry(next_index(state), keys.map(|key| 1_000_000 + key), VALUE)]).unwrap();
    }
    thread::sleep(options.duration(3));
    section.note(format!("{mib} MiB loaded: {}", memory()));
    let other = open(&dir.join("b"));
    section.note(format!("before the snapshot, with the receiver open: {}", memory()));
    let started = Instant::now();
    let mut reader = state.snapshot_view().unwrap().start_reading().unwrap();
    let mut writer = other.state().receive_snapshot().unwrap();
    let mut sent = 0;
    while let Some(frame) = reader.next_frame().unwrap() {
        sent += frame.len();
        writer.write_frame(&frame).unwrap();
    }
    other.state().install_snapshot(writer.finish().unwrap()).unwrap();
    let took = started.elapsed().as_secs_f64();
    section.note(format!("sent and installed {} MiB in {took:.1} s: {}", sent >> 20, memory()));
    drop(reader);
    assert_eq!(other.state().subscribe_progress().borrow().revision, state.subscribe_progress().borrow().revision);
}
