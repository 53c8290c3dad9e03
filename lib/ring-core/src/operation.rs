//! The coordinator's state machine for a read or write of one key. The coordinator is an owner of the key.
//!
//! ```text
//! read   ask a quorum of the owners ── their copies are equal ────────────────────────> done
//!                                   └─ they differ: store the merged copy at a quorum ─> done
//! write  get the votes and copies of a quorum ── add the version, store it at a quorum ─> done
//!   or   offer the new copy to the other owners ── one accepts: store it at a quorum ──> done
//!                                               └─ it rejects: merge its copy, and offer again
//! ```
//!
//! This is the atomic register of Attiya, Bar-Noy and Dolev ("Sharing Memory Robustly in Message-Passing Systems",
//! 1995) for several writers. An offer combines both rounds of a write into one. An owner accepts an offer only if the
//! offered copy covers everything that the owner has. Together, the coordinator and that owner are a quorum of three
//! replicas, so they cannot have missed a completed write.
//!
//! # Invariants
//!
//! - A read writes back what it returns (read repair), so that no later read returns anything older.
//! - A write creates at most one version, even if several owners coordinate it. No owner stores the version before a
//!   quorum has [voted](crate::recent) for this attempt. Accepting an offer also counts as a vote.
//! - The version keeps its dot while an owner may have accepted an offer.
//!
//! The caller sends the requests that [`Operation::poll`] returns, and passes in the replies. It must run one write per
//! key at a time. Before it starts the next write, it must either have stored the previous one or switch to a new
//! actor.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::layout::{NodeNumber, Slot, Step};
use crate::quorum::Consistency;
use crate::recent::Recall;
use crate::record::{Dot, Record, Write};

/// The reply of an owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The owner's copy of the key, and whether the owner has seen this write before. An owner also rejects an offer
    /// with this reply.
    Copy(Record, Recall),
    /// The owner has stored the record that it was sent.
    Stored,
    /// The owner has a newer layout, in which the slot is in a later epoch.
    Later,
    /// The owner was unreachable or refused the request.
    Failed,
    /// The owner may have executed the request, but its reply was lost.
    Lost,
}

/// A task for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Ask a node for its copy.
    Read(NodeNumber),
    /// Ask a node for its copy and its [vote](crate::Recent::vote).
    Vote(NodeNumber),
    /// Ask a node to store this copy, provided that the copy covers everything that the node has and the write is
    /// [`Recall::New`] there. Never retry an offer, because the retry could be accepted after the original was
    /// rejected.
    Offer(NodeNumber, Arc<Record>),
    /// Ask a node to merge this copy into its own.
    Store(NodeNumber, Arc<Record>),
    /// The operation has ended. Copies that are still in flight should not be cancelled.
    End(Result<Success, Failure>),
}

/// The result of a successful operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Success {
    /// The record of the key after the operation.
    pub record: Arc<Record>,
    /// The number of nodes that are known to have stored `record`.
    pub copies: usize,
}

/// Why an operation failed. [`Operation::may_apply`] tells whether a failed write may still take effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Too few owners responded. The set contains the owners that did not.
    TooFew(BTreeSet<NodeNumber>),
    /// The owners cannot tell whether another attempt has applied the write.
    Unsure,
    /// The slot is in a later epoch. See [`Operation::restart`].
    Moved,
    /// The key has too many concurrent values. The client has to read them first.
    TooManySiblings,
}

/// The owner that coordinates an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coordinator {
    /// The coordinator's own node number. The coordinator must be one of the slot's readers.
    pub me: NodeNumber,
    /// The owners that seem to be down, which are asked last. After the read phase of a write, these are the owners
    /// that sent no copy.
    pub away: BTreeSet<NodeNumber>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// Collect copies. A write uses this phase to detect an earlier attempt and to find responsive owners.
    Read,
    /// Collect the owners' votes for this attempt of the write, starting with the coordinator's own vote.
    Vote,
    /// The record with the new version has been offered to other owners, but none is known to have accepted it yet.
    Offer,
    Store(Arc<Record>),
}

