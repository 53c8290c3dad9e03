//! Lists keys. A majority of each slot's owners names its next keys, and the lists are merged:
//!
//! ```text
//! n1: a b d f, and more ─┬─> a and d, which both have
//! n2: a c d, and more   ─┘   b and c, if a read finds them; f is left for the next page
//! ```
//!
//! Each acknowledged write is at one of the asked owners. So if they agree on a key, they are right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use muster_ring_core::quorum::{Consistency, majority};
use muster_ring_core::{HashRange, Layout, NodeNumber};
use tokio::time::Instant;
use uuid::Uuid;

use super::CALL_TIMEOUT;
use super::coordinator::Coordinator;
use super::shared::RingShared;
use super::wire::{KeysQuery, RingAnswer, RingCall, RingRequest};
use crate::storage::state::StateError;

/// How often the owners of a slot are asked. Each silent owner and each step of a move can cost a round.
const ROUNDS: usize = 8;
/// Keys that are read at once because their owners disagree.
const READS: usize = 16;
/// If these reads take longer, the page ends early.
const READ_TIME: Duration = Duration::from_secs(1);

/// A page of keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Keys {
    pub(crate) keys: Vec<Bytes>,
    /// The next page begins after this key, which need not have a value. `None`: this is the last page.
    pub(crate) next: Option<Bytes>,
    /// Slots without an answer from a majority. Their keys may be missing or deleted.
    pub(crate) missing: BTreeSet<usize>,
}

/// The answers of the owners.
#[derive(Debug, Default)]
struct Survey {
    /// For each slot, the owners that have answered in its present epoch.
    answered: Vec<BTreeSet<NodeNumber>>,
    /// For each key, the owners that have named it.
    named: BTreeMap<Bytes, BTreeSet<NodeNumber>>,
    /// Some owner has not named its keys after this one.
    end: Option<Bytes>,
}

/// The next keys with a value that begin with `prefix`.
pub(super) async fn list(
    shared: &RingShared,
    coordinator: &Coordinator,
    prefix: Bytes,
    after: Option<Bytes>,
    limit: usize,
) -> Keys {
    let query = KeysQuery { version: 0, slot_count: 0, slots: Vec::new(), prefix, after, limit };
    let (mut survey, layout) = survey(shared, query).await;
    survey.truncate(limit);
    let missing: BTreeSet<usize> = (0..layout.slots.len()).filter(|at| survey.lacks(&layout, *at) > 0).collect();
    let mut page = Keys { keys: Vec::new(), next: survey.end, missing: missing.clone() };
    let checks = survey.named.into_iter().map(|(key, owners)| {
        let at = layout.slot_of(layout.hash(&key));
        let needs_read = !missing.contains(&at) && owners != survey.answered[at];
        async move {
            let is_present = if needs_read { read(coordinator, key.clone()).await } else { Some(true) };
            (key, at, is_present)
        }
    });
    let mut checks = stream::iter(checks).buffered(READS);
    let began = Instant::now();
    while let Some((key, at, is_present)) = checks.next().await {
        if is_present.is_none() {
            page.missing.insert(at);
        }
        if is_present != Some(false) {
            page.keys.push(key.clone());
        }
        if began.elapsed() > READ_TIME {
            page.next = Some(key);
            break;
        }
    }
    page
}

/// Whether a key has a value. `None`: no majority has answered.
async fn read(coordinator: &Coordinator, key: Bytes) -> Option<bool> {
    let request = RingRequest { key, change: None, consistency: Consistency::Quorum, timeout: CALL_TIMEOUT };
    coordinator.request(request).await.ok().map(|found| found.record.is_present())
}

/// Asks owners until each slot has a majority, or no owner is left. Also returns the layout of the last round.
async fn survey(shared: &RingShared, query: KeysQuery) -> (Survey, Layout) {
    let mut layout = Layout::default();
    let mut survey = Survey::default();
    let mut silent = BTreeSet::new();
    for _ in 0..ROUNDS {
        survey.follow(&mut layout, &shared.layout());
        let mut asked: BTreeMap<NodeNumber, Vec<usize>> = BTreeMap::new();
        for (at, slot) in layout.slots.iter().enumerate() {
            let mut owners = slot.readers().to_vec();
            owners.retain(|owner| !silent.contains(owner) && !survey.answered[at].contains(owner));
            owners.sort_by_key(|owner| shared.live_id(&layout, *owner).is_none());
            for owner in owners.into_iter().take(survey.lacks(&layout, at)) {
                asked.entry(owner).or_default().push(at);
            }
        }
        if asked.is_empty() {
            break;
        }
        let query = KeysQuery { version: layout.version, slot_count: layout.slots.len(), ..query.clone() };
        let answers = asked.iter().map(async |(owner, slots)| {
            ask(shared, layout.id(*owner)?, KeysQuery { slots: slots.clone(), ..query.clone() }).await
        });
        let answers = join_all(answers).await;
        let mut is_behind = false;
        for ((owner, mut slots), answer) in asked.into_iter().zip(answers) {
            let Some(RingAnswer::Keys { keys, more, moved }) = answer else {
                silent.insert(owner);
                continue;
            };
            is_behind |= !moved.is_empty();
            slots.retain(|at| !moved.contains(at));
            survey.note(owner, &slots, keys, more);
        }
        if is_behind && shared.layouts.catch_up(layout.version + 1).await.is_err() {
            break;
        }
    }
    (survey, layout)
}

