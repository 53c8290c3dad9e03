//! A read or write of one key, as its coordinator carries it out. The coordinator is an owner of the key.
//!
//! ```text
//! read   ask a majority of the owners ── their copies are equal ──────────────────────────> answer
//!                                     └─ they differ: store the merged copy at a majority ─> answer
//! write  get the votes and copies of a majority ── add the version, store it at a majority ─> answer
//!   or   offer the new copy to the other owners ── one takes it: store it at a majority ────> answer
//!                                               └─ it refuses: learn from its copy, and offer again
//! ```
//!
//! This is the atomic register of Attiya, Bar-Noy and Dolev ("Sharing Memory Robustly in Message-Passing Systems", 1995)
//! for several writers. An offer does both rounds of a write in one. An owner takes it only if the copy covers everything
//! that the owner has. The coordinator and this owner are a majority of three, so they have missed no finished write.
//!
//! # Invariants
//!
//! - A read stores what it returns, so that no later read returns anything older.
//! - A write becomes one version at most, even if several owners carry it out. No owner has the version before a majority
//!   has [voted](crate::recent) for this attempt. Taking an offer also counts as a vote.
//! - The version keeps its dot while an owner may have taken an offer.
//!
//! The caller sends what [`Operation::poll`] returns, and passes on the replies. It handles one write of a key at a time.
//! Before the next one, it has stored the last one, or continues as another actor.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::layout::{NodeNumber, Slot, Step};
use crate::quorum::Consistency;
use crate::recent::Recall;
use crate::record::{Dot, Record, Write};

/// The reply of an owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Its copy of the key, and whether it recalls the write. Also the reply to an offer that it does not take.
    Copy(Record, Recall),
    /// It has stored the copy that it was sent.
    Stored,
    /// It knows a later step of the slot's move.
    Later,
    /// It was not reached, or has refused the request.
    Failed,
    /// It may have carried the request out, but did not say so.
    Lost,
}

/// A task for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Ask a node for its copy.
    Read(NodeNumber),
    /// Ask a node for its copy and its [vote](crate::Recent::vote).
    Vote(NodeNumber),
    /// Have a node store this copy, if it covers everything that the node has, and if the write is [`Recall::New`] there.
    /// Send it only once: a second one could be taken after the first was not.
    Offer(NodeNumber, Arc<Record>),
    /// Have a node merge this copy into its own.
    Store(NodeNumber, Arc<Record>),
    /// The operation has ended. Copies that are still under way should arrive nevertheless.
    End(Result<Answer, Failure>),
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The key after the operation.
    pub record: Arc<Record>,
    /// How many nodes certainly have it.
    pub copies: usize,
}

/// Why an operation did not succeed. [`Operation::may_apply`] says what became of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Too few owners have answered. These have not.
    TooFew(BTreeSet<NodeNumber>),
    /// The owners cannot tell whether another attempt has applied the write.
    Unsure,
    /// The slot has moved on. See [`Operation::restart`].
    Moved,
    /// The key has too many concurrent values. The client has to read them first.
    TooManySiblings,
}

/// The owner that carries an operation out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coordinator {
    /// Its number. It is one of the slot's readers.
    pub me: NodeNumber,
    /// The owners that seem to be away. They are asked last. After a write's read, they are those that sent no copy.
    pub away: BTreeSet<NodeNumber>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// A read. For a write, it is the search for an earlier attempt and for owners that answer.
    Read,
    /// The coordinator votes first, and then the others.
    Vote,
    /// No owner has taken the new copy, as far as is known.
    Offer,
    Store(Arc<Record>),
}