/// The state of one owner in the current phase.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Progress {
    Unasked,
    Asked,
    Offered(Arc<Record>),
    Replied(Reply),
}

impl Progress {
    fn recall(&self) -> Option<Recall> {
        if let Self::Replied(Reply::Copy(_, recall)) = self { Some(*recall) } else { None }
    }

    fn has_voted(&self) -> bool {
        self.recall() == Some(Recall::New)
    }

    fn has_stored(&self) -> bool {
        matches!(self, Self::Replied(Reply::Stored))
    }

    fn reported_newer_epoch(&self) -> bool {
        matches!(self, Self::Replied(Reply::Later))
    }

    fn is_reply_pending(&self) -> bool {
        matches!(self, Self::Asked | Self::Offered(_))
    }
}

/// The state of an operation.
#[derive(Debug)]
pub struct Operation {
    coordinator: Coordinator,
    slot: Slot,
    consistency: Consistency,
    write: Option<Write>,
    /// The dot that the new version had when it was last offered to an owner.
    dot: Option<Dot>,
    /// Whether an owner has reported that an earlier attempt already stored this write.
    is_recalled: bool,
    /// The merge of all copies of the key that the coordinator has received.
    known: Record,
    phase: Phase,
    /// Incremented with each phase, so that late replies to an earlier one do not count.
    round: u32,
    /// The nodes that take part in this phase, in the order in which they are asked.
    owners: Vec<(NodeNumber, Progress)>,
    outputs: VecDeque<Output>,
    /// Whether [`Self::hurry`] has reported that replies are taking longer than usual.
    is_late: bool,
    has_ended: bool,
}

impl Operation {
    /// Begins to read a key, or to write it.
    pub fn new(coordinator: Coordinator, slot: Slot, consistency: Consistency, write: Option<Write>) -> Self {
        // If a quorum does not seem to be up, a write starts with a read. A failed read has no side effects, whereas a
        // failed vote or offer would leave the outcome of the write unknown.
        let quorum_seems_up =
            consistency.is_met([slot.readers()].into_iter(), |node| !coordinator.away.contains(&node));
        // A coordinator that is not the first owner also reads first, to find a responsive owner. The first owner may
        // write the key concurrently, which would force a later dot on this write, and the dot cannot change while an
        // offer is outstanding.
        let is_first_owner = slot.readers().first() == Some(&coordinator.me);
        let reads_first = write.as_ref().is_none_or(|write| write.is_repeated || !quorum_seems_up || !is_first_owner);
        let mut operation = Self {
            coordinator,
            slot,
            consistency,
            write,
            dot: None,
            is_recalled: false,
            known: Record::default(),
            phase: Phase::Read,
            round: 0,
            owners: Vec::new(),
            outputs: VecDeque::new(),
            is_late: false,
            has_ended: false,
        };
        operation.begin_phase(if reads_first { Phase::Read } else { Phase::Vote });
        operation
    }

    /// Resumes the store phase after [`Failure::Moved`], with the new state of `slot`. Returns false if the operation
    /// had not reached the store phase. The caller must then send the request again, because votes are valid in one
    /// epoch only.
    pub fn restart(&mut self, slot: Slot) -> bool {
        let Phase::Store(_) = self.phase else { return false };
        self.slot = slot;
        self.has_ended = false;
        self.begin_phase(self.phase.clone());
        self.advance_phase();
        true
    }

    /// Returns the slot epoch that the caller must include in every request of this operation.
    pub fn epoch(&self) -> u64 {
        self.slot.epoch
    }

    /// Returns the number of the current phase. The caller passes this number to [`Self::handle`] with each reply, so
    /// that replies to an earlier phase can be ignored.
    pub fn round(&self) -> u32 {
        self.round
    }

