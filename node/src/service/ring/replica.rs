//! An owner's answers to other nodes.
//!
//! A node answers only requests that name its own epoch of the slot. While a request is checked and takes effect in memory,
//! the node's layout cannot change. So a node that copies the slot in a later epoch finds all writes of the earlier ones.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_ring_core::layout::NO_DATA;
use muster_ring_core::plan::Report;
use muster_ring_core::{Attempt, Recall, Record};
use tokio::time::timeout;

use super::fill::slot_digest;
use super::service::Ring;
use super::throttle::cost;
use super::wire::{RingAnswer, RingCall};
use super::{ANSWER, clock};
use crate::storage::in_place;
use crate::storage::ring::{Offer, RingKey, RingStore};
use crate::storage::state::StateError;

/// 32 KiB: requests wait while a page is merged.
const PAGE: usize = 32 << 10;

impl Ring {
    /// Answers a request of another node, or of this one.
    pub(super) async fn answer(&self, call: RingCall) -> RingAnswer {
        let answer = match call {
            RingCall::Ping => Ok(RingAnswer::Pong),
            RingCall::Read { epoch, key, attempt, votes, digest } => {
                self.read_copy(epoch, &key, attempt, votes, digest).await
            }
            RingCall::Figures => Ok(self.own_figures()),
            RingCall::Store { horizon, epoch, key, record, offered } => {
                self.store_copy(horizon, epoch, &key, &record, offered).await
            }
            RingCall::Page { epoch, slot, after, digest } => self.page(epoch, slot, after, digest).await,
            RingCall::Compare { version, node, digest } => self.compare(version, node, digest).await,
            RingCall::Versions { range, digest } => self.versions(range, digest).await,
            RingCall::Keys { version, slot_count, slots, prefix, after, limit } => {
                self.keys(version, slot_count, &slots, (prefix, after, limit)).await
            }
            RingCall::Report { settled } => self.report(settled).await.map(RingAnswer::Report),
            RingCall::Forward(request, this_try) => {
                Ok(RingAnswer::Done(Box::pin(self.coordinate(request, this_try)).await))
            }
        };
        answer.unwrap_or_else(|error| RingAnswer::Failed(error.0))
    }

    /// Waits until this node knows the layout of a request.
    pub(super) async fn catch_up(&self, epoch: u64) -> Result<(), StateError> {
        if self.layout.borrow().version >= epoch {
            return Ok(());
        }
        let mut layout = self.layout.clone();
        let known = timeout(ANSWER / 2, layout.wait_for(|layout| layout.version >= epoch)).await;
        let behind = |_| StateError("it does not know the present layout of the ring".to_owned());
        known.map(drop).map_err(behind)
    }

    async fn read_copy(
        &self,
        epoch: u64,
        key: &[u8],
        attempt: Option<Attempt>,
        votes: bool,
        digest: Option<u64>,
    ) -> Result<RingAnswer, StateError> {
        self.catch_up(epoch).await?;
        let store = self.store().await?;
        let key = self.ring_key(key);
        store.load(&key).await?;
        Ok(match self.own_copy(&store, epoch, &key, attempt, votes) {
            RingAnswer::Copy(copy, Recall::New) if digest.is_some_and(|digest| digest == key.digest(&copy)) => {
                RingAnswer::Same
            }
            answer => answer,
        })
    }

    /// This node's copy of a key. A read gets what is on the disk, and a write also what is on its way there.
    pub(super) fn own_copy(
        &self,
        store: &RingStore,
        epoch: u64,
        key: &RingKey,
        attempt: Option<Attempt>,
        votes: bool,
    ) -> RingAnswer {
        let layout = self.layout.borrow();
        if !layout.is_in_epoch(key.hash(), epoch) {
            return RingAnswer::Later;
        }
        let copy = match attempt {
            Some(attempt) => store.recall(key, attempt, votes),
            None => store.get(key).map(|record| (record, Recall::New)),
        };
        copy.map_or_else(|error| RingAnswer::Failed(error.0), |(record, recall)| RingAnswer::Copy(record, recall))
    }

