//! One key, six nodes, random schedules: messages are late or lost, nodes restart, and the key's slot moves again and
//! again while some nodes hear of it late. Clients send a request to another owner while the first one still works on
//! it. Quorum reads and writes must be linearizable, and no write may become two versions.
//!
//! `MUSTER_SEED=0..100000 cargo test --release -p muster-ring-core` runs more schedules. A failure names its seed.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use bytes::Bytes;
use muster_ring_core::operation::Failure;
use muster_ring_core::plan::{PlannerInput, Report, WantedMembers, plan_next_layout_change};
use muster_ring_core::quorum::{Consistency, majority};
use muster_ring_core::recent::{MAX_REQUEST, MAX_WRITES};
use muster_ring_core::{
    Actor, Attempt, CausalContext, Coordinator, DedupStatus, Dot, Layout, LayoutChange, Member, NodeNumber, Operation,
    Output, RecentWrites, Record, Reply, Slot, Write,
};
use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

const NODES: u32 = 6;
const OPERATIONS: usize = 12;
const STEPS: usize = 2500;
/// The steps of a minute, so nodes forget writes during a schedule. No message takes longer, and no request.
const MINUTE: usize = 1000;

/// A rule that is broken on purpose, so that the test proves that it would notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// Nodes answer requests of any epoch.
    Epochs,
    /// A new owner serves before it has copied the slot.
    Fill,
    /// A read does not store what it returns.
    WriteBack,
    /// No owner recalls a write that is sent again.
    Recall,
    /// An owner takes an offer that does not cover its own copy.
    Offer,
    /// An owner votes for every attempt of a write.
    Votes,
    /// The coordinator treats an unanswered offer as refused.
    Doubt,
}

#[derive(Debug, Clone)]
enum Message {
    Read {
        request: Request,
        votes: bool,
    },
    Store {
        request: Request,
        record: Record,
        is_offer: bool,
    },
    Reply {
        request: Request,
        reply: Reply,
    },
    /// A next owner asks for the slot, and gets it.
    Copy,
    Copied {
        record: Record,
    },
}

/// Which request a reply belongs to.
#[derive(Debug, Clone, Copy)]
struct Request {
    operation: usize,
    first_sent: usize,
    attempt: u32,
    /// The [`Attempt::number`].
    number: u32,
    round: u32,
}

#[derive(Debug, Clone)]
struct Sent {
    at: usize,
    from: NodeNumber,
    to: NodeNumber,
    epoch: u64,
    message: Message,
}

#[derive(Debug)]
struct Node {
    layout: Layout,
    record: Record,
    start: u32,
    recent: RecentWrites,
    /// When it began to use the current epoch of the slot.
    epoch_since: usize,
    filled: BTreeSet<(usize, u64)>,
    sources: BTreeMap<u64, BTreeSet<NodeNumber>>,
}

impl Node {
    fn merge(&mut self, record: &Record, at: usize) {
        self.record.merge(record);
        self.recent.record_stored_writes(record, time(at));
    }

    fn recall(&mut self, request: Request, votes: bool, broken: Broken, at: usize) -> DedupStatus {
        let age = time(at - request.first_sent);
        let token = self.recent.issue_token();
        let attempt = Attempt { write: request.operation as u64, number: request.number, age, token };
        match broken {
            Broken::Recall => DedupStatus::New,
            _ if votes && broken != Broken::Votes => self.recent.vote_for_attempt(attempt, time(at)),
            _ => self.recent.dedup_status(attempt, time(at)),
        }
    }
}

#[derive(Debug)]
struct Running {
    /// The index of its event.
    id: usize,
    coordinator: NodeNumber,
    operation: Operation,
    /// Waits for a later layout.
    moved: bool,
    /// When the operation was first sent to an owner.
    first_sent: usize,
    /// The [`Attempt::number`].
    number: u32,
}

/// An operation of a client: the value that it wrote or read, and when.
#[derive(Debug, Clone, Copy)]
struct Event {
    is_write: bool,
    value: u32,
    began: usize,
    /// `None`: a write without an answer. It may take effect at any time, or never.
    ended: Option<usize>,
}

fn time(at: usize) -> Duration {
    Duration::from_secs(60) * at as u32 / MINUTE as u32
}

/// The retention is as short as it may be, so that owners forget writes during a run.
fn no_recent_writes(at: usize) -> RecentWrites {
    RecentWrites::new(time(at), 0, MAX_WRITES, MAX_REQUEST)
}

