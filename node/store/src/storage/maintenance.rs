//! Background threads for the keyspaces: one measures disk usage, one counts keys, and two free memory and disk space.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use muster_common::warnings;

use super::requests::JobRequests;
use crate::disk::{DiskMonitor, DiskSpace, DiskState, DiskUser};
use crate::error::StateError;
use crate::ring::RingSpace;
use crate::state::State;
use crate::threads::lower_thread_priority;

const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
/// How often memory and disk space are reclaimed. The interval is short enough to clean up soon after a burst of
/// writes, and long enough to cost almost nothing.
const TIDY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a defragmentation leaves compacted history to the watches that lag slightly, as the retention does.
const COMPACTION_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Owns the storage maintenance threads, and stops them when dropped. The simulation starts no such threads.
pub(super) struct Maintenance {
    keyspaces: Arc<Keyspaces>,
    threads: Vec<JoinHandle<()>>,
}

struct Keyspaces {
    state: Arc<State>,
    ring: Arc<RingSpace>,
    disk: Arc<DiskMonitor>,
    ring_bytes: AtomicU64,
    defragmentations: JobRequests,
    is_closing: AtomicBool,
}

impl Maintenance {
    pub(super) fn start(state: Arc<State>, ring: Arc<RingSpace>, disk: Arc<DiskMonitor>) -> io::Result<Self> {
        let keyspaces = Keyspaces {
            state,
            ring,
            disk,
            ring_bytes: AtomicU64::new(0),
            defragmentations: JobRequests::default(),
            is_closing: false.into(),
        };
        let mut this = Self { keyspaces: Arc::new(keyspaces), threads: Vec::new() };
        if cfg!(not(simulated)) {
            this.spawn_periodic_thread("state-measure", MEASURE_INTERVAL, Keyspaces::measure_disk_usage)?;
            this.spawn_periodic_thread("state-tidy", TIDY_INTERVAL, Keyspaces::reclaim_memory_and_values)?;
            this.spawn_periodic_thread("state-garbage", TIDY_INTERVAL, Keyspaces::reclaim_tables)?;
            this.spawn_periodic_thread("state-count", TIDY_INTERVAL, Keyspaces::count_keys)?;
        }
        Ok(this)
    }

    /// Bytes of the ring's files, as last measured.
    pub(super) fn ring_bytes(&self) -> u64 {
        self.keyspaces.ring_bytes.load(Ordering::Relaxed)
    }

    /// Asks for [`State::defragment`], and waits until that has ended.
    pub(super) async fn defragment(&self) {
        let wake_threads = || self.threads.iter().for_each(|thread| thread.thread().unpark());
        self.keyspaces.defragmentations.request_and_wait(wake_threads).await;
    }

    fn spawn_periodic_thread(&mut self, name: &str, interval: Duration, work: fn(&Keyspaces)) -> io::Result<()> {
        let keyspaces = self.keyspaces.clone();
        self.threads.push(std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            while !keyspaces.is_closing.load(Ordering::SeqCst) {
                work(&keyspaces);
                std::thread::park_timeout(interval);
            }
        })?);
        Ok(())
    }
}

impl Keyspaces {
    fn measure_disk_usage(&self) {
        self.ring_bytes.store(self.ring.measure_disk_usage(), Ordering::Relaxed);
        let merge = self.state.space_needed_for_merge();
        self.disk.update(|measured| measured.space_needed_mut(DiskUser::Kv).merge = merge);
    }

    fn count_keys(&self) {
        warnings::track_task("count the keys", &self.state.update_key_counters());
    }

    fn reclaim_memory_and_values(&self) {
        // By itself, mimalloc returns unused memory to the OS only while it allocates much, so an idle node would keep it.
        mimalloc::collect(false);
        let results = [
            self.if_writable(|disk| self.state.collect_value_garbage(disk)),
            self.if_writable(|disk| self.ring.collect_value_garbage(disk)),
        ];
        warnings::track_task("collect old values", &results.into_iter().collect::<Result<Vec<_>, _>>());
    }

    /// A merge can take minutes, so this has a thread of its own, which has the same low priority as the other merges.
    fn reclaim_tables(&self) {
        lower_thread_priority();
        if self.defragmentations.is_pending() {
            self.defragmentations.run(|| {
                let progress = *self.state.subscribe_progress().borrow();
                std::thread::sleep(COMPACTION_GRACE_PERIOD);
                warnings::track_task("defragment", &self.if_writable(|disk| self.state.defragment(&progress, disk)));
            });
        }
        let results = [
            self.if_writable(|disk| self.state.reclaim_space(disk)),
            self.if_writable(|disk| self.ring.reclaim_space(disk)),
        ];
        warnings::track_task("reclaim disk space", &results.into_iter().collect::<Result<Vec<_>, _>>());
    }

    /// Skips `reclaim` on a critically full disk. Reclaiming space writes files first, and running out of space would make
    /// the engine unusable until it is reopened. So would a deleted directory.
    fn if_writable(&self, reclaim: impl FnOnce(DiskState) -> Result<(), StateError>) -> Result<(), StateError> {
        let disk = self.disk.state();
        if disk.space == DiskSpace::Critical || disk.has_any_deleted_files() || self.state.ran_out_of_space() {
            return Ok(());
        }
        reclaim(disk)
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.keyspaces.is_closing.store(true, Ordering::SeqCst);
        self.keyspaces.state.stop_table_merges();
        self.keyspaces.ring.stop_table_merges();
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            if thread.join().is_err() {
                log::error!("a storage maintenance thread panicked");
            }
        }
    }
}
