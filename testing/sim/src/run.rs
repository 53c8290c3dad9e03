//! One run: the nodes form a cluster, clients use it while faults happen, and the checkers check the record.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_ring_core::Step;
use muster_sim_runtime::Millis;
use muster_test_support::checkers::minority::NOTICED_WITHIN;
use muster_test_support::checkers::{self, Violation};
use muster_test_support::history::control::Control as ClientControl;
use muster_test_support::history::coordination;
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use muster_test_support::history::record::{Copy, Injection, Minority, Record};
use muster_test_support::history::script::{Executor, Script};

use crate::archive::{self, ArchiveChecker};
use crate::bad_blocks::check_healed;
use crate::client::Worker;
use crate::cluster::Cluster;
use crate::configuration::Configuration;
use crate::faults::{ALL, ActiveFault, Fault, isolate, repair};
use crate::ring::{RingClient, are_equal, copies, unserved};
use crate::ring_faults::{RingFaults, Situation};
use crate::scene::{set_setting, spawn};
use crate::{kept, watchdog};

/// After a fault, every node must accept writes within this time. The torture test has the same limit.
const RECOVERY_LIMIT: Millis = 30_000;
/// All nodes must be voters again within this time. The same limit holds for the moves of the ring.
const COMPLETE_LIMIT: Millis = 60_000;
/// The replicas of the ring must be equal again within this time. They compare their records every 10 s.
const EQUAL_LIMIT: Millis = 60_000;
/// The time for the last operations of the clients.
const LAST_OPERATIONS: Millis = 10_000;
/// How long clients write to two clusters after a wrong recovery.
const TWO_CLUSTERS: Millis = 12_000;
/// More than a packet takes on a good network.
const IN_TRANSIT: Millis = 10;
/// The number of attempts to list the keys of the nodes.
const LIST_ATTEMPTS: usize = 4;

/// The number of clients that use transactions, leases, locks and watches.
const COORDINATORS: usize = 3;

/// In one of this many runs with more than three nodes, the last node joins while clients write.
const LATE_JOIN: u64 = 4;

/// The settings of a run.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The seed of all random choices.
    pub seed: u64,
    /// The possible faults. All kinds if this is empty.
    pub faults: Vec<Fault>,
    /// A defect that the checkers must find.
    pub control: Option<Control>,
    /// The size and the features of the cluster. The seed draws them if this is `None`.
    pub configuration: Option<Configuration>,
}

impl Plan {
    /// Returns a plan for three to five nodes with ring data and no other feature, for tests of the checkers.
    pub fn plain(seed: u64) -> Self {
        Self { seed, configuration: Some(Configuration::plain(3 + seed as usize % 3)), ..Self::default() }
    }
}

/// A defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Clients change their requests, so that the record suggests a defective server.
    Client(ClientControl),
    /// The disks only pretend to sync.
    DisksDoNotSync,
    /// An operator recovers the cluster from an isolated node, although the others still run.
    WrongRecovery,
    /// The record calls each partition a fault of one node, so the requests that it fails have no excuse.
    HalvesAreTolerated,
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// All observations.
    pub record: Record,
    /// The violations that the checkers found.
    pub violations: Vec<Violation>,
    /// The faults of the ring that have occurred.
    pub situations: BTreeSet<Situation>,
    /// A hash of all packets and answers. It is the same for identical runs.
    pub trace: u64,
    /// The hash after each millisecond. It shows where two runs begin to differ.
    pub traces: Vec<u64>,
    /// The events of the run as text.
    pub log: Vec<String>,
    /// The virtual duration of the run.
    pub length: Millis,
}

