//! A real kube-apiserver on one node of each store: it creates ConfigMaps, restarts, and lists them.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::prelude::*;
use muster_e2e::cluster::own_loopback;
use muster_e2e::{Process, eventually};
use muster_load::{Outcome, Worker};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{Comparison, Sample, Store, Unit};
use crate::machine;
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, random_value};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TIMEOUT: Duration = Duration::from_secs(300);
/// With only the metadata in a list, the API server spends less time on JSON. It still reads the whole objects.
const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

const ROWS: [(&str, Unit); 5] = [
    ("creations", Unit::PerSecond),
    ("p99 of a creation", Unit::Milliseconds),
    ("processor time of the store for a creation", Unit::Milliseconds),
    ("restart, until the watch cache is filled", Unit::Milliseconds),
    ("list in pages of 500, without the watch cache", Unit::Milliseconds),
];

pub(crate) async fn measure(options: &Options) -> Section {
    let objects = options.keys(100_000);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 1).await;
    let mut samples = Vec::new();
    for store in &comparison.stores {
        eprintln!("measuring {}", store.name);
        samples.push(measure_store(options, store, objects).await);
    }
    for (index, (title, unit)) in ROWS.into_iter().enumerate() {
        comparison.results.add_once(title, unit, samples.iter().map(|of_store| of_store[index].clone()));
    }
    comparison.add_memory();

    let mut section = Section::new("Under kube-apiserver");
    section.note(format!(
        "{CLIENTS} clients create {} ConfigMaps of 10 KB through kube-apiserver {}. The store has one node. One run.",
        count(objects),
        machine::version(&options.kube_apiserver)
    ));
    comparison.results.report(&mut section);
    section
}

async fn measure_store(options: &Options, store: &Store, objects: u64) -> [Sample; 5] {
    let dir = tempfile::tempdir().unwrap();
    let api = ApiClient::new();
    let mut server = Process::new("kube-apiserver", options.kube_apiserver.clone(), api.server_flags(dir.path()));
    server.args_mut().push(format!("--etcd-servers=http://{}", store.addresses().await[0]));
    server.spawn();
    api.wait_for("/api/v1/namespaces/default").await;
    let before = machine::processor_time(&store.pids());
    let created = muster_load::send_each_key_once(vec![api.clone(); CLIENTS], objects, drop)
        .await
        .expect("the creations succeed");
    let cost = (machine::processor_time(&store.pids()) - before).div_f64(objects as f64);

    server.kill();
    let began = Instant::now();
    server.spawn();
    // Only the watch cache answers this list.
    api.wait_for(&format!("{CONFIG_MAPS}?resourceVersion=0&labelSelector=none")).await;
    let restart = began.elapsed();

    server.kill();
    server.args_mut().push("--watch-cache=false".to_owned());
    server.spawn();
    api.wait_for("/readyz").await;
    let began = Instant::now();
    assert_eq!(api.list().await.expect("the list succeeds"), objects as usize);
    let millis = |time: Duration| Sample::of(time.as_secs_f64() * 1e3);
    [
        Sample::of(created.successes_per_second()),
        Sample::latency(&created, 0.99),
        millis(cost),
        millis(restart),
        millis(began.elapsed()),
    ]
}

#[derive(Clone)]
struct ApiClient {
    http: reqwest::Client,
    address: SocketAddr,
    token: u128,
}

impl ApiClient {
    fn new() -> Self {
        let _: Result<_, _> = muster_common::tls::crypto_provider().as_ref().clone().install_default();
        // The server signs its own certificate.
        let http = reqwest::Client::builder().no_proxy().danger_accept_invalid_certs(true).build().unwrap();
        let address = TcpListener::bind((own_loopback(), 0)).and_then(|free| free.local_addr()).unwrap();
        Self { http, address, token: rand::random() }
    }

    /// Writes the files that a server for this client needs, and returns its flags.
    fn server_flags(&self, dir: &Path) -> Vec<String> {
        std::fs::write(dir.join("tokens"), format!("{},bench,1,system:masters", self.token)).unwrap();
        assert!(Command::new("openssl").args(["genrsa", "-out", "key"]).current_dir(dir).status().unwrap().success());
        let dir = dir.display();
        vec![
            format!("--bind-address={}", self.address.ip()),
            format!("--advertise-address={}", self.address.ip()),
            format!("--secure-port={}", self.address.port()),
            format!("--cert-dir={dir}"),
            format!("--token-auth-file={dir}/tokens"),
            format!("--service-account-key-file={dir}/key"),
            format!("--service-account-signing-key-file={dir}/key"),
            "--service-account-issuer=https://bench.invalid".to_owned(),
            "--endpoint-reconciler-type=none".to_owned(),
        ]
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("https://{}{path}", self.address)).bearer_auth(self.token)
    }

    async fn wait_for(&self, path: &str) {
        eventually(path, TIMEOUT, async || self.request(Method::GET, path).send().await.ok()?.error_for_status().ok())
            .await;
    }

    /// Returns the number of objects.
    async fn list(&self) -> reqwest::Result<usize> {
        let mut listed = 0;
        let mut next = Some(String::new());
        while let Some(token) = next {
            let request = self.request(Method::GET, CONFIG_MAPS).query(&[("limit", "500"), ("continue", &token)]);
            let page: Value = request.header("accept", METADATA).send().await?.error_for_status()?.json().await?;
            listed += page["items"].as_array().map_or(0, Vec::len);
            next = page["metadata"]["continue"].as_str().map(str::to_owned);
        }
        Ok(listed)
    }
}

impl Worker for ApiClient {
    async fn send(&mut self, _: u64) -> Outcome {
        let name = format!("{:032x}", rand::random::<u128>());
        let data = BASE64_STANDARD.encode(random_value(10_000));
        let object = json!({ "metadata": { "name": name }, "binaryData": { "data": data } });
        let request = self.request(Method::POST, CONFIG_MAPS).header("accept", "application/vnd.kubernetes.protobuf");
        let began = Instant::now();
        match async { request.json(&object).send().await?.error_for_status()?.bytes().await }.await {
            Ok(_) => Outcome::Written(began.elapsed()),
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }
}
