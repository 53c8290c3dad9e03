//! Each field that a read returns is accepted when a write sends it back, whichever API has written it.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_api::Key;
use muster_api::key::{MAX_KEY, MAX_STORED_KEY};
use muster_e2e::Cluster;
use muster_test_support::seeds;
use rand::prelude::*;
use serde_json::{Map, Value, json};

struct Scene {
    cluster: Cluster,
    random: StdRng,
}

impl Scene {
    async fn start() -> Self {
        let seed = seeds::first(1);
        eprintln!("repeat with MUSTER_SEED={seed}");
        Self { cluster: Cluster::start(1).await, random: StdRng::seed_from_u64(seed) }
    }

    fn url(&self, path: &str) -> String {
        self.cluster.nodes[0].url(path)
    }

    async fn get(&self, path: &str) -> Value {
        self.cluster.http.get(self.url(path)).ok().await.json()
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        self.cluster.http.post(self.url(path), &body).ok().await.json()
    }

    /// Returns bytes with one of these lengths, which URLs or JSON must escape.
    fn bytes(&mut self, lengths: &[usize]) -> Vec<u8> {
        let alphabets: [&[u8]; 6] = [b".", b"a/", b"\"\\\n", b"%+ ?#&", b"\0\x01", b"\xff\x80a"];
        let alphabet = alphabets.choose(&mut self.random).unwrap();
        let length = *lengths.choose(&mut self.random).unwrap();
        (0..length).map(|_| *alphabet.choose(&mut self.random).unwrap()).collect()
    }

    fn key(&mut self) -> Vec<u8> {
        self.bytes(&[1, 2, 9, MAX_KEY, MAX_KEY + 1, MAX_STORED_KEY])
    }

    /// Writes a key through either API, with any kind of lifetime.
    async fn write(&mut self, key: &[u8], value: &[u8]) {
        let (id, value) = (self.random.random::<i64>(), STANDARD.encode(value));
        self.post("/v3/lease/grant", json!({"ID": id.to_string(), "TTL": 600})).await;
        let mut put = json!({"key": Key::from(key), "base64": value});
        match self.random.random_range(0..5) {
            0 => {
                let put = json!({"key": STANDARD.encode(key), "value": value, "lease": id.to_string()});
                self.post("/v3/kv/put", put).await;
                return;
            }
            1 => put["lease"] = json!(format!("{id:016x}")),
            2 | 3 => put["ttl"] = json!("10m"),
            _ => {}
        }
        put["content_type"] = json!(["", " a/b;\tc=\"d\" ", &"t".repeat(256)].choose(&mut self.random));
        self.post("/txn", json!({"then": [{"put": put}]})).await;
    }

    async fn read_item(&self, key: &[u8]) -> Value {
        self.post("/txn", json!({"then": [{"get": {"key": Key::from(key)}}]})).await["results"][0]["get"].take()
    }

    async fn send_back_in_transaction(&self, key: &[u8]) {
        let item = self.read_item(key).await;
        let fields = ["create_revision", "modify_revision", "version", "lease"].into_iter();
        let conditions: Vec<_> =
            fields.filter_map(|name| Some(json!({"key": item["key"], name: item.get(name)?}))).collect();
        let put = pick(&item, &["key", "text", "base64", "content_type", "lease"]);
        let then = json!([{"put": put}, {"list": {"prefix": item["key"], "keys_only": true, "limit": 1}}]);
        let done = self.post("/txn", json!({"if": conditions, "then": then})).await;
        assert_eq!((&done["succeeded"], &done["results"][0]), (&json!(true), &json!({"put": {"created": false}})));
        assert_eq!(done["results"][1]["list"]["items"][0]["modify_revision"], done["revision"]);
    }

    async fn send_back_in_headers(&self, key: &[u8]) {
        let Ok(key) = Key::new(key) else { return };
        let (http, url) = (&self.cluster.http, self.url(&format!("/kv/{}", key.to_path())));
        let read = http.get(&url).ok().await;
        let put = |retry_id: &str| {
            let put = http.put(&url, read.body.to_vec()).header("content-type", read.needs("content-type"));
            let put = put.header("if-match", read.needs("etag")).header("idempotency-key", retry_id);
            read.header("muster-lease").into_iter().fold(put, |put, lease| put.query("lease", lease))
        };
        let retry_id = read.revision().to_string();
        let written = put(&retry_id).expect(200).await.revision();
        assert_eq!(put(&retry_id).expect(200).await.revision(), written);
        put(&format!("{retry_id} again")).expect(412).await;
    }

    async fn send_back_to_etcd(&self, key: &[u8]) {
        let kv = self.post("/v3/kv/range", json!({"key": STANDARD.encode(key)})).await["kvs"][0].take();
        let put = pick(&kv, &["key", "value", "lease"]);
        let compare = json!([{"key": kv["key"], "target": "MOD", "mod_revision": kv["mod_revision"]}]);
        let nested = json!({"compare": compare, "success": [{"request_put": put}]});
        let success = json!([{"request_txn": nested}, {"request_txn": {"compare": [{"key": kv["key"]}]}}]);
        let done = self.post("/v3/kv/txn", json!({"success": success})).await;
        let succeeded = [0, 1].map(|at| done["responses"][at]["response_txn"]["succeeded"] == true);
        assert_eq!(succeeded, [true, false]);
        self.post("/v3/kv/put", put).await;
    }

