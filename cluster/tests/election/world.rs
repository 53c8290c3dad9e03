//! A cluster in virtual time. The network is that of `muster_cluster::sim`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use muster_cluster::election::{Config, Election, Input, Message, Output};
use muster_cluster::sim::{Latency, Network, Queue};
use muster_cluster::time::Mono;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use crate::checks::History;
use crate::vote::{Ballot, Disk, Flaw, Role, Voter};

pub(crate) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Packets that take between 0.2 ms and `slowest`.
pub(crate) fn up_to(slowest: Duration) -> Latency {
    Latency::Uniform(Duration::from_micros(200), slowest)
}

#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Election(Vec<u8>),
    Ballot(Ballot),
}

/// Something that happens at a given time. `start` counts the starts of the node: events of an earlier process are
/// void.
#[derive(Clone, Debug)]
enum Event {
    Arrival { from: usize, to: usize, packet: Packet },
    Tick { node: usize, start: u32 },
    Heartbeat { node: usize, start: u32, term: u64 },
    VoteTimeout { node: usize, start: u32, campaign: u64 },
    Report { node: usize, start: u32, input: Input },
}

pub(crate) struct Node {
    pub(crate) up: bool,
    start: u32,
    pub(crate) election: Election,
    pub(crate) voter: Voter,
    /// The peers that the core believes to be reachable.
    reachable: BTreeSet<usize>,
    campaign: u64,
    timer: Option<Mono>,
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) seed: u64,
    pub(crate) flaw: Flaw,
    /// Whether the cores know how long their logs are.
    pub(crate) ranks_by_log: bool,
    /// Whether the election's own messages arrive. Votes always do.
    pub(crate) delivers_messages: bool,
    pub(crate) fires_timers: bool,
    pub(crate) traces: bool,
}

impl Plan {
    pub(crate) fn new(nodes: usize, seed: u64) -> Self {
        Self {
            nodes,
            seed,
            flaw: Flaw::None,
            ranks_by_log: true,
            delivers_messages: true,
            fires_timers: true,
            traces: false,
        }
    }
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) now: Mono,
    pub(crate) network: Network,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) nodes: Vec<Node>,
    pub(crate) history: History,
    pub(crate) trace: String,
    pub(crate) campaigns: u64,
    pub(crate) failed_campaigns: u64,
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    queue: Queue<Event>,
}

pub(crate) fn id(node: usize) -> Uuid {
    Uuid::from_u128(node as u128 + 1)
}

fn number(id: Uuid) -> usize {
    usize::try_from(id.as_u128() - 1).expect("a small number")
}

impl World {
    pub(crate) fn new(plan: Plan) -> Self {
        let mut world = Self {
            now: Mono::new(ms(1_000)),
            network: Network::default(),
            rng: Xoshiro256PlusPlus::seed_from_u64(plan.seed),
            nodes: Vec::new(),
            history: History::default(),
            trace: String::new(),
            campaigns: 0,
            failed_campaigns: 0,
            lost: 0,
            duplicated: 0,
            queue: Queue::default(),
            plan,
        };
        world.network.latency = up_to(ms(5));
        for node in 0..world.plan.nodes {
            let election = world.new_core(node, 0);
            let voter = Voter::new(Disk::default(), Mono::ZERO);
            let reachable = BTreeSet::new();
            world.nodes.push(Node { up: false, start: 0, election, voter, reachable, campaign: 0, timer: None });
        }
        (0..world.plan.nodes).for_each(|node| world.start(node));
        world
    }

    fn new_core(&self, node: usize, start: u32) -> Election {
        let seed = self.plan.seed.wrapping_mul(31).wrapping_add((node as u64) << 32 | u64::from(start));
        Election::new(id(node), Config::with_default_timing(seed)).expect("valid settings")
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        let at = (self.now + after).since_origin();
        self.queue.schedule(u64::try_from(at.as_nanos()).expect("a short run"), event);
    }

