//! Long responses and streams, which the differential test does not reach.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{Etcd, connect, prefix, put, put_all, range, revision};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::json::Json;
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method, Status};
use serde_json::Value;
use tokio::time::timeout;

use super::{next, watch};

fn watching(of: &str) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = prefix(of);
    WatchCreateRequest { key, range_end, ..Default::default() }
}

async fn grant(client: &Client, ttl: i64) -> i64 {
    client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl, id: 0 }).await.unwrap().id
}

#[tokio::test]
#[ignore = "slow in a debug build"]
async fn long_ranges_and_revisions_arrive_whole() {
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let value = |number: usize| Bytes::from(vec![number as u8; 300_000]);
    for number in 0..20 {
        put(&client, format!("k/{number:02}"), value(number), 0).await;
    }
    let request = RangeRequest { limit: 18, min_mod_revision: 3, ..prefix("k/") };
    let whole = range(&client, request.clone()).await;
    assert_eq!((whole.count, whole.more), (20, true));
    assert!(whole.kvs.iter().map(|kv| kv.value.clone()).eq((1..19).map(value)));

    let body: Value = serde_json::from_slice(&request.to_json()).unwrap();
    let over_json = cluster.http.post(cluster.nodes[0].url("/v3/kv/range"), &body).ok().await.json();
    assert!(RangeResponse::read(&over_json, &[]).unwrap() == whole);

    let mut stream = client.start_server_stream(Method::RangeStream, &request).await.unwrap();
    let mut pieces = Vec::new();
    while let Some(piece) = stream.next::<RangeStreamResponse>().await.unwrap() {
        pieces.push(piece.range_response.unwrap());
    }
    let kvs = pieces.iter().flat_map(|piece| piece.kvs.clone()).collect();
    assert!(RangeResponse { kvs, ..pieces.pop().unwrap() } == whole);
    assert!(pieces.len() == 2 && pieces.iter().all(|piece| piece.header.is_none() && piece.count == 0));

    // One delete has 6 MB of previous values. Two watches share a stream, and only one takes fragments.
    let (mut stream, _) = watch(&client, WatchCreateRequest { prev_kv: true, fragment: true, ..watching("k/") }).await;
    let second = WatchCreateRequest { prev_kv: true, ..watching("k/") };
    stream.send(&WatchRequest { create_request: Some(second), ..Default::default() });
    assert_eq!(next::<WatchResponse>(&mut stream).await.watch_id, 1);
    let all = DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: true };
    assert_eq!(client.call_unary::<DeleteRangeResponse>(Method::DeleteRange, &all).await.unwrap().prev_kvs.len(), 20);
    let mut shapes = Vec::new();
    for _ in 0..5 {
        let response: WatchResponse = next(&mut stream).await;
        shapes.push((response.watch_id, response.events.len(), response.fragment));
    }
    let fragments = [(0, 5, true), (0, 5, true), (0, 5, true), (0, 5, false)];
    let unsplit = [(1, 20, false)];
    assert!(
        shapes == [&fragments[..], &unsplit].concat() || shapes == [&unsplit[..], &fragments].concat(),
        "{shapes:?}"
    );
}

