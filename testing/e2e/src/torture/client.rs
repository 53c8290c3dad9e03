//! The clients. Each uses either plain HTTP with one node, or a client library with all nodes. It performs one
//! operation at a time and records the result.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use muster_api::kv::{DeletePrefixResponse, DeleteResponse, Page, PutResponse};
use muster_api::{Outcome, header};
use muster_client::{Client, Consistency};
use muster_test_support::history::control::Control;
use muster_test_support::history::operation::{Call, Condition, Found, Freshness, Micros, Seen, type_of};
use muster_test_support::history::record::Recorder;
use muster_test_support::history::script::{Executor, Script};
use serde_json::json;

use super::python::Python;
use crate::history::WriteOutcome;
use crate::http::{Call as Request, Http, Lost, Response};

/// The server gives up after 2 s, the client after 3 s, so that a paused or unreachable node cannot block a client for
/// longer.
pub(super) const SERVER_TIMEOUT: &str = "2s";
/// 200 ms for the server if a control is active. A server with that defect would answer at once, where a correct one
/// waits in vain for the others. A client that waits for the correct one would perform too few operations to reveal the
/// defect.
const CONTROL_SERVER_TIMEOUT: &str = "200ms";
pub(super) const GIVE_UP: Duration = Duration::from_secs(3);
/// 10 ms between two operations. The checkers need concurrent operations, not a high load.
const PACE: Duration = Duration::from_millis(10);

/// Client endpoints of the nodes, which may change.
#[derive(Debug, Clone, Default)]
pub struct Addresses(Arc<Mutex<Vec<String>>>);

impl Addresses {
    /// Endpoints of all nodes, by number.
    pub fn all(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Endpoint of a node.
    pub fn of(&self, node: usize) -> String {
        self.all().get(node).cloned().unwrap_or_default()
    }

    /// Keeps the endpoints of the first `count` nodes.
    pub fn keep(&self, count: usize) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).truncate(count);
    }

    /// Sets the endpoint of a node.
    pub fn set(&self, node: usize, endpoint: String) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() <= node {
            all.resize(node + 1, String::new());
        }
        all[node] = endpoint;
    }
}

/// How a client accesses the store.
#[derive(Debug, Clone)]
pub enum Way {
    /// Plain HTTP requests to one node.
    Plain(Http, usize),
    /// The client library.
    Library(Client),
    /// The Python client.
    Python(Python),
}

/// A client.
#[derive(Debug, Clone)]
pub struct Worker {
    /// Client number.
    pub number: usize,
    /// How the client accesses the store.
    pub way: Way,
    /// Client endpoints of the nodes.
    pub addresses: Addresses,
    /// Records the operations.
    pub recorder: Recorder,
    /// The active control, if any.
    pub control: Option<Control>,
}

impl Executor for Worker {
    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn nodes(&self) -> usize {
        self.addresses.all().len()
    }

    /// Performs a call. A plain client uses its own node, or the one `behind` places after it.
    async fn perform(&self, call: &Call, behind: usize) -> Seen {
        let began = self.recorder.now();
        let sent = self.control.map_or_else(|| call.clone(), |control| control.apply_defect(call, behind, began));
        let (node, seen) = match &self.way {
            Way::Plain(http, own) => {
                let node = (own + behind) % self.nodes().max(1);
                let time_limit = if self.control.is_some() { CONTROL_SERVER_TIMEOUT } else { SERVER_TIMEOUT };
                (Some(node), send(http, &self.addresses.of(node), &sent, time_limit).await)
            }
            Way::Library(client) => (None, library(client, &sent).await),
            Way::Python(python) => {
                let result = python.call(json!({ "method": "perform", "call": sent })).await;
                (None, result.unwrap_or_else(|error| error.into_outcome(Seen::Failed, Seen::Unknown)))
            }
        };
        let unreported = call.again().filter(|_| self.control == Some(Control::TwiceUnreported));
        let seen = unreported.and_then(|again| self.recorder.first_response(again)).unwrap_or(seen);
        self.recorder.ended(self.number, node, began, call.clone(), seen.clone());
        seen
    }
}

