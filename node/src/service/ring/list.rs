//! Lists keys. One owner of each slot names its next keys, and the lists are merged:
//!
//! ```text
//! n1: a c f, and more     n2: b d     n3: e g h, and more     ──> a b c d e f, and more
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::join_all;
use muster_ring_core::{HashRange, NodeNumber};
use uuid::Uuid;

use super::shared::RingShared;
use super::wire::{KeysQuery, RingAnswer, RingCall};
use super::{CALL_TIMEOUT, clock};
use crate::storage::state::StateError;

/// A page of keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Keys {
    pub(crate) keys: Vec<Bytes>,
    /// Whether there are more after the last one.
    pub(crate) more: bool,
    /// Slots whose owners did not answer. Their keys are missing.
    pub(crate) missing: Vec<usize>,
}

/// The next keys with a value that begin with `prefix`. An owner may lack writes of the last seconds.
pub(super) async fn list(shared: &RingShared, prefix: Bytes, after: Option<Bytes>, limit: usize) -> Keys {
    let layout = shared.layout();
    let mut open: BTreeSet<usize> = (0..layout.slots.len()).collect();
    let mut silent: BTreeSet<NodeNumber> = BTreeSet::new();
    let mut answers = Vec::new();
    while !open.is_empty() {
        let mut asked: BTreeMap<NodeNumber, Vec<usize>> = BTreeMap::new();
        for at in &open {
            let owners = layout.slots.get(*at).map(|slot| slot.readers()).unwrap_or_default();
            let is_dead = |owner: &&NodeNumber| shared.live_id(&layout, **owner).is_none();
            if let Some(owner) = owners.iter().filter(|owner| !silent.contains(owner)).min_by_key(is_dead) {
                asked.entry(*owner).or_default().push(*at);
            }
        }
        if asked.is_empty() {
            break;
        }
        let answered = join_all(asked.iter().map(async |(owner, slots)| {
            let query = KeysQuery {
                version: layout.version,
                slot_count: layout.slots.len(),
                slots: slots.clone(),
                prefix: prefix.clone(),
                after: after.clone(),
                limit,
            };
            ask(shared, layout.id(*owner)?, query).await
        }))
        .await;
        for ((owner, slots), answer) in asked.into_iter().zip(answered) {
            let Some(RingAnswer::Keys { keys, more, moved }) = answer else {
                silent.insert(owner);
                continue;
            };
            for slot in slots.iter().filter(|slot| !moved.contains(slot)) {
                open.remove(slot);
            }
            answers.push((keys, more));
            if !moved.is_empty() {
                silent.insert(owner);
            }
        }
    }
    Keys { missing: open.into_iter().collect(), ..merge(answers, limit) }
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
    let (keys, more) = shared.replica.store().await?.keys(&prefix, after.as_deref(), limit, clock(), owns).await?;
    // The node may have removed records meanwhile. After a split, the numbers name other slots.
    let now = shared.layout();
    let me = now.number(shared.me).filter(|_| now.slots.len() == slot_count);
    let is_reader = |at: &usize| now.slots.get(*at).zip(me).is_some_and(|(slot, me)| slot.readers().contains(&me));
    let moved = slots.iter().copied().filter(|at| !is_reader(at)).collect();
    Ok(RingAnswer::Keys { keys, more, moved })
}

/// Merges the pages of several owners.
fn merge(answers: Vec<(Vec<Bytes>, bool)>, limit: usize) -> Keys {
    // Beyond the end of a page that has more, keys may be missing.
    let ends = answers.iter().filter(|(_, more)| *more).filter_map(|(keys, _)| keys.last().cloned());
    let end = ends.min();
    let mut more = end.is_some();
    let mut keys: Vec<Bytes> = answers.into_iter().flat_map(|(keys, _)| keys).collect();
    keys.sort();
    keys.dedup();
    if let Some(end) = end {
        keys.retain(|key| *key <= end);
    }
    more |= keys.len() > limit;
    keys.truncate(limit);
    Keys { keys, more, missing: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_left_out_between_two_pages() {
        let page =
            |keys: &str, more| (keys.split(' ').map(|key| Bytes::copy_from_slice(key.as_bytes())).collect(), more);
        let merged = |answers, limit| {
            let Keys { keys, more, .. } = merge(answers, limit);
            (keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect::<Vec<_>>().join(" "), more)
        };
        let answers = || vec![page("a c f", true), page("b d", false), page("e g h", true)];
        assert_eq!(merged(answers(), 9), ("a b c d e f".to_owned(), true));
        assert_eq!(merged(answers(), 3), ("a b c".to_owned(), true));
        assert_eq!(merged(vec![page("a", false), page("b", false)], 2), ("a b".to_owned(), false));
    }
}
