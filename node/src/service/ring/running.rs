//! Carries out a client's request as an owner of the key, see [`muster_ring_core::operation`].

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use muster_ring_core::operation::Failure;
use muster_ring_core::{Attempt, Layout, NodeNumber, Operation, Output, Recall, Record, Reply, Slot};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::CALL_TIMEOUT;
use super::hints::Hints;
use super::shared::RingShared;
use super::wire::{Found, RingAnswer, RingCall, RingError};
use crate::peers::rpc::{Pending, RpcError};
use crate::storage::ring::{Merging, RingKey, RingStore};

/// 30 ms: if an owner takes longer to answer, the others are asked as well. It may have just failed.
const HEDGE_DELAY: Duration = Duration::from_millis(30);
/// Far longer than a sync. Other writes of the key may wait this long for a silent owner.
const OFFER_TIMEOUT: Duration = Duration::from_millis(400);

/// An operation that can begin: this node owns the key, and has loaded it. [`Running`] describes the fields.
pub(super) struct Prepared {
    pub(super) store: Arc<RingStore>,
    pub(super) layout: Arc<Layout>,
    pub(super) key: RingKey,
    pub(super) attempt: Option<Attempt>,
    pub(super) began: Instant,
    pub(super) operation: Operation,
    pub(super) writing: Option<OwnedMutexGuard<()>>,
}

/// An operation that this node carries out. It also ends early, when the connection of the client or of the node that has
/// forwarded it is lost.
pub(super) struct Running {
    shared: Arc<RingShared>,
    hints: Arc<Hints>,
    runtime: Handle,
    store: Arc<RingStore>,
    layout: Arc<Layout>,
    /// The horizon when the operation began, before it read any copy.
    horizon: u64,
    me: NodeNumber,
    key: RingKey,
    /// The write's attempt, with its age as of `began`; `None` for a read.
    attempt: Option<Attempt>,
    began: Instant,
    operation: Operation,
    /// In a read, this node's copy. Other owners send theirs only if it differs.
    own: Option<Record>,
    /// Requests to other owners that are under way.
    asked: Vec<Asked>,
    /// This node's own copy on its way to the disk: the round, and the reply afterwards.
    storing: Option<(Merging, u32, Reply)>,
    /// The reasons that owners gave for a failure.
    reasons: Vec<(NodeNumber, String)>,
    /// Until then, the operation waits for the replies to its offers, even without a client.
    offers_expire: Instant,
    /// Keeps other writes of the key waiting.
    _writing: Option<OwnedMutexGuard<()>>,
}

/// An operation whose client may give up. A write that ends in doubt costs an actor, which makes the key's record longer
/// for good. So dropping this lets such a write go on in the background.
struct Attended(Option<Running>);

impl Drop for Attended {
    fn drop(&mut self) {
        if let Some(mut running) = self.0.take().filter(Running::awaits_offers) {
            running.runtime.clone().spawn(async move { running.run(running.offers_expire).await });
        }
    }
}

struct Asked {
    owner: NodeNumber,
    round: u32,
    has_copy: bool,
    answer: Pending<RingCall>,
}

impl Running {
    pub(super) fn new(shared: Arc<RingShared>, hints: Arc<Hints>, runtime: Handle, prepared: Prepared) -> Self {
        let Prepared { store, layout, key, attempt, began, operation, writing } = prepared;
        Self {
            shared,
            hints,
            runtime,
            me: store.number,
            store,
            horizon: layout.horizon,
            layout,
            key,
            attempt,
            began,
            operation,
            own: None,
            asked: Vec::new(),
            storing: None,
            reasons: Vec::new(),
            offers_expire: Instant::now() + OFFER_TIMEOUT,
            _writing: writing,
        }
    }

    /// Carries the operation out for a client that waits until the deadline.
    pub(super) async fn answer(self, deadline: Instant) -> Result<Found, RingError> {
        let mut attended = Attended(None);
        attended.0.insert(self).run(deadline).await
    }

    fn awaits_offers(&self) -> bool {
        self.operation.is_in_doubt() && !self.operation.has_ended() && Instant::now() < self.offers_expire
    }

