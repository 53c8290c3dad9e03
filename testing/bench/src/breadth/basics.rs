//! Writing, reading, listing, watching and locking, through each interface.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use muster_api::kv::MAX_PAGE;
use muster_e2e::etcd::{self, prefix, range};
use muster_etcd_wire::messages::{Done, Lease};
use muster_etcd_wire::{Method, Stream};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::Mutex;

use super::commands::{command_line, run};
use super::data::{PREFIX, count_keys};
use super::grpc::{self, KEYS, key_range};
use super::http::{count_in_pages, send};
use super::rows::Interface;
use super::trial::{Times, Trial};

const LOCK: &str = "lock";

enum Client {
    Http,
    Grpc,
    Cli,
    Rust(muster_client::Client),
    Python(Box<Mutex<ClientProcess>>),
}

enum Watch<'a> {
    Http(reqwest::Response),
    Grpc(Stream),
    Cli(ClientProcess),
    Rust(muster_client::Watch),
    Python(&'a Mutex<ClientProcess>),
}

/// A client that runs throughout a measurement.
struct ClientProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

pub(super) async fn put(t: &Trial) -> Times {
    let client = Client::start(t).await;
    let times = t.measure(async |n| {
        let (key, value) = (t.data.key(n % KEYS), t.data.value(n, t.size));
        let text = || str::from_utf8(&value).unwrap();
        match &client {
            Client::Http => _ = send(t, "PUT", &format!("/kv/{key}"), value).await,
            Client::Grpc => _ = etcd::put(&t.grpc, key, value, 0).await,
            Client::Cli => _ = run(t, &["put", &key, text()], &["put", &key, text()]).await,
            Client::Rust(client) => _ = client.put(key, value).await.unwrap(),
            Client::Python(python) => _ = ask(python, &format!("put {key} {}", text())).await,
        }
    });
    let times = times.await;
    assert_eq!(range(&t.grpc, key_range(t.data.key(0))).await.kvs[0].value.len() as u64, t.size);
    times
}

pub(super) async fn get(t: &Trial) -> Times {
    let client = Client::start(t).await;
    grpc::fill_with_size(t).await;
    t.measure(async |n| {
        let key = t.data.key(t.data.choose(n, KEYS));
        let bytes = match &client {
            Client::Http => send(t, "GET", &format!("/kv/{key}"), "").await.len(),
            Client::Grpc => range(&t.grpc, key_range(key)).await.kvs[0].value.len(),
            Client::Cli => run(t, &["get", &key], &["get", &key, "--print-value-only"]).await.trim_end().len(),
            Client::Rust(client) => client.get(key).await.unwrap().unwrap().value.len(),
            Client::Python(python) => ask(python, &format!("get {key}")).await as usize,
        };
        assert_eq!(bytes as u64, t.size);
    })
    .await
}

pub(super) async fn list(t: &Trial) -> Times {
    let client = Client::start(t).await;
    grpc::fill(t, 0..t.size, 0).await;
    let path = format!("/kv?prefix={PREFIX}&limit={MAX_PAGE}");
    t.measure(async |_| {
        let keys = match &client {
            Client::Http => count_in_pages(t, &path, "items", "start_after").await,
            Client::Grpc => range(&t.grpc, prefix(PREFIX)).await.kvs.len() as u64,
            Client::Cli => count_keys(run(t, &["list", PREFIX], &["get", "--prefix", PREFIX]).await),
            Client::Rust(client) => client.list(PREFIX).await.unwrap().map(Result::unwrap).count().await as u64,
            Client::Python(python) => ask(python, &format!("list {PREFIX}")).await,
        };
        assert_eq!(keys, t.size);
    })
    .await
}

/// The writes always go through gRPC, and their time counts too.
pub(super) async fn watch(t: &Trial) -> Times {
    let client = Client::start(t).await;
    let watch = Mutex::new(Watch::start(t, &client).await);
    t.measure(async |n| {
        grpc::fill(t, 0..t.size, n).await;
        watch.lock().await.receive(t.size).await;
    })
    .await
}

