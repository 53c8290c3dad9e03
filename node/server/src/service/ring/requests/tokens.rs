//! Keeps a recent [`DedupToken`] of each member of the ring, so that a write needs no round trip to get them.
//!
//! An outdated token is safe: its owner refuses to vote, and the write is retried with a newer token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use muster_common::tasks;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{DedupToken, Layout, NodeNumber, Slot};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{RingCall, RingResponse, WriteTokens};

/// How often a token is renewed while writes use it. A busy owner with little memory forgets writes within seconds.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the other tokens are renewed. They usually stay valid for minutes.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// A token that could not be renewed for this long is no longer used.
const MAX_AGE: Duration = Duration::from_secs(45);

/// The latest tokens of the ring's members.
pub(crate) struct TokenCache {
    shared: Arc<RingShared>,
    entries: Mutex<BTreeMap<NodeNumber, Entry>>,
}

struct Entry {
    token: DedupToken,
    requested_at: Instant,
    /// The member's gossip incarnation at that time. A restart changes it, and makes the token invalid. So does a
    /// refuted suspicion, which leaves the token valid, so a token is used until it has been renewed.
    incarnation: Option<u64>,
    is_used: bool,
}

impl TokenCache {
    pub(crate) fn new(shared: Arc<RingShared>) -> Self {
        Self { shared, entries: Mutex::default() }
    }

    /// Returns the tokens for a write to `slot`. Asks the owners only if too few tokens are cached, and then waits
    /// until `deadline` at most.
    pub(super) async fn collect(
        &self,
        layout: &Layout,
        slot: &Slot,
        consistency: Consistency,
        deadline: Instant,
    ) -> WriteTokens {
        let is_usable =
            |tokens: &WriteTokens, node| tokens.of(node).is_some() && !self.may_have_restarted(layout, node);
        let is_enough = |tokens: &WriteTokens| {
            let may_vote = |node| is_usable(tokens, node) && self.shared.node_id_if_alive(layout, node).is_some();
            consistency.is_met(slot.write_groups(), may_vote)
        };
        let mut tokens = self.use_cached(layout, slot);
        if is_enough(&tokens) {
            return tokens;
        }
        let missing = slot.data_holders().into_iter().filter(|node| !is_usable(&tokens, *node));
        let mut fetches = FuturesUnordered::from_iter(missing.map(|node| self.fetch(layout, node)));
        while !is_enough(&tokens) && timeout_at(deadline, fetches.next()).await == Ok(Some(())) {
            tokens = self.use_cached(layout, slot);
        }
        tokens
    }

    /// Returns an error message if `tokens` are too few for a write to `slot` to get the votes that it needs.
    pub(super) fn describe_shortage(
        &self,
        tokens: &WriteTokens,
        layout: &Layout,
        slot: &Slot,
        consistency: Consistency,
    ) -> Option<String> {
        if consistency.is_met(slot.write_groups(), |node| tokens.of(node).is_some()) {
            return None;
        }
        let missing = slot.data_holders().into_iter().filter(|node| tokens.of(*node).is_none());
        Some(format!(
            "node {} reaches too few owners of the key for a write; missing: {}",
            self.shared.view.name(self.shared.me),
            Vec::from_iter(missing.map(|node| layout.node_name(node))).join(", ")
        ))
    }

    /// Asks the responsive owners whose tokens are missing from `tokens`, and waits until `deadline` at most.
    pub(super) async fn fetch_missing(&self, tokens: &WriteTokens, layout: &Layout, slot: &Slot, deadline: Instant) {
        let is_responsive = |node| layout.node_id(node).is_some_and(|id| self.shared.is_node_responsive(id));
        let missing = slot.data_holders().into_iter().filter(|node| tokens.of(*node).is_none() && is_responsive(*node));
        let _: Result<_, _> = timeout_at(deadline, tasks::join_all(missing.map(|node| self.fetch(layout, node)))).await;
    }

    /// Adds the cached tokens that are missing from `tokens`. This is safe even if an attempt is in doubt, because an
    /// owner whose token was missing has voted for no attempt of this request.
    pub(super) fn add_missing(&self, tokens: &mut WriteTokens, layout: &Layout, slot: &Slot) {
        for (node, token) in self.use_cached(layout, slot).by_owner {
            if tokens.of(node).is_none() && !self.may_have_restarted(layout, node) {
                tokens.by_owner.push((node, token));
            }
        }
    }

    fn use_cached(&self, layout: &Layout, slot: &Slot) -> WriteTokens {
        let mut tokens = WriteTokens { version: layout.version, by_owner: Vec::new() };
        let now = Instant::now();
        let mut entries = self.entries.lock();
        for node in slot.write_groups().flatten() {
            if let Some(entry) = entries.get_mut(node).filter(|entry| now < entry.requested_at + MAX_AGE) {
                entry.is_used = true;
                tokens.by_owner.push((*node, entry.token));
            }
        }
        tokens
    }

    /// Renews the tokens until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut members = self.shared.members.clone();
        let mut layouts = self.shared.layouts.subscribe();
        loop {
            let layout = self.shared.layout();
            self.entries.lock().retain(|node, _| layout.members.contains_key(node));
            for &node in layout.members.keys().filter(|node| self.needs_renewal(&layout, **node)) {
                // A silent member must not delay the others.
                let (this, layout) = (self.clone(), layout.clone());
                tasks::spawn(async move { this.fetch(&layout, node).await });
            }
            tokio::select! {
                () = sleep(BUSY_INTERVAL), if layout.version > 0 => {}
                Ok(()) = members.changed() => {}
                Ok(()) = layouts.changed() => {}
                else => return,
            }
        }
    }

    fn needs_renewal(&self, layout: &Layout, node: NodeNumber) -> bool {
        let is_due = |entry: &Entry| entry.is_used || entry.requested_at.elapsed() >= IDLE_INTERVAL;
        let is_due = self.entries.lock().get(&node).is_none_or(is_due);
        (is_due || self.may_have_restarted(layout, node))
            && self.shared.node_id_if_alive(layout, node).is_some()
            && layout.slots.iter().any(|slot| slot.is_held_by(node))
    }

    /// Whether the member's incarnation has changed since its token was requested.
    fn may_have_restarted(&self, layout: &Layout, node: NodeNumber) -> bool {
        let current = self.incarnation(layout, node);
        self.entries.lock().get(&node).is_some_and(|entry| entry.incarnation != current)
    }

    async fn fetch(&self, layout: &Layout, node: NodeNumber) {
        let Some(id) = layout.node_id(node) else { return };
        let requested_at = Instant::now();
        let incarnation = self.incarnation(layout, node);
        let response = if id == self.shared.me {
            timeout(CALL_TIMEOUT, self.shared.replica.handle_token_request()).await.ok().and_then(Result::ok)
        } else {
            self.shared.calls.call(id, RingCall::Token, CALL_TIMEOUT).await.ok()
        };
        if let Some(RingResponse::Token(token)) = response {
            self.entries.lock().insert(node, Entry { token, requested_at, incarnation, is_used: false });
        }
    }

    fn incarnation(&self, layout: &Layout, node: NodeNumber) -> Option<u64> {
        Some(self.shared.members.borrow().members.get(&layout.node_id(node)?)?.incarnation)
    }
}