/// Runs a plan.
pub fn run(plan: &Plan) -> Report {
    watchdog::begin(plan.seed);
    let mut run = Run::new(plan);
    let mut violations = run.execute(plan).unwrap_or_else(|what| {
        run.log(format!("the run fails: {what}"));
        run.list_remaining_data();
        vec![Violation { checker: "run", what }]
    });
    let mut record = run.cluster.recorder.with(std::mem::take);
    if plan.control == Some(Control::HalvesAreTolerated) {
        record
            .injections
            .iter_mut()
            .for_each(|injection| injection.fault = injection.fault.replace("Halves", "CutOff"));
    }
    // A failed run is checked as well, because the failure may hide a lost write.
    let mut from_checkers = checkers::check(&record);
    if !violations.is_empty() && record.copies.is_empty() {
        // No node could be read, so nothing is known about lost writes.
        from_checkers.retain(|violation| violation.checker != "durable");
    }
    violations.extend(from_checkers);
    violations.extend(run.cluster.layouts.check());
    violations
        .extend(unserved(&record, &run.cluster.layouts).into_iter().map(|what| Violation { checker: "served", what }));
    // This comes after the other checks, because it loses acknowledged writes on purpose.
    if let Some(archive) = run.archive.take()
        && violations.is_empty()
    {
        match archive.finish(&mut run.cluster) {
            Ok(summary) => run.log(summary),
            Err(what) => violations.push(Violation { checker: "archive", what }),
        }
    }
    run.cluster.sim.note(format!("{:?} {:?} {:?}", record.operations, record.ring, record.coordination));
    let trace = run.cluster.sim.trace();
    let traces = run.cluster.sim.traces().to_vec();
    let length = muster_sim_runtime::now();
    let Run { cluster, configuration, ring, mut log, .. } = run;
    // A thread has only one simulated world at a time.
    drop(cluster);
    if configuration.archive && violations.is_empty() {
        match archive::copies::run(plan.seed, configuration) {
            Ok(story) => log.push(story),
            Err(what) => violations.push(Violation { checker: "copies", what }),
        }
    }
    Report { violations, situations: ring.situations, trace, traces, log, length, record }
}

struct Run {
    cluster: Cluster,
    configuration: Configuration,
    control: Option<Control>,
    /// Tells the clients to stop.
    stop: Arc<AtomicBool>,
    log: Vec<String>,
    probes: usize,
    ring: RingFaults,
    archive: Option<ArchiveChecker>,
}

impl Run {
    fn new(plan: &Plan) -> Self {
        let configuration = plan.configuration.unwrap_or_else(|| Configuration::draw(plan.seed));
        let mut cluster = configuration.create_cluster(plan.seed);
        Self {
            archive: configuration.archive.then(|| ArchiveChecker::new(&mut cluster, configuration.keys())),
            cluster,
            configuration,
            control: plan.control,
            stop: Arc::default(),
            log: vec![format!("{configuration:?}")],
            probes: 0,
            ring: RingFaults::default(),
        }
    }

