//! Serves client requests on a simulated node, in place of its HTTP API. Requests arrive through a queue.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{Layout, Record};
use muster_server::lifecycle::parts::SimulatedRing;
use muster_server::service::kv::Keyspace;
use muster_sim_runtime::disk;
use muster_store::model;
use muster_store::model::{Author, Idempotency, Origin, PageQuery, RetryId, WriteError, Written};
use muster_test_support::history::coordination::{self, Invocation, Message, Reply};
use muster_test_support::history::operation::{Call, Condition, Found, Freshness, Seen};
use muster_test_support::history::ring::{RingResponse, RingWrite};
use tokio::sync::{mpsc, oneshot};

use crate::transport;

/// The timeout of each request, as in the torture test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// The size of a page in a list.
const PAGE: usize = 1_000;

/// A request, and the channel for its response.
#[derive(Debug)]
pub enum Request {
    /// Uses the log keyspace.
    Log(Call, oneshot::Sender<Seen>),
    /// Uses a transaction, a lease or a lock.
    Coordinate(Invocation, oneshot::Sender<Reply>),
    /// Watches a prefix from a revision on.
    Watch(String, u64, oneshot::Sender<mpsc::Receiver<Message>>),
    /// Reads a key of the ring keyspace, or writes it.
    Ring(String, Option<RingWrite>, Consistency, oneshot::Sender<RingResponse>),
    /// Asks for the ring keyspace on the node's disk.
    RingCopy(oneshot::Sender<RingCopy>),
    /// Removes a record of the ring keyspace from the node's disk.
    RingLoss(String, oneshot::Sender<Result<(), String>>),
}

/// The ring keyspace on the disk of a node.
#[derive(Debug, Clone)]
pub struct RingCopy {
    /// The layout as the node knows it.
    pub layout: Arc<Layout>,
    /// All records, or why they cannot be read.
    pub records: Result<BTreeMap<String, Record>, String>,
}

/// Serves requests until the queue is closed.
pub async fn serve(keyspace: Arc<Keyspace>, ring: SimulatedRing, mut requests: mpsc::UnboundedReceiver<Request>) {
    while let Some(request) = requests.recv().await {
        let keyspace = keyspace.clone();
        let ring = ring.clone();
        tokio::spawn(async move {
            match request {
                Request::Log(call, response) => send(response, perform(&keyspace, call).await),
                Request::Coordinate(invocation, response) => {
                    send(response, transport::perform(&keyspace, invocation).await)
                }
                Request::Watch(prefix, from, response) => send(response, transport::watch(keyspace, prefix, from)),
                Request::Ring(key, write, consistency, response) => {
                    send(response, perform_on_ring(&ring, &key, write, consistency).await)
                }
                Request::RingLoss(key, response) => send(response, ring.erase_local_record(&key).await),
                Request::RingCopy(response) => {
                    let records = ring.records().await.map(BTreeMap::from_iter);
                    send(response, RingCopy { layout: ring.layout(), records });
                }
            }
        });
    }
}

/// Sends a response. A machine without power sends none.
fn send<T>(to: oneshot::Sender<T>, response: T) {
    if !disk::is_lost() {
        let _: Result<(), T> = to.send(response);
    }
}

async fn perform_on_ring(
    ring: &SimulatedRing,
    key: &str,
    write: Option<RingWrite>,
    consistency: Consistency,
) -> RingResponse {
    let is_write = write.is_some();
    let change = write.map(|write| (write.context, write.value.map(Bytes::from)));
    match ring.request(key, change, consistency, TIMEOUT).await {
        Ok(record) => RingResponse::Found(record),
        Err((why, true)) if is_write => RingResponse::Unknown(why),
        Err((why, _)) => RingResponse::Failed(why),
    }
}

