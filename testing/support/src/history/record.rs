//! The record of a run: all operations of the clients, and the reports of the nodes about themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::coordination::Coordination;
use super::operation::{Call, Found, Micros, Operation, Seen};
use super::ring::RingOperation;

/// Everything that the checkers examine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Operations, in the order in which they ended.
    pub operations: Vec<Operation>,
    /// Operations on the ring keyspace, in the same order.
    pub ring: Vec<RingOperation>,
    /// Transactions, leases, locks and watches.
    pub coordination: Coordination,
    /// Reports of nodes that they lead.
    pub leader_reports: Vec<LeaderReport>,
    /// Data of each node at the end.
    pub copies: Vec<Copy>,
    /// Status of each node at the end.
    pub final_statuses: Vec<FinalStatus>,
    /// Faults.
    pub injections: Vec<Injection>,
    /// The times in which a fault left the leader with a minority.
    pub minorities: Vec<Minority>,
    /// The calls of the Python client that raised an exception.
    pub failed_calls: Vec<FailedCall>,
}

/// A call that raised an exception. An unmet condition, a busy lock or a compacted revision is a result, not a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedCall {
    /// Name of the client.
    pub client: String,
    /// When the call ended.
    pub at: Micros,
    /// The request and the exception.
    pub error: String,
}

/// A time in which the leader and the nodes beside it certainly had no majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minority {
    /// Its beginning.
    pub began: Micros,
    /// Its end.
    pub ended: Micros,
    /// Whether the other nodes had no majority either.
    pub is_outage: bool,
    /// When these nodes claimed to have a leader, and how.
    pub claims: Vec<(Micros, String)>,
}

/// A node's report that it leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The term.
    pub term: u64,
    /// The node.
    pub leader: Uuid,
    /// Time of the report.
    pub at: Micros,
}

/// Data of a node at the end of the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The node's number.
    pub node: usize,
    /// Applied revision.
    pub revision: u64,
    /// All keys.
    pub found: Vec<(String, Found)>,
}

/// Status of a node at the end of the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalStatus {
    /// The node's number.
    pub node: usize,
    /// The cluster.
    pub cluster_id: Option<Uuid>,
    /// The term.
    pub term: u64,
    /// The leader.
    pub leader: Option<Uuid>,
    /// Voters, sorted.
    pub voters: Vec<Uuid>,
    /// Learners, sorted.
    pub learners: Vec<Uuid>,
    /// The replicated configuration.
    pub config: String,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Creation revision of each key.
    pub created: Vec<(String, u64)>,
    /// Content types of some keys.
    pub types: Vec<(String, String)>,
    /// Why the node is not ready, if it is not.
    pub unready: Option<String>,
}

/// A fault, from its start until it was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Injection {
    /// Its name.
    pub fault: String,
    /// Description of the target.
    pub on: String,
    /// When the fault began.
    pub began: Micros,
    /// When the fault ended.
    pub ended: Micros,
    /// When writes succeeded through every node again; `None` if that took too long.
    pub recovered: Option<Micros>,
    /// Evidence that the fault took effect.
    pub evidence: String,
}

impl Record {
    /// Operations that concern each key, including listings, in the order in which they began.
    pub fn by_key(&self) -> BTreeMap<&str, Vec<&Operation>> {
        let keys: BTreeSet<&str> = self.operations.iter().filter_map(|done| done.call.key()).collect();
        let mut all: BTreeMap<&str, Vec<&Operation>> = keys.iter().map(|key| (*key, Vec::new())).collect();
        for done in &self.operations {
            match &done.call {
                Call::List { prefix, .. } => {
                    let under = all.range_mut(prefix.as_str()..);
                    under.take_while(|(key, _)| key.starts_with(prefix.as_str())).for_each(|(_, of)| of.push(done));
                }
                call => {
                    if let Some(of) = call.key().and_then(|key| all.get_mut(key)) {
                        of.push(done);
                    }
                }
            }
        }
        all.values_mut().for_each(|of| of.sort_by_key(|done| done.began));
        all
    }