    /// Stores a copy. The node refuses an offer that lacks one of its versions, and answers with its own copy.
    async fn store_copy(
        &self,
        horizon: u64,
        epoch: u64,
        key: &[u8],
        record: &Record,
        offered: Option<Attempt>,
    ) -> Result<RingAnswer, StateError> {
        self.catch_up(epoch).await?;
        if self.is_full() && !record.is_deleted() {
            return Err(StateError("its disk is full".to_owned()));
        }
        let store = self.store().await?;
        let key = self.ring_key(key);
        store.load(&key).await?;
        let offer = {
            let layout = self.layout.borrow();
            if !layout.is_in_epoch(key.hash(), epoch) {
                return Ok(RingAnswer::Later);
            }
            #[cfg(simulated)]
            let horizon = super::BrokenRule::TakesLateCopies.replace(horizon, layout.horizon);
            // The request may be late, or from a member that is forgotten by now.
            if record.may_be_deleted(horizon, layout.horizon) {
                return Err(StateError("the record may have been deleted since it was sent".to_owned()));
            }
            match offered {
                Some(attempt) => store.offer(key, record, attempt)?,
                None => Offer::Taken(store.merge(key, record)?),
            }
        };
        Ok(match offer {
            Offer::Taken(merging) => merging.await.map_or(RingAnswer::MaybeStored, |()| RingAnswer::Stored),
            Offer::Refused(own, recall) => RingAnswer::Copy(own, recall),
        })
    }

    async fn page(&self, epoch: u64, slot: usize, after: Option<Bytes>, digest: u64) -> Result<RingAnswer, StateError> {
        self.catch_up(epoch).await?;
        let store = self.store().await?;
        let layout = self.layout();
        if layout.slots.get(slot).is_none_or(|known| known.epoch != epoch) {
            return Ok(RingAnswer::Later);
        }
        if slot_digest(&store, &layout, slot)? == digest {
            return Ok(RingAnswer::Page { records: Vec::new(), more: false });
        }
        if after.is_none() {
            // Writes of the epochs before.
            timeout(ANSWER, store.settle()).await.map_err(|_| StateError("its disk does not answer".to_owned()))??;
        }
        let after = after.map(|key| self.ring_key(&key));
        let (records, more) = store.page(layout.hashes(slot), after.as_ref(), PAGE).await?;
        let records: Vec<_> = records.into_iter().map(|(key, record)| (key.name(), record)).collect();
        self.throttle.spend(records.iter().map(|(key, record)| cost(key, record)).sum()).await;
        Ok(RingAnswer::Page { records, more })
    }

    /// Tells the leader how far this node has come.
    async fn report(&self, settled: bool) -> Result<Report, StateError> {
        let layout = self.layout();
        let version = layout.version;
        let filled = self.filled.lock().clone();
        let mut report = Report { version, filled, now: clock(), ..Report::default() };
        let Some(me) = layout.number(self.me) else { return Ok(report) };
        let owns = layout.slots.iter().any(|slot| slot.is_held_by(me));
        let is_in = layout.members.get(&me).is_some_and(|member| member.left.is_none());
        if !self.has_store() {
            report.settled = if is_in || owns { 0 } else { NO_DATA };
            return Ok(report);
        }
        let store = self.store().await?;
        report.oldest_tombstone = store.oldest_tombstone().await?;
        if !is_in && !owns && store.is_empty()? {
            report.settled = NO_DATA;
            return Ok(report);
        }
        let compared = self.settled.load(Ordering::Relaxed);
        if settled && compared > store.member().promised {
            // After a restart, the clock may be behind.
            in_place(|| store.note(|member| member.promised = compared))?;
        }
        if settled && compared > 0 {
            (report.settled, report.succeeds) = (compared, store.member().succeeds);
        }
        Ok(report)
    }
}
