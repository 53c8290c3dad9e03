//! Compares the log with its floor: the same bytes, written to one zero-filled file and synced.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_store::log::{Log, LogOptions, LogRecord};
use muster_store::model::Position;

use crate::options::Options;
use crate::report::{Section, count, spread, two};
use crate::statistics::median;

/// A write of 256 bytes with its key and encoding.
const PAYLOAD: usize = 300;

pub(crate) fn measure(options: &Options) -> Section {
    let duration = options.duration(1);
    let mut rows = Vec::new();
    for (entries, in_flight) in [(1, 1), (8, 1), (64, 1), (1, 64), (8, 8)] {
        let dir = tempfile::tempdir().unwrap();
        let mut floor = Floor::new(&dir.path().join("floor"));
        let mut appender = Appender::new(&dir.path().join("log"));
        let mut rates = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..options.rounds(7) {
            let floor_rate = rate(duration, || floor.batch(entries));
            let log_rate = rate(duration, || appender.batches(entries, in_flight)) * in_flight as f64;
            rates.push(log_rate);
            ratios.push(log_rate / floor_rate);
        }
        rows.push(vec![entries.to_string(), in_flight.to_string(), count(median(&rates) as u64), spread(&ratios, two)]);
    }
    let mut section = Section::new(&format!("Durable batches of log entries of {PAYLOAD} bytes"));
    section.table(&["entries", "batches in flight", "batches/s", "relative to a bare file"], &rows);
    section
}

/// Calls a second.
fn rate(duration: Duration, mut call: impl FnMut()) -> f64 {
    let started = Instant::now();
    let mut calls = 0;
    while started.elapsed() < duration {
        call();
        calls += 1;
    }
    f64::from(calls) / started.elapsed().as_secs_f64()
}

/// A bare file: zeros once, then write and fdatasync.
struct Floor {
    file: File,
    at: u64,
}

impl Floor {
    const SIZE: u64 = 16 << 20;

    fn new(path: &std::path::Path) -> Self {
        let file = File::create(path).unwrap();
        file.write_all_at(&vec![0; Self::SIZE as usize], 0).unwrap();
        file.sync_all().unwrap();
        Self { file, at: 0 }
    }

    fn batch(&mut self, entries: usize) {
        let bytes = vec![7; entries * PAYLOAD];
        if self.at + bytes.len() as u64 > Self::SIZE {
            self.at = 0;
        }
        self.file.write_all_at(&bytes, self.at).unwrap();
        self.file.sync_data().unwrap();
        self.at += bytes.len() as u64;
    }
}

struct Appender {
    log: Log,
    next: u64,
}

impl Appender {
    fn new(dir: &std::path::Path) -> Self {
        let options = LogOptions { segment_bytes: 16 << 20, reserve_bytes: 0 };
        Self { log: Log::open(dir, &options).unwrap(), next: 0 }
    }

    /// Appends several batches at once, and waits until all are durable.
    fn batches(&mut self, entries: usize, in_flight: usize) {
        let (sender, responses) = mpsc::channel();
        for _ in 0..in_flight {
            let records = (0..entries as u64)
                .map(|at| LogRecord {
                    position: Position { term: 1, index: self.next + at },
                    payload: Bytes::from(vec![7; PAYLOAD]),
                })
                .collect();
            self.next += entries as u64;
            let sender = sender.clone();
            self.log.append(records, Box::new(move |result| sender.send(result).unwrap())).unwrap();
        }
        for _ in 0..in_flight {
            responses.recv().unwrap().unwrap();
        }
        if self.next.is_multiple_of(4096) {
            // A node also purges, so that the log reuses its segments.
            self.log.purge(Position { term: 1, index: self.next - 2048 }, Box::new(|_| ()));
        }
    }
}
