//! The [`Transport`] of the torture: plain HTTP to one node, or the client library for watches.

use std::time::Duration;

use futures_util::TryStreamExt;
use muster_api::kv::{Item, Page};
use muster_api::lease::{GrantResponse, Holder};
use muster_api::quantity::Span;
use muster_api::txn::{Condition, Operation, OperationResult, Txn, TxnResponse};
use muster_api::watch::Event;
use muster_api::{ErrorBody, ErrorCode, Outcome};
use muster_client::{Client, Error};
use muster_test_support::history::coordination::{
    ACCOUNTS, Change, Coordination, Invocation, LOCK, Message, Reply, TTL, Transport, WAIT,
};
use muster_test_support::history::impatient::LASTING;
use muster_test_support::history::operation::{Found, Micros};
use muster_test_support::history::record::Recorder;
use serde_json::json;

use super::client::{Addresses, GIVE_UP, SERVER_TIMEOUT, found_on};
use crate::http::Http;

/// A client of the nodes.
#[derive(Debug, Clone)]
pub(super) struct HttpTransport {
    pub(super) http: Http,
    pub(super) addresses: Addresses,
    pub(super) recorder: Recorder,
    /// With it, one watch goes on for the whole run, and the library resumes it.
    pub(super) library: Option<Client>,
}

impl HttpTransport {
    pub(super) fn url(&self, node: usize, path: &str) -> String {
        let all = self.addresses.all();
        format!("{}{path}", all[node % all.len()])
    }

    async fn watch_plainly(&self, url: String, from: u64, mut emit: impl FnMut(Message)) -> Option<()> {
        let client = crate::http::builder(&Default::default()).build().expect("a client");
        // As a browser resumes.
        let mut response = client.get(url).header("Last-Event-ID", from - 1).send().await.ok()?;
        let mut text = Vec::new();
        while let Some(chunk) = response.chunk().await.ok()? {
            text.extend_from_slice(&chunk);
            if !response.status().is_success() {
                emit(Message::Compacted(serde_json::from_slice::<ErrorBody>(&text).ok()?.error.oldest_revision?));
            }
            while let Some(end) = text.windows(2).position(|two| two == b"\n\n") {
                let lines = String::from_utf8(text.drain(..end + 2).collect()).expect("events are UTF-8");
                let field = |name| lines.lines().find_map(|line| line.strip_prefix(name));
                match (field("event: "), field("data: ").unwrap_or_default()) {
                    (Some("put" | "delete"), data) => {
                        let event: Event = serde_json::from_str(data).expect("an event");
                        if event.revision() == from && lacks_previous(&event) {
                            emit(Message::Compacted(from + 1));
                            return Some(());
                        }
                        emit(change(&event));
                    }
                    (Some("compacted"), data) => {
                        emit(Message::Compacted(serde_json::from_str::<ErrorBody>(data).ok()?.error.oldest_revision?))
                    }
                    _ => {}
                }
                if let Some(id) = field("id: ") {
                    emit(Message::Completed(id.parse().expect("a revision")));
                }
            }
        }
        Some(())
    }
}

/// Returns whether a compaction has hidden the previous value. The checkers need it, so the watch ends as if compacted.
fn lacks_previous(event: &Event) -> bool {
    event.previous.is_none() && (event.value().is_none() || event.item.version > 1)
}

fn change(event: &Event) -> Message {
    let text = |item: &Item| item.value.as_ref().map(|value| String::from_utf8_lossy(&value.0).into_owned());
    let previous = event
        .previous
        .as_ref()
        .map(|item| Found { value: text(item).unwrap_or_default(), revision: item.modify_revision });
    Message::Event(Change {
        revision: event.revision(),
        key: event.item.key.to_string(),
        value: text(&event.item),
        previous,
    })
}

impl Transport for HttpTransport {
    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T {
        change(&mut self.recorder.so_far().coordination)
    }

