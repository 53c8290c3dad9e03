//! Drives the [core](super::core): asks peers, reports to them, and publishes what the core decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_cluster::swim::MemberState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::core::{Core, Eligibility, Input};
use super::disqualification::Disqualification;
use super::memory::{Mark, Memory};
use super::verdict::{Others, Round, is_removed};
use crate::members::member_list::MemberList;
use crate::peers::{ConnectError, Peers};
use crate::raft::transfer::Transfer;
use crate::raft::types::{Vote, position};
use crate::raft::view::ClusterView;
use crate::raft::wire::{Answer, CALL_STREAM, Call, Calls, DiskReport, PeerRecord};
use crate::storage::Storage;

/// How often a node asks until it may vote.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a peer may take to answer. A live one takes a round trip.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// A new connection takes up to four round trips, and the distance of a foreign node is not known.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often a voter reports how far it has come. If all nodes restart at once, a rollback of less than that may go
/// unnoticed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the memory is written while voters only add entries: each time costs a sync beside those of the log.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// Members that are asked in one round: all voters, and others up to this number.
const MAX_ASKED: usize = 32;
/// Replicas that a voter reports to.
const MAX_REPORTED: usize = 16;
/// Nodes of other clusters that are asked in one round. Each of them knows the answer.
const MAX_FOREIGN_NODES: usize = 3;

/// The dependencies of the guard.
pub(in crate::raft) struct Context {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) storage: Arc<Storage>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) calls: Calls,
    pub(in crate::raft) transfer: Transfer,
}

/// Decides whether this node may vote, and remembers how far the others have come.
pub struct Guard {
    core: Mutex<Core>,
    eligibility: watch::Sender<Eligibility>,
    memory: Memory,
    context: Context,
    /// The leader repeats that a node was removed; one check at a time is enough.
    checks_removal: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guard").field("core", &self.core).finish_non_exhaustive()
    }
}

/// How far a disk has come, in a life with this stamp.
pub(in crate::raft) fn held(storage: &Storage, stamp: u64) -> Mark {
    let last = storage.log().bounds().last.map_or(0, |last| last.index);
    let applied = storage.state().applied().map_or(0, |applied| applied.index);
    Mark { stamp, term: term(storage), index: last.max(applied) }
}

/// The term of the vote on the disk.
fn term(storage: &Storage) -> u64 {
    let vote = storage.log().vote().and_then(|vote| postcard::from_bytes::<Vote>(&vote).ok());
    vote.map_or(0, |vote| vote.leader_id.term)
}

impl Guard {
    /// `held` is what the disk held before the engine started. The decisions are published through `eligibility`.
    pub(in crate::raft) fn new(
        held: Mark,
        memory: Memory,
        eligibility: watch::Sender<Eligibility>,
        context: Context,
    ) -> Self {
        let core = Mutex::new(Core::new(context.view.started, held));
        Self { core, eligibility, memory, context, checks_removal: tokio::sync::Mutex::default() }
    }

    /// Follows what this node may do.
    pub fn eligibility(&self) -> watch::Receiver<Eligibility> {
        self.eligibility.subscribe()
    }

    /// Takes in what joining found out about other members. A lone voter does not vote before that.
    pub fn handle_others(&self, others: Others) {
        self.handle(Input::Others(others));
    }

    /// Gossip has seen two nodes under this node's identity.
    pub fn handle_duplicate(&self, why: String) {
        self.handle(Input::Duplicate(why));
    }

    /// Gossip knows a later life of this node than its disk does, by their stamps.
    pub fn handle_later_life(&self, heard: u64, held: u64) {
        self.handle(Input::LaterLife { heard, held });
    }

    /// This node has founded its cluster.
    pub(in crate::raft) fn handle_bootstrap(&self) {
        self.handle(Input::Bootstrapped);
    }

    fn handle(&self, input: Input<'_>) -> Eligibility {
        let mut core = self.core.lock();
        core.handle(Instant::now(), input);
        // Published under the lock, so that the last decision is the last to be published.
        self.eligibility.send_if_modified(|known| {
            let is_news = known != core.eligibility();
            known.clone_from(core.eligibility());
            is_news
        });
        core.eligibility().clone()
    }

