//! The [`Transport`] of the torture for etcd's API over gRPC. Keys with a TTL and releases by token exist only over
//! HTTP.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use muster_api::lease::LeaseId;
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method, Status};
use muster_test_support::history::coordination::{
    ACCOUNTS, Change, Coordination, Invocation, Message, QUEUE, Reply, TTL, Transport, WAIT,
};
use muster_test_support::history::operation::{Found, Micros};
use tokio::time::{interval, timeout};

use super::client::GIVE_UP;
use super::transport::HttpTransport;
use crate::etcd::{connect_once, prefix, revision};

/// A client of the nodes. Each request has a connection of its own.
#[derive(Debug, Clone)]
pub(super) struct GrpcTransport(pub(super) HttpTransport);

impl GrpcTransport {
    async fn connect(&self, node: usize) -> Option<Client> {
        let mut client = timeout(GIVE_UP, connect_once(self.0.url(node, ""))).await.ok()?.ok()?;
        client.metadata.insert("grpc-timeout", "2S".parse().ok()?);
        Some(client)
    }
}

impl Transport for GrpcTransport {
    fn now(&self) -> Micros {
        self.0.now()
    }

    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T {
        self.0.record(change)
    }

    async fn send(&self, node: usize, invocation: &Invocation) -> Reply {
        if matches!(
            invocation,
            Invocation::Attach(_, None) | Invocation::Unlock(_) | Invocation::GrantLasting | Invocation::Release(..)
        ) {
            return self.0.send(node, invocation).await;
        }
        let Some(client) = self.connect(node).await else { return Reply::Failed("no connection".to_owned()) };
        let refusals = [Status::NO_LEADER, Status::COMPACTED, Status::FUTURE, Status::OVERLOADED, Status::NO_SPACE];
        match timeout(GIVE_UP, call(&client, invocation)).await.unwrap_or(Err(Status::TIMEOUT)) {
            Ok(reply) => reply,
            Err(status) if status == Status::NO_LEASE => Reply::Gone,
            Err(status) if refusals.contains(&status) => Reply::Failed(status.to_string()),
            Err(status) => Reply::Unknown(status.to_string()),
        }
    }

