//! The clients of the ring keyspace. Each uses plain HTTP with one node, or the client library with all nodes.
//!
//! Responses over HTTP show the values of a key, but do not name their versions. All values of a run differ, so the
//! clients name each version after its value.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use muster_api::ring::{Sibling, Siblings};
use muster_api::{Outcome, header};
use muster_client::{Client, RingConsistency};
use muster_ring_core::{Actor, Dot, Version, VersionVector};
use muster_test_support::history::control::Control;
use muster_test_support::history::operation::Micros;
use muster_test_support::history::ring::{RingExecutor, RingOperation, RingResponse, RingWrite, play, record};
use serde::Deserialize;
use serde_json::json;

use super::client::{GIVE_UP, SERVER_TIMEOUT, Way, Worker, reason};
use super::world::World;
use crate::history::WriteOutcome;
use crate::http::Http;
use crate::until;

/// 60 s: the nodes compare their records every 10 s.
const EQUAL_WITHIN: Duration = Duration::from_secs(60);
/// The last 300 keys are read at the end. All of them would take too long after a long run.
const LAST_KEYS: usize = 300;

/// A client of the ring keyspace.
#[derive(Debug)]
pub(super) struct RingWorker {
    worker: Worker,
    read: Mutex<BTreeMap<String, Read>>,
}

/// The versions of a key that a client has read.
#[derive(Debug, Default)]
struct Read {
    /// The context of the last response.
    context: String,
    /// The versions in all responses so far.
    versions: VersionVector,
}

/// A response before its versions are named.
#[derive(Debug, PartialEq, Eq, Deserialize)]
enum Reply {
    /// The context and all values, the latest first. `None` is a delete.
    Read(String, Vec<Option<String>>),
    Stored,
    Failed(String),
    Unknown(String),
}

impl RingWorker {
    pub(super) fn new(worker: Worker) -> Self {
        Self { worker, read: Mutex::default() }
    }

    /// Performs operations until it is told to stop.
    pub(super) async fn work(self, seed: u64, stop: Arc<AtomicBool>) {
        play(&self, seed, &stop).await;
    }

    async fn send(&self, asked: usize, key: &str, write: Option<&RingWrite>) -> Reply {
        // A server that skips the majority would answer like a single owner.
        let reads_one = write.is_none() && self.worker.control == Some(Control::StaleReads);
        let consistency = if reads_one { RingConsistency::One } else { RingConsistency::Quorum };
        let context = write.filter(|write| write.context.is_some()).map(|_| self.context(key));
        match &self.worker.way {
            Way::Plain(http, _) => {
                plain(http, &self.worker.addresses.of(asked), key, write, context, consistency).await
            }
            Way::Library(client) => library(client, key, write, context, consistency).await,
            Way::Python(python) => {
                let request = match write {
                    None => json!({ "method": "read_ring", "key": key }),
                    Some(write) => {
                        json!({ "method": "write_ring", "key": key, "value": write.value, "context": context })
                    }
                };
                python.call(request).await.unwrap_or_else(|error| error.into_outcome(Reply::Failed, Reply::Unknown))
            }
        }
    }

    /// The context of the last read.
    fn context(&self, key: &str) -> String {
        let read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        read.get(key).map_or("none", |read| read.context.as_str()).to_owned()
    }

    fn response(&self, key: &str, write: Option<&RingWrite>, reply: Reply) -> RingResponse {
        match reply {
            Reply::Read(context, values) => {
                let versions: Vec<Version> = values.into_iter().map(version).collect();
                let mut read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
                let read = read.entry(key.to_owned()).or_default();
                let values = versions.iter().filter(|version| version.value.is_some());
                read.versions.merge(&values.map(|version| (version.dot.actor, version.dot.timestamp)).collect());
                read.context = context;
                RingResponse::Found(record(&read.versions, &versions))
            }
            Reply::Stored => RingResponse::Stored(dot(write.and_then(|write| write.value.as_deref()))),
            Reply::Failed(why) => RingResponse::Failed(why),
            Reply::Unknown(why) => RingResponse::Unknown(why),
        }
    }
}

impl RingExecutor for RingWorker {
    fn number(&self) -> usize {
        self.worker.number
    }

    fn now(&self) -> Micros {
        self.worker.recorder.now()
    }

    fn nodes(&self) -> usize {
        self.worker.addresses.all().len().max(1)
    }

    async fn perform(&self, asked: usize, key: &str, write: Option<RingWrite>) -> RingResponse {
        let began = self.now();
        let reply = self.send(asked, key, write.as_ref()).await;
        let ended = self.now();
        let response = self.response(key, write.as_ref(), reply);
        let asked = matches!(self.worker.way, Way::Plain(..)).then_some(asked);
        let client = self.worker.number;
        let key = key.to_owned();
        let done = RingOperation { client, asked, began, ended, key, write, response: response.clone() };
        self.worker.recorder.so_far().ring.push(done);
        response
    }
}

