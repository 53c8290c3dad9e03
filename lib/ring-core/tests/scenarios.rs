//! Runs the scenarios in `ring/testdata/*.txt`. Each file contains commands and their output, and follows one key.
//!
//! A line that begins with `> ` is a command, and one that begins with `#` is a comment. All other lines are output.
//! `UPDATE=1` in the environment rewrites the files. Review the diff.
//!
//! ```text
//! > members n1 n2:zone      the nodes that should own slots, new ones in ascending order
//! > away n2 n3              only these nodes refuse connections
//! > silent n2               only these nodes leave the coordinator waiting
//! > rewind 2                the clock goes back by these minutes
//! > plan | settle           the leader commits one change of the layout, or all
//! > get n1 one | put n1 red quorum     n1 coordinates a request; the value `-` deletes the key
//! > write n1 red [ann]      only n1 stores it, with the context of a client
//! > read n1 ann             the client, or a delayed message, keeps the copy of n1
//! > merge n1 n2 | merge ann n2         the copy arrives at n2
//! > compared n1 n2          these nodes report a complete round of comparisons
//! > forget n1 | copies
//! ```
//!
//! Each write and each comparison takes a minute. `red@n1:2` is a value that n1 wrote in minute 2.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use bytes::Bytes;
use muster_ring_core::operation::Failure;
use muster_ring_core::plan::{self, PlannerInput, Report, WantedMembers};
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{
    Actor, CausalContext, Coordinator, DedupStatus, Layout, NodeNumber, Operation, Output, Record, Reply, Slot, Step,
    Write,
};
use uuid::Uuid;

const MINUTE: u64 = muster_ring_core::record::timestamp_from_millis(60_000);

#[derive(Default)]
struct Run {
    layout: Layout,
    wanted: WantedMembers,
    away: BTreeSet<NodeNumber>,
    silent: BTreeSet<NodeNumber>,
    now: u64,
    writes: u64,
    copies: BTreeMap<NodeNumber, Record>,
    settled: BTreeMap<NodeNumber, u64>,
    /// Copies that were read, with the horizon at that time.
    read: BTreeMap<String, (Record, u64)>,
}

fn number(name: &str) -> NodeNumber {
    NodeNumber(name.trim_start_matches('n').parse::<u32>().unwrap() - 1)
}

fn id(name: &str) -> Uuid {
    Uuid::from_u128(number(name).0.into())
}

fn name(node: &NodeNumber) -> String {
    format!("n{}", node.0 + 1)
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(" "))
}

fn shown(record: &Record) -> String {
    let dot = |(actor, timestamp): (Actor, u64)| format!("n{}:{}", actor.0 + 1, timestamp / MINUTE);
    let versions = record.versions().iter().map(|version| {
        let value = String::from_utf8_lossy(version.value.as_deref().unwrap_or(b"tombstone"));
        format!("{value}@{}", dot((version.dot.actor, version.dot.timestamp)))
    });
    format!("{} vector {}", list(versions), list(record.version_vector().iter().map(dot)))
}

