//! The Raft side of a recovery: reads and extends the log of a stopped node, so that the
//! node can continue as the only voter.
//!
//! ```text
//!   ... applied entries | other entries | membership: one voter | skipped revisions, note about the old cluster
//!                                        \___________________ written here ____________________________________/
//! ```
//!
//! No entry is removed, because any entry may have been committed and acknowledged to a client without this node
//! knowing. Applying the other entries is also correct, because their clients never learned the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use muster_ring_core::Layout;
use muster_store::integrity::salvage::wait_until_durable;
use muster_store::log::LogRecord;
use muster_store::model::auth::users::Users;
use muster_store::model::{ClusterOperation, Command, Operation, Position, Write, settings};
use muster_store::state::{State, StateEntry, StateSummary};
use muster_store::storage::{StoppedReplica, Storage};
use uuid::Uuid;

use super::store::state_machine::to_state_entry;
use super::types::{Batch, Entry, Membership, Node, NodeId, Payload, StoredMembership, Vote, to_raft_log_id};
use super::wire::{CALL_STREAM, Call, ControlCall, ControlResponse, Response};
use crate::peers::Peers;
use crate::peers::tagged::Tagged;

/// How many revisions a recovery skips: as many as a cluster assigns in eight hours at full speed. Lost writes may have
/// used some of these revisions, and a revision must never identify two different writes.
pub const SKIPPED_REVISIONS: u64 = 1_000_000_000;

/// How much of the log is held in memory at once.
const READ_BYTES: u64 = 1 << 20;

/// A summary of the Raft log and the state on a stopped node's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskContents {
    /// The voters, by id, with their names from when they joined.
    pub voters: BTreeMap<Uuid, String>,
    /// The sets of voters that must each have a majority. There are two during a change of the voters.
    pub voter_sets: Vec<BTreeSet<Uuid>>,
    /// The learners.
    pub learners: BTreeMap<Uuid, String>,
    /// The term of the last vote.
    pub term: u64,
    /// The last entry; `None` if this node never received one.
    pub last: Option<Position>,
    /// The last entry that is known to be committed.
    pub committed: Option<Position>,
    /// The last entry that was applied.
    pub applied: Option<Position>,
    /// The revision of the last write that was applied.
    pub revision: u64,
    /// The number of key writes in log entries that were not applied yet.
    pub unapplied_writes: u64,
    /// The clusters that this cluster replaced in earlier recoveries.
    pub replaced_clusters: BTreeSet<Uuid>,
    /// The layout of the ring after the last entry.
    pub layout: Layout,
    /// The last wall-clock time that a leader has recorded, in seconds since 1970.
    pub last_write: Option<u64>,
}

/// The entries that a recovery adds to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryEntries {
    /// The only voter.
    pub node: Uuid,
    /// The voter's name.
    pub name: String,
    /// The term and index of the first entry that the recovery appends.
    pub at: Position,
    /// How many revision numbers the recovery skips, so that none is issued twice.
    pub skipped: u64,
    /// The settings to add to the replicated configuration, such as the setting that records which cluster this
    /// recovery replaces.
    pub settings: Vec<ClusterOperation>,
}