    /// Starts a node from its disk.
    pub(crate) fn start(&mut self, node: usize) {
        let start = self.nodes[node].start + 1;
        // A restarted voter may have acknowledged a heartbeat just before it stopped.
        let lease = if start == 1 { Mono::ZERO } else { self.now + ms(300) };
        let voter = Voter::new(self.nodes[node].voter.disk.clone(), lease);
        let election = self.new_core(node, start);
        let campaign = self.nodes[node].campaign;
        self.nodes[node] = Node { up: true, start, election, voter, reachable: BTreeSet::new(), campaign, timer: None };
        self.input(node, Input::Electorate((0..self.plan.nodes).map(id).collect()));
        self.report_rank(node);
        self.input(node, Input::Start);
        self.connections_changed();
    }

    /// Kills the process. Its host refuses connections, so the nodes that reach it are certain that the process ended.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].up = false;
        for other in 0..self.plan.nodes {
            if self.nodes[other].up && self.network.can_deliver_stream(node, other) {
                let after = ms(self.rng.random_range(1..8));
                self.report(other, after, Input::LeaderDead { leader: id(node) });
            }
        }
        self.connections_changed();
    }

    /// Turns the machine off. The other nodes only notice that their connections no longer work.
    pub(crate) fn power_off(&mut self, node: usize) {
        self.nodes[node].up = false;
        self.connections_changed();
    }

    /// Stops the process. Its connections seem to work.
    pub(crate) fn pause(&mut self, node: usize) {
        self.connections_changed();
        self.nodes[node].up = false;
    }

    /// Reports an input to the core of a node after a delay.
    pub(crate) fn report(&mut self, node: usize, after: Duration, input: Input) {
        let start = self.nodes[node].start;
        self.schedule(after, Event::Report { node, start, input });
    }

    /// Lets all nodes notice, after a short time, which peers they can reach.
    pub(crate) fn connections_changed(&mut self) {
        for node in 0..self.plan.nodes {
            for peer in (0..self.plan.nodes).filter(|peer| *peer != node) {
                if !self.nodes[node].up {
                    continue;
                }
                let reachable = self.nodes[peer].up && self.network.can_deliver_stream(node, peer);
                let after = ms(self.rng.random_range(2..60));
                self.report(node, after, Input::Reachable { peer: id(peer), reachable });
            }
        }
    }

    fn is_connected(&self, from: usize, to: usize) -> bool {
        self.nodes[from].up && self.nodes[to].up && self.network.can_deliver_datagram(from, to)
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        let is_dropped = matches!(packet, Packet::Election(_)) && !self.plan.delivers_messages;
        let copies = self.network.sample_delivery_delays(&mut self.rng);
        if is_dropped || copies[0].is_none() || !self.is_connected(from, to) {
            self.lost += 1;
            return;
        }
        self.duplicated += u64::from(copies[1].is_some());
        for delay in copies.into_iter().flatten() {
            self.schedule(delay, Event::Arrival { from, to, packet: packet.clone() });
        }
    }

    fn send_to_all(&mut self, from: usize, ballot: &Ballot) {
        for to in (0..self.plan.nodes).filter(|to| *to != from) {
            self.send(from, to, Packet::Ballot(ballot.clone()));
        }
    }

    /// Lets time pass.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        let nanos = u64::try_from(end.since_origin().as_nanos()).expect("a short run");
        while let Some((at, event)) = self.queue.pop_due(nanos) {
            self.now = Mono::new(Duration::from_nanos(at));
            self.handle(event);
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival { from, to, packet } => {
                if !self.is_connected(from, to) {
                    return;
                }
                match packet {
                    Packet::Election(bytes) => {
                        let message = Message::decode(&bytes).expect("a valid message");
                        self.input(to, Input::Message { from: id(from), message });
                    }
                    Packet::Ballot(ballot) => self.handle_ballot(to, from, ballot),
                }
            }
            Event::Tick { node, start } if self.is_current(node, start) => {
                self.nodes[node].timer = None;
                self.input(node, Input::Tick);
            }
            Event::Report { node, start, input } if self.is_current(node, start) => {
                if let Input::Reachable { peer, reachable } = &input {
                    let peer = number(*peer);
                    let known = &mut self.nodes[node].reachable;
                    let _ = if *reachable { known.insert(peer) } else { known.remove(&peer) };
                }
                self.input(node, input);
            }
            Event::Heartbeat { node, start, term } if self.is_current(node, start) => self.send_heartbeat(node, term),
            Event::VoteTimeout { node, start, campaign } if self.is_current(node, start) => {
                let role = &mut self.nodes[node].voter.role;
                if matches!(role, Role::Candidate { campaign: current, .. } if *current == campaign) {
                    *role = Role::Follower;
                    self.failed_campaigns += 1;
                    self.input(node, Input::CampaignFailed);
                }
            }
            Event::Tick { .. } | Event::Report { .. } | Event::Heartbeat { .. } | Event::VoteTimeout { .. } => {}
        }
    }

    fn is_current(&self, node: usize, start: u32) -> bool {
        self.nodes[node].up && self.nodes[node].start == start
    }

    fn report_rank(&mut self, node: usize) {
        if self.plan.ranks_by_log {
            let freshness = self.nodes[node].voter.disk.last();
            self.input(node, Input::Rank { last_log: freshness, priority: 0 });
        }
    }

    /// Gives an input to a node's core and carries out its outputs.
    fn input(&mut self, node: usize, input: Input) {
        let now = self.now;
        self.nodes[node].election.handle(now, input);
        while let Some(output) = self.nodes[node].election.poll() {
            if self.plan.traces {
                let _ = writeln!(self.trace, "{now} {node} {output:?}");
            }
            match output {
                Output::Send { to, message } => self.send(node, number(to), Packet::Election(message.encode())),
                Output::Campaign => self.campaign(node),
                Output::DropLease { .. } => self.nodes[node].voter.lease = now,
            }
        }
        if let Some((leader, term)) = self.nodes[node].election.leader() {
            self.history.leader_seen(leader, term);
        }
        // A suspicion may move the deadline into the past.
        let due = self.nodes[node].election.next_deadline().map(|at| at.max(now));
        let timer = self.nodes[node].timer;
        if let Some(at) = due.filter(|at| self.plan.fires_timers && timer.is_none_or(|set| *at < set)) {
            self.nodes[node].timer = Some(at);
            let start = self.nodes[node].start;
            self.schedule(at.saturating_since(now), Event::Tick { node, start });
        }
    }

    fn majority(&self) -> usize {
        if self.plan.flaw == Flaw::OneVoteWins { 1 } else { self.plan.nodes / 2 + 1 }
    }

    /// Begins a pre-vote.
    fn campaign(&mut self, node: usize) {
        let me = &mut self.nodes[node];
        if me.reachable.len() + 1 < self.plan.nodes / 2 + 1 {
            self.history.fail(format!("{}: node {node} campaigns, but cannot reach a majority", self.now));
            return;
        }
        if me.voter.leads() {
            return;
        }
        self.campaigns += 1;
        me.campaign += 1;
        let campaign = me.campaign;
        let start = me.start;
        me.voter.role = Role::Candidate { real: false, campaign, votes: BTreeSet::from([node]) };
        let ask = Ballot::Ask { real: false, campaign, term: me.voter.disk.term + 1, last: me.voter.disk.last() };
        self.schedule(ms(120), Event::VoteTimeout { node, start, campaign });
        self.send_to_all(node, &ask);
        self.count_votes(node);
    }

    fn count_votes(&mut self, node: usize) {
        let majority = self.majority();
        let me = &mut self.nodes[node];
        let Role::Candidate { real, campaign, votes } = &me.voter.role else { return };
        if votes.len() < majority {
            return;
        }
        let real = *real;
        let campaign = *campaign;
        if real {
            let term = me.voter.disk.term;
            me.voter.disk.log.push(term);
            let at = me.voter.disk.log.len();
            me.voter.role = Role::Leader { acks: BTreeSet::from([node]), at, reported: false };
            self.report_rank(node);
            self.send_heartbeat(node, term);
            self.count_acks(node);
        } else {
            me.voter.observe(me.voter.disk.term + 1);
            me.voter.disk.voted = Some(node);
            me.voter.role = Role::Candidate { real: true, campaign, votes: BTreeSet::from([node]) };
            let ask = Ballot::Ask { real: true, campaign, term: me.voter.disk.term, last: me.voter.disk.last() };
            self.send_to_all(node, &ask);
            self.count_votes(node);
        }
    }

    /// Reports the victory once a majority has stored the leader's first entry.
    fn count_acks(&mut self, node: usize) {
        let majority = self.majority();
        let me = &mut self.nodes[node];
        let term = me.voter.disk.term;
        let log = me.voter.disk.log.clone();
        let Role::Leader { acks, at, reported } = &mut me.voter.role else { return };
        if acks.len() < majority || *reported {
            return;
        }
        *reported = true;
        let at = *at;
        self.history.elected(&log);
        self.history.committed(&log[..at]);
        self.input(node, Input::Won { term });
    }

    fn send_heartbeat(&mut self, node: usize, term: u64) {
        let me = &mut self.nodes[node];
        let Role::Leader { reported, .. } = me.voter.role else { return };
        if me.voter.disk.term != term {
            return;
        }
        // Some heartbeats carry a new entry, so the logs of the nodes differ in length.
        if reported && self.rng.random_bool(0.3) {
            me.voter.disk.log.push(term);
        }
        let start = me.start;
        let log = me.voter.disk.log.clone();
        self.report_rank(node);
        self.schedule(ms(50), Event::Heartbeat { node, start, term });
        self.send_to_all(node, &Ballot::Append { term, log });
    }

    fn handle_ballot(&mut self, node: usize, from: usize, ballot: Ballot) {
        let now = self.now;
        let flaw = self.plan.flaw;
        let me = &mut self.nodes[node].voter;
        match ballot {
            Ballot::Ask { real, campaign, term, last } => {
                let led = me.leads();
                let granted = me.grants(now, from, real, term, last, flaw);
                let reply = Ballot::Reply { real, campaign, term: me.disk.term, granted };
                if led && !me.leads() {
                    self.input(node, Input::SteppedDown);
                }
                self.send(node, from, Packet::Ballot(reply));
            }
            Ballot::Reply { real, campaign, term, granted } => {
                if granted {
                    if let Role::Candidate { real: stage, campaign: current, votes } = &mut me.role
                        && *stage == real
                        && *current == campaign
                    {
                        votes.insert(from);
                    }
                    self.count_votes(node);
                } else if me.observe(term) {
                    self.input(node, Input::SteppedDown);
                }
            }
            Ballot::Append { term, log } => {
                let led = me.leads();
                let is_current = me.append(now + ms(300), term, log);
                let term_here = me.disk.term;
                let len = if is_current { me.disk.log.len() } else { 0 };
                if is_current {
                    if led {
                        self.input(node, Input::SteppedDown);
                    }
                    self.report_rank(node);
                    self.input(node, Input::LeaderHeard { leader: id(from), term });
                }
                self.send(node, from, Packet::Ballot(Ballot::Appended { term: term_here, len }));
            }
            Ballot::Appended { term, len } => {
                if me.observe(term) {
                    self.input(node, Input::SteppedDown);
                } else if term == me.disk.term
                    && let Role::Leader { acks, at, .. } = &mut me.role
                    && len >= *at
                {
                    acks.insert(from);
                    self.count_acks(node);
                }
            }
        }
    }

    /// The leader and its term, if all running nodes agree on them and the leader runs.
    pub(crate) fn agreed(&self) -> Option<(usize, u64)> {
        let mut leaders = self.nodes.iter().filter(|node| node.up).map(|node| node.election.leader());
        let first = leaders.next()??;
        let leader = number(first.0);
        let term = first.1;
        (leaders.all(|other| other == Some(first)) && self.nodes[leader].up).then_some((leader, term))
    }

    /// Runs until all nodes agree. Returns how long that took, or nothing after the limit.
    pub(crate) fn run_until_agreed(&mut self, limit: Duration) -> Option<Duration> {
        let begin = self.now;
        while self.agreed().is_none() {
            if self.now.saturating_since(begin) >= limit {
                return None;
            }
            self.run(ms(1));
        }
        Some(self.now.saturating_since(begin))
    }
}
