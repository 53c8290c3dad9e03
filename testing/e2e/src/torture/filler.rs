//! Large amounts of data, as a few large values or thousands of small ones. They make the log grow, and the state
//! LSM tree flush and merge its tables.
//!
//! The record contains only the name of each value, not its text. No other client reads these keys, and all are deleted
//! at the end.

use std::sync::LazyLock;
use std::time::Duration;

use muster_test_support::history::operation::{Call, Condition, Found, Freshness, Seen};
use muster_test_support::history::script::Executor;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::client::{Way, Worker, send};
use super::world::{PROBER, World};
use crate::cluster::SOON;
use crate::until;

/// Half of the maximum length of a value.
const LARGE: usize = 512 << 10;
/// How long the server waits for a leader during a put.
const TIMEOUT: &str = "2s";
/// 32 concurrent writes: as many as fit into one batch without long waits.
const WRITERS: usize = 32;
/// 1,000 characters: four values fill a block of a table.
const SMALL: usize = 1_000;
/// Maximum number of keys on a page.
const PAGE: usize = 1_000;
/// Maximum number of attempts per put, at least half a second apart.
const TRIES: usize = 40;

/// Random text, longer than a large value, that the LSM tree cannot compress.
static NOISE: LazyLock<String> = LazyLock::new(|| {
    let mut rng = StdRng::seed_from_u64(0);
    (0..2 * LARGE).map(|_| char::from(rng.random_range(b'!'..=b'~'))).collect()
});

/// A part of the text, with this many characters.
fn noise(from: usize, characters: usize) -> &'static str {
    let from = from % (NOISE.len() - characters);
    &NOISE[from..from + characters]
}

/// Large values that exist until they are removed.
#[derive(Debug, Default)]
pub(crate) struct Filler {
    /// Number of acknowledged bytes.
    pub(crate) bytes: usize,
}

impl Filler {
    /// Overwrites the same few keys through a node, so that the log grows but the data does not.
    pub(crate) async fn add(&mut self, world: &World, node: usize) {
        let put = |n| put(world.prober(node), n, format!("filler/{n}"), noise(n, LARGE));
        let done = tokio::join!(put(0), put(1), put(2), put(3));
        self.bytes += LARGE * [done.0, done.1, done.2, done.3].into_iter().filter(|done| *done).count();
    }

    /// Deletes all values.
    ///
    /// # Errors
    /// When the deletion is not acknowledged.
    pub(crate) async fn remove(self, world: &World, node: usize) -> Result<(), String> {
        remove(&world.prober(node), "filler/").await.map(drop)
    }
}

/// Thousands of small values under a prefix, which exist until they are removed.
#[derive(Debug, Clone)]
pub(crate) struct Flood {
    prefix: String,
    keys: usize,
}

impl Flood {
    /// Writes this many keys through a node, at most 10,000.
    ///
    /// # Errors
    /// When the node does not accept all of them. Some may exist then.
    pub(crate) async fn write(world: &World, node: usize, keys: usize) -> Result<Self, String> {
        let flood = Self { prefix: format!("flood/{}/", world.recorder.now()), keys };
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let worker = world.prober(node);
            let flood = flood.clone();
            writers.spawn(async move {
                for n in (writer..keys).step_by(WRITERS) {
                    let mut tries = 0;
                    while !put(worker.clone(), writer, flood.key(n), flood.text(n)).await {
                        tries += 1;
                        if tries == TRIES {
                            return false;
                        }
                        tokio::time::sleep(Duration::from_millis(500)).await;
                    }
                }
                true
            });
        }
        let all = writers.join_all().await.into_iter().all(|wrote| wrote);
        all.then_some(flood).ok_or_else(|| format!("cannot write {keys} keys"))
    }

    fn key(&self, n: usize) -> String {
        format!("{}{n:04}", self.prefix)
    }

    fn text(&self, n: usize) -> &'static str {
        noise(n * SMALL, SMALL)
    }

    /// Reads a page from the middle of the keys.
    pub(crate) async fn read(&self, worker: &Worker, freshness: Freshness) -> Seen {
        let Way::Plain(http, node) = &worker.way else { unreachable!("a prober is a plain client") };
        let began = worker.recorder.now();
        let list = Call::List { prefix: format!("{}{}", self.prefix, self.keys / PAGE / 2), freshness };
        let mut seen = send(http, &worker.addresses.of(*node), &list, TIMEOUT).await;
        if let Seen::Listed { found, .. } = &mut seen {
            found.iter_mut().for_each(|(key, found)| self.shorten(key, found));
        }
        worker.recorder.ended(worker.number, Some(*node), began, list, seen.clone());
        seen
    }

    /// Reduces a value to its name, as in the record, if the rest of the text is intact.
    fn shorten(&self, key: &str, found: &mut Found) {
        let n = key.strip_prefix(&self.prefix).and_then(|n| n.parse().ok());
        if let (Some(n), Some((name, text))) = (n, found.value.split_once(' '))
            && text == self.text(n)
        {
            found.value = name.to_owned();
        }
    }

    /// Deletes all keys with one request.
    ///
    /// # Errors
    /// When the deletion is not acknowledged, or the number of deleted keys is wrong.
    pub(crate) async fn remove(&self, worker: &Worker) -> Result<(), String> {
        let deleted = remove(worker, &self.prefix).await?;
        let all = deleted == self.keys as u64;
        all.then_some(()).ok_or_else(|| format!("{} keys were written, but {deleted} deleted", self.keys))
    }
}

/// Puts a value that consists of its name and this text, and records the name. Returns whether it was acknowledged.
async fn put(worker: Worker, n: usize, key: String, text: &str) -> bool {
    let Way::Plain(http, node) = &worker.way else { unreachable!("a prober is a plain client") };
    let began = worker.recorder.now();
    let name = format!("filler-{n}-{began}");
    let put = |value| Call::Put { key: key.clone(), value, condition: Condition::Always, again: None };
    let seen = send(http, &worker.addresses.of(*node), &put(format!("{name} {text}")), TIMEOUT).await;
    let done = seen.is_acked();
    // Each concurrent write needs its own client number, because a client performs one operation at a time.
    worker.recorder.ended(PROBER + 1 + n, Some(*node), began, put(name), seen);
    done
}

/// Deletes all keys under a prefix, with retries that are applied only once. Returns the number of deleted keys.
async fn remove(worker: &Worker, prefix: &str) -> Result<u64, String> {
    let again = Some(format!("remove-{prefix}-{}", worker.recorder.now()));
    let delete = Call::DeletePrefix { prefix: prefix.to_owned(), again };
    let removed = until(SOON, async || match worker.perform(&delete, 0).await {
        Seen::Cleared { deleted, .. } => Some(deleted),
        _ => None,
    });
    removed.await.ok_or_else(|| format!("cannot delete {prefix}"))
}