/// Reads the disk of a stopped node.
///
/// # Errors
/// Fails if the log or the state cannot be read or decoded.
pub fn read_disk_contents(replica: &StoppedReplica) -> io::Result<DiskContents> {
    let StateSummary { progress, ref membership, ref setting_names, ref layout, mut last_write } = replica.state;
    let mut layout = layout.clone();
    let membership = membership.as_deref().map(postcard::from_bytes::<StoredMembership>).transpose();
    let mut membership = membership.map_err(decode_error)?.map(|it| it.membership().clone()).unwrap_or_default();
    let mut replaced =
        BTreeSet::from_iter(setting_names.iter().filter_map(|name| settings::parse_replaced_cluster(name)));
    let mut waiting = 0;
    let mut last = progress.applied;
    for record in replica.unapplied_entries() {
        let record = record.map_err(io::Error::other)?;
        last = last.max(Some(record.position));
        match postcard::from_bytes::<Payload>(&record.payload).map_err(decode_error)? {
            Payload::Blank => {}
            Payload::Membership(later) => membership = later,
            Payload::Normal(batch) => {
                for write in batch.writes.iter() {
                    match &write.command {
                        Command::Kv(Operation::Compact(_)) => {}
                        Command::Kv(_) => waiting += 1,
                        Command::Cluster(ClusterOperation::Configure { name, .. }) => {
                            replaced.extend(settings::parse_replaced_cluster(name));
                        }
                        Command::Cluster(ClusterOperation::NoteTime(time)) => last_write = Some(*time),
                        Command::Cluster(ClusterOperation::ChangeLayout { change }) => {
                            layout.try_apply_change(change.clone());
                        }
                        Command::Cluster(_) => {}
                    }
                }
            }
        }
    }
    let name =
        |id: NodeId| (Uuid::from(id), membership.get_node(&id).map(|node| node.name.clone()).unwrap_or_default());
    let vote = replica.vote.as_deref().map(postcard::from_bytes::<Vote>).transpose().map_err(decode_error)?;
    Ok(DiskContents {
        voters: membership.voter_ids().map(name).collect(),
        voter_sets: membership.get_joint_config().iter().map(|set| set.iter().map(|id| id.0).collect()).collect(),
        learners: membership.non_write_voter_ids().map(name).collect(),
        term: vote.map_or(0, |vote| vote.leader_id.term),
        last,
        committed: replica.committed,
        applied: progress.applied,
        revision: progress.revision,
        unapplied_writes: waiting,
        replaced_clusters: replaced,
        layout,
        last_write,
    })
}

/// Returns the settings in the last log entry, unless it is applied. After a recovery or a restore, they name the
/// replaced clusters.
pub(super) fn read_pending_settings(storage: &Storage) -> Option<BTreeMap<String, String>> {
    let last = storage.log().bounds().last.filter(|last| Some(*last) > storage.state().applied())?;
    let record = storage.log().read(last.index, last.index + 1, 1).ok()?.pop()?;
    let Payload::Normal(batch) = postcard::from_bytes::<Payload>(&record.payload).ok()? else { return None };
    let mut settings = BTreeMap::new();
    for write in batch.writes.iter() {
        if let Command::Cluster(ClusterOperation::Configure { name, value }) = &write.command {
            settings.insert(name.clone(), value.clone());
        }
    }
    Some(settings)
}

/// Returns the users as they will be once the whole log is applied. Stops at an entry that cannot be read, which the
/// replay reports. Blocks.
pub fn read_pending_users(storage: &Storage) -> Users {
    let mut users = Users::clone(&storage.state().subscribe_users().borrow());
    let mut next = storage.state().applied().map_or(0, |applied| applied.index + 1);
    let end = storage.log().bounds().last.map_or(0, |last| last.index + 1);
    while next < end
        && let Ok(records) = storage.log().read(next, end, READ_BYTES)
        && let Some(last) = records.last()
    {
        next = last.position.index + 1;
        for record in &records {
            let Ok(Payload::Normal(batch)) = postcard::from_bytes::<Payload>(&record.payload) else { continue };
            for write in batch.writes.iter() {
                if let Command::Cluster(ClusterOperation::ChangeUsers(changes)) = &write.command {
                    users = users.clone().apply_changes(changes).unwrap_or(users);
                }
            }
        }
    }
    users
}

/// Returns a temporary copy of the state with the whole log applied, as a recovery would apply it, or `None` if the log
/// has no further entries. The log must not change meanwhile. Blocks.
///
/// # Errors
/// Fails if an entry cannot be read, or the disk has no room for the copy.
pub fn apply_whole_log_to_copy(storage: &Storage) -> io::Result<Option<State>> {
    let Some(last) = storage.log().bounds().last.filter(|last| Some(*last) > storage.state().applied()) else {
        return Ok(None);
    };
    let copy = storage.state().make_scratch_copy().map_err(io::Error::other)?;
    while copy.applied() < Some(last) {
        let next = copy.applied().map_or(0, |applied| applied.index + 1);
        let records = storage.log().read(next, last.index + 1, READ_BYTES).map_err(io::Error::other)?;
        if records.first().is_none_or(|first| first.position.index != next) {
            return Err(io::Error::other(format!("entry {next} is missing from the log")));
        }
        let entries = records.iter().map(|record| decode_entry(record.position, &record.payload));
        copy.apply(&entries.collect::<io::Result<Vec<_>>>()?).map_err(io::Error::other)?;
    }
    Ok(Some(copy))
}