impl Worker {
    /// Performs operations until it is told to stop.
    pub async fn work(self, script: Script, stop: Arc<AtomicBool>) {
        script.play(&self, PACE, &stop).await;
    }
}

/// Sends a call to a node and returns what the client may conclude.
pub(super) async fn send(http: &Http, endpoint: &str, call: &Call, time_limit: &str) -> Seen {
    let conditional = |request: Request, condition: &Condition| match condition {
        Condition::Always => request,
        Condition::Absent => request.header("if-none-match", "*"),
        Condition::At(revision) => request.header("if-match", format!("\"{revision}\"")),
    };
    let keyed = |request: Request, again: &Option<String>| match again {
        Some(again) => request.header(header::IDEMPOTENCY_KEY, again),
        None => request,
    };
    let fresh = |request: Request, freshness: &Freshness| match freshness {
        Freshness::Local => request,
        Freshness::Within(age) => request.query("max_staleness", format!("{}ms", age / 1000)),
        Freshness::Linearizable => request.query("consistency", "linearizable"),
    };
    let request = match call {
        Call::Put { key, value, condition, again } => {
            // The type identifies the value, so that a checker can check that both belong together.
            let put = http.put(format!("{endpoint}/kv/{key}"), value.clone()).header("content-type", type_of(value));
            keyed(conditional(put, condition), again)
        }
        Call::Delete { key, condition, again } => {
            keyed(conditional(http.delete(format!("{endpoint}/kv/{key}")), condition), again)
        }
        Call::DeletePrefix { prefix, again } => {
            keyed(http.delete(format!("{endpoint}/kv")).query("prefix", prefix), again)
        }
        Call::Get { key, freshness } => fresh(http.get(format!("{endpoint}/kv/{key}")), freshness),
        Call::List { prefix, freshness } => {
            let request = http.get(format!("{endpoint}/kv")).query("prefix", prefix).query("limit", 1000);
            fresh(request, freshness)
        }
    };
    let result = request.query("timeout", time_limit).within(GIVE_UP).send().await;
    let read =
        |response: &Response| response.header(header::REVISION).is_some() && matches!(response.status, 200 | 404);
    match (call, result) {
        (Call::Put { .. } | Call::Delete { .. }, Ok(response)) if response.status == 412 => {
            Seen::Refused { current: response.header("etag").and_then(|tag| tag.trim_matches('"').parse().ok()) }
        }
        (Call::Put { .. }, Ok(response)) if response.is_ok() => {
            let done: PutResponse = response.json();
            Seen::Wrote { revision: done.revision, existed: !done.created }
        }
        (Call::Delete { .. }, Ok(response)) if response.is_ok() => {
            let done: DeleteResponse = response.json();
            Seen::Wrote { revision: done.revision, existed: done.existed }
        }
        (Call::DeletePrefix { .. }, Ok(response)) if response.is_ok() => {
            let done: DeletePrefixResponse = response.json();
            Seen::Cleared { revision: done.revision, deleted: done.deleted }
        }
        (Call::Put { .. } | Call::Delete { .. } | Call::DeletePrefix { .. }, result) => match WriteOutcome::of(&result)
        {
            WriteOutcome::Failed(why) => Seen::Failed(why),
            WriteOutcome::Unknown(why) => Seen::Unknown(why),
            WriteOutcome::Acked(_) => unreachable!("read above"),
        },
        (Call::Get { .. }, Ok(response)) if read(&response) => {
            let (applied, staleness) = quality(&response);
            let etag = || response.needs("etag").trim_matches('"').parse().expect("a tag of ours is a revision");
            let found = (response.status == 200).then(|| Found { value: response.text(), revision: etag() });
            Seen::Read { found, applied, staleness }
        }
        (Call::List { .. }, Ok(response)) if read(&response) => {
            let (_, staleness) = quality(&response);
            let page: Page = response.json();
            assert!(page.next.is_none(), "all keys fit on a page");
            Seen::Listed { found: found_on(&page), applied: Some(page.revision), staleness }
        }
        (Call::Get { .. } | Call::List { .. }, result) => Seen::Failed(match result {
            Ok(response) => format!("{} {}", response.status, response.text()),
            Err(Lost { reason, .. }) => reason,
        }),
    }
}

