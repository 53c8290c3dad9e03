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
//! 1995) for several writers. An *offer* combines both rounds of a write into one: the coordinator adds the new version
//! to its own copy, and asks another owner to store the result. That owner accepts only if the offered copy covers
//! everything that it has. With three replicas, the coordinator and that owner form a quorum, so they cannot have
//! missed a completed write.
//!
//! # Invariants
//!
//! - A read writes back what it returns (read repair), so that no later read returns anything older.
//! - A write creates at most one version, even if several owners coordinate it. No owner stores the version before a
//!   quorum has [voted](crate::recent) for this attempt. Accepting an offer also counts as a vote.
//! - The id of the new version (its [`Dot`]) never changes while an owner may have accepted an offer with that id.
//!
//! The caller sends the requests that [`Operation::poll_output`] returns, and passes in the replies. It must run one
//! write per key at a time. If a write ends without being stored on the coordinator, the caller must switch to a new
//! actor id before it starts the next write.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::layout::{NodeNumber, Slot, Step};
use crate::quorum::Consistency;
use crate::recent::DedupStatus;
use crate::record::{Dot, Record, Write};

/// The reply of an owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The owner's copy of the key, and whether the owner has seen this write before. An owner also rejects an offer
    /// with this reply.
    Copy(Record, DedupStatus),
    /// The owner has stored the record that it was sent.
    Stored,
    /// The owner has a newer layout, in which the slot is in a later epoch.
    NewerEpoch,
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
    /// Ask a node for its copy and its [vote](crate::RecentWrites::vote_for_attempt).
    Vote(NodeNumber),
    /// Ask a node to store this copy conditionally. The node accepts only if the copy covers every version that the
    /// node has, and the node has seen no other attempt of the write ([`DedupStatus::New`]). Never resend an offer,
    /// because the node could accept the duplicate after it has rejected the original.
    Offer(NodeNumber, Arc<Record>),
    /// Ask a node to merge this copy into its own.
    Store(NodeNumber, Arc<Record>),
    /// The operation has ended. The caller should not cancel store requests that are still in flight, so that the
    /// remaining owners get the record too.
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

/// Why an operation failed. [`Operation::may_still_take_effect`] tells whether a failed write may still take effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Too few owners responded. The set contains the owners that did not.
    NoQuorum(BTreeSet<NodeNumber>),
    /// The owners cannot tell whether another attempt has applied the write.
    OutcomeUnknown,
    /// The slot is in a later epoch. See [`Operation::resume_in_new_epoch`].
    SlotMoved,
    /// The key has too many concurrent values. The client has to read them first.
    TooManySiblings,
}

/// The owner that coordinates an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coordinator {
    /// The coordinator's own node number. The coordinator must be in the slot's [read group](Slot::read_group).
    pub me: NodeNumber,
    /// The owners that seem to be down, which are asked last. After the read phase of a write, these are the owners
    /// that sent no copy.
    pub suspected_down: BTreeSet<NodeNumber>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// Collect the owners' copies of the key. A write uses this phase to detect an earlier attempt and to find
    /// responsive owners.
    Read,
    /// Collect the owners' votes for this attempt of the write, starting with the coordinator's own vote.
    Vote,
    /// The record with the new version has been offered to other owners, but none is known to have accepted it yet.
    Offer,
    Store(Arc<Record>),
}

/// The state of one owner in the current phase.
#[derive(Debug, Clone, PartialEq, Eq)]
enum OwnerState {
    NotAsked,
    Asked,
    Offered(Arc<Record>),
    Replied(Reply),
}

impl OwnerState {
    fn dedup_status(&self) -> Option<DedupStatus> {
        if let Self::Replied(Reply::Copy(_, recall)) = self { Some(*recall) } else { None }
    }

    fn has_voted(&self) -> bool {
        self.dedup_status() == Some(DedupStatus::New)
    }