impl Run {
    fn command(&mut self, line: &str) -> String {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["members", ref nodes @ ..] => {
                let nodes = nodes.iter().map(|node| node.split_once(':').unwrap_or((node, "")));
                self.wanted = nodes.map(|(node, zone)| (id(node), zone.to_owned())).collect();
            }
            ["away", ref nodes @ ..] => self.away = nodes.iter().copied().map(number).collect(),
            ["silent", ref nodes @ ..] => self.silent = nodes.iter().copied().map(number).collect(),
            ["rewind", minutes] => self.now -= minutes.parse::<u64>().unwrap() * MINUTE,
            ["plan"] => return if self.plan() { self.progress() } else { "no change\n".to_owned() },
            ["settle"] => return self.settle(),
            ["get", node, consistency] => return self.operate(number(node), consistency, None),
            ["put", node, value, consistency] => {
                let write = self.write(node, value);
                return self.operate(number(node), consistency, Some(write));
            }
            ["write", node, value, ref client @ ..] => {
                let seen = client.first().map_or(CausalContext::All, |client| {
                    CausalContext::Through(self.read[*client].0.version_vector().clone())
                });
                let write = Write { seen, ..self.write(node, value) };
                self.copy(number(node)).apply_write(write).unwrap();
                return self.show(number(node));
            }
            ["read", node, client] => {
                let copy = self.copy(number(node)).clone();
                self.read.insert(client.to_owned(), (copy, self.layout.horizon));
            }
            ["merge", from, to] => {
                let delayed = self.read.get(from).cloned();
                let horizon = self.layout.horizon;
                let (copy, then) = delayed.unwrap_or_else(|| (self.copy(number(from)).clone(), horizon));
                if copy.may_resurrect_deleted_value(then, horizon) {
                    return "refused: the value may have been deleted\n".to_owned();
                }
                self.copy(number(to)).merge(&copy);
                return self.show(number(to));
            }
            ["compared", ref nodes @ ..] => {
                self.now += MINUTE;
                self.settled.extend(nodes.iter().map(|node| (number(node), self.now)));
            }
            ["forget", node] => match plan::plan_forget_member(&self.layout, id(node), false) {
                Ok(change) => assert!(self.layout.try_apply_change(change.unwrap())),
                Err(needed) => return format!("refused: {needed:?}\n"),
            },
            ["copies"] => return self.slot().data_holders().into_iter().map(|node| self.show(node)).collect(),
            _ => panic!("unknown command: {line}"),
        }
        String::new()
    }

    /// The key is in the first slot.
    fn slot(&self) -> &Slot {
        &self.layout.slots[0]
    }

    fn copy(&mut self, node: NodeNumber) -> &mut Record {
        let copy = self.copies.entry(node).or_default();
        copy.remove_old_tombstones(self.layout.horizon);
        copy
    }

    fn show(&mut self, node: NodeNumber) -> String {
        format!("{}: {}\n", name(&node), shown(self.copy(node)))
    }

    fn write(&mut self, node: &str, value: &str) -> Write {
        self.now += MINUTE;
        self.writes += 1;
        let actor = Actor(number(node).0.into());
        let value = (value != "-").then(|| Bytes::from(value.to_owned()));
        Write {
            id: self.writes,
            is_repeated: false,
            actor,
            now: self.now,
            seen: CausalContext::All,
            value,
            metadata: Default::default(),
        }
    }

    /// Commits the next change, if there is one. Each node that answers reports that it has copied its slots.
    fn plan(&mut self) -> bool {
        let report = |node: &NodeNumber| {
            let versions = self.copies.get(node).into_iter().flat_map(Record::versions);
            let tombstones = versions.filter(|version| version.value.is_none());
            Report {
                version: self.layout.version,
                filled: self.layout.slots.iter().map(|slot| slot.epoch).enumerate().collect(),
                settled: self.settled.get(node).copied().unwrap_or_default(),
                oldest_tombstone: tombstones.map(|version| version.dot.timestamp).min(),
                ..Report::default()
            }
        };
        let present = self.layout.members.keys().filter(|node| !self.away.contains(node));
        let reports = present.map(|node| (*node, report(node))).collect();
        let horizon = plan::propose_horizon(&self.layout, &reports).unwrap_or_default();
        let (wanted, now) = (self.wanted.clone(), self.now);
        let input = PlannerInput { copies: 3, wanted, reports, horizon, now, ..PlannerInput::default() };
        plan::plan_next_layout_change(&self.layout, &input).is_some_and(|change| self.layout.try_apply_change(change))
    }

    fn progress(&self) -> String {
        let Layout { version, slots, horizon, .. } = &self.layout;
        let at = |step| slots.iter().flat_map(|slot| &slot.next).filter(|next| next.step == step).count();
        let fill = at(Step::Fill);
        let switch = at(Step::Switch);
        let horizon = horizon / MINUTE;
        let readers = list(self.slot().read_group().iter().map(name));
        let writers =
            Vec::from_iter(self.slot().write_groups().map(|group| list(group.iter().map(name)))).join(" and ");
        format!("layout {version}: {fill} fill, {switch} switch, horizon {horizon}; read {readers}, write {writers}\n")
    }

    fn settle(&mut self) -> String {
        assert!((0..500).any(|_| !self.plan()), "the layout does not settle");
        let owned = |node| self.layout.slots.iter().filter(|slot| slot.owners.contains(node)).count();
        let shares = self.layout.members.keys().map(|node| format!("{}={}", name(node), owned(node)));
        format!("{}slots {}\n", self.progress(), list(shares))
    }

    /// Carries out a request. The owners answer in the order in which they were asked.
    fn operate(&mut self, me: NodeNumber, consistency: &str, write: Option<Write>) -> String {
        let consistency = match consistency {
            "one" => Consistency::Count(1),
            "quorum" => Consistency::Quorum,
            "all" => Consistency::All,
            other => panic!("unknown consistency: {other}"),
        };
        let coordinator = Coordinator { me, suspected_down: BTreeSet::new() };
        let mut operation = Operation::new(coordinator, self.slot().clone(), consistency, write);
        let mut out = String::new();
        let mut sent = VecDeque::new();
        let mut hurried_round = None;
        loop {
            while let Some(output) = operation.poll_output() {
                match output {
                    Output::Read(to) => sent.push_back((operation.phase_number(), "read", to, None)),
                    Output::Vote(to) => sent.push_back((operation.phase_number(), "vote", to, None)),
                    Output::Offer(to, record) => sent.push_back((operation.phase_number(), "offer", to, Some(record))),
                    Output::Store(to, record) => sent.push_back((operation.phase_number(), "store", to, Some(record))),
                    Output::End(Ok(answer)) => out += &format!("ok at {}: {}\n", answer.copies, shown(&answer.record)),
                    Output::End(Err(Failure::NoQuorum(missing))) => {
                        let may_apply = operation.may_still_take_effect();
                        out +=
                            &format!("too few: missing {}, may apply: {may_apply}\n", list(missing.iter().map(name)));
                    }
                    Output::End(Err(other)) => out += &format!("{other:?}\n"),
                }
            }
            let Some((round, call, to, record)) = sent.pop_front() else {
                if operation.has_ended() {
                    return out;
                }
                if hurried_round == Some(operation.phase_number()) {
                    operation.end_with_failure();
                } else {
                    hurried_round = Some(operation.phase_number());
                    operation.mark_replies_late();
                }
                continue;
            };
            if self.silent.contains(&to) {
                out += &format!("  {call} {}: silence\n", name(&to));
                continue;
            }
            let is_away = self.away.contains(&to);
            let own = self.copy(to);
            let (reply, text) = match record {
                _ if is_away => (Reply::Failed, "no answer".to_owned()),
                Some(record) if call == "store" || record.version_vector().covers_all(own.version_vector()) => {
                    own.merge(&record);
                    (Reply::Stored, "stored".to_owned())
                }
                _ => (Reply::Copy(own.clone(), DedupStatus::New), format!("has {}", shown(own))),
            };
            out += &format!("  {call} {}: {text}\n", name(&to));
            operation.handle_reply(to, round, reply);
        }
    }
}

