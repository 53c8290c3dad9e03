//! A run: starts a cluster and clients, injects one fault after another, and lets the checkers examine the record.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use muster_client::Client;
use muster_test_support::checkers::caches::{CATCHES_UP_WITHIN, have_caught_up};
use muster_test_support::checkers::live::RESUMES_WITHIN;
use muster_test_support::checkers::{self, Violation, served};
use muster_test_support::history::control::Control;
use muster_test_support::history::coordination::{self, Cached};
use muster_test_support::history::operation::{Call, Freshness};
use muster_test_support::history::record::{Injection, Record, Recorder};
use muster_test_support::history::ring::{RingExecutor, RingOperation};
use muster_test_support::history::script::{Executor, Script};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinError, JoinHandle};

use super::caches::{record_python_cache, record_rust_cache};
use super::client::{Way, Worker};
use super::counter;
use super::final_status::final_statuses;
use super::grpc_transport::GrpcTransport;
use super::python::{CLASSES, Python, PythonTransport};
use super::replay::replay;
use super::ring_client::{RingWorker, read_all};
use super::semaphore;
use super::transport::HttpTransport;
use super::watch::watch;
use super::world::World;
use crate::clock::Clock;
use crate::faults::{self, Context, Fault};
use crate::process::ALREADY_EXITED;
use crate::until;

/// Number of clients that use the library. In addition, there is a plain client for each node. Each keyspace has its
/// own.
const LIBRARIES: usize = 2;
/// Number of clients that use transactions, leases, locks and watches.
const COORDINATORS: usize = 3;
/// 60 s until all nodes vote again after a fault. A lost disk must be refilled and its voter replaced before the next
/// fault.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);

/// Options of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed for all random choices of the run, except those that the servers make.
    pub seed: u64,
    /// Duration of the faults. Each named fault is injected at least once, even if that takes longer.
    pub length: Duration,
    /// Minimum number of faults, even if they take longer than `length`.
    pub count: usize,
    /// Number of nodes.
    pub nodes: usize,
    /// Names of the faults; if empty, all that are possible.
    pub faults: Vec<String>,
    /// Whether the nodes have simulated disks ([`Disk`](crate::disk::Disk)), which allows disk faults.
    pub disks: bool,
    /// Whether the traffic between the nodes is encrypted.
    pub keys: bool,
    /// Directory with the programs of an earlier release, if all nodes start with that release.
    pub from: Option<PathBuf>,
    /// A deliberate defect that the checkers must find.
    pub control: Option<Control>,
    /// A Python interpreter that can import `muster_client`, if the Python client takes part.
    pub python: Option<PathBuf>,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            seed: 1,
            length: Duration::ZERO,
            count: 0,
            nodes: 3,
            faults: Vec::new(),
            disks: false,
            keys: false,
            from: None,
            control: None,
            python: None,
        }
    }
}

/// Result of a run.
#[derive(Debug)]
pub struct Report {
    /// The record.
    pub record: Record,
    /// Violations found by the checkers.
    pub violations: Vec<Violation>,
    /// Log of each process, by name.
    pub logs: Vec<(String, String)>,
}

