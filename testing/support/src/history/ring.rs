//! Reads and writes of the ring keyspace, always with majorities, and the script of a client.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_ring_core::{Dot, Record, Version, VersionVector};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::operation::Micros;

/// 40 ms between two operations: the checkers need concurrent operations, not a high load.
const PACE: Duration = Duration::from_millis(40);
/// 4 s: after that, a key is no longer used, as in the script of the log keyspace.
const AGE: Micros = 4_000_000;
/// Keys at a time. Writes to the first one always have a context, so that it has concurrent values.
const KEYS: u32 = 3;

/// An operation on one key, and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingOperation {
    /// Client number. A client performs one operation at a time.
    pub client: usize,
    /// Number of the node that received the request, or `None` for the client library, which chooses a node itself.
    pub asked: Option<usize>,
    /// When the request was sent.
    pub began: Micros,
    /// When the response arrived or the client gave up.
    pub ended: Micros,
    /// The key.
    pub key: String,
    /// The change, or `None` for a read.
    pub write: Option<RingWrite>,
    /// The result.
    pub response: RingResponse,
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingWrite {
    /// The new value, which no other write has. `None` deletes the key.
    pub value: Option<String>,
    /// The versions that the client has read and replaces. `None` replaces everything.
    pub context: Option<VersionVector>,
}

/// The result of a request, as far as the client knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingResponse {
    /// The key after the request.
    Found(Record),
    /// The write was acknowledged as this version. The response does not show the key's other versions.
    Stored(Dot),
    /// The request had no effect.
    Failed(String),
    /// The write may have taken effect, or may do so later.
    Unknown(String),
}

impl RingOperation {
    /// The key after the request, if the response shows it.
    pub fn found(&self) -> Option<&Record> {
        match &self.response {
            RingResponse::Found(record) => Some(record),
            RingResponse::Stored(_) | RingResponse::Failed(_) | RingResponse::Unknown(_) => None,
        }
    }

    /// Whether the request has succeeded.
    pub fn is_done(&self) -> bool {
        matches!(self.response, RingResponse::Found(_) | RingResponse::Stored(_))
    }

    /// The write, unless it certainly had no effect.
    pub fn applied(&self) -> Option<&RingWrite> {
        self.write.as_ref().filter(|_| !matches!(self.response, RingResponse::Failed(_)))
    }
}

/// The value of a version, or `None` for a deletion.
pub fn text(version: &Version) -> Option<String> {
    version.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned())
}

/// A key as a response shows it, with the latest version first.
///
/// # Panics
/// When the format of a record has changed.
pub fn record(vector: &VersionVector, versions: &[Version]) -> Record {
    let record = serde_json::json!({ "vector": vector, "versions": versions });
    serde_json::from_value(record).expect("the fields of a record")
}

/// Performs operations on the ring keyspace and records them.
pub trait RingExecutor: Sync {
    /// Number of the client, and of the node that it prefers.
    fn number(&self) -> usize;

    /// Current time of the run.
    fn now(&self) -> Micros;

    /// Number of nodes.
    fn nodes(&self) -> usize;

    /// Reads a key through a node, or writes it.
    fn perform(&self, asked: usize, key: &str, write: Option<RingWrite>) -> impl Future<Output = RingResponse> + Send;
}

/// Reads, writes and deletes keys until `stop` is set.
pub async fn play(client: &impl RingExecutor, seed: u64, stop: &AtomicBool) {
    let number = client.number();
    let mut random = StdRng::seed_from_u64(seed ^ (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut contexts: BTreeMap<String, VersionVector> = BTreeMap::new();
    for count in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key_number = random.random_range(0..KEYS);
        let key = format!("{}/{key_number}", client.now() / AGE);
        let context = contexts.get(&key).cloned();
        let context = (key_number == 0 || random.random_bool(0.3)).then(|| context.unwrap_or_default());
        let write = |value| Some(RingWrite { value, context });
        let write = match random.random_range(0..10) {
            0..5 => None,
            5..9 => write(Some(format!("{number}-{count}"))),
            _ => write(None),
        };
        let elsewhere = if random.random_bool(0.2) { random.random_range(0..client.nodes()) } else { 0 };
        let response = client.perform((number + elsewhere) % client.nodes(), &key, write).await;
        if let RingResponse::Found(record) = response {
            contexts.insert(key, record.version_vector().clone());
        }
        tokio::time::sleep(PACE).await;
    }
}
