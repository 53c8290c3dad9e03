//! Executes a client's request on an owner of the key, see [`muster_ring_core::operation`].

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use muster_replication::peers::rpc::{PendingResponse, RpcError};
use muster_ring_core::operation::Failure;
use muster_ring_core::{Attempt, DedupStatus, Layout, NodeNumber, Operation, Output, Record, Reply, Slot};
use muster_store::ring::{MergeFuture, RingKey, RingStore};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::hints::Hints;
use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{KeyState, RingCall, RingError, RingResponse, WriteTokens};

/// If an owner takes longer than this to respond, it may have just failed, so the other owners are asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(30);
/// How long a write waits for the owners to respond to its offers (requests to store the new version). This is much
/// longer than an fsync. Other writes to the key may be blocked for this long by an unresponsive owner.
const OFFER_TIMEOUT: Duration = Duration::from_millis(400);

/// The inputs of an operation that is ready to run: this node owns the key and has loaded its record. The fields are
/// documented on [`RunningOperation`].
pub(crate) struct PreparedOperation {
    pub(crate) store: Arc<RingStore>,
    pub(crate) layout: Arc<Layout>,
    pub(crate) key: RingKey,
    pub(crate) attempt: Option<Attempt>,
    pub(crate) tokens: Option<WriteTokens>,
    pub(crate) began: Instant,
    pub(crate) operation: Operation,
    pub(crate) writing: Option<OwnedMutexGuard<()>>,
}

/// An operation in progress on this node. It is dropped early if the client or the forwarding node disconnects.
pub(crate) struct RunningOperation {
    shared: Arc<RingShared>,
    hints: Arc<Hints>,
    runtime: Handle,
    store: Arc<RingStore>,
    layout: Arc<Layout>,
    /// The layout's tombstone horizon (the timestamp below which tombstones are removed) at the start of the operation,
    /// before any copy was read.
    horizon: u64,
    me: NodeNumber,
    key: RingKey,
    /// Identifies this attempt of the write, and says how long before `began` the write was first sent. `None` for a
    /// read.
    attempt: Option<Attempt>,
    tokens: Option<WriteTokens>,
    began: Instant,
    operation: Operation,
    /// This node's copy of the record, kept during a read. Other owners send their copy only if it differs from this
    /// copy.
    local_record: Option<Record>,
    /// The in-flight requests to other owners.
    pending_calls: Vec<PendingCall>,
    /// The in-progress write to this node's own store. Also holds the phase of the operation that started the write,
    /// and the reply to feed back to the operation when the write completes.
    pending_local_write: Option<(MergeFuture, u32, Reply)>,
    /// The reasons that owners gave for a failure.
    failure_reasons: Vec<(NodeNumber, String)>,
    /// The operation waits until this time for the owners to acknowledge the write, even if the client has
    /// disconnected.
    offers_expire: Instant,
    /// The lock guard that blocks other writes to the key while this operation exists.
    _writing: Option<OwnedMutexGuard<()>>,
}

/// A guard that keeps a write running in the background if the client gives up before the owners have acknowledged it.
/// Abandoning the write would force this node to switch to a new version-vector actor id, which permanently enlarges
/// the key's record.
struct DetachOnDrop(Option<RunningOperation>);

impl Drop for DetachOnDrop {
    fn drop(&mut self) {
        if let Some(mut running) = self.0.take().filter(RunningOperation::is_awaiting_write_acks) {
            running.runtime.clone().spawn(async move { running.run(running.offers_expire).await });
        }
    }
}

/// An in-flight request to another owner.
struct PendingCall {
    owner: NodeNumber,
    round: u32,
    is_store_request: bool,
    response: PendingResponse<RingCall>,
}