    /// Returns the violations that the record cannot show.
    fn execute(&mut self, plan: &Plan) -> Result<Vec<Violation>, String> {
        let count = self.cluster.count();
        let joins_late = self.configuration.nodes > 3
            && self.configuration.ring
            && plan.seed.is_multiple_of(LATE_JOIN)
            && plan.control.is_none();
        for node in 0..count - usize::from(joins_late) {
            self.cluster.start(node);
            let pause = self.cluster.sim.draw(0..300);
            self.run_for(pause)?;
        }
        if joins_late {
            self.wait_until("three voters", |cluster| (cluster.voters() >= 3).then_some(()).ok_or("fewer".to_owned()))?;
        } else {
            self.wait_until_complete("the start")?;
        }
        self.cluster.set_bootstrapped();
        // The checkers count revisions from here on.
        let begin = Call::List { prefix: "nothing/".to_owned(), freshness: Freshness::Linearizable };
        self.perform(0, begin)?;
        if plan.control.is_none() {
            // Scrub and compare throughout the run, so that the checks meet every fault.
            set_setting(&mut self.cluster, "check_interval", "10s")?;
        }
        if self.configuration.kept_versions {
            kept::keep_all_keys(&mut self.cluster)?;
        }
        for number in 0..self.client_count() {
            let control = match plan.control {
                Some(Control::Client(control)) => Some(control),
                Some(Control::DisksDoNotSync | Control::WrongRecovery | Control::HalvesAreTolerated) | None => None,
            };
            let worker = Worker { control, ..self.worker(number) };
            self.cluster
                .sim
                .spawn(self.cluster.clients(), worker.work(Script::new(plan.seed, number), self.stop.clone()));
            if number < COORDINATORS && plan.control.is_none() {
                let transport = self.worker(number);
                let seed = plan.seed;
                let stop = self.stop.clone();
                self.cluster.sim.spawn(self.cluster.clients(), async move {
                    coordination::work(&transport, seed, number, &stop).await
                });
            }
            if self.configuration.ring {
                let client = self.ring_client(number);
                self.cluster.sim.spawn(self.cluster.clients(), client.work(plan.seed, self.stop.clone()));
            }
        }
        if joins_late {
            self.join(count - 1)?;
        }
        if self.control == Some(Control::WrongRecovery) {
            self.recover_wrongly()?;
        } else {
            self.inject_faults(&plan.faults)?;
        }
        self.stop_clients()?;
        self.wait_until_complete("all faults")?;
        if plan.control.is_none() {
            let transport = self.worker(self.client_count());
            spawn(&self.cluster, async move { coordination::finish(&transport).await })
                .try_wait(&mut self.cluster)??;
        }
        self.list_all_data()?;
        self.wait_until_at_rest()?;
        self.wait_until_equal()?;
        if plan.control.is_none() {
            self.wait_until_verified()?;
            let configuration = self.configuration;
            self.wait_until("the drawn configuration", |cluster| configuration.check(cluster))?;
            if configuration.kept_versions {
                kept::check_against_record(&mut self.cluster)?;
            }
        }
        spawn(&self.cluster, self.ring_client(self.client_count()).read_all()).try_wait(&mut self.cluster)?;
        self.ring.check(&mut self.cluster)
    }

    /// Starts a node once the ring has data, and waits until slots move. The first fault then meets the move.
    fn join(&mut self, node: usize) -> Result<(), String> {
        self.wait_until("a ring", |cluster| cluster.layouts.latest().map(drop).ok_or("no layout".to_owned()))?;
        let pause = self.cluster.sim.draw(100..900);
        self.run_for(pause)?;
        self.cluster.start(node);
        let ended = self.cluster.recorder.now();
        self.wait_until("a move", |cluster| fills(cluster).then_some(()).ok_or("no slot is copied".to_owned()))?;
        // The leader plans the move before the node has received its first entry.
        let has_joined = |cluster: &Cluster| cluster.inspect(node, |node| !node.view.voters().is_empty()) == Some(true);
        self.wait_until("the join", |cluster| has_joined(cluster).then_some(()).ok_or("no members".to_owned()))?;
        self.ring.situations.insert(Situation::NodeJoins);
        // This explains why requests to the node have failed so far.
        let fault = "LateJoin".to_owned();
        let on = format!("n{node}");
        let evidence = "slots move".to_owned();
        let injection =
            Injection { fault, on, began: 0, ended, recovered: Some(self.cluster.recorder.now()), evidence };
        self.cluster.recorder.with(|record| record.injections.push(injection));
        Ok(())
    }

    fn inject_faults(&mut self, faults: &[Fault]) -> Result<(), String> {
        let count = self.cluster.full_members();
        let among = if faults.is_empty() { &ALL[..] } else { faults };
        let mut faults: Vec<Fault> = among.iter().copied().filter(|fault| fault.suits(count)).collect();
        // Runs with a control have no scrubs, which find the bad blocks.
        faults.retain(|fault| *fault != Fault::BadBlocks || self.control.is_none());
        if faults.is_empty() {
            return Err(format!("none of {among:?} has an effect on {count} nodes"));
        }
        for _ in 0..self.cluster.sim.draw(4..8) {
            if self.control == Some(Control::DisksDoNotSync) {
                self.cluster.stop_syncing();
                let pause = self.cluster.sim.draw(100..1_000);
                self.run_for(pause)?;
            }
            if let Some(archive) = &mut self.archive {
                archive.check(&mut self.cluster)?;
            }
            self.inject_fault(&faults)?;
            let pause = self.cluster.sim.draw(100..1_500);
            self.run_for(pause)?;
        }
        Ok(())
    }