/// Runs the plan and reports each step through `emit`.
///
/// # Errors
/// When the machine lacks a requirement, or a fault is unknown. A fault that took no effect ends the run; the report
/// contains it as a violation.
pub async fn run(plan: &Plan, emit: &(dyn Fn(&str) + Send + Sync)) -> Result<Report, String> {
    if plan.control == Some(Control::Unsynced) && !plan.disks {
        return Err("the control `unsynced` requires simulated disks (--disks)".to_owned());
    }
    let library = Clock::library();
    // Every fourth seed runs without a registry, unless a named fault requires one.
    let registry = !plan.seed.is_multiple_of(4) || faults::need_registry(&plan.faults);
    let disks = plan.disks;
    let clocks = library.is_ok();
    let earlier = plan.from.is_some();
    let context = Context { nodes: plan.nodes, registry, disks, clocks, earlier };
    // Check the names before starting a cluster.
    faults::chosen(&plan.faults, context).map_err(|why| with_reason(why, &library))?;
    let mut world = World::new(plan, registry).await?;
    if !registry {
        emit("no registry: nodes get each other's addresses");
    }
    let clocks = library.and_then(|path| world.has_fake_clock().map(|()| path));
    match &clocks {
        Ok(path) => emit(&format!("every node has a simulated clock ({})", path.display())),
        Err(why) => emit(&format!("{why}: no clock faults")),
    }
    let context = Context { clocks: clocks.is_ok(), ..context };
    let catalogue = match plan.control {
        Some(Control::Minority) => vec![faults::MINORITY],
        _ => faults::chosen(&plan.faults, context).map_err(|why| with_reason(why, &clocks))?,
    };
    if plan.control == Some(Control::Unsynced) {
        world.disks.iter().for_each(|disk| disk.faults(|faults| faults.lies = true));
    }
    // The processes end when they are dropped.
    let mut python_processes = Vec::new();
    let mut pythons = Vec::new();
    if let Some(interpreter) = &plan.python {
        for class in CLASSES {
            let (python, process) = Python::start(interpreter, class, &world).await?;
            pythons.push(python);
            python_processes.push(process);
        }
    }
    let clients = Clients::start(&world, plan, &pythons).await;
    let since = Instant::now();
    let mut remaining: Vec<Fault> = Vec::new();
    let mut gave_up = None;
    let mut violations = Vec::new();
    // Each fault gets its own random generator. How often a fault draws depends on timing, and must not influence the
    // following faults. The clients use other seeds too.
    let mut order = StdRng::seed_from_u64(plan.seed.rotate_left(32));
    let mut dealt = 0;
    let named = if plan.faults.is_empty() { 0 } else { catalogue.len() };
    while (since.elapsed() < plan.length || dealt < named.max(plan.count)) && gave_up.is_none() {
        if remaining.is_empty() {
            // Use every fault once before repeating any.
            remaining.clone_from(&catalogue);
        }
        let fault = remaining.swap_remove(order.random_range(0..remaining.len()));
        dealt += 1;
        world.rng = StdRng::seed_from_u64(order.random());
        // The cluster never recovers from this control, so do not wait for it.
        let time_limit = if plan.control == Some(Control::Minority) { Duration::ZERO } else { HEALTHY_WITHIN };
        let injected = catch_panic(one(&mut world, &fault, time_limit, emit)).await;
        let injection = match injected.and_then(|injection| world.all_run().map(|()| injection)) {
            Ok(injection) => injection,
            Err(what) => {
                // Remove an unfinished partition, so that it does not influence the final state of the nodes.
                faults::clear_firewalls(&world);
                violations.push(Violation { checker: "faults", what });
                break;
            }
        };
        gave_up = injection.recovered.is_none().then(|| injection.fault.clone());
        world.recorder.so_far().injections.push(injection);
        if plan.control.is_some() {
            // Check the record now, so that the report shows how long the checkers needed.
            let found = early(&world.recorder.so_far().clone());
            if let Some(violation) = found {
                emit(&format!("{} found: {violation}", clock(world.recorder.now())));
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(order.random_range(200..1_500))).await;
    }
    let recorder = clients.stop(&mut violations, emit).await;
    if violations.is_empty()
        && let Err(what) = world.all_run()
    {
        violations.push(Violation { checker: "processes", what });
    }
    // Wait for the leases even after a violation. Otherwise a key could expire while the nodes are compared.
    if gave_up.is_none() && coordinates(plan) {
        let finished = catch_panic(coordination::finish(&transport(&world, None))).await;
        violations.extend(finished.err().map(|what| Violation { checker: "leases", what }));
    }
    // With a control, the recorded requests differ from those that were sent, so they cannot be repeated.
    if violations.is_empty() && gave_up.is_none() && plan.control.is_none() {
        match catch_panic(replay(&mut world)).await {
            Ok(sent) => emit(&format!("{} {sent} writes repeated", clock(world.recorder.now()))),
            Err(what) => violations.push(Violation { checker: "once", what }),
        }
    }
    // Two separate clusters never reach the same state.
    if plan.control != Some(Control::Minority) {
        match catch_panic(world.copies()).await {
            Ok(copies) => recorder.so_far().copies = copies,
            Err(what) => violations.push(Violation { checker: "replicas", what }),
        }
        match catch_panic(final_statuses(&mut world)).await {
            Ok(final_statuses) => recorder.so_far().final_statuses = final_statuses,
            Err(what) => violations.push(Violation { checker: "replicas", what }),
        }
        if let Err(what) = catch_panic(read_all(&mut world)).await {
            violations.push(Violation { checker: "equal", what });
        }
    }
    let mut logs = world.logs();
    logs.extend(python_processes.iter().map(|process| (process.name().to_owned(), process.whole_log())));
    violations.extend(logs.iter().flat_map(|(name, log)| forbidden_log_lines(name, log)));
    let record = recorder.so_far().clone();
    emit(&format!("{}, {} requests to the ring", record.counts(), record.ring.len()));
    for Cached { client, snapshots } in &record.coordination.caches {
        emit(&format!("the cache of {client} showed {} snapshots", snapshots.len()));
    }
    for python in &pythons {
        emit(&python.summary());
    }
    served::unserved(&record, is_tolerated).iter().for_each(|line| emit(&format!("ring, {line}")));
    violations.extend(checkers::check(&record));
    Ok(Report { record, violations, logs })
}

/// Faults that leave a majority of each key's owners in touch with each other and with the other nodes.
const TOLERATED: [&str; 15] = [
    "kill",
    "kill-leader",
    "pause",
    "restart",
    "power-off",
    "cut-off",
    "alone",
    "one-way",
    "streams-cut",
    "half-open",
    "gossip-cut",
    "doubled",
    "wiped-disk",
    "growth",
    "transfer",
];

/// Whether a request to the ring should succeed in spite of this fault. Requests to its victim need not.
fn is_tolerated(fault: &Injection, done: &RingOperation) -> bool {
    // The name may have an addition, as in "n2, deaf".
    let is_victim = |node: usize| fault.on.split(", ").any(|name| name == format!("n{}", node + 1));
    TOLERATED.contains(&fault.fault.as_str()) && !done.asked.is_some_and(is_victim)
}

/// Finds log lines that no process may write, not even during a fault.
fn forbidden_log_lines(name: &str, log: &str) -> Vec<Violation> {
    let accident = |line: &&str| line.contains("panicked at") || line.contains(ALREADY_EXITED);
    let told = |line: &str| Violation { checker: "processes", what: format!("{name}: {}", line.trim()) };
    log.lines().filter(accident).map(told).collect()
}

/// Runs `work` and converts a panic to an error with its first line. So a node that does not become ready is a
/// violation like any other, with its history and logs.
async fn catch_panic<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let mut work = pin!(work);
    poll_fn(|context| {
        let polled = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
        polled.unwrap_or_else(|panic| Poll::Ready(Err(reason(&*panic))))
    })
    .await
}

