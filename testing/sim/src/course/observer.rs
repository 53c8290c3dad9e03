//! Runs whole nodes, and records their messages and the state of each node at each moment.
//!
//! A recording leaves out what the course does not explain: pings, the questions before an election, and answers to
//! heartbeats. It contains a few heartbeats only.

use muster_replication::raft::RaftRole;
use muster_sim_runtime::{Millis, now};
use muster_test_support::history::operation::Seen;
use serde_json::{Value, json};

use super::connections::Connections;
use super::recording::Recording;
use crate::cluster::Cluster;
use crate::scene::{self, LIMIT, Response};

/// How long each message travels.
const FLIGHT: Millis = 10;
/// A time in which a new cluster settles.
const REST: Millis = 5_000;

/// Runs a cluster, and records it.
pub(super) struct Observer {
    /// The nodes.
    pub(super) cluster: Cluster,
    recording: Recording,
    /// When the recording began.
    began: Millis,
    /// The index of the first recorded log entry. Earlier ones are about the members of the cluster.
    first: u64,
    connections: Connections,
    nodes: Vec<Node>,
    /// Entries on their way: when they arrive, and at which node.
    arriving: Vec<(Millis, usize, Vec<Entry>)>,
    /// Whether heartbeats are recorded at the moment.
    heartbeats: bool,
    /// The clients that wait for a response, and their nodes.
    calls: Vec<(usize, usize, Response)>,
}

#[derive(Debug, Clone, Default)]
struct Node {
    log: Vec<Entry>,
    /// The last entry that is committed, as a leader has told this node.
    told: usize,
    /// The term in which the node asked for votes.
    candidate: u64,
    state: Value,
}

#[derive(Debug, Clone, PartialEq)]
struct Entry {
    /// The first entry has number 1.
    number: usize,
    term: u64,
    value: String,
}

fn read_number(content: &Value, path: &str) -> Option<u64> {
    content.pointer(path)?.as_u64()
}

/// The value in a list of writes.
fn read_value(writes: &Value) -> Option<String> {
    let bytes = serde_json::from_value(writes.pointer("/0/command/Put/value")?.clone()).ok()?;
    String::from_utf8(bytes).ok()
}

impl Observer {
    /// Starts a cluster, writes `blue`, and begins to record.
    pub(super) fn start(seed: u64, nodes: usize, clients: &[&str]) -> Self {
        let mut cluster = Cluster::new(seed, nodes);
        cluster.sim.sent();
        (0..nodes).for_each(|node| cluster.start(node));
        scene::until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
        for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
            cluster.sim.link(from, to, |link| link.delay = FLIGHT..=FLIGHT);
        }
        scene::run_for(&mut cluster, REST);
        assert_eq!(cluster.leader(), Some(0), "the scenes need n1 as the leader: choose another seed");
        scene::ask(&cluster, 0, scene::put("blue")).wait(&mut cluster);
        scene::run_for(&mut cluster, REST);