fn quality(response: &Response) -> (Option<u64>, Option<u64>) {
    let number = |name| response.header(name).and_then(|text| text.parse().ok());
    (number(header::REVISION), number(header::STALENESS_MS))
}

/// The keys on a page.
///
/// # Panics
/// When the page does not match the description of the API.
pub fn found_on(page: &Page) -> Vec<(String, Found)> {
    let found = |item: &muster_api::kv::Item| {
        let value = String::from_utf8_lossy(&item.value.as_ref().expect("the request asked for values").0).into_owned();
        (item.key.to_string(), Found { value, revision: item.modify_revision })
    };
    page.items.iter().map(found).collect()
}

async fn library(client: &Client, call: &Call) -> Seen {
    let result = match call.clone() {
        Call::Put { key, value, condition, again } => {
            let mut put = client.put(key, value);
            put = match condition {
                Condition::Always => put,
                Condition::Absent => put.if_absent(),
                Condition::At(revision) => put.if_revision(revision),
            };
            put = if let Some(again) = again { put.idempotency_key(again) } else { put };
            put.timeout(GIVE_UP).await.map(|done| Seen::Wrote { revision: done.revision, existed: !done.created })
        }
        Call::Delete { key, condition, again } => {
            let mut delete = client.delete(key);
            delete = match condition {
                // The library does not support deleting a key on the condition that it is absent.
                Condition::Always | Condition::Absent => delete,
                Condition::At(revision) => delete.if_revision(revision),
            };
            delete = if let Some(again) = again { delete.idempotency_key(again) } else { delete };
            delete.timeout(GIVE_UP).await.map(|done| Seen::Wrote { revision: done.revision, existed: done.existed })
        }
        Call::DeletePrefix { prefix, again } => {
            let delete = client.delete_prefix(prefix);
            let delete = if let Some(again) = again { delete.idempotency_key(again) } else { delete };
            let done = delete.timeout(GIVE_UP).await;
            done.map(|done| Seen::Cleared { revision: done.revision, deleted: done.deleted })
        }
        Call::Get { key, freshness } => {
            let get = client.get(key).timeout(GIVE_UP);
            let get = match freshness {
                Freshness::Local => get.consistency(Consistency::Local),
                Freshness::Within(age) => get.max_staleness(Duration::from_micros(age)),
                Freshness::Linearizable => get,
            };
            get.await.map(|entry| {
                let staleness = entry.as_ref().and_then(|entry| entry.read.staleness).map(|by| by.as_millis() as u64);
                let applied = entry.as_ref().map(|entry| entry.read.revision);
                Seen::Read { found: entry.as_ref().map(found_in), applied, staleness }
            })
        }
        Call::List { prefix, freshness } => {
            let list = client.list(prefix).page_size(1000).timeout(GIVE_UP);
            let list = match freshness {
                Freshness::Local => list.consistency(Consistency::Local),
                Freshness::Within(age) => list.max_staleness(Duration::from_micros(age)),
                Freshness::Linearizable => list,
            };
            let page = async { list.await?.next_page().await };
            page.await.map(|page| {
                let page = page.unwrap_or_default();
                let read = page.first().map(|entry| entry.read);
                let staleness = read.and_then(|read| read.staleness).map(|by| by.as_millis() as u64);
                let found = page.iter().map(|entry| (entry.key.to_string(), found_in(entry))).collect();
                Seen::Listed { found, applied: read.map(|read| read.revision), staleness }
            })
        }
    };
    match result {
        Ok(seen) => seen,
        Err(muster_client::Error::ConditionFailed { current, .. }) => Seen::Refused { current },
        Err(error) if error.outcome() == Outcome::NotApplied => Seen::Failed(reason(&error)),
        Err(error) => Seen::Unknown(reason(&error)),
    }
}

/// An error of the library. Begins with the status, as the reasons of plain clients do.
pub(super) fn reason(error: &muster_client::Error) -> String {
    let status = error.code().map(|code| format!("{} ", code.status())).unwrap_or_default();
    format!("{status}{error}")
}

pub(super) fn found_in(entry: &muster_client::Entry) -> Found {
    Found { value: String::from_utf8_lossy(&entry.value).into_owned(), revision: entry.modify_revision }
}