    fn has_stored(&self) -> bool {
        matches!(self, Self::Replied(Reply::Stored))
    }

    fn reported_newer_epoch(&self) -> bool {
        matches!(self, Self::Replied(Reply::NewerEpoch))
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
    /// The id that was assigned to the new version when it was last offered to an owner.
    dot: Option<Dot>,
    /// Whether an owner has reported that an earlier attempt already stored this write.
    is_already_stored: bool,
    /// The merge of all copies of the key that the coordinator has received.
    known: Record,
    phase: Phase,
    /// The phase number. It is incremented with each phase, so that late replies to an earlier phase are ignored.
    round: u32,
    /// The nodes that take part in this phase, in the order in which they are asked.
    owners: Vec<(NodeNumber, OwnerState)>,
    outputs: VecDeque<Output>,
    /// Whether [`Self::mark_replies_late`] has reported that replies are taking longer than usual.
    is_late: bool,
    has_ended: bool,
}

impl Operation {
    /// Starts a write if `write` is set, and otherwise a read.
    pub fn new(coordinator: Coordinator, slot: Slot, consistency: Consistency, write: Option<Write>) -> Self {
        // If a quorum does not seem to be up, a write starts with a read. A failed read has no side effects, whereas a
        // failed vote or offer would leave the outcome of the write unknown.
        let quorum_seems_up =
            consistency.is_met([slot.read_group()].into_iter(), |node| !coordinator.suspected_down.contains(&node));
        // A coordinator that is not the slot's first owner also starts with a read, so that it offers the write only to
        // an owner that responds. Otherwise the write could get stuck: a concurrent write through the first owner would
        // force it to take a newer timestamp, but the timestamp cannot change while an offer is unanswered.
        let is_first_owner = slot.read_group().first() == Some(&coordinator.me);
        let reads_first = write.as_ref().is_none_or(|write| write.is_repeated || !quorum_seems_up || !is_first_owner);
        let mut operation = Self {
            coordinator,
            slot,
            consistency,
            write,
            dot: None,
            is_already_stored: false,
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

    /// Resumes the store phase after [`Failure::SlotMoved`], with the new state of `slot`. Returns false if the
    /// operation had not reached the store phase. The caller must then restart the request, because the votes that the
    /// owners gave for this write are valid only in the old epoch.
    pub fn resume_in_new_epoch(&mut self, slot: Slot) -> bool {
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

    /// Returns the number of the current phase. The caller passes this number to [`Self::handle_reply`] with each
    /// reply, so that replies to an earlier phase can be ignored.
    pub fn phase_number(&self) -> u32 {
        self.round
    }

    /// Whether the operation has ended and ignores further replies.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether the write may take effect although the operation has failed.
    pub fn may_still_take_effect(&self) -> bool {
        let is_stored = self.write.is_some() && matches!(self.phase, Phase::Store(_));
        is_stored || self.is_already_stored || self.has_offer_with_unknown_outcome()
    }

    /// Whether another owner may have accepted an offered version that the coordinator has not stored itself. If the
    /// operation ends in this state, the coordinator must switch to a new [`Actor`](crate::Actor) id.
    pub fn has_offer_with_unknown_outcome(&self) -> bool {
        self.phase == Phase::Offer
            && self.any_owner_matches(|it| matches!(it, OwnerState::Offered(_) | OwnerState::Replied(Reply::Lost)))
    }

    /// Whether one owner has rejected the offer, and the write is blocked only by offers whose outcome is still
    /// unknown. The caller should then withdraw the offers that it has not sent yet.
    pub fn is_blocked_by_pending_offers(&self) -> bool {
        let has_refused = |(_, state): &(_, OwnerState)| state.reported_newer_epoch() || state.has_voted();
        self.has_offer_with_unknown_outcome() && self.owners.iter().skip(1).any(has_refused)
    }

    /// Handles the reply of the owner `from`. `round` is the [phase number](Self::phase_number) at which the request
    /// was sent. Replies to earlier phases are ignored.
    pub fn handle_reply(&mut self, from: NodeNumber, round: u32, reply: Reply) {
        let Some((_, state)) = self.owners.iter_mut().find(|(node, _)| *node == from) else { return };
        if self.has_ended || round != self.round {
            return;
        }
        if let Reply::Copy(copy, recall) = &reply {
            self.known.merge(copy);
            let has_it = self.write.as_ref().is_some_and(|write| copy.has_write(write.id));
            self.is_already_stored |= has_it || *recall == DedupStatus::Known;
        }
        let before = std::mem::replace(state, OwnerState::Replied(reply));
        match (before, &self.phase) {
            (OwnerState::Offered(taken), Phase::Offer) if state.has_stored() => self.handle_accepted_offer(taken),
            // Another owner's acceptance has already started the store phase. This owner rejected its offer or was
            // offered a different copy, so it still has to be sent the accepted record.
            (OwnerState::Offered(offered), Phase::Store(record))
                if state.dedup_status().is_some() || !Arc::ptr_eq(&offered, record) =>
            {
                *state = OwnerState::NotAsked;
            }
            _ => {}
        }
        self.advance_phase();
    }

    /// Tells the operation that the replies of the current [phase](Self::phase_number) are taking longer than usual. A
    /// read then asks all owners instead of only a quorum.
    pub fn mark_replies_late(&mut self) {
        self.is_late = true;
        if !self.has_ended {
            self.advance_phase();
        }
    }

    /// Ends the operation with a failure, for example after a timeout.
    pub fn end_with_failure(&mut self) {
        let missing = self.owners.iter().filter(|(_, state)| state.dedup_status().is_none() && !state.has_stored());
        let failure = if self.any_owner_matches(OwnerState::reported_newer_epoch) {
            Failure::SlotMoved
        } else if self.phase != Phase::Read
            && self.any_owner_matches(|it| it.dedup_status() == Some(DedupStatus::Unsure))
        {
            Failure::OutcomeUnknown
        } else {
            Failure::NoQuorum(missing.map(|(node, _)| *node).collect())
        };
        self.end_with_result(Err(failure));
    }

    /// Returns the next task for the caller: a request to send, or the final result.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn end_with_result(&mut self, result: Result<Success, Failure>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.outputs.push_back(Output::End(result));
        }
    }

    fn begin_phase(&mut self, phase: Phase) {
        let Coordinator { me, suspected_down: away } = &self.coordinator;
        let readers = self.slot.read_group();
        self.owners.clear();
        self.owners.extend(readers.iter().map(|node| (*node, OwnerState::NotAsked)));
        // Rotate the list so that each coordinator asks its successor first, which spreads the load evenly.
        self.owners.rotate_left(readers.iter().position(|node| node == me).unwrap_or_default());
        self.owners.sort_by_key(|(node, _)| (node != me, away.contains(node)));
        self.outputs.clear();
        self.phase = phase;
        self.round += 1;
        match self.phase {
            Phase::Read => {
                self.send_to_unasked_owners(self.consistency.required_responses(readers.len()), Output::Read)
            }
            Phase::Vote => self.send_to_unasked_owners(1, Output::Vote),
            Phase::Offer | Phase::Store(_) => {}
        }
    }

    /// Advances the current phase as far as the replies allow, and gives up once no further reply can help.
    fn advance_phase(&mut self) {
        match &self.phase {
            Phase::Read => self.advance_read_phase(),
            Phase::Vote => self.advance_vote_phase(),
            Phase::Offer => self.advance_offer_phase(),
            Phase::Store(record) => self.advance_store_phase(record.clone()),
        }
        let has_moved = self.is_late
            && self.any_owner_matches(OwnerState::reported_newer_epoch)
            && !self.has_offer_with_unknown_outcome();
        if !self.has_ended && (has_moved || !self.any_owner_matches(OwnerState::is_reply_pending)) {
            self.end_with_failure();
        }
    }

    /// Waits until a quorum of owners has returned their copies. A write then enters the vote phase. A read enters the
    /// store phase, which writes the merged copy back (read repair).
    fn advance_read_phase(&mut self) {
        if !self.has_read_quorum() {
            // Only the minimum number of owners was asked. Ask the rest if one is slow or has failed.
            if self.is_late
                || self.any_owner_matches(|it| matches!(it, OwnerState::Replied(_)) && it.dedup_status().is_none())
            {
                self.send_to_unasked_owners(usize::MAX, Output::Read);
            }
        } else if self.write.is_some() && !self.is_already_stored {
            // Treat the owners that sent no copy as down, so that the write is offered first to an owner that
            // responded. The others get an offer only after a failure or a delay.
            let without_copy = self.owners.iter().filter(|(_, state)| state.dedup_status().is_none());
            self.coordinator.suspected_down = without_copy.map(|(node, _)| *node).collect();
            self.is_late = false;
            self.begin_phase(Phase::Vote);
        } else {
            self.begin_store_phase();
        }
    }

    /// Collects a quorum of votes for this attempt of the write. If one other owner's vote is enough, switches to the
    /// offer phase instead, where accepting the offer counts as a vote.
    fn advance_vote_phase(&mut self) {
        // An earlier attempt already applied the write, so only make sure that a quorum has it.
        if self.is_already_stored {
            return if self.has_read_quorum() { self.begin_store_phase() } else { self.begin_phase(Phase::Read) };
        }
        // Don't ask other owners until the coordinator itself has voted for this attempt.
        if !self.owner_matches(self.coordinator.me, OwnerState::has_voted) {
            return;
        }
        // While the slot is in the switch step of a move, both the old and the new owners must vote, so that the quorum
        // overlaps the quorums of the previous and the next step.
        let switches = self.slot.next.as_ref().is_some_and(|next| next.step == Step::Switch);
        // Don't use offers for a retried write, because a retry suggests that an owner is unresponsive. An unanswered
        // offer would pin the new version's timestamp, and the write could not get past a concurrent write.
        let is_repeated = self.write.as_ref().is_some_and(|write| write.is_repeated);
        let readers = self.slot.read_group().len();
        // The fast path: the coordinator and one other owner are enough, so an offer can vote and store in one round.
        if !switches && !is_repeated && readers <= 3 && self.consistency.required_responses(readers) == 2 {
            self.phase = Phase::Offer;
            return self.advance_offer_phase();
        }
        // The slow path: collect enough votes, and only then add the version and store it.
        if !self.consistency.is_met(self.slot.write_groups(), |node| self.owner_matches(node, OwnerState::has_voted)) {
            self.add_write_only_owners();
            return self.send_to_unasked_owners(usize::MAX, Output::Vote);
        }
        if let Some(record) = self.try_add_write_to_record() {
            self.known = record;
            self.begin_store_phase();
        }
    }

    /// Offers the write to each owner that may still accept it.
    fn advance_offer_phase(&mut self) {
        if self.is_already_stored {
            return self.begin_store_phase();
        }
        let mut offer = None;
        for at in 1..self.owners.len() {
            let (node, state) = &self.owners[at];
            // Skip an owner that seems to be down as long as there is an alternative, because the outcome of an offer
            // to that owner would stay unknown.
            let skip = self.coordinator.suspected_down.contains(node)
                && self.any_owner_matches(|it| it.reported_newer_epoch() || it.is_reply_pending() && !self.is_late);
            if state.has_voted() || *state == OwnerState::NotAsked && !skip {
                let node = *node;
                offer = offer.or_else(|| self.try_add_write_to_record().map(Arc::new));
                let Some(record) = &offer else { return };
                self.outputs.push_back(Output::Offer(node, record.clone()));
                self.owners[at].1 = OwnerState::Offered(record.clone());
            }
        }
    }

    /// Returns the merged copy with the new version added, or `None` if the version cannot be added at the moment. Ends
    /// the operation if the key has too many siblings.
    fn try_add_write_to_record(&mut self) -> Option<Record> {
        let mut write = self.write.clone()?;
        let mut record = self.known.clone();
        write.now = self.dot.map_or(write.now, |dot| dot.timestamp);
        let dot = record.apply_write(write).ok();
        if self.has_offer_with_unknown_outcome() && dot != self.dot {
            return None;
        }
        if dot.is_none() {
            self.end_with_result(Err(Failure::TooManySiblings));
            return None;
        }
        self.dot = dot;
        Some(record)
    }

    /// Enters the store phase after an owner accepted an offer. The phase number stays the same, so that other offers
    /// in flight still count.
    fn handle_accepted_offer(&mut self, record: Arc<Record>) {
        self.phase = Phase::Store(record);
        let lacking = self.owners.iter_mut().filter(|(_, state)| state.dedup_status().is_some());
        for (_, state) in lacking {
            *state = OwnerState::NotAsked;
        }
    }

    /// Enters the store phase, and sends the merged copy to the owners that need it.
    fn begin_store_phase(&mut self) {
        let record = Arc::new(std::mem::take(&mut self.known));
        for (_, state) in &mut self.owners {
            // A read need not write back to an owner whose copy already equals the merged record. A write must send the
            // record to every owner, because the copies that owners return to a write may not be fsynced yet.
            let has_it =
                self.write.is_none() && matches!(state, OwnerState::Replied(Reply::Copy(copy, _)) if *copy == *record);
            *state = if has_it { OwnerState::Replied(Reply::Stored) } else { OwnerState::NotAsked };
        }
        self.outputs.clear();
        self.phase = Phase::Store(record.clone());
        self.round += 1;
        self.advance_store_phase(record);
    }

    /// Ends the operation once enough owners have stored the copy. Until then, sends it to every owner not yet asked.
    fn advance_store_phase(&mut self, record: Arc<Record>) {
        if self.consistency.is_met(self.slot.write_groups(), |node| self.owner_matches(node, OwnerState::has_stored)) {
            let copies = self.owners.iter().filter(|(_, state)| state.has_stored()).count();
            return self.end_with_result(Ok(Success { record, copies }));
        }
        self.add_write_only_owners();
        self.send_to_unasked_owners(usize::MAX, |node| Output::Store(node, record.clone()));
    }

    /// Adds the nodes that take part in writes but not in reads, which exist only while the slot moves.
    fn add_write_only_owners(&mut self) {
        for node in self.slot.write_groups().flatten() {
            if self.owners.iter().all(|(known, _)| known != node) {
                self.owners.push((*node, OwnerState::NotAsked));
            }
        }
    }

    /// Queues the request built by `output` for up to `count` owners that have not been asked yet.
    fn send_to_unasked_owners(&mut self, count: usize, output: impl Fn(NodeNumber) -> Output) {
        for (node, state) in self.owners.iter_mut().filter(|(_, it)| *it == OwnerState::NotAsked).take(count) {
            *state = OwnerState::Asked;
            self.outputs.push_back(output(*node));
        }
    }

    fn has_read_quorum(&self) -> bool {
        self.consistency.is_met([self.slot.read_group()].into_iter(), |node| {
            self.owner_matches(node, |it| it.dedup_status().is_some())
        })
    }

    fn owner_matches(&self, node: NodeNumber, condition: impl Fn(&OwnerState) -> bool) -> bool {
        self.owners.iter().any(|(owner, state)| *owner == node && condition(state))
    }

    fn any_owner_matches(&self, condition: impl Fn(&OwnerState) -> bool) -> bool {
        self.owners.iter().any(|(_, state)| condition(state))
    }
}