    /// Runs until it is aborted.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
        let view = &self.context.view;
        // Reuse these receivers. A fresh clone of an unread one always reports a change.
        let mut member_list = view.member_list.clone();
        let mut cluster_id = view.cluster_id.clone();
        let mut asked = BTreeSet::new();
        let mut foreign_nodes = ForeignNodes::default();
        let mut written = Instant::now();
        let mut disk = self.context.storage.disk();
        loop {
            let was_full = disk.borrow_and_update().is_full();
            self.check_duplicate();
            if view.cluster_id().is_some() {
                self.ask_foreign_nodes(&mut foreign_nodes).await;
                if self.eligibility.borrow().may_campaign {
                    self.watch_over_others(&mut asked).await;
                } else {
                    self.ask_to_vote(&mut asked).await;
                }
            }
            if written.elapsed() >= WRITE_INTERVAL {
                written = Instant::now();
                self.memory.write().await;
            }
            let mut eligibility = self.eligibility.subscribe();
            let settled = {
                let now = eligibility.borrow_and_update();
                now.may_campaign || now.has_duplicate()
            };
            tokio::select! {
                () = tokio::time::sleep(REPORT_INTERVAL), if settled => {}
                () = news_or_time(&mut member_list, &mut cluster_id), if !settled => {}
                _ = eligibility.changed() => {}
                // The others count the voters with a full disk.
                _ = disk.wait_for(|disk| disk.is_full() != was_full) => {}
            }
        }
    }

    /// Writes the memory before the node stops.
    pub(in crate::raft) async fn save(&self) {
        self.memory.write().await;
    }

    fn check_duplicate(&self) {
        let Context { view, storage, .. } = &self.context;
        let seen = || view.member_list.borrow().members.get(&view.me()).is_some_and(|own| own.duplicate);
        if self.eligibility.borrow().has_duplicate() && !seen() {
            self.handle(Input::NoDuplicate { held: held(storage, 0) });
        }
    }

    /// One round of questions before this node votes and stands.
    async fn ask_to_vote(&self, asked: &mut BTreeSet<Uuid>) {
        let round = self.ask_members().await;
        asked.extend(round.answers.keys());
        match self.handle(Input::Answers(&round)).disqualification {
            Some(Disqualification::RolledBack(_)) => self.give_up_the_lead().await,
            Some(Disqualification::Duplicate(_)) => {
                self.give_up_the_lead().await;
                // Both report how far they have come, so that the one that stays learns what it lacks.
                self.report(asked).await;
            }
            Some(Disqualification::Replaced(_)) | None => {}
        }
    }

    /// Reports every second how far this voter has come. A replica that was not reached before is asked first, so that
    /// no answer speaks of this life.
    async fn watch_over_others(&self, asked: &mut BTreeSet<Uuid>) {
        let view = &self.context.view;
        self.handle(Input::Voting { stamp: self.stamp() });
        self.count_full_disks();
        if view.voters().contains(&view.me()) {
            let late = self.replicas().into_iter().filter(|id| !asked.contains(id)).collect();
            let answers = self.ask(late).await;
            asked.extend(answers.keys());
            if self.handle(Input::LateAnswers(&answers)).disqualification.is_none() {
                self.report(asked).await;
            }
        }
        if view.leader().is_none() {
            // The others may be barred from voting, or know later voters. `/readyz` says so.
            let round = self.ask_members().await;
            self.handle(Input::Answers(&round));
        }
    }

    fn count_full_disks(&self) {
        let Context { view, storage, .. } = &self.context;
        view.full_disks.count(view.me(), storage.disk().borrow().is_full(), &view.voters());
    }

    /// Reports how far this node has come, to the replicas that were asked before.
    async fn report(&self, asked: &BTreeSet<Uuid>) {
        let Context { view, storage, calls, .. } = &self.context;
        let Some(mark) = self.on_disk().await else { return };
        let report = &DiskReport { mark, full: storage.disk().borrow().is_full() };
        join_all(self.replicas().into_iter().filter(|id| asked.contains(id)).map(|id| async move {
            if let Ok(Answer::Report { full }) =
                calls.call(id, Call::Report(report.clone()), CALL_TIMEOUT.max(view.natural_silence())).await
            {
                view.full_disks.note(id, full);
            }
        }))
        .await;
    }

    /// Takes in the report of another replica. Returns whether this node's disk is full.
    pub(in crate::raft) async fn handle_report(&self, from: Uuid, report: DiskReport) -> bool {
        let Context { view, storage, .. } = &self.context;
        if view.is_replica(from) {
            view.full_disks.note(from, report.full);
            self.count_full_disks();
            self.memory.note(from, report.mark).await;
        }
        storage.disk().borrow().is_full()
    }

    /// Returns this node's memory of another one, and its view of the cluster.
    pub(in crate::raft) fn record_of(&self, id: Uuid) -> PeerRecord {
        let view = &self.context.view;
        let voters = view.voters();
        let eligibility = self.eligibility.borrow().clone();
        // Only up to the commit index: a follower never drops a committed entry that it has acknowledged.
        let matched = view.matched().get(&id).copied().flatten().unwrap_or(0);
        PeerRecord {
            mark: self.memory.get(id),
            acknowledged: matched.min(view.raft_metrics().committed_index),
            votes: voters.contains(&view.me()) && eligibility.disqualification.is_none(),
            confirmed: eligibility.may_vote,
            leads: view.leads(),
            membership_index: view.membership_index(),
            voters: voters.into_iter().collect(),
            removed: view.may_go(id),
        }
    }

    /// Another node says that this one was removed. Any node can reach the peer port, so this one believes only a
    /// majority of the voters.
    pub(in crate::raft) async fn check_removal(&self, says: Uuid) {
        let Ok(_alone) = self.checks_removal.try_lock() else { return };
        let view = &self.context.view;
        if view.is_removed(view.me()) || is_removed(&self.ask_members().await) {
            self.handle(Input::Removed);
        } else {
            log::warn!("{says} says that this node was removed; a majority of the voters does not say so");
        }
    }

    /// Asks the other voters, and the live nodes that belong to this cluster.
    async fn ask_members(&self) -> Round {
        let view = &self.context.view;
        let me = view.me();
        let voters = view.voters();
        let member_list = view.member_list();
        let ours = |id: &Uuid| {
            member_list.members.get(id).is_some_and(|entry| {
                entry.state.is_live()
                    && entry.metadata.cluster_id.is_some()
                    && entry.metadata.cluster_id == view.cluster_id()
            })
        };
        let others = member_list.members.keys().filter(|id| !voters.contains(id) && ours(id)).take(MAX_ASKED);
        let answers = self.ask(voters.iter().chain(others).copied().filter(|id| *id != me).collect()).await;
        let member_list = view.member_list();
        let foreign_nodes = member_list.members.values().filter_map(|entry| {
            let foreign = entry.state == MemberState::Alive && entry.metadata.cluster_id != view.cluster_id();
            foreign.then(|| entry.peer.to_string())
        });
        Round {
            me,
            stamp: self.stamp(),
            voters: view.voters(),
            membership_index: view.membership_index(),
            answers,
            foreign_nodes: foreign_nodes.collect(),
        }
    }

    async fn ask(&self, ids: Vec<Uuid>) -> BTreeMap<Uuid, PeerRecord> {
        let ask = |id: Uuid| async move {
            match self.context.calls.call(id, Call::Recall, CALL_TIMEOUT).await {
                Ok(Answer::Recall(record)) => Some((id, record)),
                Ok(_) | Err(_) => None,
            }
        };
        join_all(ids.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Asks nodes of other clusters whether their cluster replaced this one. After a [recovery](crate::startup::recovery) from
    /// one disk, the nodes that were given up may return, and must not go on beside the new cluster. One answer is
    /// enough: it costs a vote until the next restart, and no data.
    async fn ask_foreign_nodes(&self, foreign_nodes: &mut ForeignNodes) {
        let Context { view, peers, .. } = &self.context;
        let Some(own) = view.cluster_id() else { return };
        let ids = {
            let member_list = view.member_list();
            let foreign = member_list
                .members
                .iter()
                .filter(|(_, entry)| entry.state == MemberState::Alive && entry.metadata.is_of_another(Some(own)));
            foreign.map(|(id, _)| *id).take(MAX_FOREIGN_NODES).collect()
        };
        if !foreign_nodes.are_due(&ids) {
            return;
        }
        let ask = |id: Uuid| timeout(CONNECT_TIMEOUT, peers.connect(id, CALL_STREAM));
        for answer in join_all(ids.into_iter().map(ask)).await {
            if let Ok(Err(ConnectError::Replaced { by, ago })) = answer {
                self.handle(Input::Replaced { own, by, ago: Duration::from_secs(ago) });
            }
        }
    }

    /// A node that must not vote must not lead either. But its own vote is missing in the next election, so it leads on
    /// until the others are a majority without it.
    async fn give_up_the_lead(&self) {
        let Context { view, transfer, .. } = &self.context;
        let voters = view.voters();
        let others = voters.iter().filter(|id| **id != view.me() && view.reached(**id)).count();
        if view.leads()
            && others * 2 > voters.len()
            && let Err(refusal) = transfer.to_best_successor().await
        {
            log::warn!("the leadership was not handed over yet: {refusal}");
        }
    }

    /// The replicas that this node reports to.
    fn replicas(&self) -> Vec<Uuid> {
        let view = &self.context.view;
        let member_list = view.member_list();
        let replicas = view.voters().into_iter().chain(view.learners());
        replicas.filter(|id| *id != view.me() && member_list.members.contains_key(id)).take(MAX_REPORTED).collect()
    }

    /// The stamp of this node's present life; 0 before gossip knows it.
    fn stamp(&self) -> u64 {
        let view = &self.context.view;
        view.member_list.borrow().members.get(&view.me()).map_or(0, |entry| entry.incarnation)
    }

    /// How far this node has come, all of it synced. `None` if the disk does not answer.
    async fn on_disk(&self) -> Option<Mark> {
        let Context { view, storage, .. } = &self.context;
        let stamp = self.stamp();
        let log = storage.log();
        let applied = view.raft.metrics().borrow_watched().last_applied.map(position);
        let index = applied.min(log.bounds().last).map_or(0, |position| position.index);
        let mark = Mark { stamp, term: term(storage), index };
        let (done, synced) = oneshot::channel();
        log.barrier(Box::new(move |result| {
            let _: Result<_, _> = done.send(result.is_ok());
        }));
        matches!(timeout(CALL_TIMEOUT.max(view.natural_silence()), synced).await, Ok(Ok(true))).then_some(mark)
    }
}

/// Nodes of other clusters, and when they were asked.
#[derive(Default)]
struct ForeignNodes(Option<(Instant, BTreeSet<Uuid>)>);

impl ForeignNodes {
    /// Whether these are to be asked now: each second, and at once when others appear.
    fn are_due(&mut self, ids: &BTreeSet<Uuid>) -> bool {
        let lately = |(at, asked): &(Instant, BTreeSet<Uuid>)| at.elapsed() < REPORT_INTERVAL && asked == ids;
        if ids.is_empty() || self.0.as_ref().is_some_and(lately) {
            return false;
        }
        self.0 = Some((Instant::now(), ids.clone()));
        true
    }
}

/// Returns when the members or the cluster change, or when it is time to ask again.
async fn news_or_time(
    member_list: &mut watch::Receiver<Arc<MemberList>>,
    cluster_id: &mut watch::Receiver<Option<Uuid>>,
) {
    tokio::select! {
        () = tokio::time::sleep(ASK_INTERVAL) => {}
        Ok(()) = member_list.changed() => {}
        Ok(()) = cluster_id.changed() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_news_end_the_wait_early() {
        let (member_list, mut seen) = watch::channel(Arc::new(MemberList::default()));
        let (joined, mut cluster) = watch::channel(None);
        member_list.send_replace(Arc::default());
        let begin = Instant::now();
        news_or_time(&mut seen, &mut cluster).await;
        assert_eq!(begin.elapsed(), Duration::ZERO);
        news_or_time(&mut seen, &mut cluster).await;
        assert!(begin.elapsed() >= ASK_INTERVAL, "the same news again");
        drop((member_list, joined));
        news_or_time(&mut seen, &mut cluster).await;
        assert!(begin.elapsed() >= ASK_INTERVAL * 2, "there will be no more news");
    }
}