impl Survey {
    /// How many more owners of a slot have to answer.
    fn lacks(&self, layout: &Layout, at: usize) -> usize {
        majority(layout.slots[at].readers().len()).saturating_sub(self.answered[at].len())
    }

    /// Brings the slots without a majority up to the latest layout. Answers of different epochs make no majority.
    fn follow(&mut self, layout: &mut Layout, latest: &Layout) {
        let mut next = latest.clone();
        if next.slots.len() != layout.slots.len() {
            *self = Self { answered: vec![BTreeSet::new(); next.slots.len()], ..Self::default() };
            *layout = next;
            return;
        }
        for (at, slot) in layout.slots.iter().enumerate() {
            if self.lacks(layout, at) == 0 {
                next.slots[at] = slot.clone();
            } else if next.slots[at].epoch != slot.epoch {
                self.answered[at].clear();
            }
        }
        *layout = next;
    }

    fn note(&mut self, owner: NodeNumber, slots: &[usize], keys: Vec<Bytes>, more: bool) {
        for at in slots {
            self.answered[*at].insert(owner);
        }
        if more {
            self.end = self.end.iter().chain(keys.last()).min().cloned();
        }
        for key in keys {
            self.named.entry(key).or_default().insert(owner);
        }
    }

    /// Keeps the keys of one page.
    fn truncate(&mut self, limit: usize) {
        if self.named.len() > limit {
            self.end = self.end.iter().chain(self.named.keys().take(limit).next_back()).min().cloned();
        }
        self.named.retain(|key, _| self.end.as_ref().is_none_or(|end| key <= end));
    }
}

/// Asks any node, including this node. `None`: it did not answer.
async fn ask(shared: &RingShared, id: Uuid, query: KeysQuery) -> Option<RingAnswer> {
    if id == shared.me {
        return keys(shared, query).await.ok();
    }
    shared.calls.call(id, RingCall::Keys(query), CALL_TIMEOUT).await.ok()
}

/// Answers [`RingCall::Keys`].
pub(super) async fn keys(shared: &RingShared, query: KeysQuery) -> Result<RingAnswer, StateError> {
    let KeysQuery { version, slot_count, slots, prefix, after, limit } = query;
    shared.layouts.catch_up(version).await?;
    let slots = slots.iter().copied().collect::<BTreeSet<_>>();
    let wanted = slots.clone();
    let owns = move |hash| wanted.contains(&HashRange::of(hash, slot_count).number);
    let (keys, more) =
        shared.replica.store().await?.keys(&prefix, after.as_deref(), limit, shared.expiry_cutoff(), owns).await?;
    // The node may have removed records meanwhile. After a split, the numbers name other slots.
    let now = shared.layout();
    let is_unchanged =
        |at: &usize| now.slots.len() == slot_count && now.slots.get(*at).is_some_and(|slot| slot.epoch <= version);
    let moved = slots.iter().copied().filter(|at| !is_unchanged(at)).collect();
    Ok(RingAnswer::Keys { keys, more, moved })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_left_out_between_two_pages() {
        let page = |answers: &[(&'static str, bool)], limit| {
            let mut survey = Survey::default();
            for (keys, more) in answers {
                survey.note(NodeNumber(0), &[], keys.split(' ').map(Bytes::from).collect(), *more);
            }
            survey.truncate(limit);
            (Bytes::from_iter(survey.named.into_keys().flatten()), survey.end)
        };
        let answers = [("a c f", true), ("b d", false), ("e g h", true)];
        assert_eq!(page(&answers, 9), ("abcdef".into(), Some("f".into())));
        assert_eq!(page(&answers, 3), ("abc".into(), Some("c".into())));
        assert_eq!(page(&[("a", false), ("b", false)], 2), ("ab".into(), None));
    }
}