    /// Whether the operation has ended and ignores further replies.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether the write may take effect although the operation has failed.
    pub fn may_apply(&self) -> bool {
        let is_stored = self.write.is_some() && matches!(self.phase, Phase::Store(_));
        is_stored || self.is_recalled || self.is_in_doubt()
    }

    /// Whether another owner may have accepted an offered version that the coordinator has not stored itself. If the
    /// operation ends in this state, the coordinator must switch to a new [`Actor`](crate::Actor) id.
    pub fn is_in_doubt(&self) -> bool {
        self.phase == Phase::Offer
            && self.any_owner_matches(|it| matches!(it, Progress::Offered(_) | Progress::Replied(Reply::Lost)))
    }

    /// Whether one owner has rejected the offer, and the write is blocked only by offers whose outcome is still
    /// unknown. The caller should then withdraw the offers that it has not sent yet.
    pub fn is_held_up(&self) -> bool {
        let has_refused = |(_, progress): &(_, Progress)| progress.reported_newer_epoch() || progress.has_voted();
        self.is_in_doubt() && self.owners.iter().skip(1).any(has_refused)
    }

    /// Handles a node's reply to an output of this round.
    pub fn handle(&mut self, from: NodeNumber, round: u32, reply: Reply) {
        let Some((_, progress)) = self.owners.iter_mut().find(|(node, _)| *node == from) else { return };
        if self.has_ended || round != self.round {
            return;
        }
        if let Reply::Copy(copy, recall) = &reply {
            self.known.merge(copy);
            let has_it = self.write.as_ref().is_some_and(|write| copy.has_write(write.id));
            self.is_recalled |= has_it || *recall == Recall::Known;
        }
        let before = std::mem::replace(progress, Progress::Replied(reply));
        match (before, &self.phase) {
            (Progress::Offered(taken), Phase::Offer) if progress.has_stored() => self.handle_accepted_offer(taken),
            // Another owner accepted first. This owner refused, or was offered a different copy.
            (Progress::Offered(offered), Phase::Store(record))
                if progress.recall().is_some() || !Arc::ptr_eq(&offered, record) =>
            {
                *progress = Progress::Unasked;
            }
            _ => {}
        }
        self.advance_phase();
    }

    /// Tells the operation that the replies of the current [round](Self::round) are taking longer than usual. A read
    /// then asks all owners instead of only a quorum.
    pub fn hurry(&mut self) {
        self.is_late = true;
        if !self.has_ended {
            self.advance_phase();
        }
    }

    /// Ends the operation, for example after a timeout.
    pub fn give_up(&mut self) {
        let missing = self.owners.iter().filter(|(_, progress)| progress.recall().is_none() && !progress.has_stored());
        let failure = if self.any_owner_matches(Progress::reported_newer_epoch) {
            Failure::Moved
        } else if self.phase != Phase::Read && self.any_owner_matches(|it| it.recall() == Some(Recall::Unsure)) {
            Failure::Unsure
        } else {
            Failure::TooFew(missing.map(|(node, _)| *node).collect())
        };
        self.end_with_result(Err(failure));
    }