/// How far an owner has come in the present phase.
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

    fn is_willing(&self) -> bool {
        self.recall() == Some(Recall::New)
    }

    fn has_stored(&self) -> bool {
        matches!(self, Self::Replied(Reply::Stored))
    }

    fn is_later(&self) -> bool {
        matches!(self, Self::Replied(Reply::Later))
    }

    fn is_awaited(&self) -> bool {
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
    /// The dot of the last offer.
    dot: Option<Dot>,
    /// Whether an owner has stored the write.
    is_recalled: bool,
    /// Everything that the coordinator has learned of the key.
    known: Record,
    phase: Phase,
    /// Grows with each phase, so that late replies to an earlier one do not count.
    round: u32,
    /// The nodes that take part in this phase, in the order in which they are asked.
    owners: Vec<(NodeNumber, Progress)>,
    outputs: VecDeque<Output>,
    /// Whether the replies take longer than usual.
    is_late: bool,
    has_ended: bool,
}

impl Operation {
    /// Begins to read a key, or to write it.
    pub fn new(coordinator: Coordinator, slot: Slot, consistency: Consistency, write: Option<Write>) -> Self {
        // A write that may reach no majority reads first. If that fails, it has used no vote and left no offer in doubt.
        let is_hopeful = consistency.is_met([slot.readers()].into_iter(), |node| !coordinator.away.contains(&node));
        // Any other owner than the first reads too, to find an owner that answers. The first owner may write the key
        // meanwhile, so that this write needs a later dot. The dot cannot change while an offer is unanswered.
        let is_first_owner = slot.readers().first() == Some(&coordinator.me);
        let reads_first = write.as_ref().is_none_or(|write| write.is_repeated || !is_hopeful || !is_first_owner);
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
        operation.begin(if reads_first { Phase::Read } else { Phase::Vote });
        operation
    }

    /// Continues to store a copy after [`Failure::Moved`], with the slot as it is now. Returns false if the operation had
    /// not begun to store. The request then has to be sent again, because votes count in one epoch only.
    pub fn restart(&mut self, slot: Slot) -> bool {
        let Phase::Store(_) = self.phase else { return false };
        self.slot = slot;
        self.has_ended = false;
        self.begin(self.phase.clone());
        self.advance();
        true
    }

    /// The epoch that every request of this operation names.
    pub fn epoch(&self) -> u64 {
        self.slot.epoch
    }

    /// The number of the present phase. Pass it on with each reply to an output of this phase.
    pub fn round(&self) -> u32 {
        self.round
    }

    /// Whether it takes no more replies.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether the write may take effect although the operation has failed.
    pub fn may_apply(&self) -> bool {
        let is_stored = self.write.is_some() && matches!(self.phase, Phase::Store(_));
        is_stored || self.is_recalled || self.is_in_doubt()
    }

    /// Whether another owner may have taken an offer that the coordinator has not stored. If the operation ends
    /// like this, the coordinator must continue as another [`Actor`](crate::Actor).
    pub fn is_in_doubt(&self) -> bool {
        self.phase == Phase::Offer && self.any(|it| matches!(it, Progress::Offered(_) | Progress::Replied(Reply::Lost)))
    }

    /// Whether the write could go on if its other offers were known to have failed. The caller should then withdraw those
    /// that it has not sent yet.
    pub fn is_held_up(&self) -> bool {
        let has_refused = |(_, progress): &(_, Progress)| progress.is_later() || progress.is_willing();
        self.is_in_doubt() && self.owners.iter().skip(1).any(has_refused)
    }