struct World {
    random: StdRng,
    broken: Broken,
    changes: Vec<LayoutChange>,
    latest: Layout,
    nodes: BTreeMap<NodeNumber, Node>,
    wanted: WantedMembers,
    network: Vec<Sent>,
    /// By attempt. An owner may still carry out an operation that was sent to another one since.
    running: BTreeMap<u32, Running>,
    events: Vec<Event>,
    /// The last attempt of each operation.
    last: BTreeMap<usize, u32>,
    attempts: u32,
    /// The versions that any owner has ever had, by their writes.
    versions: BTreeMap<u64, BTreeSet<Dot>>,
}

fn node_without_data() -> Node {
    Node {
        layout: Layout::default(),
        record: Record::default(),
        start: 0,
        recent: no_recent_writes(0),
        epoch_since: 0,
        filled: BTreeSet::new(),
        sources: BTreeMap::new(),
    }
}

fn slot(layout: &Layout) -> &Slot {
    &layout.slots[0]
}

impl World {
    fn new(seed: u64, broken: Broken) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            broken,
            changes: Vec::new(),
            latest: Layout::default(),
            nodes: (0..NODES).map(|node| (NodeNumber(node), node_without_data())).collect(),
            wanted: (0..3).map(|id| (Uuid::from_u128(id), String::new())).collect(),
            network: Vec::new(),
            running: BTreeMap::new(),
            events: Vec::new(),
            last: BTreeMap::new(),
            attempts: 0,
            versions: BTreeMap::new(),
        };
        let members = world.wanted.keys().zip(0..);
        let member = |id: &Uuid| Member { id: *id, has_data: true, ..Member::default() };
        let first = LayoutChange {
            ring: Uuid::nil(),
            version: 1,
            copies: 3,
            slot_count: 1,
            members: members.map(|(id, number)| (NodeNumber(number), member(id))).collect(),
            slots: vec![(0, Slot { epoch: 1, owners: (0..3).map(NodeNumber).collect(), next: None })],
            ..LayoutChange::default()
        };
        assert!(world.latest.try_apply_change(first.clone()));
        world.changes.push(first);
        let first = world.latest.clone();
        world.nodes.values_mut().for_each(|node| node.layout = first.clone());
        world
    }

    /// The leader looks for the next change. The key is in the first slot, and only that one matters.
    fn change_layout(&mut self) {
        let report =
            |node: &Node| Report { version: node.layout.version, filled: node.filled.clone(), ..Report::default() };
        let mut reports: BTreeMap<_, _> = self.nodes.iter().map(|(number, node)| (*number, report(node))).collect();
        if self.broken == Broken::Fill {
            let epoch = self.latest.slots.first().map_or(0, |slot| slot.epoch);
            reports.values_mut().for_each(|report| _ = report.filled.insert((0, epoch)));
        }
        let input = PlannerInput { copies: 3, wanted: self.wanted.clone(), reports, ..PlannerInput::default() };
        let Some(mut change) = plan_next_layout_change(&self.latest, &input) else { return };
        // A small layout has the same rules.
        change.slots.retain(|(slot, _)| *slot == 0);
        change.slot_count = 1;
        if change.slots.is_empty() && change.members.is_empty() {
            return;
        }
        assert!(self.latest.try_apply_change(change.clone()));
        self.changes.push(change);
    }

    fn send(&mut self, at: usize, (from, to): (NodeNumber, NodeNumber), epoch: u64, mut message: Message) {
        // The sender may stop waiting for a request that arrives nevertheless.
        if let Message::Store { request, .. } = &mut message
            && from != to
            && self.random.random_bool(0.1)
        {
            let lost = self.lost(*request);
            self.network.push(Sent { at, from: to, to: from, epoch, message: lost });
            request.round = u32::MAX;
        }
        if from == to || !self.random.random_bool(0.03) {
            self.network.push(Sent { at, from, to, epoch, message });
        }
    }

    fn lost(&self, request: Request) -> Message {
        Message::Reply { request, reply: if self.broken == Broken::Doubt { Reply::Failed } else { Reply::Lost } }
    }

    /// A client begins an operation.
    fn begin(&mut self, at: usize) {
        let id = self.events.len();
        let is_write = self.random.random_bool(0.5);
        let value = if is_write { id as u32 + 1 } else { 0 };
        self.events.push(Event { is_write, value, began: at, ended: None });
        self.start(id, at, at, 0);
    }

    /// Has an owner carry the operation out, unless every owner is busy.
    fn start(&mut self, id: usize, at: usize, first_sent: usize, number: u32) {
        let busy: BTreeSet<_> = self.running.values().map(|running| running.coordinator).collect();
        let owners = self
            .nodes
            .iter()
            .filter(|(number, node)| slot(&node.layout).read_group().contains(number) && !busy.contains(number));
        let owners: Vec<NodeNumber> = owners.map(|(number, _)| *number).collect();
        let Some(&me) = owners.choose(&mut self.random) else { return };
        let node = &self.nodes[&me];
        let write = self.events[id].is_write.then(|| Write {
            id: id as u64,
            is_repeated: number != 0,
            actor: Actor::new(me.0, node.start),
            // Clocks differ.
            now: u64::from(me.0) * 100 + at as u64,
            seen: CausalContext::All,
            value: Some(Bytes::copy_from_slice(&(id as u32 + 1).to_le_bytes())),
            metadata: Default::default(),
        });
        let coordinator =
            Coordinator { me, suspected_down: [NodeNumber(self.random.random_range(0..2 * NODES))].into() };
        let operation = Operation::new(coordinator, slot(&node.layout).clone(), Consistency::Quorum, write);
        self.attempts += 1;
        self.last.insert(id, self.attempts);
        self.running
            .insert(self.attempts, Running { id, coordinator: me, operation, moved: false, first_sent, number });
        self.drive(self.attempts, at);
    }

    /// The client sends the operation to another owner, if there is enough time.
    fn repeat(&mut self, id: usize, first_sent: usize, at: usize) {
        if at - first_sent < MINUTE {
            self.start(id, at, first_sent, self.attempts + 1);
        }
    }

    /// An attempt has failed, and the client tries again.
    fn fail(&mut self, attempt: u32, at: usize) {
        let Running { id, coordinator, operation, first_sent, number, .. } = self.running.remove(&attempt).unwrap();
        self.nodes.get_mut(&coordinator).unwrap().start += u32::from(operation.has_offer_with_unknown_outcome());
        match operation.may_still_take_effect() {
            _ if self.last[&id] != attempt || self.random.random_bool(0.1) => {}
            true => self.repeat(id, first_sent, at),
            false => self.start(id, at, if number == 0 { at } else { first_sent }, number),
        }
    }

    fn drive(&mut self, attempt: u32, at: usize) {
        while let Some(running) = self.running.get_mut(&attempt) {
            let now = slot(&self.nodes[&running.coordinator].layout);
            if running.moved && now.epoch > running.operation.epoch() {
                running.moved = false;
                if !running.operation.resume_in_new_epoch(now.clone()) {
                    return self.fail(attempt, at);
                }
            }
            let Some(output) = running.operation.poll_output() else { return };
            let me = running.coordinator;
            let id = running.id;
            let is_write = self.events[running.id].is_write;
            let epoch = running.operation.epoch();
            let first_sent = running.first_sent;
            let request = Request {
                operation: id,
                first_sent,
                attempt,
                number: running.number,
                round: running.operation.phase_number(),
            };
            match output {
                // Other owners may have voted in an earlier epoch.
                Output::Vote(to) if to == me && first_sent < self.nodes[&me].epoch_since => {
                    running.operation.handle_reply(
                        me,
                        request.round,
                        Reply::Copy(Record::default(), DedupStatus::Unsure),
                    );
                }
                Output::Read(to) | Output::Vote(to) => {
                    self.send(at, (me, to), epoch, Message::Read { request, votes: output == Output::Vote(to) });
                }
                Output::Store(_, record) if self.broken == Broken::WriteBack && !is_write => {
                    self.finish(attempt, at, &record);
                }
                Output::Offer(to, record) => {
                    let record = Record::clone(&record);
                    self.send(at, (me, to), epoch, Message::Store { request, record, is_offer: true });
                }
                Output::Store(to, record) => {
                    // The coordinator knows its own unfinished writes.
                    self.nodes.get_mut(&me).unwrap().merge(&record, at);
                    let record = Record::clone(&record);
                    self.send(at, (me, to), epoch, Message::Store { request, record, is_offer: false });
                }
                Output::End(Ok(answer)) => self.finish(attempt, at, &answer.record),
                Output::End(Err(Failure::SlotMoved)) => running.moved = true,
                Output::End(Err(_)) => self.fail(attempt, at),
            }
        }
    }

    fn finish(&mut self, attempt: u32, at: usize, record: &Record) {
        let Some(Running { id, .. }) = self.running.remove(&attempt) else { return };
        let event = &mut self.events[id];
        if self.last[&id] != attempt {
            return;
        }
        event.ended = Some(at);
        if !event.is_write {
            let latest = record.versions().first().and_then(|version| version.value.as_ref());
            event.value = latest.map_or(0, |value| u32::from_le_bytes(value[..].try_into().unwrap()));
        }
    }

    fn deliver(&mut self, at: usize) {
        if self.network.is_empty() {
            return;
        }
        let which = self.random.random_range(0..self.network.len());
        let Sent { at: sent, from, to, epoch, message } = self.network.swap_remove(which);
        if at - sent > MINUTE {
            return;
        }
        let node = self.nodes.get_mut(&to).unwrap();
        let own = slot(&node.layout).epoch;
        let in_step = own == epoch || self.broken == Broken::Epochs;
        match message {
            Message::Reply { request, reply } => {
                if let Some(running) = self.running.get_mut(&request.attempt) {
                    running.operation.handle_reply(from, request.round, reply);
                    self.drive(request.attempt, at);
                }
            }
            Message::Copied { record } => {
                node.merge(&record, at);
                if own == epoch {
                    let sources = node.sources.entry(epoch).or_default();
                    sources.insert(from);
                    let owners = &slot(&node.layout).owners;
                    if owners.iter().filter(|owner| sources.contains(owner)).count() >= majority(owners.len()) {
                        node.filled.insert((0, epoch));
                    }
                }
            }
            // The node first has to hear of the newer layout.
            message if own < epoch && !in_step => self.network.push(Sent { at: sent, from, to, epoch, message }),
            Message::Copy if in_step => {
                let record = node.record.clone();
                self.send(at, (to, from), epoch, Message::Copied { record });
            }
            Message::Copy => {}
            Message::Read { request, votes } => {
                let recall = node.recall(request, votes && in_step, self.broken, at);
                let reply = if in_step { Reply::Copy(node.record.clone(), recall) } else { Reply::NewerEpoch };
                self.send(at, (to, from), epoch, Message::Reply { request, reply });
            }
            Message::Store { request, record, is_offer } => {
                let recall = node.recall(request, false, self.broken, at);
                let covers =
                    record.version_vector().covers_all(node.record.version_vector()) || self.broken == Broken::Offer;
                let reply = if !in_step {
                    Reply::NewerEpoch
                } else if is_offer && !(covers && recall == DedupStatus::New) {
                    Reply::Copy(node.record.clone(), recall)
                } else {
                    node.merge(&record, at);
                    for version in record.versions() {
                        self.versions.entry(version.write).or_default().insert(version.dot);
                    }
                    Reply::Stored
                };
                self.send(at, (to, from), epoch, Message::Reply { request, reply });
            }
        }
    }

    /// A node hears of the next layout.
    fn learn(&mut self, number: NodeNumber, at: usize) {
        let node = self.nodes.get_mut(&number).unwrap();
        let Some(change) = self.changes.get(node.layout.version as usize) else { return };
        assert!(node.layout.try_apply_change(change.clone()));
        let now = slot(&node.layout).clone();
        if now.epoch == node.layout.version {
            node.epoch_since = at;
        }
        if !now.is_held_by(number) && node.record != Record::default() {
            // It gives its copy up. If it becomes an owner again, it is another actor.
            node.record = Record::default();
            node.recent = no_recent_writes(at);
            node.start += 1;
        }
        if now.receiving_nodes().any(|newcomer| newcomer == number) {
            for owner in &now.owners {
                self.send(at, (number, *owner), now.epoch, Message::Copy);
            }
        }
    }

    /// The connections of the node end, and with them the requests on their way to it.
    fn restart(&mut self, number: NodeNumber, at: usize) {
        let node = self.nodes.get_mut(&number).unwrap();
        node.start += 1;
        node.recent = no_recent_writes(at);
        let lost = self.network.extract_if(.., |sent| sent.to == number).collect::<Vec<_>>();
        for Sent { from, epoch, message, .. } in lost {
            if let Message::Read { request, .. } | Message::Store { request, .. } = message {
                self.send(at, (number, from), epoch, self.lost(request));
            }
        }
        let lost: Vec<u32> = self
            .running
            .iter()
            .filter(|(_, running)| running.coordinator == number)
            .map(|(attempt, _)| *attempt)
            .collect();
        for attempt in lost {
            let Some(Running { id, first_sent, .. }) = self.running.remove(&attempt) else { continue };
            if self.last[&id] == attempt {
                self.repeat(id, first_sent, at);
            }
        }
    }

    /// A client has no answer yet and asks another owner, or an owner has waited long enough.
    fn time_out(&mut self, at: usize) {
        let attempts: Vec<u32> = self.running.keys().copied().collect();
        let Some(attempt) = attempts.choose(&mut self.random) else { return };
        let Some(running) = self.running.get_mut(attempt) else { return };
        match self.random.random_range(0..3) {
            0 if self.last[&running.id] == *attempt => {
                let id = running.id;
                let first_sent = running.first_sent;
                self.repeat(id, first_sent, at);
            }
            1 => running.operation.mark_replies_late(),
            _ => running.operation.end_with_failure(),
        }
    }

    fn run(&mut self) {
        for at in 0..STEPS {
            let node = NodeNumber(self.random.random_range(0..NODES));
            match self.random.random_range(0..1000) {
                0..8 if self.events.len() < OPERATIONS => self.begin(at),
                8..30 => self.change_layout(),
                30..110 => self.learn(node, at),
                110..113 => {
                    let ids: Vec<u128> = (0..u128::from(NODES)).collect();
                    let members = ids.sample(&mut self.random, 3);
                    self.wanted = members.map(|id| (Uuid::from_u128(*id), String::new())).collect();
                }
                113..115 => self.restart(node, at),
                115..150 => self.time_out(at),
                _ => self.deliver(at),
            }
            let running: Vec<u32> = self.running.keys().copied().collect();
            running.into_iter().for_each(|attempt| self.drive(attempt, at));
        }
    }
}