    async fn send(&self, node: usize, invocation: &Invocation) -> Reply {
        let http = &self.http;
        let url = |path: &str| self.url(node, path);
        let ttl = Span(TTL);
        let call = match invocation {
            Invocation::Txn(expected, writes) => {
                let write = |(key, value): &(String, Option<String>)| match value {
                    Some(value) => Operation::put(key, value.clone()),
                    None => Operation::delete(key),
                };
                let conditions =
                    expected.iter().map(|(key, revision)| Condition::modify_revision(key, *revision)).collect();
                let then = [Operation::list(ACCOUNTS)].into_iter().chain(writes.iter().map(write)).collect();
                http.post(url("/txn"), &json!(Txn { conditions, then, otherwise: vec![Operation::list(ACCOUNTS)] }))
            }
            Invocation::ListAt(revision) => http.get(url("/kv")).query("prefix", ACCOUNTS).query("revision", revision),
            Invocation::Compact(revision) => http.post(url("/compact"), &json!({ "revision": revision })),
            Invocation::Grant => http.post(url("/leases"), &json!({ "ttl": ttl })),
            Invocation::Attach(key, Some(lease)) => http.put(url(&format!("/kv/{key}")), "").query("lease", lease),
            Invocation::Attach(key, None) => http.put(url(&format!("/kv/{key}")), "").query("ttl", ttl),
            Invocation::Renew(lease) => http.post(url(&format!("/leases/{lease}/renew")), &json!({})),
            Invocation::Lock => http.post(url(&format!("/locks/{LOCK}")), &json!({ "ttl": ttl, "wait": Span(WAIT) })),
            Invocation::Unlock(token) => http.delete(url(&format!("/locks/{LOCK}"))).query("token", token),
            Invocation::GrantLasting => http.post(url("/leases"), &json!({ "ttl": Span(LASTING) })),
            Invocation::LockWithin(name, lease, _) => {
                http.post(url(&format!("/locks/{name}")), &json!({ "lease": lease, "wait": "1m" }))
            }
            Invocation::Release(name, token) => http.delete(url(&format!("/locks/{name}"))).query("token", token),
        };
        let time_limit =
            if let Invocation::LockWithin(_, _, time_limit) = invocation { *time_limit } else { Duration::MAX };
        let sending = call.query("timeout", SERVER_TIMEOUT).within(GIVE_UP).send();
        let Ok(result) = tokio::time::timeout(time_limit, sending).await else { return Reply::GaveUp };
        let response = match result {
            Ok(response) if response.is_unread() => return Reply::Failed("a bare 408".to_owned()),
            Ok(response) => response,
            Err(lost) if lost.unsent => return Reply::Failed(lost.reason),
            Err(lost) => return Reply::Unknown(lost.reason),
        };
        if !response.is_ok() {
            let error = response.error();
            return match (error.code, error.outcome) {
                (ErrorCode::NotFound, _) => Reply::Gone,
                (_, Some(Outcome::Unknown)) => Reply::Unknown(error.message),
                _ => Reply::Failed(error.message),
            };
        }
        match invocation {
            Invocation::Txn(..) => {
                let TxnResponse { succeeded, revision, results } = response.json();
                let Some(OperationResult::List(page)) = results.first() else { panic!("no listing in {results:?}") };
                Reply::Listed(succeeded, revision, found_on(page))
            }
            Invocation::ListAt(_) => Reply::Listed(true, response.json::<Page>().revision, found_on(&response.json())),
            Invocation::LockWithin(..) => Reply::Held(response.json::<Holder>().token),
            Invocation::Grant | Invocation::GrantLasting => Reply::Granted(response.json::<GrantResponse>().id),
            Invocation::Lock => Reply::Locked(response.json::<Holder>().token, response.json::<Holder>().lease),
            Invocation::Compact(_)
            | Invocation::Attach(..)
            | Invocation::Renew(_)
            | Invocation::Unlock(_)
            | Invocation::Release(..) => Reply::Done,
        }
    }

    async fn watch(&self, node: usize, prefix: &str, from: u64, mut emit: impl FnMut(Message) + Send) {
        let Some(library) = &self.library else {
            let url = self.url(node, &format!("/watch?prefix={prefix}&previous=true&progress=200ms"));
            self.watch_plainly(url, from, emit).await;
            return;
        };
        let mut events = match library.watch_prefix(prefix).start_revision(from).previous().await {
            Ok(events) => events,
            Err(Error::Compacted { oldest }) => return emit(Message::Compacted(oldest)),
            Err(_) => return,
        };
        loop {
            match tokio::time::timeout(Duration::from_millis(200), events.try_next()).await {
                // The library may have resumed at any revision.
                Ok(Ok(Some(event))) if lacks_previous(&event) => return emit(Message::Compacted(event.revision() + 1)),
                Ok(Ok(Some(event))) => emit(change(&event)),
                Ok(Err(Error::Compacted { oldest })) => return emit(Message::Compacted(oldest)),
                Ok(_) => return,
                Err(_) => {}
            }
            events.completed().into_iter().for_each(|revision| emit(Message::Completed(revision)));
        }
    }
}
