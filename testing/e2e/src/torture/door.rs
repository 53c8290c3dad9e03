//! The [`Door`] of the torture: plain HTTP to one node, or the client library for watches.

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
    ACCOUNTS, Ask, Change, Coordination, Door, LOCK, Message, Reply, TTL, WAIT,
};
use muster_test_support::history::impatient::LASTING;
use muster_test_support::history::operation::{Found, Micros};
use muster_test_support::history::record::Recorder;
use serde_json::json;

use super::client::{Addresses, GIVE_UP, SERVER_GIVES_UP, found_on};
use crate::http::Http;

/// A client of the nodes.
#[derive(Debug, Clone)]
pub(super) struct HttpDoor {
    pub(super) http: Http,
    pub(super) addresses: Addresses,
    pub(super) recorder: Recorder,
    /// With it, one watch goes on for the whole run, and the library resumes it.
    pub(super) library: Option<Client>,
}

impl HttpDoor {
    pub(super) fn url(&self, node: usize, path: &str) -> String {
        let all = self.addresses.all();
        format!("{}{path}", all[node % all.len()])
    }

    async fn watch_plainly(&self, url: String, from: u64, mut tell: impl FnMut(Message)) -> Option<()> {
        let client = crate::http::builder(&Default::default()).build().expect("a client");
        // As a browser resumes.
        let mut response = client.get(url).header("Last-Event-ID", from - 1).send().await.ok()?;
        let mut text = Vec::new();
        while let Some(chunk) = response.chunk().await.ok()? {
            text.extend_from_slice(&chunk);
            if !response.status().is_success() {
                tell(Message::Compacted(serde_json::from_slice::<ErrorBody>(&text).ok()?.error.oldest_revision?));
            }
            while let Some(end) = text.windows(2).position(|two| two == b"\n\n") {
                let lines = String::from_utf8(text.drain(..end + 2).collect()).expect("events are UTF-8");
                let field = |name| lines.lines().find_map(|line| line.strip_prefix(name));
                match (field("event: "), field("data: ").unwrap_or_default()) {
                    (Some("put" | "delete"), data) => tell(change(&serde_json::from_str(data).expect("an event"))),
                    (Some("compacted"), data) => {
                        tell(Message::Compacted(serde_json::from_str::<ErrorBody>(data).ok()?.error.oldest_revision?))
                    }
                    _ => {}
                }
                if let Some(id) = field("id: ") {
                    tell(Message::Completed(id.parse().expect("a revision")));
                }
            }
        }
        Some(())
    }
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

impl Door for HttpDoor {
    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T {
        change(&mut self.recorder.so_far().coordination)
    }

    async fn send(&self, node: usize, ask: &Ask) -> Reply {
        let http = &self.http;
        let url = |path: &str| self.url(node, path);
        let ttl = Span(TTL);
        let call = match ask {
            Ask::Txn(expected, writes) => {
                let write = |(key, value): &(String, Option<String>)| match value {
                    Some(value) => Operation::put(key, value.clone()),
                    None => Operation::delete(key),
                };
                let conditions = expected.iter().map(|(key, revision)| Condition::revision(key, *revision)).collect();
                let then = [Operation::list(ACCOUNTS)].into_iter().chain(writes.iter().map(write)).collect();
                http.post(url("/txn"), &json!(Txn { conditions, then, otherwise: vec![Operation::list(ACCOUNTS)] }))
            }
            Ask::ListAt(revision) => http.get(url("/kv")).query("prefix", ACCOUNTS).query("revision", revision),
            Ask::Compact(revision) => http.post(url("/compact"), &json!({ "revision": revision })),
            Ask::Grant => http.post(url("/leases"), &json!({ "ttl": ttl })),
            Ask::Attach(key, Some(lease)) => http.put(url(&format!("/kv/{key}")), "").query("lease", lease),
            Ask::Attach(key, None) => http.put(url(&format!("/kv/{key}")), "").query("ttl", ttl),
            Ask::Renew(lease) => http.post(url(&format!("/leases/{lease}/renew")), &json!({})),
            Ask::Lock => http.post(url(&format!("/locks/{LOCK}")), &json!({ "ttl": ttl, "wait": Span(WAIT) })),
            Ask::Unlock(token) => http.delete(url(&format!("/locks/{LOCK}"))).query("token", token),
            Ask::GrantLasting => http.post(url("/leases"), &json!({ "ttl": Span(LASTING) })),
            Ask::LockWithin(name, lease, _) => {
                http.post(url(&format!("/locks/{name}")), &json!({ "lease": lease, "wait": "1m" }))
            }
            Ask::Release(name, token) => http.delete(url(&format!("/locks/{name}"))).query("token", token),
        };
        let patience = if let Ask::LockWithin(_, _, patience) = ask { *patience } else { Duration::MAX };
        let sending = call.query("timeout", SERVER_GIVES_UP).within(GIVE_UP).send();
        let Ok(result) = tokio::time::timeout(patience, sending).await else { return Reply::GaveUp };
        let answer = match result {
            Ok(answer) if answer.is_unread() => return Reply::Failed("a bare 408".to_owned()),
            Ok(answer) => answer,
            Err(lost) if lost.unsent => return Reply::Failed(lost.reason),
            Err(lost) => return Reply::Unknown(lost.reason),
        };
        if !answer.is_ok() {
            let error = answer.error();
            return match (error.code, error.outcome) {
                (ErrorCode::NotFound, _) => Reply::Gone,
                (_, Some(Outcome::Unknown)) => Reply::Unknown(error.message),
                _ => Reply::Failed(error.message),
            };
        }
        match ask {
            Ask::Txn(..) => {
                let TxnResponse { succeeded, revision, results } = answer.json();
                let Some(OperationResult::List(page)) = results.first() else { panic!("no listing in {results:?}") };
                Reply::Listed(succeeded, revision, found_on(page))
            }
            Ask::ListAt(_) => Reply::Listed(true, answer.json::<Page>().revision, found_on(&answer.json())),
            Ask::LockWithin(..) => Reply::Held(answer.json::<Holder>().token),
            Ask::Grant | Ask::GrantLasting => Reply::Granted(answer.json::<GrantResponse>().id),
            Ask::Lock => Reply::Locked(answer.json::<Holder>().token, answer.json::<Holder>().lease),
            Ask::Compact(_) | Ask::Attach(..) | Ask::Renew(_) | Ask::Unlock(_) | Ask::Release(..) => Reply::Done,
        }
    }

    async fn watch(&self, node: usize, prefix: &str, from: u64, mut tell: impl FnMut(Message) + Send) {
        let Some(library) = &self.library else {
            let url = self.url(node, &format!("/watch?prefix={prefix}&previous=true&progress=200ms"));
            self.watch_plainly(url, from, tell).await;
            return;
        };
        let mut events = match library.watch(prefix).from(from).previous().await {
            Ok(events) => events,
            Err(Error::Compacted { oldest }) => return tell(Message::Compacted(oldest)),
            Err(_) => return,
        };
        loop {
            match tokio::time::timeout(Duration::from_millis(200), events.try_next()).await {
                Ok(Ok(Some(event))) => tell(change(&event)),
                Ok(Err(Error::Compacted { oldest })) => return tell(Message::Compacted(oldest)),
                Ok(_) => return,
                Err(_) => {}
            }
            events.completed().into_iter().for_each(|revision| tell(Message::Completed(revision)));
        }
    }
}
