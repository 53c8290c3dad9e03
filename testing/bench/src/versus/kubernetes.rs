//! The calls of Kubernetes' API server. As in every Go program, all clients share one gRPC connection.

use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_e2e::etcd::{prefix, range, revision};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method, Status, Stream};
use muster_load::{Load, Outcome, Worker};
use prost::Message;
use tokio::time::timeout;

use super::{Comparison, Sample, Store, Unit};
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, Operation, PREFIX, key_name, measure_load, random_value};

/// A watch that is silent for a minute has lost an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let value_size = options.value_size(256);
    let rounds = options.rounds(5);
    let duration = options.duration(1);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 3).await;
    for store in &comparison.stores {
        store.target(keys, value_size).await.each_once(Operation::Write).await;
    }
    for (title, call) in [("puts", Call::Put), ("linearizable reads", Call::Range), ("updates", Call::Update)] {
        let rate = async |store: &Store| {
            let workers = callers(&store.connect().await, call, value_size).await;
            Sample::rate(measure_load(Load::start(workers, keys), duration, &store.pids()).await)
        };
        comparison.measure(title, Unit::PerSecond, rounds, rate).await;
    }

    let delay = async |store: &Store| {
        let client = store.connect().await;
        let watcher = Watcher { stream: watch(&client, 1).await, client, value_size };
        let tally =
            measure_load(Load::start_with_rate_limit(vec![watcher], keys, 200.0), duration, &store.pids()).await.tally;
        Sample::latency(&tally, 0.5)
    };
    comparison.measure("from a put to its event, 1 client", Unit::Milliseconds, rounds, delay).await;

    let events = if options.quick { 10_000 } else { 200_000 };
    for watches in [100, 1_000] {
        let title = format!("events of {} watches on all keys", count(watches));
        let rate = async |store: &Store| event_rate(store, watches, events / watches, value_size).await;
        comparison.measure(&title, Unit::PerSecond, rounds, rate).await;
    }

    let mut section = Section::new("Updates and watches");
    section.note(format!(
        "Three nodes hold {} keys of {value_size} bytes. {CLIENTS} clients share one gRPC connection to the leader, as \
         in a Go program. An update is Kubernetes' transaction: if the revision is the known one, then put, else get. \
         Rounds: {rounds} of {duration:?}, or of {} events.",
        count(keys),
        count(events)
    ));
    comparison.results.report(&mut section);
    section
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Put,
    Range,
    Update,
}

/// A worker with keys of its own, so that its updates do not conflict.
struct Caller {
    client: Client,
    call: Call,
    value_size: usize,
    /// Its keys, with their revisions.
    known: Vec<KeyValue>,
}

async fn callers(client: &Client, call: Call, value_size: usize) -> Vec<Caller> {
    let all = range(client, RangeRequest { keys_only: true, ..prefix(PREFIX) }).await.kvs;
    let caller = |known: &[KeyValue]| Caller { client: client.clone(), call, value_size, known: known.to_vec() };
    all.chunks(all.len() / CLIENTS).take(CLIENTS).map(caller).collect()
}

impl Worker for Caller {
    async fn send(&mut self, key: u64) -> Outcome {
        let index = key as usize % self.known.len();
        self.try_send(index).await.unwrap_or_else(|status| Outcome::Failed(status.to_string()))
    }
}

impl Caller {
    async fn try_send(&mut self, index: usize) -> Result<Outcome, Status> {
        let known = &mut self.known[index];
        let get = RangeRequest { key: known.key.clone(), ..Default::default() };
        let put = PutRequest { key: known.key.clone(), value: random_value(self.value_size), ..Default::default() };
        let began = Instant::now();
        match self.call {
            Call::Put => {
                self.client.call_unary::<PutResponse>(Method::Put, &put).await?;
                Ok(Outcome::Written(began.elapsed()))
            }
            Call::Range => {
                let response: RangeResponse = self.client.call_unary(Method::Range, &get).await?;
                assert_eq!(response.kvs.len(), 1);
                Ok(Outcome::Read(began.elapsed()))
            }
            Call::Update => {
                let compare = Compare {
                    key: known.key.clone(),
                    target: CompareTarget::MOD,
                    mod_revision: known.mod_revision,
                    ..Default::default()
                };
                let txn = TxnRequest { compare: vec![compare], success: vec![put.into()], failure: vec![get.into()] };
                let response: TxnResponse = self.client.call_unary(Method::Txn, &txn).await?;
                if !response.succeeded {
                    return Ok(Outcome::Failed("conflict".to_owned()));
                }
                known.mod_revision = revision(&response.header);
                Ok(Outcome::Written(began.elapsed()))
            }
        }
    }
}

/// A worker whose latency is the time from sending a put to receiving its event.
struct Watcher {
    client: Client,
    stream: Stream,
    value_size: usize,
}

impl Worker for Watcher {
    async fn send(&mut self, key: u64) -> Outcome {
        let put = PutRequest { key: key_name(key).into(), value: random_value(self.value_size), ..Default::default() };
        let began = Instant::now();
        let event = async {
            receive(&mut self.stream, 1).await;
            Ok(began.elapsed())
        };
        match tokio::try_join!(self.client.call_unary::<PutResponse>(Method::Put, &put), event) {
            Ok((_, delay)) => Outcome::Written(delay),
            Err(status) => Outcome::Failed(status.to_string()),
        }
    }
}

/// The time runs until every watch has received every put.
async fn event_rate(store: &Store, watches: u64, puts: u64, value_size: usize) -> Sample {
    let client = store.connect().await;
    let writers = callers(&client, Call::Put, value_size).await;
    let mut stream = watch(&client, watches).await;
    let events = watches * puts;
    let began = Instant::now();
    let (written, ()) =
        tokio::join!(muster_load::send_each_key_once(writers, puts, drop), receive(&mut stream, events));
    let errors = written.expect("the puts succeed").errors;
    Sample { errors, ..Sample::of(events as f64 / began.elapsed().as_secs_f64()) }
}

/// Opens a stream with this many watches on all keys.
async fn watch(client: &Client, watches: u64) -> Stream {
    let RangeRequest { key, range_end, .. } = prefix(PREFIX);
    let create_request = Some(WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() });
    let create = WatchRequest { create_request, ..Default::default() };
    let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
    for _ in 0..watches {
        stream.send(&create);
        assert!(stream.next::<WatchResponse>().await.unwrap().unwrap().created);
    }
    stream
}

async fn receive(stream: &mut Stream, events: u64) {
    let mut received = 0;
    while received < events {
        let response = timeout(EVENT_TIMEOUT, stream.next_bytes()).await.expect("every event arrives");
        let response = response.unwrap().expect("the watch continues");
        received += RawEvents::decode(response).unwrap().events.len() as u64;
    }
}

/// The events of a `WatchResponse`. Decoding them would take the client longer than sending them takes a server.
#[derive(Message)]
struct RawEvents {
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}