#[test]
fn transcripts_match() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let scripts = Vec::from_iter(std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()));
    assert!(scripts.len() >= 5, "only {} scripts were found", scripts.len());
    for path in scripts {
        let written = std::fs::read_to_string(&path).unwrap();
        let mut run = Run::default();
        let mut given = String::new();
        for line in written.lines().filter(|line| line.starts_with(['>', '#'])) {
            given += &format!("{line}\n");
            given.extend(line.strip_prefix("> ").map(|command| run.command(command)));
        }
        muster_test_support::transcript::assert_matches(path, &given);
    }
}

/// The leader computes the target anew at each step, which must not add moves.
#[test]
fn joins_move_little_and_leave_equal_shares() {
    for sizes in [Vec::from_iter(4..=25), vec![5, 8], vec![6, 12, 24], vec![24]] {
        let mut run = Run::default();
        run.command("members n1 n2 n3");
        run.plan();
        for size in sizes {
            let joining = size - run.wanted.len();
            let mut copied = 0;
            run.wanted = (0..size).map(|id| (Uuid::from_u128(id as u128), String::new())).collect();
            while run.plan() {
                let is_copied = |slot: &&Slot| slot.next.as_ref().is_some_and(|next| next.step == Step::Switch);
                copied += run.layout.slots.iter().filter(is_copied).flat_map(Slot::receiving_nodes).count();
            }
            let replicas = 3 * run.layout.slots.len();
            let necessary = replicas * joining / size;
            let owned = |node| run.layout.slots.iter().filter(|slot| slot.owners.contains(node)).count();
            let fullest = run.layout.members.keys().map(owned).max().unwrap();
            eprintln!("{size} nodes: {copied} copies for a share of {necessary}; the fullest owns {fullest}");
            assert!(100 * fullest * size <= 101 * replicas);
            assert!(1_000 * copied.abs_diff(necessary) <= replicas);
        }
    }
}
