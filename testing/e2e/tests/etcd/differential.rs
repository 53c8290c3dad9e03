//! Sends the same random requests to the real etcd and to Muster, over gRPC and over JSON, and compares the responses.
//!
//! ```sh
//! MUSTER_ETCD_REQUESTS=2000000 MUSTER_SEED=7 cargo test --release -p muster-e2e differential -- --ignored
//! ```

use std::collections::BTreeMap;

use muster_e2e::cli::muster;
use muster_e2e::etcd::{Etcd, connect, etcdctl, prefix, put, range, revision};
use muster_e2e::{Plan, http};
use muster_etcd_wire::json::Json;
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Message, Method, Status, Stream};
use muster_test_support::seeds;
use rand::SeedableRng;
use rand::rngs::StdRng;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::requests::Generator;

/// Watches stay open for so many requests. Compactions come between these rounds.
const ROUND: usize = 250;

struct Server {
    grpc: Client,
    http: reqwest::Client,
    url: String,
}

/// The responses of a call, in either protocol.
enum Responses {
    Grpc(Stream),
    Json(reqwest::Response, Vec<u8>),
}

struct Trial {
    servers: [Server; 2],
    generator: Generator,
    seed: u64,
    compacted: i64,
    /// How often each method had each result.
    seen: BTreeMap<String, usize>,
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_and_muster_give_the_same_responses() {
    let setting = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = seeds::first(1);
    let (etcd, cluster) = tokio::join!(Etcd::single(), super::empty(1));
    // The test compacts by itself.
    cluster.client().admin().set_config("history_keep", "1000h").await.unwrap();
    let servers = [Server::new(etcd.endpoint()).await, Server::new(cluster.endpoint(0)).await];
    let generator = Generator { random: StdRng::seed_from_u64(seed), revision: 1 };
    let mut trial = Trial { servers, generator, seed, compacted: 0, seen: BTreeMap::new() };
    for _ in 0..setting("MUSTER_ETCD_REQUESTS").unwrap_or(3_000) as usize / ROUND {
        trial.round().await;
    }
    eprintln!("seed {seed}: {} responses were the same: {:#?}", trial.seen.values().sum::<usize>(), trial.seen);
    for result in ["Txn: ok", "Txn: etcdserver: duplicate key given in txn request", "Watch: events", "Compact: ok"] {
        assert!(trial.seen.contains_key(result), "no request had the result `{result}`");
    }
}

/// Both stores restore the same snapshot, and continue at the same revision.
#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_and_muster_give_the_same_responses_after_a_restore() {
    let mut etcd = Etcd::single().await;
    let client = connect(etcd.endpoint()).await.unwrap();
    let mut last = 0;
    for key in ["a", "a/1", "a", "b", "bumped"] {
        last = put(&client, key, "value", 0).await;
    }
    client.call_unary::<Done>(Method::Compact, &CompactionRequest { revision: last, physical: true }).await.unwrap();
    let mut cluster = Plan::new(1).lay();
    let file = cluster.directory("etcd.db");
    let (name, dir) = (file.display().to_string(), cluster.nodes[0].dir().display().to_string());
    etcdctl(&etcd.endpoint(), &["snapshot", "save", &name]).await.exits(0);
    let saved = std::fs::read(&file).unwrap();

    std::fs::write(&file, bump_revision(&saved, last, 1_000_000)).unwrap();
    assert!(muster(&["verify", &name]).await.exits(0).out.contains("revision 1000000 of etcd"));
    muster(&["restore", &name, "--data-dir", &dir]).await.exits(0);
    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    cluster.settled().await;
    cluster.client().admin().set_config("history_keep", "1000h").await.unwrap();
    let muster = Server::new(cluster.endpoint(0)).await;
    let restored = revision(&range(&muster.grpc, prefix("a")).await.header);
    std::fs::write(&file, bump_revision(&saved, last, restored)).unwrap();
    etcd.restore(&file).await;

