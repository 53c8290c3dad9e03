//! Reads that may need the disk. They run on other threads, so that a slow disk holds up no read from memory.
//!
//! Single keys have threads of their own. While long scans take all other threads, short scans may use these too.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_cluster::world;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::memory;
use crate::model::{ReadError, Versioned};
use crate::storage::state::{Reader, ScanBudget, State};
use crate::trace::{self, Phase};

/// Threads for single keys, and as many for longer reads. Further reads wait, and admission bounds their number.
const THREADS: usize = 8;
/// A short scan reads at most 64 KiB before its last value.
const SHORT_SCAN: i64 = 64 << 10;
/// A thread reads about 1 MiB of values for single keys. Its place stays taken until a request has received the last one.
const BATCH_BYTES: usize = 1 << 20;
/// A read may take one second, even if its request has less time left.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The files of a keyspace.
pub(crate) trait OnDisk: Send + Sync + 'static {
    /// The result for one key.
    type Found: std::fmt::Debug + Send;

    /// Reads a key. Blocks.
    fn read_key(&self, key: &[u8]) -> Result<Self::Found, ReadError>;

    /// The bytes that a result keeps in memory.
    fn size_of(_: &Self::Found) -> usize {
        0
    }
}

impl OnDisk for State {
    type Found = (Option<Versioned>, u64);

    fn read_key(&self, key: &[u8]) -> Result<Self::Found, ReadError> {
        self.get(key)
    }

    fn size_of((found, _): &Self::Found) -> usize {
        found.as_ref().map_or(0, |found| found.value.len())
    }
}

/// A key, and the channel for its result.
type Wanted<T> = (Vec<u8>, oneshot::Sender<(Result<T, ReadError>, Option<OwnedSemaphorePermit>)>);

/// The reads of one keyspace.
#[derive(Debug)]
pub(crate) struct DiskReads<S: OnDisk = State> {
    state: Arc<S>,
    scans: Arc<Semaphore>,
    batches: Arc<Semaphore>,
    /// The next batch of [`Self::get`].
    keys: Mutex<Vec<Wanted<S::Found>>>,
}

impl<S: OnDisk> DiskReads<S> {
    pub(crate) fn new(state: Arc<S>) -> Arc<Self> {
        let threads = || Arc::new(Semaphore::new(memory::fit(THREADS).max(2)));
        Arc::new(Self { state, scans: threads(), batches: threads(), keys: Mutex::default() })
    }

    /// Runs a read on a thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&S) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter(Phase::DiskRead);
        in_time(deadline, async { self.on_thread(wait_for_thread(&self.scans).await?, read).await }).await
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        permit: OwnedSemaphorePermit,
        read: impl FnOnce(&S) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let state = self.state.clone();
        // The permit returns with the result, so it also bounds the results that wait in memory.
        let (result, _permit) = world::spawn_blocking(move || (read(&state), permit)).await.map_err(|_| panicked())?;
        result
    }

    /// Reads a key. Keys that are asked for together share a thread, because waking it costs more than a read.
    pub(crate) async fn get(self: &Arc<Self>, key: &[u8], deadline: Instant) -> Result<S::Found, ReadError> {
        let _phase = trace::enter(Phase::DiskRead);
        let (answer, answered) = oneshot::channel();
        let is_first = {
            let mut keys = self.keys.lock();
            keys.push((key.to_vec(), answer));
            keys.len() == 1
        };
        if is_first {
            // The runtime starts this task after the requests that are ready now.
            tokio::spawn(self.clone().read_batch());
        }
        in_time(deadline, async { answered.await.map_err(|_| panicked())?.0 }).await
    }

    async fn read_batch(self: Arc<Self>) {
        let mut keys = std::mem::take(&mut *self.keys.lock());
        while !keys.is_empty() {
            let permit = tokio::select! {
                biased;
                Ok(permit) = self.batches.clone().acquire_owned() => permit,
                // While the disk hangs, batches must not pile up.
                _ = join_all(keys.iter_mut().map(|(_, answer)| answer.closed())) => return,
            };
            let reads = self.clone();
            keys = world::spawn_blocking(move || reads.read_some(keys, permit)).await.unwrap_or_default();
        }
    }

    /// Answers the first keys, and returns the others. Blocks.
    fn read_some(&self, keys: Vec<Wanted<S::Found>>, permit: OwnedSemaphorePermit) -> Vec<Wanted<S::Found>> {
        let mut wanted = keys.into_iter().filter(|(_, answer)| !answer.is_closed());
        let mut bytes = 0;
        for (key, answer) in &mut wanted {
            let result = self.state.read_key(&key);
            bytes += result.as_ref().map_or(0, S::size_of);
            if bytes >= BATCH_BYTES {
                let _: Result<_, _> = answer.send((result, Some(permit)));
                break;
            }
            let _: Result<_, _> = answer.send((result, None));
        }
        wanted.collect()
    }
}

impl DiskReads<State> {
    /// Reads from a snapshot, for as long as that takes. `read` may be interrupted and called again. The scan ends when
    /// this future is dropped.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter(Phase::DiskRead);
        let read = Arc::new(read);
        let attempt = |permit, bytes| {
            let read = read.clone();
            let budget = ScanBudget::new(bytes);
            async move {
                let _cancel = CancelOnDrop(budget.clone());
                self.on_thread(permit, move |state| read(&state.reader()?.with_budget(budget))).await
            }
        };
        if self.scans.available_permits() == 0 {
            match attempt(wait_for_thread(&self.batches).await?, SHORT_SCAN).await {
                Err(ReadError::Interrupted) => {}
                result => return result,
            }
        }
        attempt(wait_for_thread(&self.scans).await?, i64::MAX).await
    }
}

struct CancelOnDrop(ScanBudget);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn wait_for_thread(threads: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ReadError> {
    threads.clone().acquire_owned().await.map_err(|closed| ReadError::Storage(closed.to_string()))
}

fn panicked() -> ReadError {
    ReadError::Storage("a read of the state has panicked".to_owned())
}

/// Waits for a read until a deadline.
pub(crate) async fn in_time<T>(
    deadline: Instant,
    read: impl Future<Output = Result<T, ReadError>>,
) -> Result<T, ReadError> {
    let late = |_| ReadError::NotReady("this node could not read its disk in time; use another one".to_owned());
    timeout_at(deadline.max(Instant::now() + MIN_TIMEOUT), read).await.map_err(late)?
}