    fn stop_clients(&mut self) -> Result<(), String> {
        self.stop.store(true, Ordering::Relaxed);
        let deadline = muster_sim_runtime::now() + LAST_OPERATIONS;
        // Each running client holds a reference.
        while Arc::strong_count(&self.stop) > 1 && muster_sim_runtime::now() < deadline {
            self.cluster.step()?;
        }
        Ok(())
    }

    /// Records all keys of all nodes. A write without a response may still take effect meanwhile. Then their revisions
    /// differ, and the nodes are asked again.
    fn list_all_data(&mut self) -> Result<(), String> {
        for _ in 0..LIST_ATTEMPTS {
            self.cluster.recorder.with(|record| record.copies.clear());
            (0..self.cluster.count()).try_for_each(|node| self.list_data(node))?;
            let revisions: BTreeSet<u64> =
                self.cluster.recorder.with(|record| record.copies.iter().map(|copy| copy.revision).collect());
            if revisions.len() == 1 {
                break;
            }
            self.log(format!("the nodes were listed at revisions {revisions:?}"));
        }
        Ok(())
    }

    /// Records all keys of a node.
    fn list_data(&mut self, node: usize) -> Result<(), String> {
        let list = Call::List { prefix: String::new(), freshness: Freshness::Linearizable };
        match self.perform(node, list)? {
            Seen::Listed { found, applied, .. } => {
                let copy = Copy { node, revision: applied.unwrap_or(0), found };
                self.cluster.recorder.with(|record| record.copies.push(copy));
                Ok(())
            }
            other => Err(format!("the keys of n{node} cannot be listed: {other:?}")),
        }
    }

    /// After a failed run, repairs all faults and records the keys of all nodes that answer.
    fn list_remaining_data(&mut self) {
        repair(&mut self.cluster);
        self.stop.store(true, Ordering::Relaxed);
        for _ in 0..LAST_OPERATIONS {
            // The first failure is already recorded.
            let _: Result<(), String> = self.cluster.step();
        }
        let listed: Vec<usize> =
            self.cluster.recorder.with(|record| record.copies.iter().map(|copy| copy.node).collect());
        for node in (0..self.cluster.count()).filter(|node| !listed.contains(node)) {
            if !(0..LIST_ATTEMPTS).any(|_| self.list_data(node).is_ok()) {
                self.log(format!("the keys of n{node} cannot be listed"));
            }
        }
    }

    /// Recovers the cluster from an isolated node while the others still run. An operator must never do this.
    fn recover_wrongly(&mut self) -> Result<(), String> {
        let one = self.cluster.sim.draw(0..self.cluster.count());
        let cluster = self.cluster.inspect(one, |replication| replication.view.cluster_id()).flatten();
        let cluster = cluster.ok_or_else(|| format!("n{one} belongs to no cluster"))?;
        isolate(&mut self.cluster, one);
        self.log(format!("n{one} is isolated"));
        let pause = self.cluster.sim.draw(100..3_000);
        self.run_for(pause)?;
        self.cluster.stop(one, false);
        self.cluster.recover(one, cluster)?;
        self.cluster.start(one);
        self.log(format!("n{one} continues alone"));
        self.run_for(TWO_CLUSTERS)
    }