/// The first line of a panic message.
fn reason(panic: &(dyn Any + Send)) -> String {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let text = owned.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message");
    text.lines().next().unwrap_or_default().to_owned()
}

/// Explains why a fault is impossible. Adds the reason why there are no simulated clocks, if so.
fn with_reason(why: String, clocks: &Result<PathBuf, String>) -> String {
    clocks.as_ref().map_or_else(|no_clocks| format!("{why}; {no_clocks}"), |_| why.clone())
}

/// Applies the checkers that can examine an unfinished run: they tolerate that current writes are missing from the
/// record.
fn early(record: &Record) -> Option<Violation> {
    let mut found = checkers::check(record);
    found.retain(|violation| matches!(violation.checker, "order" | "once"));
    (!found.is_empty()).then(|| found.swap_remove(0))
}

async fn one(
    world: &mut World,
    fault: &Fault,
    time_limit: Duration,
    emit: &(dyn Fn(&str) + Send + Sync),
) -> Result<Injection, String> {
    let hold = Duration::from_millis(world.rng.random_range(500..4_000));
    let began = world.recorder.now();
    emit(&format!("{} {} for {:.1} s", clock(began), fault.name, hold.as_secs_f64()));
    let injected = (fault.inject)(world, hold).await.map_err(|why| format!("{}: {why}", fault.name))?;
    let ended = world.recorder.now();
    let recovered = world.writes_everywhere(RESUMES_WITHIN).await.then(|| world.recorder.now());
    let took = recovered.map_or("NEVER".to_owned(), |at| format!("{} ms", (at - ended) / 1_000));
    emit(&format!(
        "{} {} on {} over ({}); writes everywhere after {took}",
        clock(ended),
        fault.name,
        injected.on,
        injected.evidence
    ));
    let healthy = world.wait_until_healthy(time_limit).await;
    if let Err(why) = &healthy {
        emit(&format!(
            "{} cluster not recovered {time_limit:?} after {}: {why}",
            clock(world.recorder.now()),
            fault.name
        ));
    }
    let fault = fault.name.to_owned();
    let recovered = recovered.filter(|_| healthy.is_ok());
    Ok(Injection { fault, on: injected.on, began, ended, recovered, evidence: injected.evidence })
}

