//! Plays the same scene with a fault on the real etcd and on Muster, and compares what their clients observe.
//!
//! A scene waits for each observation, and compares no times. Each test also spells out what etcd does, which proves
//! that the fault struck.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::join_all;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{Etcd, connect, prefix, program, put, range};
use muster_e2e::{Http, Process, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Message, Method, Status, Stream};
use tokio::time::{sleep, timeout};

use super::watch;

/// A client repeats a call that has no response after a second.
const ATTEMPT: Duration = Duration::from_secs(1);

/// A member of etcd, or a node of Muster.
struct Server<'a> {
    process: &'a mut Process,
    url: String,
}

/// The observations of a scene's clients, in order.
#[derive(Default)]
struct Observations(Vec<String>);

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_lost_majority_that_outlasts_a_lease() {
    const TTL: i64 = 6;
    let scene = async |servers: &mut [Server<'_>], seen: &mut Observations| {
        let client = servers[0].client().await;
        let lease = Lease { id: 1 };
        client
            .call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id: lease.id, ttl: TTL })
            .await
            .unwrap();
        put(&client, "k", "", lease.id).await;
        let (mut patient, _) = watch(&client, watching("k")).await;
        let (mut strict, _) = watch(&requiring_leader(&client), watching("k")).await;
        let renewals = async {
            loop {
                retry::<LeaseResponse>(&client, Method::LeaseKeepAlive, &lease).await;
                sleep(ATTEMPT / 2).await;
            }
        };
        let outage = async {
            servers[1..].iter().for_each(|server| server.process.pause());
            sleep(Duration::from_secs(TTL as u64 + 2)).await;
            seen.note("watch that requires a leader", next_event(&mut strict).await);
            servers[1..].iter().for_each(|server| server.process.resume());
            retry::<PutResponse>(&client, Method::Put, &putting("other")).await;
        };
        tokio::select! {
            biased;
            () = renewals => {}
            () = outage => {}
        }
        seen.note("renewed TTL", retry::<LeaseResponse>(&client, Method::LeaseKeepAlive, &lease).await.ttl);
        seen.note("keys of the lease", retry::<RangeResponse>(&client, Method::Range, &prefix("k")).await.count);
        retry::<PutResponse>(&client, Method::Put, &putting("k")).await;
        seen.note("other watch", next_event(&mut patient).await);
    };
    let expected = [
        "watch that requires a leader: NoLeader",
        "renewed TTL: 6",
        "keys of the lease: 1",
        "other watch: Put { version: 2 }",
    ];
    compare(3, scene, &expected).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_minority_with_the_leader() {
    let scene = async |servers: &mut [Server<'_>], seen: &mut Observations| {
        let (minority, majority) = servers.split_at(2);
        let follower = minority[1].client().await;
        put(&follower, "k", "", 0).await;
        let (mut patient, _) = watch(&follower, watching("k")).await;
        let (mut on_follower, _) = watch(&requiring_leader(&follower), watching("k")).await;
        let (mut on_leader, _) = watch(&requiring_leader(&minority[0].client().await), watching("k")).await;

        majority.iter().for_each(|server| server.process.pause());
        seen.note("watch that requires a leader, on the leader", next_event(&mut on_leader).await);
        seen.note("watch that requires a leader, on the follower", next_event(&mut on_follower).await);
        let health = Http::default().get(format!("{}/health", minority[1].url)).send().await.unwrap();
        seen.note("healthy", health.is_ok());
        seen.note(
            "has a leader",
            follower.call_unary::<StatusResponse>(Method::Status, &Empty {}).await.unwrap().leader != 0,
        );
        let local = RangeRequest { serializable: true, ..prefix("k") };
        let refusal = requiring_leader(&follower).call_unary::<RangeResponse>(Method::Range, &local).await.err();
        seen.note("local read that requires a leader", refusal.map(Outcome::from));
        seen.note("keys in another local read", range(&follower, local).await.count);

        majority.iter().for_each(|server| server.process.resume());
        retry::<PutResponse>(&majority[0].client().await, Method::Put, &putting("k")).await;
        seen.note("other watch", next_event(&mut patient).await);
    };
    let expected = [
        "watch that requires a leader, on the leader: NoLeader",
        "watch that requires a leader, on the follower: NoLeader",
        "healthy: false",
        "has a leader: false",
        "local read that requires a leader: Some(NoLeader)",
        "keys in another local read: 1",
        "other watch: Put { version: 2 }",
    ];
    compare(5, scene, &expected).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_stopping_leader() {
    let scene = async |servers: &mut [Server<'_>], seen: &mut Observations| {
        let stopping = servers[0].client().await;
        let staying = servers[1].client().await;
        for id in [1, 2] {
            stopping
                .call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl: 600 })
                .await
                .unwrap();
        }
        let lock = |lease| CampaignRequest { name: "lock".into(), lease, ..Default::default() };
        let held: LockResponse = stopping.call_unary(Method::Lock, &lock(1)).await.unwrap();
        let mut waiter = stopping.start_server_stream(Method::Lock, &lock(2)).await.unwrap();
        eventually("a waiter", SOON, async || (range(&staying, prefix("lock/")).await.count == 2).then_some(())).await;
        let written = put(&stopping, "k", "", 0).await;
        let resume = WatchCreateRequest { start_revision: written + 1, ..watching("k") };
        let (mut on_stopping, _) = watch(&stopping, resume.clone()).await;
        let (mut on_staying, _) = watch(&staying, resume.clone()).await;

        servers[0].process.terminate(2 * SOON).await;
        seen.note("watch on that server", next_event(&mut on_stopping).await);
        seen.note("the waiter's call fails", waiter.next::<LockResponse>().await.is_err());
        retry::<PutResponse>(&staying, Method::Put, &putting("k")).await;
        seen.note("watch on another server", next_event(&mut on_staying).await);
        seen.note("resumed watch", next_event(&mut watch(&staying, resume).await.0).await);
        seen.note("renewed TTL", retry::<LeaseResponse>(&staying, Method::LeaseKeepAlive, &Lease { id: 1 }).await.ttl);
        let holder: LeaderResponse = retry(&staying, Method::Leader, &LeaderRequest { name: "lock".into() }).await;
        seen.note("holder", holder.kv.unwrap().key);
        retry::<Done>(&staying, Method::Unlock, &UnlockRequest { key: held.key }).await;
        seen.note("next holder", retry::<LockResponse>(&staying, Method::Lock, &lock(2)).await.key);
    };
    let expected = [
        "watch on that server: Failed(Unavailable)",
        "the waiter's call fails: true",
        "watch on another server: Put { version: 2 }",
        "resumed watch: Put { version: 2 }",
        "renewed TTL: 600",
        r#"holder: b"lock/1""#,
        r#"next holder: b"lock/2""#,
    ];
    compare(3, scene, &expected).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_slow_reader() {
    let scene = async |servers: &mut [Server<'_>], seen: &mut Observations| {
        let slow = servers[0].client().await;
        let mut unread = Vec::new();
        // Their events exceed the 256 MiB that a node has for unread responses.
        for _ in 0..320 {
            unread.push(watch(&slow, watching("slow")).await.0);
        }
        let client = servers[0].client().await;
        let (mut other, _) = watch(&client, watching("other")).await;
        put(&client, "slow", vec![0; 1_000_000], 0).await;
        // No client can see when the server has prepared all of these responses.
        sleep(Duration::from_secs(3)).await;
        put(&client, "other", vec![0; 1_000_000], 0).await;
        seen.note("watch of another client", next_event(&mut other).await);
        let mut snapshot = client.start_server_stream(Method::Snapshot, &Empty {}).await.unwrap();
        let error = loop {
            match timeout(SOON, snapshot.next_bytes()).await.expect("a response in time") {
                Ok(Some(_)) => {}
                end => break end.err(),
            }
        };
        seen.note("error of a snapshot", error);
        // To read all of them would take long.
        let mut sample: Vec<Stream> = unread.into_iter().step_by(16).collect();
        let mut outcomes = join_all(sample.iter_mut().map(next_event)).await;
        outcomes.dedup();
        seen.note("watches of the slow client", outcomes);
    };
    let expected = [
        "watch of another client: Put { version: 1 }",
        "error of a snapshot: None",
        "watches of the slow client: [Put { version: 1 }]",
    ];
    compare(1, scene, &expected).await;
}