fn version(value: Option<String>) -> Version {
    let dot = dot(value.as_deref());
    Version { dot, write: dot.actor.0, value: value.map(Into::into), metadata: Default::default() }
}

/// Names a version after its value. Deletes have no value, so no vector covers them.
fn dot(value: Option<&str>) -> Dot {
    let Some(value) = value else { return Dot { timestamp: u64::MAX, actor: Actor(0) } };
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    Dot { timestamp: 1, actor: Actor(hasher.finish()) }
}

async fn plain(
    http: &Http,
    endpoint: &str,
    key: &str,
    write: Option<&RingWrite>,
    context: Option<String>,
    consistency: RingConsistency,
) -> Reply {
    let url = format!("{endpoint}/d/{key}");
    let mut request = match write.map(|write| &write.value) {
        None => http.get(url).query("siblings", "all"),
        Some(Some(value)) => http.put(url, value.clone()),
        Some(None) => http.delete(url),
    };
    if let Some(context) = context {
        request = request.header(header::CONTEXT, context);
    }
    if consistency == RingConsistency::One {
        request = request.query("consistency", "one");
    }
    let result = request.query("timeout", SERVER_TIMEOUT).within(GIVE_UP).send().await;
    match &result {
        Ok(response) if write.is_some() && response.is_ok() => Reply::Stored,
        // Also a missing key has a context.
        Ok(response) if write.is_none() && response.header(header::CONTEXT).is_some() => {
            let found = if response.is_ok() { response.json::<Siblings>().siblings } else { Vec::new() };
            Reply::Read(response.needs(header::CONTEXT).to_owned(), found.into_iter().map(value).collect())
        }
        _ => match WriteOutcome::of(&result) {
            WriteOutcome::Failed(why) => Reply::Failed(why),
            WriteOutcome::Unknown(why) => Reply::Unknown(why),
            WriteOutcome::Acked(_) => unreachable!("read above"),
        },
    }
}

/// The value of a sibling, or `None` for a delete.
pub(crate) fn value(sibling: Sibling) -> Option<String> {
    let bytes = sibling.value.map(|value| value.0);
    bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

async fn library(
    client: &Client,
    key: &str,
    write: Option<&RingWrite>,
    context: Option<String>,
    consistency: RingConsistency,
) -> Reply {
    let ring = client.ring();
    let result = match write.map(|write| &write.value) {
        None => ring.get(key).consistency(consistency).timeout(GIVE_UP).siblings().await.map(|all| {
            let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
            let context = all.first().map(|latest| latest.context.to_string()).unwrap_or_default();
            Reply::Read(context, all.iter().map(|entry| entry.value.as_deref().map(text)).collect())
        }),
        Some(value) => {
            let write = match value {
                Some(value) => ring.put(key, value.clone()),
                None => ring.delete(key),
            };
            let write =
                if let Some(context) = context { write.context(&context.parse().expect("a context")) } else { write };
            write.timeout(GIVE_UP).await.map(|_| Reply::Stored)
        }
    };
    result.unwrap_or_else(|error| match error.outcome() {
        Outcome::NotApplied => Reply::Failed(reason(&error)),
        Outcome::Unknown => Reply::Unknown(reason(&error)),
    })
}

/// Waits until all nodes have the same values of the last keys, and then reads these keys through every node.
///
/// # Errors
/// When the nodes differ for too long, or one does not answer.
pub(super) async fn read_all(world: &mut World) -> Result<(), String> {
    let running = world.cluster.running();
    let mut keys: BTreeSet<String> = BTreeSet::new();
    for done in world.recorder.so_far().ring.iter().rev() {
        if keys.len() < LAST_KEYS {
            keys.insert(done.key.clone());
        }
    }
    let mut differing: Vec<String> = keys.iter().cloned().collect();
    let mut why = String::new();
    let are_equal = until(EQUAL_WITHIN, async || {
        while let Some(key) = differing.last() {
            let mut copies = Vec::new();
            for &node in &running {
                let http = &world.http;
                let endpoint = world.addresses.of(node);
                // An owner answers from its own copy.
                let copy = match plain(http, &endpoint, key, None, None, RingConsistency::One).await {
                    // Each owner removes old deletes by itself, and sooner or later than the others.
                    Reply::Read(_, values) => Ok(values.into_iter().flatten().collect::<Vec<String>>()),
                    reply => Err(reply),
                };
                copies.push(copy);
            }
            if copies.iter().any(|copy| copy.is_err() || *copy != copies[0]) {
                why = format!("{key} differs at the nodes {running:?}: {copies:?}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                return None;
            }
            differing.pop();
        }
        Some(())
    });
    let are_equal = are_equal.await;
    are_equal.ok_or(why)?;
    for node in running {
        let reader = RingWorker::new(world.prober(node));
        for key in &keys {
            if let RingResponse::Failed(why) | RingResponse::Unknown(why) = reader.perform(node, key, None).await {
                return Err(format!("{} cannot read {key}: {why}", world.names(&[node])));
            }
        }
    }
    Ok(())
}
