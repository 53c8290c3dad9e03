//! Frees the space of dead values: it marks the live ones, and packs the files that have few of them.
//!
//! ```text
//! before   │ ▓░░▓░░░░ │ ░░░░░░░░ │ ░▓▓░░░░▓ │ ▓▓▓░▓▓▓▓ │
//! after    │ ▓▓▓▓▓                          │ ▓▓▓░▓▓▓▓ │
//! ```
//!
//! The collector marks from the tables and the history, without the memtables. So it keeps all values that the state
//! needs after a crash. A dead value never comes back to life, because a write copies stubs only from live rows.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::file::{Packer, ValueFile};
use super::{FILE, LiveValues, Pointer, Search, ValueLog};
use crate::storage::corruption::Subject;
use crate::storage::state::{Engine, StateError};
use crate::storage::{DiskState, OpenError};

/// The collector rests 50 times as long as its search took, unless space is needed.
const REST_FACTOR: u32 = 50;

/// The circumstances of the last collection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Collection {
    inputs: Inputs,
    /// The size of the value log at its end.
    bytes: u64,
    rest_until: Instant,
}

/// With the same inputs, a collection finds nothing new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Inputs {
    tables: u64,
    history_start: u64,
    lingering_bytes: u64,
    pressure: Pressure,
    corrupt_values: usize,
}

/// How urgently the disk needs space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pressure {
    Low,
    High,
    Full,
}

impl Pressure {
    fn of(disk: DiskState, value_bytes: u64) -> Self {
        if disk.is_full() {
            Self::Full
        } else if disk.spare_bytes() < value_bytes / 2 {
            Self::High
        } else {
            Self::Low
        }
    }

    /// Whether enough of a file is garbage. With a half, the collector writes at most one byte for each that it frees.
    fn is_wasteful(self, bytes: u64, live_bytes: u64) -> bool {
        let tolerated = match self {
            Self::Low => bytes / 2,
            Self::High => bytes / 4,
            Self::Full => bytes / 16,
        };
        bytes.saturating_sub(live_bytes) > tolerated
    }
}

/// Adjacent files that become one.
#[derive(Default)]
struct Group {
    files: Vec<Arc<ValueFile>>,
    live: Vec<Pointer>,
    /// Packing it drops a corrupt value that nothing needs, and so clears a mark.
    has_corrupt_garbage: bool,
}

fn bytes_of(pointers: &[Pointer]) -> u64 {
    pointers.iter().map(|pointer| u64::from(pointer.length)).sum()
}

/// Hands out the live values file by file.
struct Marks<'a> {
    engine: &'a Engine,
    search: LiveValues,
    next: Search,
    took: Duration,
}

impl Marks<'_> {
    /// The next live values before an address. `None`: the engine is closing.
    fn before(&mut self, end: u64) -> Result<Option<Vec<Pointer>>, StateError> {
        let began = Instant::now();
        let mut pointers = Vec::new();
        loop {
            match self.next {
                _ if self.engine.is_closing() => return Ok(None),
                Search::Found(pointer) if pointer.address < end => pointers.push(pointer),
                Search::Found(_) | Search::Done => break,
                Search::Continues => {}
            }
            self.next = self.search.step()?;
        }
        self.took += began.elapsed();
        Ok(Some(pointers))
    }
}

impl Engine {
    /// Frees the space of dead values if that is due. Blocks, but holds up neither writes nor flushes.
    pub(in crate::storage) fn collect_values(&self, disk: DiskState) -> Result<(), StateError> {
        let log = self.values();
        let pressure = Pressure::of(disk, log.bytes());
        let inputs = Inputs {
            tables: self.tables_number(),
            history_start: self.events().contents().start(),
            lingering_bytes: log.lingering_bytes(),
            pressure,
            corrupt_values: self.corrupt_addresses().len(),
        };
        let mut last = log.last_collection.lock();
        let is_due = last.is_none_or(|last| {
            let has_rested = cfg!(any(test, simulated)) || Instant::now() >= last.rest_until;
            let has_grown = log.bytes() > last.bytes + last.bytes / 4;
            inputs != last.inputs && (has_rested || has_grown || pressure != Pressure::Low)
        });
        if !is_due || log.bytes() < FILE {
            return Ok(());
        }
        let room = (disk.spare_bytes() / 2 + 2 * FILE).min(disk.free_bytes / 2);
        let searched = self.sweep(pressure, room);
        let rest = searched.clone().unwrap_or(Duration::from_secs(1)) * REST_FACTOR;
        let inputs = Inputs { lingering_bytes: log.lingering_bytes(), ..inputs };
        *last = Some(Collection { inputs, bytes: log.bytes(), rest_until: Instant::now() + rest });
        searched.map(drop)
    }

