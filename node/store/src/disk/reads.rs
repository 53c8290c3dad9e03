//! Runs reads that may need the disk on blocking threads, so that a slow disk does not delay reads from memory.
//!
//! Point reads have their own threads. Short scans may borrow them while long scans occupy all the scan threads.
//! Clients share both kinds of thread by the time that their scans take.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_common::fair::{FairPermit, FairSemaphore};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::memory;
use crate::model::ReadError;
use crate::threads::spawn_blocking;
use crate::trace::{self, Phase};

/// The number of threads for point reads, and also for scans. Further reads queue, bounded by admission control.
const THREADS: usize = 8;
/// The approximate number of bytes that a thread reads for one batch of point reads. This bounds the memory used by
/// results, because the thread's permit is held until the last caller in the batch has received its value.
const BATCH_BYTES: usize = 1 << 20;
/// The minimum timeout for a read, even if its request has less time left.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A keyspace whose keys [`DiskReads`] can read from disk.
pub trait DiskReadable: Send + Sync + 'static {
    /// The result of reading one key.
    type Found: std::fmt::Debug + Send;

    /// Reads a key. Blocks.
    fn read_key(&self, key: &[u8]) -> Result<Self::Found, ReadError>;

    /// Returns the memory size of a read result, in bytes.
    fn size_of(_: &Self::Found) -> usize {
        0
    }
}

/// A queued point read: the key, and the channel on which to send the result.
type QueuedRead<T> = (Vec<u8>, oneshot::Sender<(Result<T, ReadError>, Option<FairPermit>)>);

/// Schedules the disk reads of one keyspace on a limited number of blocking threads.
#[derive(Debug)]
pub struct DiskReads<S: DiskReadable> {
    pub(crate) state: Arc<S>,
    pub(crate) scans: FairSemaphore,
    pub(crate) batches: FairSemaphore,
    /// The point reads that [`Self::get`] has queued for the next batch.
    keys: Mutex<Vec<QueuedRead<S::Found>>>,
}

impl<S: DiskReadable> DiskReads<S> {
    /// Creates the scheduler for a keyspace. Its threads exist only while they read.
    pub fn new(state: Arc<S>) -> Arc<Self> {
        let threads = || FairSemaphore::new(memory::scale_to_memory_limit(THREADS).max(2));
        Arc::new(Self { state, scans: threads(), batches: threads(), keys: Mutex::default() })
    }

    /// Runs `read` on a blocking scan thread, and fails if it has not finished by `deadline`.
    pub(crate) async fn run_with_deadline<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&S) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter_phase(Phase::DiskRead);
        read_with_deadline(deadline, async { self.run_on_blocking_thread(self.scans.acquire().await, read).await })
            .await
    }

    /// Like `Self::run_with_deadline`, on a thread for point reads. Use it for a short read that must not wait for scans.
    pub async fn run_promptly<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&S) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter_phase(Phase::DiskRead);
        read_with_deadline(deadline, async { self.run_on_blocking_thread(self.batches.acquire().await, read).await })
            .await
    }

    pub(crate) async fn run_on_blocking_thread<T: Send + 'static>(
        &self,
        permit: FairPermit,
        read: impl FnOnce(&S) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let state = self.state.clone();
        // Release the permit only after the result has been received, so that the semaphore also bounds the number of
        // results waiting in memory.
        let (result, _permit) =
            spawn_blocking(move || (read(&state), permit)).await.map_err(|_| read_panicked_error())?;
        result
    }

    /// Reads a key. Concurrent point reads are batched onto one thread, because waking a thread costs more than a read.
    pub async fn get(self: &Arc<Self>, key: &[u8], deadline: Instant) -> Result<S::Found, ReadError> {
        let _phase = trace::enter_phase(Phase::DiskRead);
        let (reply, result_rx) = oneshot::channel();
        let is_first = {
            let mut keys = self.keys.lock();
            keys.push((key.to_vec(), reply));
            keys.len() == 1
        };
        if is_first {
            // The spawned task runs after the tasks that are already runnable, so their reads can join this batch.
            tokio::spawn(self.clone().read_batch());
        }
        read_with_deadline(deadline, async { result_rx.await.map_err(|_| read_panicked_error())?.0 }).await
    }

    async fn read_batch(self: Arc<Self>) {
        let mut keys = std::mem::take(&mut *self.keys.lock());
        while !keys.is_empty() {
            let permit = tokio::select! {
                biased;
                // A batch is charged to the node itself, so a point read does not wait behind its own client's scans.
                permit = self.batches.acquire() => permit,
                // Give up once all callers have stopped waiting, so that batches do not pile up while the disk hangs.
                _ = join_all(keys.iter_mut().map(|(_, reply)| reply.closed())) => return,
            };
            let reads = self.clone();
            keys = spawn_blocking(move || reads.serve_keys_up_to_byte_limit(keys, permit)).await.unwrap_or_default();
        }
    }

    /// Reads keys and sends their results until [`BATCH_BYTES`] have been read. Returns the keys that are left. Blocks.
    fn serve_keys_up_to_byte_limit(
        &self,
        keys: Vec<QueuedRead<S::Found>>,
        permit: FairPermit,
    ) -> Vec<QueuedRead<S::Found>> {
        let mut wanted = keys.into_iter().filter(|(_, reply)| !reply.is_closed());
        let mut bytes = 0;
        for (key, reply) in &mut wanted {
            let result = self.state.read_key(&key);
            bytes += result.as_ref().map_or(0, S::size_of);
            if bytes >= BATCH_BYTES {
                let _: Result<_, _> = reply.send((result, Some(permit)));
                break;
            }
            let _: Result<_, _> = reply.send((result, None));
        }
        wanted.collect()
    }
}

fn read_panicked_error() -> ReadError {
    ReadError::Storage("a disk read task panicked".to_owned())
}

/// Awaits `read`, and fails if it has not finished by `deadline`. Always allows at least `MIN_TIMEOUT`.
pub async fn read_with_deadline<T>(
    deadline: Instant,
    read: impl Future<Output = Result<T, ReadError>>,
) -> Result<T, ReadError> {
    let late = |_| ReadError::NotReady("timed out reading from this node's disk; try another node".to_owned());
    timeout_at(deadline.max(Instant::now() + MIN_TIMEOUT), read).await.map_err(late)?
}