    /// Returns the next output.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn end_with_result(&mut self, result: Result<Success, Failure>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.outputs.push_back(Output::End(result));
        }
    }

    fn begin_phase(&mut self, phase: Phase) {
        let Coordinator { me, away } = &self.coordinator;
        let readers = self.slot.readers();
        self.owners.clear();
        self.owners.extend(readers.iter().map(|node| (*node, Progress::Unasked)));
        // Rotate the list so that each coordinator asks its successor first, which spreads the load evenly.
        self.owners.rotate_left(readers.iter().position(|node| node == me).unwrap_or_default());
        self.owners.sort_by_key(|(node, _)| (node != me, away.contains(node)));
        self.outputs.clear();
        self.phase = phase;
        self.round += 1;
        match self.phase {
            Phase::Read => self.ask_more_owners(self.consistency.needed(readers.len()), Output::Read),
            Phase::Vote => self.ask_more_owners(1, Output::Vote),
            Phase::Offer | Phase::Store(_) => {}
        }
    }

    /// Advances the current phase as far as the replies allow, and gives up once no further reply can help.
    fn advance_phase(&mut self) {
        match &self.phase {
            Phase::Read => self.advance_read(),
            Phase::Vote => self.advance_vote(),
            Phase::Offer => self.advance_offer(),
            Phase::Store(record) => self.advance_store(record.clone()),
        }
        let has_moved = self.is_late && self.any_owner_matches(Progress::reported_newer_epoch) && !self.is_in_doubt();
        if !self.has_ended && (has_moved || !self.any_owner_matches(Progress::is_reply_pending)) {
            self.give_up();
        }
    }

    /// Waits for a quorum of copies. A write then moves on to the vote, and a read to the write-back.
    fn advance_read(&mut self) {
        if !self.has_read_quorum() {
            // Only the minimum number of owners was asked. Ask the rest if one is slow or has failed.
            if self.is_late || self.any_owner_matches(|it| matches!(it, Progress::Replied(_)) && it.recall().is_none())
            {
                self.ask_more_owners(usize::MAX, Output::Read);
            }
        } else if self.write.is_some() && !self.is_recalled {
            // Send the offer to the owner that responded. The other owner gets it only after a failure or a delay.
            let without_copy = self.owners.iter().filter(|(_, progress)| progress.recall().is_none());
            self.coordinator.away = without_copy.map(|(node, _)| *node).collect();
            self.is_late = false;
            self.begin_phase(Phase::Vote);
        } else {
            self.begin_store_phase();
        }
    }

    /// Collects the votes for this attempt, either explicitly or by switching to offers.
    fn advance_vote(&mut self) {
        // An earlier attempt already applied the write, so only make sure that a quorum has it.
        if self.is_recalled {
            return if self.has_read_quorum() { self.begin_store_phase() } else { self.begin_phase(Phase::Read) };
        }
        // The coordinator's own vote comes first.
        if !self.owner_matches(self.coordinator.me, Progress::has_voted) {
            return;
        }
        // While the slot is in the switch step of a move, both the old and the new owners must vote, so that the quorum
        // overlaps the quorums of the previous and the next step.
        let switches = self.slot.next.as_ref().is_some_and(|next| next.step == Step::Switch);
        // A retried write suggests that an owner is unresponsive. Avoid offers then: the outcome of an offer to that
        // owner would stay unknown, which would prevent the write from choosing a newer dot.
        let is_repeated = self.write.as_ref().is_some_and(|write| write.is_repeated);
        let readers = self.slot.readers().len();
        // The fast path: the coordinator and one other owner are enough, so an offer can vote and store in one round.
        if !switches && !is_repeated && readers <= 3 && self.consistency.needed(readers) == 2 {
            self.phase = Phase::Offer;
            return self.advance_offer();
        }
        // The slow path: collect enough votes, and only then add the version and store it.
        if !self.consistency.is_met(self.slot.writers(), |node| self.owner_matches(node, Progress::has_voted)) {
            self.add_write_only_owners();
            return self.ask_more_owners(usize::MAX, Output::Vote);
        }
        if let Some(record) = self.record_with_write() {
            self.known = record;
            self.begin_store_phase();
        }
    }

    /// Offers the write to each owner that may still accept it.
    fn advance_offer(&mut self) {
        if self.is_recalled {
            return self.begin_store_phase();
        }
        let mut offer = None;
        for at in 1..self.owners.len() {
            let (node, progress) = &self.owners[at];
            // Skip an owner that seems to be down as long as there is an alternative, because the outcome of an offer
            // to that owner would stay unknown.
            let skip = self.coordinator.away.contains(node)
                && self.any_owner_matches(|it| it.reported_newer_epoch() || it.is_reply_pending() && !self.is_late);
            if progress.has_voted() || *progress == Progress::Unasked && !skip {
                let node = *node;
                offer = offer.or_else(|| self.record_with_write().map(Arc::new));
                let Some(record) = &offer else { return };
                self.outputs.push_back(Output::Offer(node, record.clone()));
                self.owners[at].1 = Progress::Offered(record.clone());
            }
        }
    }

    /// Returns the merged copy with the new version added, or `None` if the version cannot be added at the moment. Ends
    /// the operation if the key has too many siblings.
    fn record_with_write(&mut self) -> Option<Record> {
        let mut write = self.write.clone()?;
        let mut record = self.known.clone();
        write.now = self.dot.map_or(write.now, |dot| dot.timestamp);
        let dot = record.write(write).ok();
        if self.is_in_doubt() && dot != self.dot {
            return None;
        }
        if dot.is_none() {
            self.end_with_result(Err(Failure::TooManySiblings));
            return None;
        }
        self.dot = dot;
        Some(record)
    }

    /// Enters the store phase after an owner accepted an offer. The round stays the same, so that other offers in
    /// flight still count.
    fn handle_accepted_offer(&mut self, record: Arc<Record>) {
        self.phase = Phase::Store(record);
        let lacking = self.owners.iter_mut().filter(|(_, progress)| progress.recall().is_some());
        for (_, progress) in lacking {
            *progress = Progress::Unasked;
        }
    }

    /// Enters the store phase, and sends the merged copy to the owners that need it.
    fn begin_store_phase(&mut self) {
        let record = Arc::new(std::mem::take(&mut self.known));
        for (_, progress) in &mut self.owners {
            // Only a read can skip owners with an equal copy. The copies returned for a write may not be durable yet.
            let has_it =
                self.write.is_none() && matches!(progress, Progress::Replied(Reply::Copy(copy, _)) if *copy == *record);
            *progress = if has_it { Progress::Replied(Reply::Stored) } else { Progress::Unasked };
        }
        self.outputs.clear();
        self.phase = Phase::Store(record.clone());
        self.round += 1;
        self.advance_store(record);
    }

    /// Ends the operation once enough owners have stored the copy. Until then, sends it to every owner not yet asked.
    fn advance_store(&mut self, record: Arc<Record>) {
        if self.consistency.is_met(self.slot.writers(), |node| self.owner_matches(node, Progress::has_stored)) {
            let copies = self.owners.iter().filter(|(_, progress)| progress.has_stored()).count();
            return self.end_with_result(Ok(Success { record, copies }));
        }
        self.add_write_only_owners();
        self.ask_more_owners(usize::MAX, |node| Output::Store(node, record.clone()));
    }

    /// Adds the nodes that take part in writes but not in reads, which exist only while the slot moves.
    fn add_write_only_owners(&mut self) {
        for node in self.slot.writers().flatten() {
            if self.owners.iter().all(|(known, _)| known != node) {
                self.owners.push((*node, Progress::Unasked));
            }
        }
    }

    /// Queues the request built by `output` for up to `count` owners that have not been asked yet.
    fn ask_more_owners(&mut self, count: usize, output: impl Fn(NodeNumber) -> Output) {
        for (node, progress) in self.owners.iter_mut().filter(|(_, it)| *it == Progress::Unasked).take(count) {
            *progress = Progress::Asked;
            self.outputs.push_back(output(*node));
        }
    }

    fn has_read_quorum(&self) -> bool {
        self.consistency
            .is_met([self.slot.readers()].into_iter(), |node| self.owner_matches(node, |it| it.recall().is_some()))
    }

    fn owner_matches(&self, node: NodeNumber, condition: impl Fn(&Progress) -> bool) -> bool {
        self.owners.iter().any(|(owner, progress)| *owner == node && condition(progress))
    }

    fn any_owner_matches(&self, condition: impl Fn(&Progress) -> bool) -> bool {
        self.owners.iter().any(|(_, progress)| condition(progress))
    }
}