    async fn run(&mut self, deadline: Instant) -> Result<Found, RingError> {
        let mut until = deadline.min(self.began + HEDGE_DELAY);
        loop {
            match self.operation.poll() {
                #[cfg(simulated)]
                Some(Output::Store(_, record))
                    if self.attempt.is_none() && super::BrokenRule::NoWriteBack.applies() =>
                {
                    return Ok(Found { record: Arc::unwrap_or_clone(record), copies: 1, owners: 1 });
                }
                Some(Output::Read(owner)) => self.read(owner, false),
                Some(Output::Vote(owner)) => self.read(owner, true),
                Some(Output::Offer(owner, record)) => self.send_copy(owner, &record, self.attempt()),
                Some(Output::Store(owner, record)) if owner == self.me => self.store_own(&record),
                Some(Output::Store(owner, record)) => self.send_copy(owner, &record, None),
                Some(Output::End(Ok(answer))) => {
                    let owners = self.layout.slot(self.key.hash()).map_or(0, |slot| slot.readers().len());
                    let copies = answer.copies.min(owners);
                    return Ok(Found { record: Arc::unwrap_or_clone(answer.record), copies, owners });
                }
                Some(Output::End(Err(failure))) => {
                    if failure != Failure::Moved || !self.follow_the_move(deadline).await {
                        return Err(self.explain(failure));
                    }
                }
                None if self.operation.is_held_up() && self.withdraw_offer() => {}
                None if Instant::now() >= deadline && self.awaits_offers() => {
                    return Err(self.explain(Failure::TooFew(self.asked.iter().map(|asked| asked.owner).collect())));
                }
                None => match timeout_at(until, poll_fn(|context| self.poll_reply(context))).await {
                    // This node may have been paused. Another owner may carry the request out by now.
                    _ if Instant::now() >= deadline && !self.awaits_offers() => self.operation.give_up(),
                    Ok((owner, round, reply)) => {
                        let round_before = self.operation.round();
                        self.operation.handle(owner, round, reply);
                        // Each round waits anew before it asks further owners.
                        if self.operation.round() != round_before {
                            until = deadline.min(Instant::now() + HEDGE_DELAY);
                        }
                    }
                    Err(_) => {
                        self.operation.hurry();
                        until = deadline;
                    }
                },
            }
        }
    }

    /// A write grows older while it waits here.
    fn attempt(&self) -> Option<Attempt> {
        self.attempt.map(|attempt| Attempt { age: attempt.age.saturating_add(self.began.elapsed()), ..attempt })
    }

    fn read(&mut self, owner: NodeNumber, votes: bool) {
        let epoch = self.operation.epoch();
        let attempt = self.attempt();
        if owner != self.me {
            let digest = self.own.as_ref().map(|own| self.key.digest(own));
            return self.send(owner, RingCall::Read { epoch, key: self.key.name(), attempt, votes, digest });
        }
        // An earlier attempt may have the votes of owners that this one does not ask.
        let spans_a_move =
            |attempt: Attempt| attempt.number != 0 && self.shared.layouts.used_before(attempt.age) < epoch;
        let answer = match votes && attempt.is_some_and(spans_a_move) {
            true => RingAnswer::Copy(Record::default(), Recall::Unsure),
            false => self.shared.replica.own_copy(&self.store, epoch, &self.key, attempt, votes),
        };
        if let RingAnswer::Copy(own, _) = &answer
            && attempt.is_none()
        {
            self.own = Some(own.clone());
        }
        let reply = self.reply(owner, Ok(answer));
        self.operation.handle(owner, self.operation.round(), reply);
    }

    fn send_copy(&mut self, owner: NodeNumber, record: &Record, offered: Option<Attempt>) {
        let horizon = self.horizon;
        let epoch = self.operation.epoch();
        let key = self.key.name();
        self.send(owner, RingCall::Store { horizon, epoch, key, record: record.clone(), offered });
    }

    fn send(&mut self, owner: NodeNumber, call: RingCall) {
        let id = self.layout.id(owner).unwrap_or_default();
        let round = self.operation.round();
        let has_copy = matches!(call, RingCall::Store { .. });
        self.asked.push(Asked { owner, round, has_copy, answer: self.shared.calls.send(id, call) });
    }

    /// Merges a copy into this node's own, in any epoch in which it holds the slot: the next write has to know it.
    fn store_own(&mut self, record: &Record) {
        let layout = self.shared.layouts.borrow();
        let round = self.operation.round();
        let slot = layout.slot(self.key.hash()).filter(|slot| slot.is_held_by(self.me));
        let is_in_epoch = layout.is_in_epoch(self.key.hash(), self.operation.epoch());
        let may_store = slot.is_some() && !record.may_be_deleted(self.horizon, layout.horizon);
        // A read finds its majority without this copy while all owners are up.
        let lacks_an_owner =
            |slot: &Slot| slot.readers().iter().any(|node| self.shared.live_id(&layout, *node).is_none());
        let is_needed = self.attempt.is_some() || slot.is_some_and(lacks_an_owner);
        let merge = if is_needed { RingStore::merge_needed } else { RingStore::merge };
        match may_store.then(|| merge(&self.store, self.key.clone(), record)) {
            Some(Ok(merging)) => {
                self.storing = Some((merging, round, if is_in_epoch { Reply::Stored } else { Reply::Later }));
            }
            Some(Err(_)) | None => {
                // Another owner may have this write, and this node does not know it.
                if self.attempt.is_some() {
                    self.shared.replica.actors.replace(self.key.hash());
                }
                self.operation.handle(self.me, round, if is_in_epoch { Reply::Failed } else { Reply::Later });
            }
        }
    }