    /// Injects one fault, or two that overlap.
    fn inject_fault(&mut self, faults: &[Fault]) -> Result<(), String> {
        let draw = |cluster: &mut Cluster| faults[cluster.sim.draw(0..faults.len())];
        self.ring.prepare(&mut self.cluster)?;
        let mut first = draw(&mut self.cluster);
        // Few faults meet a move, so half of them stop a node.
        if faults.contains(&Fault::PowerOff) && fills(&self.cluster) && self.cluster.sim.draw(0..2) == 0 {
            first = Fault::PowerOff;
        }
        if first.is_exclusive() {
            self.wait_until_complete("the earlier faults")?;
        }
        if first == Fault::WipedDisk {
            // Until then, a disk that was wiped earlier still counts as an owner.
            self.wait_until_at_rest()?;
        }
        let second = (self.cluster.sim.draw(0..3) == 0).then(|| draw(&mut self.cluster));
        let second = second.filter(|second| !first.is_exclusive() && !second.is_exclusive());
        let began = self.cluster.recorder.now();
        let mut active = Vec::new();
        for fault in [Some(first), second].into_iter().flatten() {
            let begun = match fault {
                Fault::WipedDisk => self.ring.wipe(&mut self.cluster)?,
                _ => fault.begin(&mut self.cluster),
            };
            self.ring.note_beginning(&self.cluster, &begun);
            if active.is_empty() && self.configuration.ring {
                self.ring.send(&mut self.cluster);
            }
            self.log(format!("{fault:?} begins on {}", begun.names()));
            self.hold(&begun)?;
            active.push(begun);
        }
        self.ring.note_end(&active[0]);
        repair(&mut self.cluster);
        let ended = self.cluster.recorder.now();
        let recovered = self.writes_everywhere()?.then(|| self.cluster.recorder.now());
        // A fault without an effect does not count.
        let mut names = Vec::new();
        let mut on = Vec::new();
        let mut evidence = Vec::new();
        for begun in active {
            let effect = begun.evidence(&self.cluster);
            self.log(format!("{:?} ends: {}", begun.fault, effect.as_deref().unwrap_or("no effect")));
            if let Some(effect) = effect {
                names.push(format!("{:?}", begun.fault));
                on.push(begun.names());
                evidence.push(effect);
            }
        }
        let fault = names.join(" and ");
        let on = on.join(", ");
        let evidence = evidence.join("; ");
        if !names.is_empty() {
            let injection = Injection { fault: fault.clone(), on, began, ended, recovered, evidence };
            self.cluster.recorder.with(|record| record.injections.push(injection));
        }
        if recovered.is_none() {
            return Err(format!("not every node accepts writes {RECOVERY_LIMIT} ms after {fault}"));
        }
        self.ring.note_recovery(&mut self.cluster)?;
        if first == Fault::WipedDisk {
            self.wait_until_complete("a wiped disk")?;
        }
        Ok(())
    }

    /// Lets a fault last. A minority lasts until its nodes must have noticed it, and then they are asked.
    fn hold(&mut self, active: &ActiveFault) -> Result<(), String> {
        if active.fault == Fault::BadBlocks {
            let began = muster_sim_runtime::now();
            return self.wait_until("the repair of bad blocks", |cluster| check_healed(cluster, active, began));
        }
        let Some(minority) = active.minority(self.cluster.count()) else {
            for since in 0..self.cluster.sim.draw(100..3_000) {
                active.step(&mut self.cluster, since);
                self.cluster.step()?;
            }
            return Ok(());
        };
        // Responses of the majority may still be in flight.
        self.run_for(IN_TRANSIT)?;
        let began = self.cluster.recorder.now();
        self.run_for(NOTICED_WITHIN.as_millis() as Millis + 1)?;
        let ended = self.cluster.recorder.now();
        let has_leader = |node: &usize| self.cluster.inspect(*node, |it| it.view.leader()).flatten().is_some();
        let claims = minority.into_iter().filter(has_leader).map(|node| (ended, format!("n{node} names a leader")));
        let is_outage = active.fault == Fault::LostMajority;
        let minority = Minority { began, ended, is_outage, claims: claims.collect() };
        self.cluster.recorder.with(|record| record.minorities.push(minority));
        Ok(())
    }

    fn writes_everywhere(&mut self) -> Result<bool, String> {
        let deadline = muster_sim_runtime::now() + RECOVERY_LIMIT;
        for node in 0..self.cluster.count() {
            loop {
                if muster_sim_runtime::now() >= deadline {
                    return Ok(false);
                }
                self.probes += 1;
                let key = format!("probe/{node}");
                let value = format!("probe-{}", self.probes);
                let get = Call::Get { key: key.clone(), freshness: Freshness::Linearizable };
                let put = Call::Put { key, value, condition: Condition::Always, again: None };
                if self.perform(node, put)?.is_acked() && matches!(self.perform(node, get)?, Seen::Read { .. }) {
                    break;
                }
                self.run_for(20)?;
            }
        }
        Ok(true)
    }