fn clock(at: u64) -> String {
    format!("{:>8.3}", at as f64 / 1e6)
}

/// Whether clients use transactions, leases, locks and watches. The controls are for the other checkers.
fn coordinates(plan: &Plan) -> bool {
    plan.control.is_none()
}

fn transport(world: &World, library: Option<Client>) -> HttpTransport {
    HttpTransport {
        http: world.http.clone(),
        addresses: world.addresses.clone(),
        recorder: world.recorder.clone(),
        library,
    }
}

struct Clients {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    /// The tasks that record the caches. They run until they are aborted.
    caches: Vec<JoinHandle<()>>,
    increments: Option<JoinHandle<counter::Sums>>,
    recorder: Recorder,
}

impl Clients {
    async fn start(world: &World, plan: &Plan, pythons: &[Python]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let recorder = world.recorder.clone();
        let nodes = world.all();
        let worker = |number, way| {
            let addresses = world.addresses.clone();
            let recorder = world.recorder.clone();
            Worker { number, way, addresses, recorder, control: plan.control }
        };
        // The checker `once` counts revisions from this read on.
        let all = Call::List { prefix: "nothing/".to_owned(), freshness: Freshness::Linearizable };
        let first = worker(nodes.len() + LIBRARIES + pythons.len(), Way::Plain(world.http.clone(), 0));
        first.perform(&all, 0).await;
        // The first request creates the ring, which requires all nodes.
        RingWorker::new(first).perform(0, "nothing", None).await;
        let plain = nodes.iter().map(|&node| Way::Plain(world.http.clone(), node));
        let library = |_| {
            let client = Client::builder().endpoints(world.addresses.all()).build();
            Way::Library(client.expect("a client"))
        };
        let python = pythons.iter().cloned().map(Way::Python);
        let ways: Vec<Way> = plain.chain((0..LIBRARIES).map(library)).chain(python).collect();
        let working = ways.into_iter().enumerate().flat_map(|(number, way)| {
            let ring = RingWorker::new(worker(number, way.clone())).work(plan.seed, Arc::clone(&stop));
            let log = worker(number, way).work(Script::new(plan.seed, number), Arc::clone(&stop));
            [tokio::spawn(log), tokio::spawn(ring)]
        });
        let mut tasks: Vec<_> = working.collect();
        tasks.extend((0..world.net.machines()).map(|node| {
            let http = world.http.clone();
            let addresses = world.addresses.clone();
            tokio::spawn(watch(http, addresses, node, recorder.clone(), Arc::clone(&stop)))
        }));
        for client in (0..COORDINATORS).filter(|_| coordinates(plan)) {
            let library = Client::builder().endpoints(world.addresses.all()).build().expect("a client");
            let plain = transport(world, None);
            let library = transport(world, Some(library));
            let seed = plan.seed;
            let stop = Arc::clone(&stop);
            tasks.push(tokio::spawn(async move {
                tokio::select! {
                    () = coordination::work(&plain, seed, client, &stop) => {}
                    () = coordination::watch_throughout(&library), if client == 0 => {}
                }
            }));
        }
        let mut caches = Vec::new();
        let mut increments = None;
        if coordinates(plan) {
            let library = Client::builder().endpoints(world.addresses.all()).build().expect("a client");
            increments = Some(tokio::spawn(counter::count(library.clone(), transport(world, None), Arc::clone(&stop))));
            caches.push(tokio::spawn(record_rust_cache(library, recorder.clone())));
            tasks.push(tokio::spawn(semaphore::compete(transport(world, None), plan.seed, Arc::clone(&stop))));
            let grpc = GrpcTransport(transport(world, None));
            let seed = plan.seed;
            let stop = Arc::clone(&stop);
            tasks.push(tokio::spawn(async move { coordination::work(&grpc, seed, COORDINATORS, &stop).await }));
        }
        for (client, python) in (COORDINATORS + 1..).zip(pythons) {
            caches.push(tokio::spawn(record_python_cache(python.clone(), recorder.clone())));
            let transport = PythonTransport { python: python.clone(), plain: transport(world, None) };
            let seed = plan.seed;
            let stop = Arc::clone(&stop);
            tasks.push(tokio::spawn(async move {
                coordination::work_through_library(&transport, seed, client, &stop).await
            }));
        }
        Self { stop, tasks, caches, increments, recorder }
    }