    let seed = seeds::first(1);
    let generator = Generator { random: StdRng::seed_from_u64(seed), revision: restored };
    let servers = [Server::new(etcd.endpoint()).await, muster];
    let mut trial = Trial { servers, generator, seed, compacted: restored, seen: BTreeMap::new() };
    let mut watches = Vec::new();
    for revision in [0, last - 1, restored - 1, restored, restored + 1] {
        let read = RangeRequest { revision, ..prefix("a") };
        trial.both::<RangeResponse>(Method::Range, read.clone()).await;
        trial.both::<TxnResponse>(Method::Txn, TxnRequest { success: vec![read.into()], ..Default::default() }).await;
        trial.both::<Done>(Method::Compact, CompactionRequest { revision, physical: true }).await;
        let create =
            WatchCreateRequest { key: "a".into(), start_revision: revision, prev_kv: true, ..Default::default() };
        watches.extend(trial.watch(create).await);
    }
    assert_eq!(watches.len(), 3);
    trial.finish_watches(watches).await;
    trial.round().await;
}

/// Does what `etcdutl snapshot restore --bump-revision --mark-compacted` does, which the packaged etcdutl lacks. The
/// row of the last write and the compaction at that revision get the revision `to`, and that row loses its value.
fn bump_revision(snapshot: &[u8], last: i64, to: i64) -> Vec<u8> {
    let encode = |revision: i64| [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let mut database = snapshot[..snapshot.len() - SHA256.output_len()].to_vec();
    for at in (0..database.len()).filter(|at| snapshot[*at..].starts_with(&encode(last))) {
        database[at..at + 17].copy_from_slice(&encode(to));
        // A leaf element has the distance to its key, the length of the key and the length of the value.
        let points_here = |from: &usize| {
            snapshot[from + 4..].starts_with([(at - from) as u32, 17].map(u32::to_le_bytes).as_flattened())
        };
        if let Some(element) = (at.saturating_sub(4_096)..at).find(points_here) {
            database[element + 12..element + 16].fill(0);
        }
    }
    [&database[..], digest(&SHA256, &database).as_ref()].concat()
}

impl Trial {
    async fn round(&mut self) {
        let mut watches = Vec::new();
        for _ in 0..4 {
            let create = self.generator.watch();
            // At the compaction revision, etcd 3.5 has lost the deletes. Muster has them, as 3.6 does.
            if create.start_revision != self.compacted || self.compacted == 0 {
                watches.extend(self.watch(create).await);
            }
        }
        for _ in 0..ROUND {
            self.request().await;
        }
        self.finish_watches(watches).await;
        let revision = self.generator.revision();
        let compacted = self.both::<Done>(Method::Compact, CompactionRequest { revision, physical: true }).await;
        if compacted.get("code").is_none() {
            self.compacted = revision;
        }
    }

    async fn finish_watches(&mut self, watches: Vec<(WatchCreateRequest, [Responses; 2])>) {
        for (create, [mut etcd, mut muster]) in watches {
            // With any filter, one of these is the last event that the watch must get.
            let key = create.key.clone();
            let before = self.generator.revision;
            self.both::<PutResponse>(Method::Put, PutRequest { key: key.clone(), ..Default::default() }).await;
            self.both::<DeleteRangeResponse>(Method::DeleteRange, DeleteRangeRequest { key, ..Default::default() })
                .await;
            let last = before + if create.filters == [Filter::NODELETE] { 1 } else { 2 };
            let events = tokio::join!(etcd.events(last), muster.events(last));
            self.compare(Method::Watch, &create, [events.0, events.1]);
        }
    }

    async fn request(&mut self) -> Value {
        let generator = &mut self.generator;
        let id = generator.lease();
        let name = generator.name();
        let role = generator.name();
        macro_rules! both {
            ($method:ident, $request:expr => $response:ty) => {{
                let request = $request;
                self.both::<$response>(Method::$method, request).await
            }};
        }
        match generator.below(200) {
            0..40 => both!(Put, generator.put() => PutResponse),
            40..80 => both!(Range, generator.range() => RangeResponse),
            80..90 => both!(DeleteRange, generator.delete() => DeleteRangeResponse),
            90..170 => both!(Txn, generator.txn(2, true) => TxnResponse),
            170..176 => {
                let ttl = [100_000, 200_000, i64::MAX][generator.below(3) as usize];
                both!(LeaseGrant, LeaseGrantRequest { id, ttl } => LeaseResponse)
            }
            176..178 => both!(LeaseRevoke, Lease { id } => Done),
            178..182 => {
                both!(LeaseTimeToLive, LeaseTimeToLiveRequest { id, keys: generator.one_in(2) } => LeaseTimeToLiveResponse)
            }
            182..184 => both!(LeaseKeepAlive, Lease { id } => LeaseResponse),
            184 => both!(LeaseLeases, Empty {} => LeaseLeasesResponse),
            185 => {
                let options = Some(UserOptions { no_password: true });
                both!(UserAdd, UserAddRequest { name, options, ..Default::default() } => Done)
            }
            186 => both!(UserDelete, NameRequest { name } => Done),
            187 => both!(UserGet, NameRequest { name } => RolesResponse),
            188 => both!(UserList, Empty {} => UsersResponse),
            189 => both!(UserGrantRole, UserGrantRoleRequest { user: name, role } => Done),
            190 => both!(UserRevokeRole, UserRevokeRoleRequest { name, role } => Done),
            191 => both!(RoleAdd, NameRequest { name } => Done),
            192 => both!(RoleDelete, RoleRequest { role } => Done),
            // From etcd 3.5.2 on, the role root shows a permission for all keys.
            193 => both!(RoleGet, RoleRequest { role: role.replace("root", "ann") } => RoleGetResponse),
            194 => both!(RoleList, Empty {} => RolesResponse),
            195 | 196 => {
                both!(RoleGrantPermission, RoleGrantPermissionRequest { name, perm: Some(generator.permission()) } => Done)
            }
            197 => {
                let Permission { key, range_end, .. } = generator.permission();
                both!(RoleRevokePermission, RoleRevokePermissionRequest { role, key, range_end } => Done)
            }
            _ => both!(Leader, LeaderRequest { name: "a".into() } => LeaderResponse),
        }
    }

    async fn both<R: Message>(&mut self, method: Method, request: impl Message) -> Value {
        let over_json = self.generator.one_in(3);
        let ask = async |server: &Server| server.ask(method, &request, over_json).await.only::<R>().await;
        let (etcd, muster) = tokio::join!(ask(&self.servers[0]), ask(&self.servers[1]));
        self.generator.revision =
            etcd["header"]["revision"].as_str().map_or(self.generator.revision, |text| text.parse().unwrap());
        self.compare(method, &request, [etcd, muster])
    }

    /// Creates a watch on both servers. Returns it unless they have refused it.
    async fn watch(&mut self, create: WatchCreateRequest) -> Option<(WatchCreateRequest, [Responses; 2])> {
        let request = WatchRequest { create_request: Some(create.clone()), ..Default::default() };
        let over_json = self.generator.one_in(2);
        let mut etcd = self.servers[0].ask(Method::Watch, &request, over_json).await;
        let mut muster = self.servers[1].ask(Method::Watch, &request, over_json).await;
        for _ in 0..1 + usize::from((1..self.compacted).contains(&create.start_revision)) {
            let responses = [etcd.next::<WatchResponse>().await?, muster.next::<WatchResponse>().await?];
            if self.compare(Method::Watch, &request, responses)["canceled"] == true {
                return None;
            }
        }
        Some((create, [etcd, muster]))
    }

    fn compare(&mut self, method: Method, request: &impl Json, mut responses: [Value; 2]) -> Value {
        responses.iter_mut().for_each(|response| without_ids(method, response));
        // Of several errors in a transaction, etcd 3.5 reports a put's error first. Muster reports the first, as 3.6
        // does.
        let is_of_a_put =
            [Status::NO_LEASE, Status::NO_KEY].iter().any(|status| responses[0]["message"] == *status.message);
        if method == Method::Txn && is_of_a_put && responses[1]["code"] == Code::OutOfRange as u8 {
            return Value::Null;
        }
        let [etcd, muster] = responses;
        let request = String::from_utf8(request.to_json()).unwrap();
        assert!(etcd == muster, "seed {}: {method:?} {request}\n  etcd: {etcd}\nMuster: {muster}", self.seed);
        let result = etcd["message"].as_str().unwrap_or(if etcd.is_array() { "events" } else { "ok" });
        *self.seen.entry(format!("{method:?}: {result}")).or_default() += 1;
        etcd
    }
}

/// Removes the ids and terms, and what depends on time or has no fixed order.
fn without_ids(method: Method, response: &mut Value) {
    if let Some(header) = response.get_mut("header").and_then(Value::as_object_mut) {
        header.retain(|name, _| name == "revision");
    }
    if method == Method::LeaseTimeToLive && response.get("grantedTTL").is_some() {
        response["TTL"] = json!(response["TTL"].as_str().unwrap().len() >= 5);
    }
    for list in ["keys", "leases"] {
        response
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .for_each(|items| items.sort_by_key(Value::to_string));
    }
}

impl Server {
    async fn new(url: String) -> Self {
        Self { grpc: connect(&url).await.unwrap(), http: http::builder(&Default::default()).build().unwrap(), url }
    }

    async fn ask(&self, method: Method, request: &impl Message, over_json: bool) -> Responses {
        if !over_json {
            return Responses::Grpc(self.grpc.start_server_stream(method, request).await.unwrap());
        }
        let call = self.http.post(format!("{}/v3/{}", self.url, method.json_paths()[0])).body(request.to_json());
        Responses::Json(call.send().await.unwrap(), Vec::new())
    }
}

impl Responses {
    /// The next response or error as JSON. The gateway's JSON is unchanged, with its HTTP status if that is an error.
    async fn next<R: Message>(&mut self) -> Option<Value> {
        match self {
            Self::Grpc(stream) => match stream.next::<R>().await {
                Ok(response) => Some(serde_json::from_slice(&response?.to_json()).unwrap()),
                Err(status) => Some(json!({ "code": status.code as u8, "message": status.message })),
            },
            Self::Json(response, text) => loop {
                let mut values = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
                if let Some(Ok(mut value)) = values.next() {
                    text.drain(..values.byte_offset());
                    if !response.status().is_success() {
                        value["status"] = response.status().as_u16().into();
                    }
                    return Some(value.get("result").cloned().unwrap_or(value));
                }
                text.extend(response.chunk().await.unwrap()?);
            },
        }
    }

    async fn only<R: Message>(mut self) -> Value {
        let response = self.next::<R>().await.expect("a response");
        // A call that is dropped before its end is reset.
        if response.get("code").is_none() {
            assert_eq!(self.next::<R>().await, None);
        }
        response
    }

    /// The events of a watch up to the revision `last`. No revision may be split over two responses.
    async fn events(&mut self, last: i64) -> Value {
        let revision = |event: &Value| event["kv"]["mod_revision"].as_str().unwrap().parse::<i64>().unwrap();
        let mut all: Vec<Value> = Vec::new();
        while all.last().is_none_or(|event| revision(event) < last) {
            let response = timeout(muster_e2e::cluster::SOON, self.next::<WatchResponse>())
                .await
                .expect("events in time")
                .unwrap();
            let events = response["events"].as_array().unwrap_or_else(|| panic!("no events in {response}"));
            assert!(all.last().map(revision) < events.first().map(revision), "a revision is split at {response}");
            all.extend(events.iter().cloned());
        }
        all.into()
    }
}