    /// Waits until all nodes are voters, and no other voter exists.
    fn wait_until_complete(&mut self, after: &str) -> Result<(), String> {
        self.cluster.synchronize_clocks();
        self.wait_until(&format!("a complete cluster after {after}"), Cluster::is_complete)
    }

    fn wait_until_at_rest(&mut self) -> Result<(), String> {
        self.wait_until("a settled ring", |cluster| cluster.is_ring_settled(0..cluster.full_members()))
    }

    fn wait_until(&mut self, what: &str, check: impl Fn(&Cluster) -> Result<(), String>) -> Result<(), String> {
        let deadline = muster_sim_runtime::now() + COMPLETE_LIMIT;
        while let Err(missing) = check(&self.cluster) {
            if muster_sim_runtime::now() >= deadline {
                return Err(format!("waited {COMPLETE_LIMIT} ms for {what}: {missing}"));
            }
            self.run_for(20)?;
        }
        self.log(format!("reached {what}"));
        Ok(())
    }

    /// Returns the number of clients: equally many for each node, and enough for their operations to overlap.
    fn client_count(&self) -> usize {
        COORDINATORS.next_multiple_of(self.cluster.count())
    }

    fn worker(&self, number: usize) -> Worker {
        let nodes = self.cluster.requests.clone();
        let recorder = self.cluster.recorder.clone();
        Worker { number, nodes, recorder, control: None }
    }

    fn ring_client(&self, number: usize) -> RingClient {
        let reads_one_copy = self.control == Some(Control::Client(ClientControl::StaleReads));
        RingClient { reads_one_copy, ..RingClient::new(&self.cluster, number) }
    }

    /// Waits until every node has recently passed a scrub and a comparison, and has needed no repair without a bad
    /// block.
    fn wait_until_verified(&mut self) -> Result<(), String> {
        self.wait_until("verified replicas", |cluster| {
            for node in 0..cluster.count() {
                let Some(status) = cluster.inspect_parts(node, |parts| parts.status()) else { continue };
                let is_corrupt = status
                    .health
                    .iter()
                    .flat_map(|member| &member.faults)
                    .any(|fault| fault.code.as_str() == "corruption");
                let integrity = status.integrity;
                let is_recent = [integrity.scrub_age_ms, integrity.comparison_age_ms]
                    .iter()
                    .all(|age| age.is_some_and(|ms| ms < 15_000));
                if is_corrupt || !is_recent || (!integrity.repairs.is_empty() && cluster.sim.failed_reads(node) == 0) {
                    return Err(format!("n{node} reports {integrity:?} and {:?}", status.health));
                }
            }
            Ok(())
        })
    }

    /// Waits until all owners of each key of the ring have the same record, and no other node has one.
    fn wait_until_equal(&mut self) -> Result<(), String> {
        let deadline = muster_sim_runtime::now() + EQUAL_LIMIT;
        loop {
            let Err(difference) = are_equal(&copies(&mut self.cluster)?) else {
                self.log("the ring has equal replicas".to_owned());
                return Ok(());
            };
            if muster_sim_runtime::now() >= deadline {
                return Err(format!("the ring's replicas differ after {EQUAL_LIMIT} ms: {difference}"));
            }
            self.run_for(500)?;
        }
    }

    /// Calls a node as an additional client.
    fn perform(&mut self, node: usize, call: Call) -> Result<Seen, String> {
        let worker = self.worker(self.client_count());
        spawn(&self.cluster, async move { worker.perform(&call, node).await }).try_wait(&mut self.cluster)
    }

    fn run_for(&mut self, time: Millis) -> Result<(), String> {
        (0..time).try_for_each(|_| self.cluster.step())
    }

    fn log(&mut self, what: String) {
        log::info!("{:>6} ms: {what}", muster_sim_runtime::now());
        self.log.push(format!("{:>6} ms: {what}", muster_sim_runtime::now()));
    }
}

/// Whether a new owner copies a slot.
fn fills(cluster: &Cluster) -> bool {
    cluster.layouts.at_step(Step::Fill).next().is_some()
}