/// Plays a scene on two clusters of this size at the same time. The scene gets the servers with the leader first.
async fn compare(size: usize, scene: impl AsyncFn(&mut [Server<'_>], &mut Observations), expected: &[&str]) {
    let play = async |processes: Vec<&mut Process>, urls: Vec<String>, leader: usize| {
        let mut servers = Vec::from_iter(processes.into_iter().zip(urls).map(|(process, url)| Server { process, url }));
        servers.swap(0, leader);
        let mut seen = Observations::default();
        scene(&mut servers, &mut seen).await;
        seen.0
    };
    let on_etcd = async {
        let mut etcd = Etcd::start(program("etcd"), size, &["--unsafe-no-fsync"]).await.unwrap();
        let urls = etcd.endpoints();
        let leader = format!("http://{}", etcd.targets().await[0]);
        let leader = urls.iter().position(|url| *url == leader).unwrap();
        play(etcd.members.iter_mut().collect(), urls, leader).await
    };
    let on_muster = async {
        let mut cluster = super::empty(size).await;
        let urls = cluster.endpoints();
        let leader = cluster.leader().await;
        play(cluster.nodes.iter_mut().map(|node| &mut node.process).collect(), urls, leader).await
    };
    let (etcd, muster) = tokio::join!(on_etcd, on_muster);
    assert_eq!(etcd, expected, "the scene went wrong on etcd");
    assert_eq!(muster, etcd, "Muster (left) differs from etcd (right)");
}

impl Server<'_> {
    async fn client(&self) -> Client {
        connect(&self.url).await.unwrap()
    }
}

impl Observations {
    fn note(&mut self, subject: &str, observed: impl Debug) {
        self.0.push(format!("{subject}: {observed:?}"));
    }
}

/// The next message of a watch, or why a call has failed.
#[derive(Debug, PartialEq)]
enum Outcome {
    Put { version: i64 },
    Delete,
    Ended,
    Silence,
    NoLeader,
    Failed(Code),
}

impl From<Status> for Outcome {
    fn from(status: Status) -> Self {
        if status == Status::NO_LEADER { Self::NoLeader } else { Self::Failed(status.code) }
    }
}

async fn next_event(stream: &mut Stream) -> Outcome {
    match timeout(SOON, stream.next::<WatchResponse>()).await {
        Ok(Ok(response)) => match response.unwrap_or_default().events.first() {
            Some(Event { kind: EventType::PUT, kv: Some(kv), .. }) => Outcome::Put { version: kv.version },
            Some(_) => Outcome::Delete,
            None => Outcome::Ended,
        },
        Ok(Err(status)) => status.into(),
        Err(_) => Outcome::Silence,
    }
}

/// Repeats a call until it succeeds.
async fn retry<R: Message>(client: &Client, method: Method, request: &impl Message) -> R {
    eventually(method.name(), 3 * SOON, async || timeout(ATTEMPT, client.call_unary(method, request)).await.ok()?.ok())
        .await
}

fn requiring_leader(client: &Client) -> Client {
    let mut strict = client.clone();
    strict.metadata.insert("hasleader", "true".parse().unwrap());
    strict
}

fn watching(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), ..Default::default() }
}

fn putting(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), ..Default::default() }
}