    async fn send_back_everywhere(&self, key: &[u8]) {
        let lasting = async || pick(&self.read_item(key).await, &["text", "base64", "lease", "create_revision"]);
        let before = lasting().await;
        self.send_back_in_transaction(key).await;
        self.send_back_in_headers(key).await;
        self.send_back_to_etcd(key).await;
        assert!(lasting().await == before, "{:.100} has changed", Key::from(key).to_string());
    }
}

fn pick(object: &Value, fields: &[&str]) -> Value {
    Map::from_iter(fields.iter().filter_map(|name| Some(((*name).to_owned(), object.get(name)?.clone())))).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fields_of_any_key_are_accepted() {
    let mut scene = Scene::start().await;
    for _ in 0..25 {
        let (key, value) = (scene.key(), scene.bytes(&[0, 1, 100, 5_000]));
        scene.write(&key, &value).await;
        scene.send_back_everywhere(&key).await;
        scene.cluster.http.get(scene.url(&format!("/watch?wait=0s&key={}", Key::from(key).to_path()))).ok().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_largest_values_are_accepted() {
    let mut scene = Scene::start().await;
    // As `text`, this value has twice its size.
    scene.write(b"quotes", &vec![b'"'; 1 << 20]).await;
    scene.send_back_everywhere(b"quotes").await;
    let client = muster_e2e::etcd::connect(scene.cluster.endpoint(0)).await.unwrap();
    for byte in [0, b'"'] {
        muster_e2e::etcd::put(&client, "k", vec![byte; (3 << 19) - 7], 0).await;
        scene.send_back_in_transaction(b"k").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_of_a_ttl_takes_no_other_key() {
    let scene = Scene::start().await;
    let http = &scene.cluster.http;
    http.put(scene.url("/kv/a?ttl=10m"), "old").ok().await;
    let lease = scene.read_item(b"a").await["lease"].take();
    http.put(scene.url("/kv/b"), "").query("lease", lease.as_str().unwrap()).expect(409).await;
    let puts = ["a", "b"].map(|key| json!({"put": {"key": key, "text": "new", "lease": lease}}));
    http.post(scene.url("/txn"), &json!({"then": puts})).expect(409).await;
    assert_eq!(scene.read_item(b"a").await["text"], "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_permission_is_accepted() {
    let mut scene = Scene::start().await;
    scene.post("/users", json!({"add_role": {"role": "r"}})).await;
    for round in 0..24 {
        let key = scene.key();
        let ends = [Vec::new(), vec![0], [&key[..], &[0]].concat(), [&key[..], &[1]].concat()];
        let perm = json!({"key": STANDARD.encode(&key), "range_end": STANDARD.encode(&ends[round % 4])});
        scene.post("/v3/auth/role/grant", json!({"name": "r", "perm": perm})).await;
        let permission = scene.get("/users").await["roles"]["r"][0].take();
        scene.post("/users", json!({"allow": {"role": "r", "permission": permission}})).await;
        if round < 12 {
            scene.post("/users", json!({"disallow": {"role": "r", "keys": permission["keys"]}})).await;
        } else {
            let mut perm = scene.post("/v3/auth/role/get", json!({"role": "r"})).await["perm"][0].take();
            perm["role"] = json!("r");
            scene.post("/v3/auth/role/revoke", pick(&perm, &["role", "key", "range_end"])).await;
        }
        assert_eq!(scene.get("/users").await["roles"]["r"], json!([]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fields_of_a_sibling_are_accepted() {
    let scene = Scene::start().await;
    let http = &scene.cluster.http;
    // Some time has passed by the read, so one second is no longer left.
    for ttl in ["1s", "3650d"] {
        let read = muster_e2e::eventually("a read before the expiry", muster_e2e::cluster::SOON, async || {
            http.put(scene.url("/d/k"), "v").query("ttl", ttl).header("content-type", "a/b").ok().await;
            http.get(scene.url("/d/k?siblings=all")).send().await.ok().filter(|read| read.is_ok())
        });
        let read: Value = read.await.json();
        let sibling = &read["siblings"][0];
        let put = http.put(scene.url("/d/k"), "v").query("ttl", format!("{}ms", sibling["ttl_ms"]));
        let put = put.header("content-type", sibling["content_type"].as_str().unwrap());
        put.header("muster-context", read["context"].as_str().unwrap()).ok().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_settings_of_the_cluster_are_accepted() {
    let scene = Scene::start().await;
    let read = scene.get("/cluster/config").await;
    for (name, value) in read.as_object().unwrap() {
        let body = json!({"value": value}).to_string();
        let put = scene.cluster.http.put(scene.url(&format!("/cluster/config/{name}")), body);
        assert_eq!(put.ok().await.json::<Value>(), read, "{name}");
    }
}