/// Returns whether the node `id` of `cluster` runs at `address`, and is allowed to vote. There is no timeout.
pub async fn is_voting(peers: &Peers, cluster: Uuid, id: Uuid, address: SocketAddr) -> bool {
    // Identify the node first, because an empty node may join the cluster that a caller names.
    if peers.query_node_identity(address).await.is_none_or(|(found, its)| (found, its.id()) != (id, Some(cluster))) {
        return false;
    }
    let response =
        peers.call_address(address, cluster, CALL_STREAM, Call::Control(Tagged(ControlCall::Recall {}))).await;
    matches!(response, Some(Response::Control(Tagged(ControlResponse::Recall(record)))) if record.votes && record.confirmed)
}

/// Decodes a log entry, so that a state can apply it without Raft.
pub fn decode_entry(position: Position, payload: &[u8]) -> io::Result<StateEntry> {
    to_state_entry(Entry {
        log_id: to_raft_log_id(position),
        payload: postcard::from_bytes(payload).map_err(decode_error)?,
    })
}

/// Makes one node the only voter. The new entries are durable when this returns. It is safe to call this again after a
/// crash.
///
/// # Errors
/// Fails if the disk cannot be written, or has changed since the recovery was planned.
pub fn force_single_voter(storage: &Storage, how: &RecoveryEntries) -> io::Result<()> {
    let log = storage.log();
    let before = how.at.index.checked_sub(1);
    let last = log.bounds().last;
    let applied = storage.state().applied();
    let fits = last.max(applied).is_some_and(|last| Some(last.index) == before || last.term == how.at.term);
    if !fits {
        return Err(io::Error::other(format!("the log has changed since the recovery began; it ends at {last:?}")));
    }
    let vote = Vote::new(how.at.term, NodeId(how.node));
    let vote = postcard::to_vec(&vote).map_err(encode_error)?;
    wait_until_durable(|done| log.save_vote(vote.into(), done))?;
    // An earlier attempt may have crashed after writing some of the new entries.
    if log.bounds().last.is_some_and(|last| last.term == how.at.term) {
        wait_until_durable(|done| log.truncate_after(before, done))?;
    }
    // The node may have stopped after installing a snapshot, but before purging the log.
    if let Some(applied) = applied.filter(|applied| log.bounds().last.is_none_or(|last| last.index < applied.index)) {
        wait_until_durable(|done| log.purge(applied, done))?;
    }
    let node = Node { name: how.name.clone() };
    let voters = vec![BTreeSet::from([NodeId(how.node)])];
    let membership = Membership::new(voters, BTreeMap::from([(NodeId(how.node), node)])).map_err(io::Error::other)?;
    let configure = how.settings.iter().cloned();
    let writes = configure.chain([ClusterOperation::SkipRevisions { count: how.skipped }]).map(Write::from);
    // Pass 0 as the log time. Log time never decreases, so the entry inherits the previous entry's log time.
    let payloads = [Payload::Membership(membership), Payload::Normal(Batch::new(0, writes.collect()))];
    let mut records = Vec::new();
    for (index, payload) in (how.at.index..).zip(&payloads) {
        let payload = postcard::to_vec(payload).map_err(encode_error)?.into();
        records.push(LogRecord { position: Position { index, ..how.at }, payload });
    }
    let mut accepted = Ok(());
    let written = wait_until_durable(|done| accepted = log.append(records, done));
    accepted.map_err(io::Error::other).and(written)
}

/// Returns the payload of a log entry that changes nothing.
pub fn encode_blank_entry() -> io::Result<bytes::Bytes> {
    Ok(postcard::to_vec(&Payload::Blank).map_err(encode_error)?.into())
}

fn encode_error(error: impl std::error::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("failed to encode a log entry or the vote: {error}"))
}

fn decode_error(error: impl std::error::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("failed to decode a log entry or the Raft state: {error}"))
}
