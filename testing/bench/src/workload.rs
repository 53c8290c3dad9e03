//! The peak load of a Kubernetes cluster with 5,000 nodes: a model, not a trace.
//!
//! Each write is Kubernetes' transaction on the modify revision, and 2 % of the updates conflict. Each server gets one
//! connection. As in etcd's Go client, the requests take turns among the servers that have completed the HTTP/2 handshake,
//! and a failed write is not repeated. Each server that keeps running has a watch with previous values for each resource. The events of the past hour are not loaded.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_e2e::etcd::{connect, connect_once, prefix, range, revision};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Method, Status};
use muster_load::{Load, Outcome, Tally, Worker};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::requests::random_value;

/// The number of pods.
pub(crate) const PODS: u64 = 150_000;
/// With so many workers, latencies hardly lower the rates.
const WORKERS: usize = 256;
/// A worker takes a new lease after this many events.
const EVENTS_PER_LEASE: u64 = 1_000;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// One kind of request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flow {
    pub(crate) title: &'static str,
    prefix: &'static str,
    action: Action,
    value_size: usize,
    per_second: f64,
    /// The number of pods for each key.
    pods_per_key: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Update,
    /// Like an update, but every fifth write deletes the key.
    Churn,
    /// Creates a new key with a lease.
    Emit,
    Get,
}

const POD_WRITES: Flow = Flow {
    title: "pod writes",
    prefix: "/registry/pods/",
    action: Action::Churn,
    value_size: 10_000,
    per_second: 600.0,
    pods_per_key: 1,
};
const NODE_WRITES: Flow = Flow {
    title: "node writes",
    prefix: "/registry/minions/",
    action: Action::Update,
    value_size: 10_000,
    per_second: 17.0,
    pods_per_key: 30,
};

pub(crate) const FLOWS: [Flow; 5] = [
    POD_WRITES,
    NODE_WRITES,
    Flow { title: "lease writes", prefix: "/registry/leases/", value_size: 500, per_second: 500.0, ..NODE_WRITES },
    Flow {
        title: "event writes",
        prefix: "/registry/events/",
        action: Action::Emit,
        value_size: 700,
        per_second: 500.0,
        pods_per_key: 1,
    },
    Flow { title: "pod reads", action: Action::Get, per_second: 800.0, ..POD_WRITES },
];

/// The running load.
pub(crate) struct Workload {
    loads: Vec<Load>,
    watches: JoinSet<()>,
    _connections: JoinSet<()>,
}

/// The connection to each server, while it has one.
type Connections = Arc<[Mutex<Option<Client>>]>;

impl Workload {
    /// Creates the pods, nodes and leases.
    pub(crate) async fn populate(server: SocketAddr, pods: u64) {
        let client: Connections = [Mutex::new(connect(server).await.ok())].into();
        for flow in FLOWS.into_iter().filter(|flow| matches!(flow.action, Action::Update | Action::Churn)) {
            let creations =
                muster_load::send_each_key_once(flow.workers(&client).await, pods / flow.pods_per_key, drop);
            creations.await.expect("the writes succeed");
        }
    }

    /// Starts the load. The first `lasting` servers must keep running.
    pub(crate) async fn start(servers: &[SocketAddr], lasting: usize, pods: u64) -> Self {
        let mut clients = Vec::new();
        for server in servers {
            clients.push(Mutex::new(try_handshake(*server).await));
        }
        let clients = Connections::from(clients);
        let reconnect = |(index, server): (_, &SocketAddr)| keep_connected(clients.clone(), index, *server);
        let _connections = servers.iter().enumerate().map(reconnect).collect();
        let mut this = Self { loads: Vec::new(), watches: JoinSet::new(), _connections };
        for flow in FLOWS {
            for client in clients.iter().take(if flow.action == Action::Get { 0 } else { lasting }) {
                this.watches.spawn(follow(client.lock().unwrap().clone().expect("the server runs"), flow.prefix));
            }
            this.loads.push(Load::start_with_rate_limit(
                flow.workers(&clients).await,
                pods / flow.pods_per_key,
                flow.per_second,
            ));
        }
        this
    }

    /// The results of each flow since the last call.
    pub(crate) fn take(&mut self) -> Vec<Tally> {
        assert!(self.watches.try_join_next().is_none(), "a watch has ended");
        self.loads.iter_mut().map(Load::take_tally).collect()
    }
}

/// Connects to a server, and waits until it has responded in HTTP/2, with any result.
async fn try_handshake(server: SocketAddr) -> Option<Client> {
    let client = connect_once(server).await.ok()?;
    is_open(&client).await.then_some(client)
}