pub(super) async fn lock(t: &Trial) -> Times {
    let client = Client::start(t).await;
    let contend = async |_| match &client {
        Client::Http => {
            let holder = send(t, "POST", &format!("/locks/{LOCK}"), r#"{"ttl":"1m","wait":"1m"}"#).await;
            let token = serde_json::from_slice::<Value>(&holder).unwrap()["token"].as_u64().unwrap();
            send(t, "DELETE", &format!("/locks/{LOCK}?token={token}"), "").await;
        }
        Client::Grpc => _ = t.call::<Done>(Method::LeaseRevoke, &Lease { id: grpc::acquire(t, LOCK).await }).await,
        Client::Cli => {
            let args = ["lock", LOCK, "--", "echo", "held"];
            assert_eq!(run(t, &args, &args).await, "held\n");
        }
        Client::Rust(client) => client.lock(LOCK).await.unwrap().release().await.unwrap(),
        Client::Python(_) => unreachable!("the contenders are tasks of the Python process"),
    };
    t.measure(async |_| match &client {
        Client::Python(python) => assert_eq!(ask(python, &format!("lock {LOCK} {}", t.size)).await, t.size),
        _ => drop(join_all((0..t.size).map(contend)).await),
    })
    .await
}

impl Client {
    async fn start(t: &Trial) -> Self {
        match t.interface {
            Interface::Http | Interface::Rust if t.is_etcd() => Self::Grpc,
            Interface::Http => Self::Http,
            Interface::Grpc => Self::Grpc,
            Interface::Cli => Self::Cli,
            Interface::Rust => {
                let builder = muster_client::Client::builder().endpoint(t.url()).credentials(t.credentials.clone());
                // On a busy machine, the first burst of TLS handshakes can outlast the default timeout.
                Self::Rust(builder.connect_timeout(Duration::from_secs(10)).build().unwrap())
            }
            Interface::Python => {
                let script = include_str!("python_client.py").to_owned();
                let mut args = vec!["-Bc".to_owned(), script, format!("{:?}", t.servers.store), t.url()];
                args.extend(t.servers.is_secured().then(|| t.servers.path("profile")));
                let mut python = ClientProcess::spawn(t, &t.servers.python, args);
                // Its imports must not use up the warm-up.
                assert_eq!(python.read_line().await, "ready\n");
                Self::Python(Box::new(Mutex::new(python)))
            }
        }
    }
}

impl<'a> Watch<'a> {
    /// Names the next revision, so that a watch that starts late misses nothing.
    async fn start(t: &Trial, client: &'a Client) -> Self {
        let next = grpc::current_revision(t).await + 1;
        match client {
            Client::Http => {
                let request = t.http.get(format!("{}/watch?prefix={PREFIX}&start_revision={next}", t.url()));
                Self::Http(request.send().await.unwrap().error_for_status().unwrap())
            }
            Client::Grpc => {
                let mut stream = t.grpc.start_bidi_stream(Method::Watch).await.unwrap();
                grpc::create_watch(&mut stream, prefix(PREFIX), next).await;
                Self::Grpc(stream)
            }
            Client::Cli => {
                let next = next.to_string();
                let args = |flag| ["watch", "--prefix", PREFIX, flag, &next];
                let (tool, args) = command_line(t, &args("--start-revision"), &args("--rev"));
                Self::Cli(ClientProcess::spawn(t, t.servers.tool(tool), args))
            }
            Client::Rust(client) => Self::Rust(client.watch_prefix(PREFIX).start_revision(next as u64).await.unwrap()),
            Client::Python(python) => {
                ask(python, &format!("watch {PREFIX} {next}")).await;
                Self::Python(python)
            }
        }
    }

    async fn receive(&mut self, events: u64) {
        let mut received = 0;
        while received < events {
            received += match self {
                Self::Http(response) => count_keys(response.chunk().await.unwrap().expect("more events")),
                Self::Grpc(stream) => return grpc::receive_events(stream, events).await,
                Self::Cli(process) => count_keys(process.read_line().await),
                Self::Rust(watch) => watch.try_next().await.unwrap().map(|_| 1).expect("more events"),
                Self::Python(python) => ask(python, &format!("receive {events}")).await,
            };
        }
        assert_eq!(received, events);
    }
}

impl ClientProcess {
    fn spawn(t: &Trial, program: impl AsRef<OsStr>, args: Vec<String>) -> Self {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MUSTER_")) {
            command.env_remove(name);
        }
        let mut child =
            command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        t.client_pids.borrow_mut().extend(child.id());
        Self { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    async fn read_line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.output.read_line(&mut line).await.unwrap() > 0, "the client has ended; see its standard error");
        line
    }
}

/// Sends a call to `python_client.py`, and returns its result.
async fn ask(python: &Mutex<ClientProcess>, call: &str) -> u64 {
    let mut python = python.lock().await;
    python.child.stdin.as_mut().unwrap().write_all(format!("{call}\n").as_bytes()).await.unwrap();
    python.read_line().await.trim_end().parse().unwrap()
}