impl RunningOperation {
    pub(crate) fn new(
        shared: Arc<RingShared>,
        hints: Arc<Hints>,
        runtime: Handle,
        prepared: PreparedOperation,
    ) -> Self {
        let PreparedOperation { store, layout, key, attempt, tokens, began, operation, writing } = prepared;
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
            tokens,
            began,
            operation,
            local_record: None,
            pending_calls: Vec::new(),
            pending_local_write: None,
            failure_reasons: Vec::new(),
            offers_expire: Instant::now() + OFFER_TIMEOUT,
            _writing: writing,
        }
    }

    /// Runs the operation for a client that waits until `deadline`.
    pub(crate) async fn run_for_client(self, deadline: Instant) -> Result<KeyState, RingError> {
        let mut guard = DetachOnDrop(None);
        guard.0.insert(self).run(deadline).await
    }

    fn is_awaiting_write_acks(&self) -> bool {
        self.operation.has_offer_with_unknown_outcome()
            && !self.operation.has_ended()
            && Instant::now() < self.offers_expire
    }

    /// Drives the operation: sends the requests that the state machine emits, and feeds the replies back to it until
    /// the operation ends.
    async fn run(&mut self, deadline: Instant) -> Result<KeyState, RingError> {
        // The operation contacts only as many owners as it needs. At `until`, it hedges by sending the request to the
        // remaining owners too.
        let mut until = deadline.min(self.began + HEDGE_DELAY);
        loop {
            match self.operation.poll_output() {
                #[cfg(simulated)]
                Some(Output::Store(_, record))
                    if self.attempt.is_none() && muster_store::model::BrokenRule::NoWriteBack.is_active() =>
                {
                    return Ok(KeyState { record: Arc::unwrap_or_clone(record), copies: 1, owners: 1 });
                }
                // The operation has a request for an owner. None of these arms waits.
                Some(Output::Read(owner)) => self.request_record_from_owner(owner, false),
                Some(Output::Vote(owner)) => self.request_record_from_owner(owner, true),
                Some(Output::Offer(owner, record)) => {
                    self.send_record_to_owner(owner, &record, self.attempt_for(owner))
                }
                Some(Output::Store(owner, record)) if owner == self.me => self.store_record_locally(&record),
                Some(Output::Store(owner, record)) => self.send_record_to_owner(owner, &record, None),
                // The operation has ended. If its slot has moved, it may restart in the new epoch.
                Some(Output::End(Ok(response))) => {
                    let owners = self.layout.slot_for_hash(self.key.hash()).map_or(0, |slot| slot.read_group().len());
                    let copies = response.copies.min(owners);
                    return Ok(KeyState { record: Arc::unwrap_or_clone(response.record), copies, owners });
                }
                Some(Output::End(Err(failure))) => {
                    if failure != Failure::SlotMoved || !self.restart_in_next_epoch(deadline).await {
                        return Err(self.failure_to_error(failure));
                    }
                }
                // The operation is blocked by a store request that is still waiting for a connection. Cancel that
                // request.
                None if self.operation.is_blocked_by_pending_offers() && self.cancel_unsent_store_request() => {}
                // The client has run out of time. `DetachOnDrop` finishes the pending write in the background.
                None if Instant::now() >= deadline && self.is_awaiting_write_acks() => {
                    return Err(self.failure_to_error(Failure::NoQuorum(
                        self.pending_calls.iter().map(|asked| asked.owner).collect(),
                    )));
                }
                // There is nothing to send, so wait for the next reply.
                None => match timeout_at(until, poll_fn(|context| self.poll_reply(context))).await {
                    // This process may have been suspended past the deadline, and another owner may be executing the
                    // request by now.
                    _ if Instant::now() >= deadline && !self.is_awaiting_write_acks() => {
                        self.operation.end_with_failure()
                    }
                    Ok((owner, round, reply)) => {
                        let round_before = self.operation.phase_number();
                        self.operation.handle_reply(owner, round, reply);
                        // The operation has entered its next phase, so restart the hedge delay.
                        if self.operation.phase_number() != round_before {
                            until = deadline.min(Instant::now() + HEDGE_DELAY);
                        }
                    }
                    Err(_) => {
                        self.operation.mark_replies_late();
                        until = deadline;
                    }
                },
            }
        }
    }

    /// Returns this write attempt with its current age and the token of `owner`. Returns `None` for a read.
    fn attempt_for(&self, owner: NodeNumber) -> Option<Attempt> {
        let attempt = self.attempt?;
        // An owner whose token is missing gets an invalid one, so that it does not vote.
        let token = self.tokens.as_ref().and_then(|tokens| tokens.of(owner)).unwrap_or_default();
        Some(Attempt { age: attempt.age.saturating_add(self.began.elapsed()), token, ..attempt })
    }

    fn request_record_from_owner(&mut self, owner: NodeNumber, votes: bool) {
        let epoch = self.operation.epoch();
        let attempt = self.attempt_for(owner);
        if owner != self.me {
            let digest = self.local_record.as_ref().map(|own| self.key.record_digest(own));
            return self.send_call_to_owner(
                owner,
                RingCall::Read { epoch, key: self.key.key_bytes(), attempt, votes, digest },
            );
        }
        // This node cannot tell whether a retried write was already applied if the slot has moved since the first
        // attempt, because the slot's former owners may have voted for that attempt.
        let has_moved = |attempt: Attempt| {
            self.tokens.as_ref().is_some_and(|tokens| tokens.version < epoch)
                || self.shared.layouts.version_used_ago(attempt.age) < epoch
        };
        let is_unsure = votes && attempt.is_some_and(|attempt| attempt.number != 0 && has_moved(attempt));
        let response = if is_unsure {
            RingResponse::Copy(Record::default(), DedupStatus::Unsure)
        } else {
            self.shared.replica.read_local_record(&self.store, epoch, &self.key, attempt, votes)
        };
        if let RingResponse::Copy(own, _) = &response
            && attempt.is_none()
        {
            self.local_record = Some(own.clone());
        }
        let reply = self.convert_peer_response_for_operation(owner, Ok(response));
        self.operation.handle_reply(owner, self.operation.phase_number(), reply);
    }

    fn send_record_to_owner(&mut self, owner: NodeNumber, record: &Record, offered: Option<Attempt>) {
        let horizon = self.horizon;
        let epoch = self.operation.epoch();
        let key = self.key.key_bytes();
        self.send_call_to_owner(owner, RingCall::Store { horizon, epoch, key, record: record.clone(), offered });
    }

    fn send_call_to_owner(&mut self, owner: NodeNumber, call: RingCall) {
        let id = self.layout.node_id(owner).unwrap_or_default();
        let round = self.operation.phase_number();
        let has_copy = matches!(call, RingCall::Store { .. });
        self.pending_calls.push(PendingCall {
            owner,
            round,
            is_store_request: has_copy,
            response: self.shared.calls.start_call(id, call),
        });
    }

    /// Merges `record` into the local copy. This is done even if the slot's epoch has changed, as long as this node
    /// still stores the slot, because this node's next write to the key must know about this write.
    fn store_record_locally(&mut self, record: &Record) {
        let layout = self.shared.layouts.borrow();
        let round = self.operation.phase_number();
        let slot = layout.slot_for_hash(self.key.hash()).filter(|slot| slot.is_held_by(self.me));
        let is_in_epoch = layout.is_slot_in_epoch(self.key.hash(), self.operation.epoch());
        let may_store = slot.is_some() && !record.may_resurrect_deleted_value(self.horizon, layout.horizon);
        // Decide whether this merge may use the disk space that is reserved for when the disk is full. A client's write
        // always may. A read repair may only if an owner is down, because otherwise the read can reach its quorum
        // without the local copy.
        let lacks_an_owner =
            |slot: &Slot| slot.read_group().iter().any(|node| self.shared.node_id_if_alive(&layout, *node).is_none());
        let is_needed = self.attempt.is_some() || slot.is_some_and(lacks_an_owner);
        let merge = if is_needed { RingStore::merge_using_reserved_disk_space } else { RingStore::merge };
        match may_store.then(|| merge(&self.store, self.key.clone(), record)) {
            Some(Ok(merging)) => {
                self.pending_local_write =
                    Some((merging, round, if is_in_epoch { Reply::Stored } else { Reply::NewerEpoch }));
            }
            Some(Err(_)) | None => {
                // The local write failed, but another owner may still store the new version. Switch to a new
                // version-vector actor id, so that this node's next write does not overwrite that version unseen.
                if self.attempt.is_some() {
                    self.shared.replica.actors.rotate_actor_id(self.key.hash());
                }
                self.operation.handle_reply(
                    self.me,
                    round,
                    if is_in_epoch { Reply::Failed } else { Reply::NewerEpoch },
                );
            }
        }
    }

    /// Cancels one store request that is still waiting for a connection, and adds a hint for its owner. Returns whether
    /// there was such a request.
    fn cancel_unsent_store_request(&mut self) -> bool {
        let Some(at) =
            self.pending_calls.iter().position(|asked| asked.is_store_request && asked.response.try_cancel())
        else {
            return false;
        };
        let PendingCall { owner, round, .. } = self.pending_calls.swap_remove(at);
        self.hints.add(owner, self.key.key());
        self.operation.handle_reply(owner, round, Reply::Failed);
        true
    }

    /// Returns the next reply, with the owner that sent it and the phase of the operation that it belongs to.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<(NodeNumber, u32, Reply)> {
        for at in 0..self.pending_calls.len() {
            if let Poll::Ready(response) = self.pending_calls[at].response.poll_unpin(context) {
                let PendingCall { owner, round, is_store_request: has_copy, .. } = self.pending_calls.swap_remove(at);
                let reply = self.convert_peer_response_for_operation(owner, response);
                if has_copy && !matches!(reply, Reply::Stored | Reply::Copy(..)) {
                    self.hints.add(owner, self.key.key());
                }
                return Poll::Ready((owner, round, reply));
            }
        }
        let stored = self.pending_local_write.as_mut().map(|(merging, ..)| merging.poll_unpin(context));
        if let Some(Poll::Ready(stored)) = stored
            && let Some((_, round, reply)) = self.pending_local_write.take()
        {
            return Poll::Ready((self.me, round, stored.map_or(Reply::Lost, |()| reply)));
        }
        Poll::Pending
    }

    fn convert_peer_response_for_operation(
        &mut self,
        owner: NodeNumber,
        response: Result<RingResponse, RpcError>,
    ) -> Reply {
        match response {
            Ok(RingResponse::Copy(record, recall)) => Reply::Copy(record, recall),
            Ok(RingResponse::Same) if let Some(own) = &self.local_record => Reply::Copy(own.clone(), DedupStatus::New),
            Ok(RingResponse::Stored) => Reply::Stored,
            Ok(RingResponse::Later) => Reply::NewerEpoch,
            Ok(RingResponse::Failed(why)) => {
                self.failure_reasons.push((owner, why));
                Reply::Failed
            }
            Err(RpcError::Unsent(_) | RpcError::Overloaded) => Reply::Failed,
            Ok(_) | Err(RpcError::Lost(_)) => Reply::Lost,
        }
    }

    /// Waits until this node sees a later epoch of the key's slot. Returns whether the operation restarts in that
    /// epoch.
    async fn restart_in_next_epoch(&mut self, deadline: Instant) -> bool {
        let mut layout = self.shared.layouts.subscribe();
        let hash = self.key.hash();
        let epoch = self.operation.epoch();
        let has_moved = timeout_at(deadline, layout.wait_for(|layout| !layout.is_slot_in_epoch(hash, epoch)));
        let has_moved = matches!(has_moved.await, Ok(Ok(_)));
        self.layout = self.shared.layout();
        has_moved
            && self.layout.slot_for_hash(hash).is_some_and(|slot| self.operation.resume_in_new_epoch(slot.clone()))
    }

    fn failure_to_error(&self, failure: Failure) -> RingError {
        let name = |node: &NodeNumber| {
            let reason = self.failure_reasons.iter().find(|(owner, _)| owner == node);
            self.layout.node_name(*node) + &reason.map(|(_, why)| format!(" ({why})")).unwrap_or_default()
        };
        let error = match failure {
            Failure::NoQuorum(missing) => {
                let missing = missing.iter().map(name).collect::<Vec<_>>().join(", ");
                RingError::TooFew(format!("too few owners of the key responded; missing: {missing}"))
            }
            Failure::OutcomeUnknown => {
                RingError::TooFew("the owners cannot tell whether an earlier attempt has applied the write".to_owned())
            }
            Failure::SlotMoved => RingError::Moved(self.layout.version),
            Failure::TooManySiblings => RingError::TooManySiblings,
        };
        if self.operation.may_still_take_effect() { RingError::Unknown(error.to_string()) } else { error }
    }
}

impl Drop for RunningOperation {
    fn drop(&mut self) {
        if self.operation.has_offer_with_unknown_outcome() {
            self.shared.replica.actors.rotate_actor_id(self.key.hash());
            return;
        }
        // Let the pending store requests finish in the background, and add a hint for each owner that does not store
        // the record.
        for PendingCall { owner, response, .. } in self.pending_calls.drain(..).filter(|asked| asked.is_store_request) {
            let hints = self.hints.clone();
            let key = self.key.key_bytes();
            self.runtime.spawn(async move {
                if !matches!(timeout(CALL_TIMEOUT, response).await, Ok(Ok(RingResponse::Stored))) {
                    hints.add(owner, &key);
                }
            });
        }
    }
}