    /// Operations on each key of the ring keyspace.
    pub fn ring_by_key(&self) -> BTreeMap<&str, Vec<&RingOperation>> {
        let mut all: BTreeMap<&str, Vec<&RingOperation>> = BTreeMap::new();
        self.ring.iter().for_each(|done| all.entry(&done.key).or_default().push(done));
        all
    }

    /// Number of operations by result, for messages.
    pub fn counts(&self) -> String {
        let count = |of: fn(&Seen) -> bool| self.operations.iter().filter(|done| of(&done.seen)).count();
        let acked = count(Seen::is_acked);
        let refused = count(|seen| matches!(seen, Seen::Refused { .. }));
        let failed = count(|seen| matches!(seen, Seen::Failed(_)));
        let unknown = count(|seen| matches!(seen, Seen::Unknown(_)));
        let read = self.operations.len() - acked - refused - failed - unknown;
        format!(
            "{acked} writes acked, {refused} refused by their condition, {unknown} unknown, {read} reads, {failed} \
             failed; {}",
            self.coordination.counts()
        )
    }

    /// Writes the record to a file with one JSON value per line.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, path: &Path) -> std::io::Result<()> {
        let mut file = BufWriter::new(std::fs::File::create(path)?);
        for line in self.operations.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.ring.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.leader_reports.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.injections.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.minorities.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.failed_calls.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.copies.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        for line in self.final_statuses.iter().map(serde_json::to_string) {
            writeln!(file, "{}", line?)?;
        }
        writeln!(file, "{}", serde_json::to_string(&self.coordination)?)?;
        file.flush()
    }

    /// Reads a file written by [`Self::save`].
    ///
    /// # Errors
    /// When the file cannot be read or has another format.
    pub fn load(path: &Path) -> std::io::Result<Self> {
        let mut record = Self::default();
        for line in std::fs::read_to_string(path)?.lines() {
            // An untagged enum cannot have maps with numbers as keys.
            if let Ok(done) = serde_json::from_str(line) {
                record.ring.push(done);
                continue;
            }
            match serde_json::from_str(line)? {
                Line::Operation(done) => record.operations.push(done),
                Line::Injection(injection) => record.injections.push(injection),
                Line::LeaderReport(leader_report) => record.leader_reports.push(leader_report),
                Line::Coordination(coordination) => record.coordination = coordination,
                Line::Minority(minority) => record.minorities.push(minority),
                Line::FailedCall(call) => record.failed_calls.push(call),
                Line::Copy(copy) => record.copies.push(copy),
                Line::FinalStatus(final_status) => record.final_statuses.push(final_status),
            }
        }
        Ok(record)
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Line {
    Operation(Operation),
    Injection(Injection),
    LeaderReport(LeaderReport),
    Minority(Minority),
    FailedCall(FailedCall),
    Copy(Copy),
    FinalStatus(FinalStatus),
    Coordination(Coordination),
}

/// Records the operations of all clients. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Recorder {
    since: Instant,
    record: Arc<Mutex<Record>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self { since: Instant::now(), record: Arc::default() }
    }
}

impl Recorder {
    /// Current time of the run.
    pub fn now(&self) -> Micros {
        u64::try_from(self.since.elapsed().as_micros()).unwrap_or(Micros::MAX)
    }

    /// The record so far.
    pub fn so_far(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first definite response to a write with this idempotency key.
    pub fn first_response(&self, again: &str) -> Option<Seen> {
        let so_far = self.so_far();
        let mut answered = so_far.operations.iter().filter(|done| done.seen.is_definite());
        answered.find(|done| done.call.again() == Some(again)).map(|done| done.seen.clone())
    }

    /// Records an operation that ends now.
    pub fn ended(&self, client: usize, node: Option<usize>, began: Micros, call: Call, seen: Seen) {
        let ended = self.now();
        self.so_far().operations.push(Operation { client, node, began, ended, call, seen });
    }

    /// Returns the complete record.
    pub fn finish(self) -> Record {
        std::mem::take(&mut *self.so_far())
    }
}