    /// Packs wasteful and small files, and takes at most `room` further bytes. Returns how long the search took.
    fn sweep(&self, pressure: Pressure, room: u64) -> Result<Duration, StateError> {
        let log = self.values();
        let flushed = self.flushed_snapshot();
        let files = log.closed_files_before(flushed.values_end()?);
        let events = self.events().contents();
        let first_event = events.start();
        let search = LiveValues::new(flushed, events, first_event)?;
        let mut marks = Marks { engine: self, search, next: Search::Continues, took: Duration::ZERO };
        let pack = |group: Group| {
            let live_bytes = bytes_of(&group.live);
            let is_worthwhile = match &group.files[..] {
                [only] => group.has_corrupt_garbage || pressure.is_wasteful(only.bytes(), live_bytes),
                _ => true,
            };
            if is_worthwhile && live_bytes <= room.saturating_sub(log.lingering_bytes()) {
                log.pack(group)
            } else {
                Ok(())
            }
        };
        let corrupt = self.corrupt_addresses();
        let mut group = Group::default();
        for file in files {
            let Some(live) = marks.before(file.end())? else { return Ok(marks.took) };
            let has_corrupt_garbage = corrupt.iter().any(|address| {
                (file.start..file.end()).contains(address) && !live.iter().any(|pointer| pointer.address == *address)
            });
            let is_wanted =
                has_corrupt_garbage || pressure.is_wasteful(file.bytes(), bytes_of(&live)) || file.bytes() < FILE / 4;
            if !is_wanted || bytes_of(&group.live) + bytes_of(&live) > FILE {
                pack(std::mem::take(&mut group))?;
            }
            if is_wanted {
                group.files.push(file);
                group.live.extend(live);
                group.has_corrupt_garbage |= has_corrupt_garbage;
            }
        }
        pack(group)?;
        Ok(marks.took)
    }

    /// Returns the addresses of the values that are marked as corrupt.
    fn corrupt_addresses(&self) -> Vec<u64> {
        let mut addresses = Vec::new();
        for subject in self.marks().subjects() {
            if let Subject::Value { address, .. } = subject {
                addresses.push(address);
            }
        }
        addresses
    }
}

impl ValueLog {
    /// Bytes of replaced files that a snapshot, a backup or a scan still keeps on the disk.
    fn lingering_bytes(&self) -> u64 {
        let mut replaced = self.replaced.lock();
        replaced.retain(|file| file.strong_count() > 0);
        replaced.iter().filter_map(Weak::upgrade).map(|file| file.bytes()).sum()
    }

    /// The first files, as far as they get no further values and end at `end` or before.
    fn closed_files_before(&self, end: u64) -> Vec<Arc<ValueFile>> {
        let tail = self.tail.lock();
        let end = end.min(tail.open.as_ref().map_or(tail.end, |(file, _)| file.start));
        self.current().files.values().take_while(|file| file.start < end && file.end() <= end).cloned().collect()
    }

    /// Replaces files by one with their live values. A crash leaves the old files, the new one, or all of them.
    fn pack(&self, Group { files, live, .. }: Group) -> Result<(), StateError> {
        let Some((first, last)) = files.first().zip(files.last()) else { return Ok(()) };
        let failed = |error| StateError::from(OpenError::io("write to", &self.dir, error));
        let mut reader = self.current().in_order();
        let mut packer = Packer::create(&self.dir, first.start).map_err(failed)?;
        for pointer in live {
            // A corrupt value must not keep the disk full. Its mark follows it into the new file.
            packer.add(pointer.address, &reader.read_even_if_corrupt(pointer)?).map_err(failed)?;
        }
        let packed = packer.finish(last.end()).map_err(failed)?;
        self.sync_names().inspect_err(|_| packed.doom()).map_err(failed)?;
        self.replaced.lock().extend(files.iter().map(Arc::downgrade));
        self.written.fetch_add(packed.bytes(), SeqCst);
        self.bytes.fetch_add(packed.bytes(), SeqCst);
        let mut current = self.current.lock();
        for file in &files {
            current.files.remove(&file.start);
            self.bytes.fetch_sub(file.bytes(), SeqCst);
            file.doom();
        }
        current.files.insert(packed.start, Arc::new(packed));
        Ok(())
    }
}