    /// Stops the clients. A client that received an invalid response has panicked before, which is a violation.
    async fn stop(self, violations: &mut Vec<Violation>, emit: &(dyn Fn(&str) + Send + Sync)) -> Recorder {
        self.stop.store(true, Ordering::Relaxed);
        let mut results = join_all(self.tasks).await;
        if let Some(increments) = self.increments {
            match increments.await.map(|sums| counter::check(&sums)) {
                Ok(Ok(summary)) => emit(&summary),
                Ok(Err(what)) => violations.push(Violation { checker: "counter", what }),
                Err(panic) => results.push(Err(panic)),
            }
        }
        // If a cache does not catch up, its checker says so.
        until(CATCHES_UP_WITHIN, async || have_caught_up(&self.recorder.so_far()).then_some(())).await;
        self.caches.iter().for_each(JoinHandle::abort);
        results.extend(join_all(self.caches).await);
        for result in results {
            if let Err(Ok(panic)) = result.map_err(JoinError::try_into_panic) {
                violations.push(Violation { checker: "clients", what: reason(&*panic) });
            }
        }
        self.recorder
    }
}

impl Report {
    /// Writes the history and the logs to a directory.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn save(&self, directory: &Path) -> std::io::Result<PathBuf> {
        std::fs::create_dir_all(directory)?;
        let history = directory.join("history.jsonl");
        self.record.save(&history)?;
        for (name, log) in &self.logs {
            std::fs::write(directory.join(format!("{name}.log")), log)?;
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_panics_or_ends_by_itself_is_found() {
        let log = "0.1s ready\n1.0s thread 'main' panicked at node/src/main.rs:1:2:\n  \
                   1.2s --- it had ended by itself (exit status: 101)";
        let found: Vec<String> = forbidden_log_lines("n1", log).iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[1], "processes: n1: 1.2s --- it had ended by itself (exit status: 101)");
    }

    #[tokio::test]
    async fn a_panic_is_reported_by_its_first_line() {
        let panics = async {
            tokio::task::yield_now().await;
            let node = "n1";
            panic!("{node} ended instead of getting ready:\nits log");
        };
        let ended: Result<(), String> = catch_panic(panics).await;
        assert_eq!(ended, Err("n1 ended instead of getting ready:".to_owned()));
        assert_eq!(catch_panic(async { Ok(1) }).await, Ok(1));
    }
}