async fn is_open(client: &Client) -> bool {
    let result = client.call_unary::<HealthResponse>(Method::HealthCheck, &HealthRequest::default()).await;
    result.err().is_none_or(|status| status.code != Code::Unavailable)
}

async fn keep_connected(clients: Connections, index: usize, server: SocketAddr) {
    loop {
        let client = clients[index].lock().unwrap().clone();
        let client = match client {
            Some(client) => is_open(&client).await.then_some(client),
            None => try_handshake(server).await,
        };
        *clients[index].lock().unwrap() = client;
        sleep(RECONNECT_INTERVAL).await;
    }
}

/// Returns the first open connection from `turn` on.
fn pick(clients: &Connections, turn: usize) -> Client {
    let mut all = clients.iter().cycle().skip(turn % clients.len()).take(clients.len());
    all.find_map(|client| client.lock().unwrap().clone()).expect("a server runs")
}

async fn follow(client: Client, resource: &str) {
    let RangeRequest { key, range_end, .. } = prefix(resource);
    let create_request = Some(WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() });
    let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
    stream.send(&WatchRequest { create_request, ..Default::default() });
    while stream.next::<WatchResponse>().await.unwrap().is_some_and(|response| !response.canceled) {}
}

impl Flow {
    async fn workers(self, clients: &Connections) -> Vec<Controller> {
        let listed = range(&pick(clients, 0), RangeRequest { keys_only: true, ..prefix(self.prefix) }).await.kvs;
        let revisions = Arc::new(Mutex::new(listed.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect()));
        let worker = |turn| Controller {
            flow: self,
            clients: clients.clone(),
            turn,
            client: pick(clients, turn),
            revisions: revisions.clone(),
            lease: 0,
            emitted: 0,
        };
        (0..WORKERS.min(self.per_second as usize)).map(worker).collect()
    }
}

struct Controller {
    flow: Flow,
    clients: Connections,
    turn: usize,
    /// The connection for the current request.
    client: Client,
    /// The modify revisions, as the cache of an API server has them. A deleted key has 0.
    revisions: Arc<Mutex<HashMap<bytes::Bytes, i64>>>,
    lease: i64,
    emitted: u64,
}

impl Worker for Controller {
    async fn send(&mut self, number: u64) -> Outcome {
        self.turn += 1;
        self.client = pick(&self.clients, self.turn);
        self.try_send(number).await.unwrap_or_else(|status| Outcome::Failed(status.to_string()))
    }
}

impl Controller {
    async fn try_send(&mut self, mut number: u64) -> Result<Outcome, Status> {
        let Flow { prefix, action, value_size, .. } = self.flow;
        if action == Action::Emit {
            number = rand::random();
            self.choose_lease().await?;
        }
        let key =
            bytes::Bytes::from(format!("{prefix}namespace-{:03}/deployment-of-a-team-{number:020}", number % 500));
        let get = RangeRequest { key: key.clone(), ..Default::default() };
        let began = Instant::now();
        if action == Action::Get {
            self.client.call_unary::<RangeResponse>(Method::Range, &get).await?;
            return Ok(Outcome::Read(began.elapsed()));
        }
        let known = self.revisions.lock().unwrap().get(&key).copied().unwrap_or(0);
        let deletes = action == Action::Churn && known > 0 && rand::random_ratio(1, 5);
        let conflicts = known > 0 && rand::random_ratio(1, 50);
        let write = match deletes {
            true => DeleteRangeRequest { key: key.clone(), ..Default::default() }.into(),
            false => PutRequest {
                key: key.clone(),
                value: random_value(value_size),
                lease: self.lease,
                ..Default::default()
            }
            .into(),
        };
        let mod_revision = known - i64::from(conflicts);
        let compare = Compare { key: key.clone(), target: CompareTarget::MOD, mod_revision, ..Default::default() };
        let txn = TxnRequest { compare: vec![compare], success: vec![write], failure: vec![get.into()] };
        let response: TxnResponse = self.client.call_unary(Method::Txn, &txn).await?;
        if response.succeeded && action != Action::Emit {
            self.revisions.lock().unwrap().insert(key, if deletes { 0 } else { revision(&response.header) });
        }
        Ok(Outcome::Written(began.elapsed()))
    }

    async fn choose_lease(&mut self) -> Result<(), Status> {
        if self.emitted.is_multiple_of(EVENTS_PER_LEASE) {
            let request = LeaseGrantRequest { ttl: 3_660, ..Default::default() };
            self.lease = self.client.call_unary::<LeaseResponse>(Method::LeaseGrant, &request).await?.id;
        }
        self.emitted += 1;
        Ok(())
    }
}