        let mut connections = Connections::default();
        for sent in cluster.sim.sent() {
            connections.read(&sent);
        }
        let names = (1..=nodes).map(|node| format!("n{node}")).chain(clients.iter().map(|&name| name.to_owned()));
        let raft = cluster.inspect(0, |node| node.view.raft_metrics()).expect("it leads");
        let entry = Entry { number: 1, term: raft.term, value: "blue".to_owned() };
        let node = Node { log: vec![entry], told: 1, ..Node::default() };
        let mut this = Self {
            cluster,
            recording: Recording::new(names, FLIGHT),
            began: now(),
            first: raft.last_log_index,
            connections,
            nodes: vec![node; nodes],
            arriving: Vec::new(),
            heartbeats: false,
            calls: Vec::new(),
        };
        this.note_states();
        this
    }

    /// The time since the recording began.
    fn time(&self) -> Millis {
        now() - self.began
    }

    /// Whether a node takes itself for the leader.
    pub(super) fn leads(&self, node: usize) -> bool {
        self.nodes[node].state["role"] == "leader"
    }

    /// Explains what happens from now on.
    pub(super) fn say(&mut self, text: &str) {
        self.recording.say(self.time(), text);
    }

    /// Ends the recording.
    pub(super) fn finish(mut self) -> Recording {
        self.recording.length = self.time();
        self.recording
    }

    /// Lets this number of milliseconds pass.
    pub(super) fn run_for(&mut self, time: Millis) {
        (0..time).for_each(|_| self.step());
    }

    /// Waits for a condition.
    pub(super) fn until(&mut self, what: &str, is_true: impl Fn(&Self) -> bool) {
        for _ in 0..LIMIT {
            if is_true(self) {
                return;
            }
            self.step();
        }
        panic!("{what}: not within {LIMIT} ms");
    }

    /// Waits for the next message whose label begins like this.
    pub(super) fn until_sent(&mut self, label: &str) {
        let before = self.recording.labels().count();
        self.until(label, |this| this.recording.labels().skip(before).any(|sent| sent.starts_with(label)));
    }

    /// Records the next heartbeats of a leader, until they arrive.
    pub(super) fn record_heartbeats(&mut self) {
        self.heartbeats = true;
        self.until_sent("heartbeat");
        self.heartbeats = false;
        self.run_for(FLIGHT);
    }

    /// Cuts the network between the first nodes and the others. With 0 nodes, repairs it.
    pub(super) fn cut(&mut self, first: usize) {
        self.recording.cut.push(self.time());
        let nodes = 0..self.nodes.len();
        for (from, to) in nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to))) {
            self.cluster.sim.link(from, to, |link| link.cut = (from < first) != (to < first));
        }
    }

    /// Lets a client write a value through a node. Returns when the node has received it.
    pub(super) fn write(&mut self, client: usize, node: usize, value: &str) {
        self.recording.set(self.time(), client, json!({ "role": format!("writes {value}") }));
        self.recording.send(self.time(), (client, node), &format!("write {value}"), false);
        self.run_for(FLIGHT);
        self.calls.push((client, node, scene::ask(&self.cluster, node, scene::put(value))));
    }

    fn step(&mut self) {
        self.cluster.step().expect("no node stops");
        for (_, node, entries) in self.arriving.extract_if(.., |(at, ..)| *at == now()) {
            self.nodes[node].store(entries);
        }
        let time = self.time();
        for sent in self.cluster.sim.sent() {
            let Some((request, response)) = self.connections.read(&sent) else { continue };
            let from = sent.from.0;
            let to = sent.to.0;
            let mut is_lost = false;
            self.cluster.sim.link(from, to, |link| is_lost = link.cut);
            let label = match response {
                None => self.read_request((from, to), is_lost, &request),
                Some(response) => self.read_response(&request, &response),
            };
            if let Some(label) = label {
                self.recording.send(time, (from, to), &label, is_lost);
            }
        }
        for (client, node, response) in self.calls.extract_if(.., |(.., response)| response.seen().is_some()) {
            let label = if matches!(response.seen(), Some(Seen::Wrote { .. })) { "done" } else { "no answer" };
            self.recording.send(time, (node, client), label, false);
            self.recording.set(time + FLIGHT, client, json!({ "role": label }));
        }
        self.note_states();
    }

    /// Turns the index of a log entry into its number in the recording. Earlier entries have number 0.
    fn number(&self, index: Option<u64>) -> usize {
        usize::try_from((index.unwrap_or(0) + 1).saturating_sub(self.first)).expect("a short log")
    }

    /// The recorded entries in a request.
    fn read_entries(&self, request: &Value) -> Vec<Entry> {
        let entries = request["entries"].as_array().into_iter().flatten().map(|entry| Entry {
            number: self.number(read_number(entry, "/log_id/index")),
            term: read_number(entry, "/log_id/leader_id").unwrap_or(0),
            value: entry.pointer("/payload/Normal/writes").and_then(read_value).unwrap_or_else(|| "empty".to_owned()),
        });
        entries.filter(|entry| entry.number > 0).collect()
    }

    /// The label of a request. Returns nothing if a recording leaves it out.
    fn read_request(&mut self, (from, to): (usize, usize), is_lost: bool, request: &Value) -> Option<String> {
        if let Some(term) = read_number(request, "/Vote/vote/leader_id/term") {
            self.nodes[from].candidate = term;
            return Some("vote?".to_owned());
        }
        if let Some(writes) = request.get("Write") {
            return Some(format!("write {}", read_value(writes)?));
        }
        let term = read_number(request, "/vote/leader_id/term")?;
        let entries = self.read_entries(request);
        let before = self.number(read_number(request, "/prev_log_id/index"));
        let last = entries.last().map_or(before, |entry| entry.number);
        let committed = self.number(read_number(request, "/leader_commit/index")).min(last);
        let label = match &entries[..] {
            [entry] => format!("entry {}", entry.number),
            [first, .., last] => format!("entries {}-{}", first.number, last.number),
            [] if self.nodes[to].state["term"].as_u64() < Some(term) => format!("term {term}"),
            [] if committed > self.nodes[to].told => "committed".to_owned(),
            [] if self.heartbeats => "heartbeat".to_owned(),
            [] => return None,
        };
        self.nodes[from].store(entries.clone());
        if !is_lost {
            self.nodes[to].told = committed.max(self.nodes[to].told);
            self.arriving.push((now() + FLIGHT, to, entries));
        }
        Some(label)
    }

    /// The label of a response. Returns nothing if a recording leaves it out.
    fn read_response(&self, request: &Value, response: &Value) -> Option<String> {
        let label = if request.get("Vote").is_some() {
            if response.pointer("/Vote/vote_granted")?.as_bool()? { "yes" } else { "no" }
        } else if response.pointer("/Write/Ok").is_some() {
            "done"
        } else if response == "Success" && !self.read_entries(request).is_empty() {
            "stored"
        } else {
            return None;
        };
        Some(label.to_owned())
    }

    /// Records the states that have changed.
    fn note_states(&mut self) {
        for number in 0..self.nodes.len() {
            let node = &self.nodes[number];
            let mut state = node.state.clone();
            if let Some(raft) = self.cluster.inspect(number, |node| node.view.raft_metrics()) {
                let role = match raft.role {
                    Some(RaftRole::Leader) => "leader",
                    _ if node.candidate == raft.term => "candidate",
                    _ => "follower",
                };
                let log: Vec<_> = node.log.iter().map(|entry| &entry.value).collect();
                let committed = self.number(Some(raft.applied_index));
                state = json!({ "role": role, "term": raft.term, "log": log, "committed": committed });
            } else {
                state["role"] = json!("dead");
            }
            if node.state != state {
                self.recording.set(self.time(), number, state.clone());
                self.nodes[number].state = state;
            }
        }
    }
}

impl Node {
    /// Adds entries to the log. An entry of another term replaces the old one and all after it.
    fn store(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.log.get(entry.number - 1) != Some(&entry) {
                self.log.truncate(entry.number - 1);
                self.log.push(entry);
            }
        }
    }
}