    /// Takes the reply of a node to an output of this round.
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
            (Progress::Offered(taken), Phase::Offer) if progress.has_stored() => self.accept(taken),
            // Another owner accepted first. This owner refused, or was offered a different copy.
            (Progress::Offered(offered), Phase::Store(record))
                if progress.recall().is_some() || !Arc::ptr_eq(&offered, record) =>
            {
                *progress = Progress::Unasked;
            }
            _ => {}
        }
        self.advance();
    }

    /// Call this if the replies of a [round](Self::round) take longer than usual. A read then asks all owners.
    pub fn hurry(&mut self) {
        self.is_late = true;
        if !self.has_ended {
            self.advance();
        }
    }

    /// Ends the operation, for example after a time-out.
    pub fn give_up(&mut self) {
        let missing = self.owners.iter().filter(|(_, progress)| progress.recall().is_none() && !progress.has_stored());
        let failure = if self.any(Progress::is_later) {
            Failure::Moved
        } else if self.phase != Phase::Read && self.any(|it| it.recall() == Some(Recall::Unsure)) {
            Failure::Unsure
        } else {
            Failure::TooFew(missing.map(|(node, _)| *node).collect())
        };
        self.end(Err(failure));
    }

    /// The next task.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn end(&mut self, result: Result<Answer, Failure>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.outputs.push_back(Output::End(result));
        }
    }

    fn begin(&mut self, phase: Phase) {
        let Coordinator { me, away } = &self.coordinator;
        let readers = self.slot.readers();
        self.owners.clear();
        self.owners.extend(readers.iter().map(|node| (*node, Progress::Unasked)));
        // Each owner asks the next one, so that all get the same load.
        self.owners.rotate_left(readers.iter().position(|node| node == me).unwrap_or_default());
        self.owners.sort_by_key(|(node, _)| (node != me, away.contains(node)));
        self.outputs.clear();
        self.phase = phase;
        self.round += 1;
        match self.phase {
            Phase::Read => self.ask(self.consistency.needed(readers.len()), Output::Read),
            Phase::Vote => self.ask(1, Output::Vote),
            Phase::Offer | Phase::Store(_) => {}
        }
    }

    /// Does what the replies so far allow, and gives up once no further reply can help.
    fn advance(&mut self) {
        match &self.phase {
            Phase::Read => self.after_copy(),
            Phase::Vote => self.after_vote(),
            Phase::Offer => self.after_refusal(),
            Phase::Store(record) => self.after_store(record.clone()),
        }
        let has_moved = self.is_late && self.any(Progress::is_later) && !self.is_in_doubt();
        if !self.has_ended && (has_moved || !self.any(Progress::is_awaited)) {
            self.give_up();
        }
    }

    fn after_copy(&mut self) {
        if !self.is_read() {
            if self.is_late || self.any(|it| matches!(it, Progress::Replied(_)) && it.recall().is_none()) {
                self.ask(usize::MAX, Output::Read);
            }
        } else if self.write.is_some() && !self.is_recalled {
            // The offer goes to the owner that has answered. The other owner gets it only after a failure or a delay.
            let without_copy = self.owners.iter().filter(|(_, progress)| progress.recall().is_none());
            self.coordinator.away = without_copy.map(|(node, _)| *node).collect();
            self.is_late = false;
            self.begin(Phase::Vote);
        } else {
            self.store();
        }
    }

    fn after_vote(&mut self) {
        if self.is_recalled {
            return if self.is_read() { self.store() } else { self.begin(Phase::Read) };
        }
        if !self.is(self.coordinator.me, Progress::is_willing) {
            return;
        }
        // At the switch, the votes must overlap those of the steps before and after it, so both groups vote.
        let switches = self.slot.next.as_ref().is_some_and(|next| next.step == Step::Switch);
        // A repeated write probably has a silent owner. An offer to it would stay in doubt, so the dot could not change.
        let is_repeated = self.write.as_ref().is_some_and(|write| write.is_repeated);
        let readers = self.slot.readers().len();
        if !switches && !is_repeated && readers <= 3 && self.consistency.needed(readers) == 2 {
            self.phase = Phase::Offer;
            return self.after_refusal();
        }
        if !self.consistency.is_met(self.slot.writers(), |node| self.is(node, Progress::is_willing)) {
            self.add_writers();
            return self.ask(usize::MAX, Output::Vote);
        }
        if let Some(record) = self.written() {
            self.known = record;
            self.store();
        }
    }

    /// Offers the write to each owner that may still take it.
    fn after_refusal(&mut self) {
        if self.is_recalled {
            return self.store();
        }
        let mut offer = None;
        for at in 1..self.owners.len() {
            let (node, progress) = &self.owners[at];
            // An offer to an owner that is away would stay in doubt.
            let is_spared = self.coordinator.away.contains(node)
                && self.any(|it| it.is_later() || it.is_awaited() && !self.is_late);
            if progress.is_willing() || *progress == Progress::Unasked && !is_spared {
                let node = *node;
                offer = offer.or_else(|| self.written().map(Arc::new));
                let Some(record) = &offer else { return };
                self.outputs.push_back(Output::Offer(node, record.clone()));
                self.owners[at].1 = Progress::Offered(record.clone());
            }
        }
    }

    /// Everything that is known, and the new version. `None`: the version cannot be added, at least for now.
    fn written(&mut self) -> Option<Record> {
        let mut write = self.write.clone()?;
        let mut record = self.known.clone();
        write.now = self.dot.map_or(write.now, |dot| dot.timestamp);
        let dot = record.write(write).ok();
        if self.is_in_doubt() && dot != self.dot {
            return None;
        }
        if dot.is_none() {
            self.end(Err(Failure::TooManySiblings));
            return None;
        }
        self.dot = dot;
        Some(record)
    }

    /// An owner has taken an offer. The other offers are still under way, and count as well.
    fn accept(&mut self, record: Arc<Record>) {
        self.phase = Phase::Store(record);
        let lacking = self.owners.iter_mut().filter(|(_, progress)| progress.recall().is_some());
        for (_, progress) in lacking {
            *progress = Progress::Unasked;
        }
    }

    /// Stores what is known at the owners that lack some of it.
    fn store(&mut self) {
        let record = Arc::new(std::mem::take(&mut self.known));
        for (_, progress) in &mut self.owners {
            // The copies for a write need not be on disk yet.
            let has_it =
                self.write.is_none() && matches!(progress, Progress::Replied(Reply::Copy(copy, _)) if *copy == *record);
            *progress = if has_it { Progress::Replied(Reply::Stored) } else { Progress::Unasked };
        }
        self.outputs.clear();
        self.phase = Phase::Store(record.clone());
        self.round += 1;
        self.after_store(record);
    }

    fn after_store(&mut self, record: Arc<Record>) {
        if self.consistency.is_met(self.slot.writers(), |node| self.is(node, Progress::has_stored)) {
            let copies = self.owners.iter().filter(|(_, progress)| progress.has_stored()).count();
            return self.end(Ok(Answer { record, copies }));
        }
        self.add_writers();
        self.ask(usize::MAX, |node| Output::Store(node, record.clone()));
    }

    /// While the slot moves, more nodes write it than read it.
    fn add_writers(&mut self) {
        for node in self.slot.writers().flatten() {
            if self.owners.iter().all(|(known, _)| known != node) {
                self.owners.push((*node, Progress::Unasked));
            }
        }
    }

    /// Asks up to `count` further owners.
    fn ask(&mut self, count: usize, output: impl Fn(NodeNumber) -> Output) {
        for (node, progress) in self.owners.iter_mut().filter(|(_, it)| *it == Progress::Unasked).take(count) {
            *progress = Progress::Asked;
            self.outputs.push_back(output(*node));
        }
    }

    fn is_read(&self) -> bool {
        self.consistency.is_met([self.slot.readers()].into_iter(), |node| self.is(node, |it| it.recall().is_some()))
    }

    fn is(&self, node: NodeNumber, condition: impl Fn(&Progress) -> bool) -> bool {
        self.owners.iter().any(|(owner, progress)| *owner == node && condition(progress))
    }

    fn any(&self, condition: impl Fn(&Progress) -> bool) -> bool {
        self.owners.iter().any(|(_, progress)| condition(progress))
    }
}