    async fn watch(&self, node: usize, of: &str, from: u64, mut emit: impl FnMut(Message) + Send) {
        let Some(client) = self.connect(node).await else { return };
        let Ok(mut stream) = client.start_bidi_stream(Method::Watch).await else { return };
        let RangeRequest { key, range_end, .. } = prefix(of);
        let create =
            WatchCreateRequest { key, range_end, start_revision: from as i64, prev_kv: true, ..Default::default() };
        let mut request = WatchRequest { create_request: Some(create), ..Default::default() };
        let mut ticks = interval(Duration::from_millis(200));
        loop {
            let response = tokio::select! {
                response = stream.next::<WatchResponse>() => response,
                _ = ticks.tick() => {
                    stream.send(&request);
                    request = WatchRequest { progress_request: Some(Empty {}), ..Default::default() };
                    continue;
                }
            };
            match response {
                Ok(Some(response)) if response.canceled => {
                    return emit(Message::Compacted(response.compact_revision as u64));
                }
                Ok(Some(response)) if response.created => {}
                // The events of the compaction revision have no previous values. Kubernetes reacts in the same way.
                Ok(Some(response)) if response.events.iter().any(|event| lacks_previous(event, from)) => {
                    return emit(Message::Compacted(from + 1));
                }
                Ok(Some(response)) => {
                    response.events.iter().map(change).for_each(&mut emit);
                    // While a watch catches up, the header is ahead of its events.
                    let last = response.events.last().and_then(|event| event.kv.as_ref());
                    emit(Message::Completed(last.map_or(revision(&response.header), |kv| kv.mod_revision) as u64));
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

async fn call(client: &Client, invocation: &Invocation) -> Result<Reply, Status> {
    let ttl = TTL.as_secs() as i64;
    let number = |lease: &LeaseId| lease.0.get() as i64;
    let lease = |id: i64| LeaseId(NonZeroU64::new(id as u64).expect("a lease has an id"));
    Ok(match invocation {
        Invocation::Txn(expected, writes) => {
            let compare = |(key, revision): &(String, u64)| Compare {
                key: key.clone().into(),
                target: CompareTarget::MOD,
                mod_revision: *revision as i64,
                ..Default::default()
            };
            let write = |(key, value): (String, Option<String>)| match value {
                Some(value) => PutRequest { key: key.into(), value: value.into(), ..Default::default() }.into(),
                None => DeleteRangeRequest { key: key.into(), ..Default::default() }.into(),
            };
            let list = vec![RequestOp::from(prefix(ACCOUNTS))];
            let success = list.iter().cloned().chain(writes.iter().cloned().map(write)).collect();
            let txn = TxnRequest { compare: expected.iter().map(compare).collect(), success, failure: list };
            let response: TxnResponse = client.call_unary(Method::Txn, &txn).await?;
            let listing = response.responses[0].response_range.as_ref().expect("a listing");
            Reply::Listed(response.succeeded, revision(&response.header) as u64, listed(listing))
        }
        // The revision 0 would mean the latest.
        Invocation::ListAt(0) => return Err(Status::COMPACTED),
        Invocation::ListAt(at) => {
            let request = RangeRequest { revision: *at as i64, serializable: true, ..prefix(ACCOUNTS) };
            Reply::Listed(true, *at, listed(&client.call_unary(Method::Range, &request).await?))
        }
        Invocation::Compact(at) => {
            let request = CompactionRequest { revision: *at as i64, physical: false };
            client.call_unary::<Done>(Method::Compact, &request).await.map(|_| Reply::Done)?
        }
        Invocation::Grant => Reply::Granted(lease(
            client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl, id: 0 }).await?.id,
        )),
        Invocation::Attach(key, id) => {
            let put =
                PutRequest { key: key.clone().into(), lease: id.as_ref().map_or(0, number), ..Default::default() };
            client.call_unary::<PutResponse>(Method::Put, &put).await.map(|_| Reply::Done)?
        }
        Invocation::Renew(id) => {
            match client.call_unary::<LeaseResponse>(Method::LeaseKeepAlive, &Lease { id: number(id) }).await?.ttl {
                0 => Reply::Gone,
                _ => Reply::Done,
            }
        }
        Invocation::Lock => {
            // With sixteen digits, the key has the same name as over HTTP. So both kinds of clients share the lock.
            let id = (uuid::Uuid::new_v4().as_u64_pair().0 >> 2 | 1 << 62) as i64;
            client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl, id }).await?;
            let campaign = CampaignRequest { name: QUEUE.trim_end_matches('/').into(), lease: id, value: Bytes::new() };
            let won = timeout(WAIT, client.call_unary::<CampaignResponse>(Method::Campaign, &campaign)).await;
            Reply::Locked(won.map_err(|_| Status::TIMEOUT)??.leader.expect("a key").rev as u64, lease(id))
        }
        Invocation::LockWithin(name, id, time_limit) => {
            let campaign =
                CampaignRequest { name: format!("_locks/{name}").into(), lease: number(id), value: Bytes::new() };
            match timeout(*time_limit, client.call_unary::<CampaignResponse>(Method::Campaign, &campaign)).await {
                Ok(won) => Reply::Held(won?.leader.expect("a key").rev as u64),
                Err(_) => Reply::GaveUp,
            }
        }
        Invocation::Unlock(_) | Invocation::GrantLasting | Invocation::Release(..) => unreachable!("it goes over HTTP"),
    })
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn found(kv: &KeyValue) -> Found {
    Found { value: text(&kv.value), revision: kv.mod_revision as u64 }
}

fn listed(response: &RangeResponse) -> Vec<(String, Found)> {
    response.kvs.iter().map(|kv| (text(&kv.key), found(kv))).collect()
}

fn lacks_previous(event: &Event, revision: u64) -> bool {
    event.prev_kv.is_none() && event.kv.as_ref().is_some_and(|kv| kv.mod_revision as u64 == revision && kv.version != 1)
}

fn change(event: &Event) -> Message {
    let kv = event.kv.as_ref().expect("an event has a key");
    let Found { value, revision } = found(kv);
    let previous = event.prev_kv.as_ref().map(found);
    Message::Event(Change {
        revision,
        key: text(&kv.key),
        value: (event.kind == EventType::PUT).then_some(value),
        previous,
    })
}