async fn perform(keyspace: &Keyspace, call: Call) -> Seen {
    match call {
        Call::Put { key, value, condition, again } => {
            let digest = hash(&(&key, &value, format!("{condition:?}")));
            let operation = model::Operation::Put(model::Put::new(key, value), to_condition(condition));
            write(keyspace, operation, again, digest).await
        }
        Call::Delete { key, condition, again } => {
            let digest = hash(&(&key, format!("{condition:?}")));
            write(keyspace, model::Operation::Delete(key.into(), to_condition(condition)), again, digest).await
        }
        Call::DeletePrefix { prefix, again } => {
            let digest = hash(&prefix);
            write(keyspace, model::Operation::DeletePrefix(prefix.into()), again, digest).await
        }
        Call::Get { key, freshness } => {
            match keyspace.get(key.as_bytes(), None, to_freshness(freshness), TIMEOUT).await {
                Ok(read) => Seen::Read {
                    found: read.data.as_ref().map(found),
                    applied: Some(read.revision),
                    staleness: read.staleness.map(millis),
                },
                Err(error) => Seen::Failed(error.to_string()),
            }
        }
        Call::List { prefix, freshness } => {
            let mut query = PageQuery { limit: PAGE, ..model::Keys::Prefix(prefix.into()).into() };
            let mut all = Vec::new();
            loop {
                let read = match keyspace.list(query.clone(), to_freshness(freshness), TIMEOUT).await {
                    Ok(read) => read,
                    Err(error) => return Seen::Failed(error.to_string()),
                };
                all.extend(
                    read.data
                        .items
                        .iter()
                        .map(|(key, versioned)| (String::from_utf8_lossy(key).into_owned(), found(versioned))),
                );
                query.start_after = read.data.next_start_after();
                query.revision = Some(read.data.revision);
                if !read.data.more {
                    all.retain(|(key, _): &(String, Found)| !key.starts_with(coordination::ALL));
                    let applied = Some(read.data.revision);
                    let staleness = read.staleness.map(millis);
                    return Seen::Listed { found: all, applied, staleness };
                }
            }
        }
    }
}

async fn write(keyspace: &Keyspace, operation: model::Operation, again: Option<String>, digest: u64) -> Seen {
    let mark = again.map(|key| RetryId::Key(Idempotency { key, digest }));
    let clears = matches!(operation, model::Operation::DeletePrefix(_));
    let has_message = digest.is_multiple_of(2) && keyspace.cluster_version() >= model::ClusterVersion::V9;
    let message = has_message.then(|| format!("{digest:x}").into());
    match keyspace.write(operation, Origin { author: Author::Anonymous, mark, message }, TIMEOUT).await {
        Ok(Written { revision, existed }) if clears => Seen::Cleared { revision, deleted: existed },
        Ok(Written { revision, existed }) => Seen::Wrote { revision, existed: existed > 0 },
        Err(WriteError::ConditionFailed { current }) => Seen::Refused { current },
        Err(WriteError::IdempotencyMismatch) => panic!("a key was used for two requests"),
        Err(WriteError::Unknown) => Seen::Unknown("unknown".to_owned()),
        Err(error) => Seen::Failed(error.to_string()),
    }
}

fn to_condition(condition: Condition) -> model::Condition {
    match condition {
        Condition::Always => model::Condition::Always,
        Condition::Absent => model::Condition::Absent,
        Condition::At(revision) => model::Condition::ModifiedAt(vec![revision]),
    }
}

fn to_freshness(freshness: Freshness) -> model::Freshness {
    match freshness {
        Freshness::Local => model::Freshness::default(),
        Freshness::Within(age) => {
            // One millisecond less, for the same reason as in `millis`.
            let limit = Duration::from_micros(age).saturating_sub(Duration::from_millis(1));
            model::Freshness { max_staleness: Some(limit), ..model::Freshness::default() }
        }
        Freshness::Linearizable => model::Freshness { linearizable: true, ..model::Freshness::default() },
    }
}

pub(crate) fn found(versioned: &model::Versioned) -> Found {
    let value = String::from_utf8_lossy(&versioned.value).into_owned();
    Found { value, revision: versioned.modify_revision }
}

/// Rounds up, as the HTTP API does, and adds one. The simulated clocks show whole milliseconds, but the recorded times
/// are finer.
fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX).saturating_add(1)
}

fn hash(what: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}