/// Whether the events have an order that a single register could have produced (Wing and Gong, 1993).
fn is_linearizable(events: &[Event]) -> bool {
    fn search(events: &[Event], done: u64, value: u32, seen: &mut HashSet<(u64, u32)>) -> bool {
        let open = |at: &usize| done & 1 << at == 0;
        if (0..events.len()).filter(open).all(|at| events[at].ended.is_none()) {
            return true;
        }
        if !seen.insert((done, value)) {
            return false;
        }
        let first_end = (0..events.len()).filter(open).filter_map(|at| events[at].ended).min().unwrap_or(usize::MAX);
        (0..events.len()).filter(open).any(|at| {
            let event = events[at];
            let fits = event.began <= first_end && (event.is_write || event.value == value);
            fits && search(events, done | 1 << at, event.value, seen)
        })
    }
    // A read without an answer says nothing.
    let events: Vec<Event> = events.iter().copied().filter(|event| event.is_write || event.ended.is_some()).collect();
    search(&events, 0, 0, &mut HashSet::new())
}

/// Runs schedules until one fails, and returns its seed. Also counts moves and answers, so that a test without them
/// fails.
fn first_failure(seeds: impl IntoIterator<Item = u64>, broken: Broken) -> (Option<u64>, usize, usize) {
    let mut moves = 0;
    let mut answered = 0;
    for seed in seeds {
        let mut world = World::new(seed, broken);
        world.run();
        moves +=
            world.changes.iter().filter(|change| change.slots.iter().any(|(_, slot)| slot.next.is_none())).count() - 1;
        answered += world.events.iter().filter(|event| event.ended.is_some()).count();
        if !is_linearizable(&world.events) || world.versions.values().any(|dots| dots.len() > 1) {
            return (Some(seed), moves, answered);
        }
    }
    (None, moves, answered)
}

#[test]
fn reads_and_writes_are_linearizable_while_the_slot_moves() {
    let (failed, moves, answered) = first_failure(seeds::all(0..1_000), Broken::Nothing);
    assert_eq!(failed, None, "the seed of a schedule that breaks a promise");
    assert!(moves > 1_000 && answered > 6_000 || !seeds::are_default(), "{moves} moves, {answered} answers");
}

#[test]
fn each_broken_rule_is_noticed() {
    for broken in
        [Broken::Epochs, Broken::Fill, Broken::WriteBack, Broken::Recall, Broken::Offer, Broken::Votes, Broken::Doubt]
    {
        assert!(first_failure(0..20_000, broken).0.is_some(), "{broken:?}");
    }
}