/// With `MUSTER_ETCD_DELETED_MB=300`, the revision also exceeds the node's whole budget for events. Use a release
/// build.
#[tokio::test]
#[ignore = "slow in a debug build"]
async fn a_revision_that_is_too_large_to_hold_arrives_whole() {
    let count = std::env::var("MUSTER_ETCD_DELETED_MB").map_or(11, |text| text.parse().unwrap());
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    for number in 0..count {
        put(&client, format!("k/{number:04}"), vec![0; 1_000_000], 0).await;
    }
    let all = DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false };
    let deleted = revision(&client.call_unary::<DeleteRangeResponse>(Method::DeleteRange, &all).await.unwrap().header);
    put(&client, "k/later", "", 0).await;
    let create = WatchCreateRequest { prev_kv: true, start_revision: deleted, ..watching("k/") };
    let assert_whole = |events: &[Event]| {
        let previous = events.iter().flat_map(|event| &event.prev_kv).map(|kv| (kv.key.clone(), kv.value.len()));
        assert!(previous.eq((0..count).map(|number| (Bytes::from(format!("k/{number:04}")), 1_000_000))));
    };
    for fragment in [true, false] {
        let (mut stream, _) = watch(&client, WatchCreateRequest { fragment, ..create.clone() }).await;
        let mut response: WatchResponse = next(&mut stream).await;
        assert_eq!((response.compact_revision, response.fragment), (0, fragment));
        let mut events = response.events;
        while response.fragment {
            response = next(&mut stream).await;
            events.extend(response.events);
        }
        assert_whole(&events);
        assert_eq!(next::<WatchResponse>(&mut stream).await.events[0].kv.as_ref().unwrap().key, "k/later");
    }

    let request = WatchRequest { create_request: Some(create), ..Default::default() };
    let http = muster_e2e::http::builder(&Default::default()).build().unwrap();
    let mut over_json = http.post(cluster.nodes[0].url("/v3/watch")).body(request.to_json()).send().await.unwrap();
    let mut text = String::new();
    let mut lines = 0;
    while lines < 2 {
        let chunk = String::from_utf8(over_json.chunk().await.unwrap().unwrap().into()).unwrap();
        lines += chunk.matches('\n').count();
        text += &chunk;
    }
    let line: Value = serde_json::from_str(text.lines().nth(1).unwrap()).unwrap();
    assert_whole(&WatchResponse::read(&line["result"], &[]).unwrap().events);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn events_are_packed_into_responses_as_in_etcd() {
    let (etcd, cluster) = tokio::join!(Etcd::single(), super::empty(1));
    for endpoint in [etcd.endpoint(), cluster.endpoint(0)] {
        let client = connect(endpoint).await.unwrap();
        let (mut current, _) = watch(&client, watching("k")).await;
        join_all((0..50).map(|_| put(&client, "k", vec![0; 10_000], 0))).await;
        for written in 2..=51 {
            let response: WatchResponse = next(&mut current).await;
            assert_eq!((revision(&response.header), response.events.len()), (written, 1));
        }

        let (mut behind, _) = watch(&client, WatchCreateRequest { start_revision: 2, ..watching("k") }).await;
        let response: WatchResponse = next(&mut behind).await;
        assert!(response.events.len() > 1, "past events come together");
        assert_eq!(revision(&response.header), 51, "the header has the store's revision");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_neither_ahead_of_events_nor_behind_them() {
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let (mut stream, _) = watch(&client, watching("a")).await;
    stream.send(&WatchRequest { create_request: Some(watching("b")), ..Default::default() });
    assert!(next::<WatchResponse>(&mut stream).await.created);
    let writer = client.clone();
    let writes = tokio::spawn(async move {
        for key in ["a", "b", "b"].into_iter().cycle() {
            put(&writer, key, "", 0).await;
        }
    });
    // Every revision from 2 on has one event, so progress must be the number of events so far, plus one.
    let mut events = 0;
    let mut responses = 0;
    let ask = WatchRequest { progress_request: Some(Empty {}), ..Default::default() };
    while responses < 100 {
        stream.send(&ask);
        let response: WatchResponse = next(&mut stream).await;
        events += response.events.len() as i64;
        if response.watch_id == -1 {
            assert_eq!(revision(&response.header), events + 1);
            responses += usize::from(events > 20);
        }
    }
    writes.abort();
}

/// The race needs a write that is applied while the watch is being created, so this creates many.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_past_event_arrives_although_its_key_never_changes_again() {
    const WATCHES: usize = 200;
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    // While another watch is open, the node keeps recent events for new watches.
    let _other = watch(&client, watching("other")).await;
    let writer = connect(cluster.endpoint(0)).await.unwrap();
    let writes = tokio::spawn(async move {
        loop {
            put(&writer, "unrelated", "", 0).await;
        }
    });
    for _ in 0..1_000 {
        let create = WatchCreateRequest { start_revision: put(&client, "k", "", 0).await, ..watching("k") };
        let request = WatchRequest { create_request: Some(create), ..Default::default() };
        let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
        for _ in 0..WATCHES {
            stream.send(&request);
        }
        let mut events = 0;
        while events < WATCHES {
            events += next::<WatchResponse>(&mut stream).await.events.len();
        }
    }
    writes.abort();
}

#[tokio::test]
#[ignore = "slow in a debug build"]
async fn a_follower_shows_the_writes_that_it_has_answered() {
    let mut cluster = super::empty(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = connect(cluster.endpoint(follower)).await.unwrap();
    // While another watch is open, the node reads new events in rounds.
    let _other = watch(&client, watching("other")).await;
    for _ in 0..50 {
        let written = put(&client, "k", "", 0).await;
        let read = range(&client, RangeRequest { serializable: true, ..prefix("k") }).await;
        assert_eq!(revision(&read.header), written);

        let written = put(&client, "k", "", 0).await;
        assert_eq!(revision(&watch(&client, watching("k")).await.1.header), written);

        let start_revision = put(&client, "k", "", 0).await;
        put(&client, "k", "", 0).await;
        let (mut stream, _) = watch(&client, WatchCreateRequest { start_revision, ..watching("k") }).await;
        assert_eq!(next::<WatchResponse>(&mut stream).await.events.len(), 2, "past events come together");
    }
}

#[tokio::test]
async fn a_waiter_that_leaves_does_not_block_an_election() {
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let mut observed = client.start_server_stream(Method::Observe, &LeaderRequest { name: "e".into() }).await.unwrap();
    let mut campaigns = Vec::new();
    let waiting = async |count| {
        eventually("the queue", SOON, async || (range(&client, prefix("e/")).await.count == count).then_some(())).await;
    };
    for (count, value) in (1..).zip(["first", "leaves", "third"]) {
        let request = CampaignRequest { name: "e".into(), lease: grant(&client, 600).await, value: value.into() };
        campaigns.push(client.start_server_stream(Method::Campaign, &request).await.unwrap());
        waiting(count).await;
    }
    let leader = next::<CampaignResponse>(&mut campaigns[0]).await.leader;
    drop(campaigns.remove(1));
    waiting(2).await;
    let proclaim = ProclaimRequest { leader, value: "proclaimed".into() };
    client.call_unary::<Done>(Method::Proclaim, &proclaim).await.unwrap();
    assert!(timeout(Duration::ZERO, campaigns[1].next::<CampaignResponse>()).await.is_err());
    client.call_unary::<Done>(Method::Resign, &proclaim).await.unwrap();
    next::<CampaignResponse>(&mut campaigns[1]).await;
    assert_eq!(
        client.call_unary::<Done>(Method::Proclaim, &proclaim).await.unwrap_err().message,
        "election: not leader"
    );
    for value in ["first", "proclaimed", "third"] {
        assert_eq!(next::<LeaderResponse>(&mut observed).await.kv.unwrap().value, value);
    }
}

#[tokio::test]
#[ignore = "slow in a debug build"]
async fn streams_end_without_a_leader_only_if_they_ask_for_one() {
    let mut cluster = Cluster::start(3).await;
    let patient = connect(cluster.endpoint(0)).await.unwrap();
    let mut strict = patient.clone();
    strict.metadata.insert("hasleader", "true".parse().unwrap());
    let mut health = patient.start_server_stream(Method::HealthWatch, &HealthRequest::default()).await.unwrap();
    while next::<HealthResponse>(&mut health).await.status != ServingStatus::SERVING {}
    let (mut stays, _) = watch(&patient, watching("k")).await;
    let (mut ends, _) = watch(&strict, watching("k")).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    assert_eq!(timeout(SOON, ends.next::<WatchResponse>()).await.unwrap(), Err(Status::NO_LEADER));
    assert_eq!(next::<HealthResponse>(&mut health).await.status, ServingStatus::NOT_SERVING);
    cluster.http.get(cluster.nodes[0].url("/health")).expect(503).await;
    cluster.http.get(cluster.nodes[0].url("/health?serializable=true")).ok().await;
    cluster.http.get(cluster.nodes[0].url("/readyz/linearizable_read")).expect(503).await;
    cluster.http.get(cluster.nodes[0].url("/readyz?exclude=linearizable_read")).ok().await;
    range(&patient, RangeRequest { serializable: true, ..prefix("k") }).await;

    cluster.nodes[1].start().await;
    cluster.leader_among(&[0, 1]).await;
    put(&patient, "k", "", 0).await;
    assert_eq!(next::<WatchResponse>(&mut stays).await.events.len(), 1);
    assert!(cluster.nodes[0].stop().await.success());
    assert_eq!(stays.next::<WatchResponse>().await, Err(Status::STOPPED));
}

/// APISIX resumes a watch after the revision in the header of the last response.
#[tokio::test]
#[ignore = "slow in a debug build"]
async fn a_header_never_names_a_revision_whose_events_are_still_to_come() {
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    for (name, size, is_split) in [("small/", 1_000, false), ("large/", 1_000_000, true)] {
        for number in 0..70 {
            put(&client, format!("{name}{number}"), vec![0; size], 0).await;
        }
        let (mut stream, _) = watch(&client, WatchCreateRequest { start_revision: 1, ..watching(name) }).await;
        let mut events = 0;
        while events < 70 {
            let response: WatchResponse = next(&mut stream).await;
            assert_eq!(response.events.len() < 70, is_split);
            assert_eq!(response.events.last().unwrap().kv.as_ref().unwrap().mod_revision, revision(&response.header));
            events += response.events.len();
        }
    }

    // These responses are larger than any that the node builds in memory.
    let newest = RangeRequest { sort_order: 2, limit: 40, ..prefix("large/") };
    assert_eq!(range(&client, newest).await.kvs.len(), 40);
    let all = DeleteRangeRequest { key: "large/".into(), range_end: "large0".into(), prev_kv: true };
    assert_eq!(client.call_unary::<DeleteRangeResponse>(Method::DeleteRange, &all).await.unwrap().prev_kvs.len(), 70);
}

#[tokio::test]
async fn the_first_leases_of_a_leader_keep_their_time() {
    let cluster = super::empty(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let request = LeaseTimeToLiveRequest { id: grant(&client, 90).await, keys: false };
    assert!(client.call_unary::<LeaseTimeToLiveResponse>(Method::LeaseTimeToLive, &request).await.unwrap().ttl < 90);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_delete_that_outlasts_its_timeout_succeeds_with_every_event() {
    const KEYS: usize = 1_000_000;
    let name = |number| format!("many/{number:07}");
    let mut cluster = super::empty(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = connect(cluster.endpoint(follower)).await.unwrap();
    put_all(&client, (0..KEYS).map(|number| (name(number), vec![7; 100].into()))).await;
    let (mut stream, _) = watch(&client, WatchCreateRequest { fragment: true, ..watching("many/") }).await;

    let delete = cluster.http.delete(cluster.nodes[follower].url("/kv?prefix=many/&timeout=1s"));
    let count = RangeRequest { count_only: true, serializable: true, ..prefix("many/") };
    let (deleted, ()) = tokio::join!(
        delete.within(Duration::from_secs(120)).ok(),
        eventually("no keys", Duration::from_secs(120), async || {
            match range(&client, count.clone()).await.count as usize {
                0 => Some(()),
                KEYS => None,
                count => panic!("the delete is not atomic: {count} keys were left"),
            }
        })
    );
    assert_eq!(deleted.json::<Value>()["deleted"], KEYS);
    let mut received = 0;
    while received < KEYS {
        for event in next::<WatchResponse>(&mut stream).await.events {
            let kv = event.kv.unwrap();
            assert_eq!((kv.key, kv.mod_revision as u64), (name(received).into(), deleted.revision()));
            received += 1;
        }
    }
}