    /// Withdraws an offer that still waits for a connection. Returns whether there was one.
    fn withdraw_offer(&mut self) -> bool {
        let Some(at) = self.asked.iter().position(|asked| asked.has_copy && asked.answer.withdraw()) else {
            return false;
        };
        let Asked { owner, round, .. } = self.asked.swap_remove(at);
        self.hints.note(owner, self.key.key());
        self.operation.handle(owner, round, Reply::Failed);
        true
    }

    /// The next reply, with its owner and its round.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<(NodeNumber, u32, Reply)> {
        for at in 0..self.asked.len() {
            if let Poll::Ready(answer) = self.asked[at].answer.poll_unpin(context) {
                let Asked { owner, round, has_copy, .. } = self.asked.swap_remove(at);
                let reply = self.reply(owner, answer);
                if has_copy && !matches!(reply, Reply::Stored | Reply::Copy(..)) {
                    self.hints.note(owner, self.key.key());
                }
                return Poll::Ready((owner, round, reply));
            }
        }
        let stored = self.storing.as_mut().map(|(merging, ..)| merging.poll_unpin(context));
        if let Some(Poll::Ready(stored)) = stored
            && let Some((_, round, reply)) = self.storing.take()
        {
            return Poll::Ready((self.me, round, stored.map_or(Reply::Lost, |()| reply)));
        }
        Poll::Pending
    }

    fn reply(&mut self, owner: NodeNumber, answer: Result<RingAnswer, RpcError>) -> Reply {
        match answer {
            Ok(RingAnswer::Copy(record, recall)) => Reply::Copy(record, recall),
            Ok(RingAnswer::Same) if let Some(own) = &self.own => Reply::Copy(own.clone(), Recall::New),
            Ok(RingAnswer::Stored) => Reply::Stored,
            Ok(RingAnswer::Later) => Reply::Later,
            Ok(RingAnswer::Failed(why)) => {
                self.reasons.push((owner, why));
                Reply::Failed
            }
            Err(RpcError::Unsent(_) | RpcError::Overloaded) => Reply::Failed,
            Ok(_) | Err(RpcError::Lost(_)) => Reply::Lost,
        }
    }

    /// Waits until this node knows a later step of the key's slot. Returns whether the operation continues in it.
    async fn follow_the_move(&mut self, deadline: Instant) -> bool {
        let mut layout = self.shared.layouts.subscribe();
        let hash = self.key.hash();
        let epoch = self.operation.epoch();
        let has_moved = timeout_at(deadline, layout.wait_for(|layout| !layout.is_in_epoch(hash, epoch)));
        let has_moved = matches!(has_moved.await, Ok(Ok(_)));
        self.layout = self.shared.layout();
        has_moved && self.layout.slot(hash).is_some_and(|slot| self.operation.restart(slot.clone()))
    }

    fn explain(&self, failure: Failure) -> RingError {
        let name = |node: &NodeNumber| {
            let reason = self.reasons.iter().find(|(owner, _)| owner == node);
            self.layout.name(*node) + &reason.map(|(_, why)| format!(" ({why})")).unwrap_or_default()
        };
        let error = match failure {
            Failure::TooFew(missing) => {
                let missing = missing.iter().map(name).collect::<Vec<_>>().join(", ");
                RingError::TooFew(format!("too few owners of the key have answered; missing: {missing}"))
            }
            Failure::Unsure => {
                RingError::TooFew("the owners cannot tell whether an earlier attempt has applied the write".to_owned())
            }
            Failure::Moved => RingError::Moved(self.layout.version),
            Failure::TooManySiblings => RingError::TooManySiblings { context: String::new() },
        };
        if self.operation.may_apply() { RingError::Unknown(error.to_string()) } else { error }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.operation.is_in_doubt() {
            self.shared.replica.actors.replace(self.key.hash());
            return;
        }
        // Owners that have not answered yet still get their copies. One may refuse the offer that another has taken.
        for Asked { owner, answer, .. } in self.asked.drain(..).filter(|asked| asked.has_copy) {
            let hints = self.hints.clone();
            let key = self.key.name();
            self.runtime.spawn(async move {
                if !matches!(timeout(CALL_TIMEOUT, answer).await, Ok(Ok(RingAnswer::Stored))) {
                    hints.note(owner, &key);
                }
            });
        }
    }
}
