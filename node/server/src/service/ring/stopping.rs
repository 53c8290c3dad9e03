//! Lets a stopping node find out which other nodes stay, and how far their ring logs have got.
//!
//! A node marks itself as stopping before it asks the others. So of two nodes that stop at the same time, at least one
//! sees the other, and the nodes that count on others to stay can never take away a quorum together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_replication::raft::ClusterView;
use muster_ring_core::{Layout, NodeNumber};
use uuid::Uuid;

use super::Ring;
use super::wire::{RingCall, RingError, RingResponse};

/// A node responds from memory, but it may be distant, and may need a new connection.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// How far this node has got with stopping, and what stopping nodes have asked of it.
#[derive(Debug, Default)]
pub(super) struct StopState {
    is_stopping: AtomicBool,
    refuses_writes: AtomicBool,
    save_requests: AtomicU64,
}

/// The responses of the voters and of the ring's owners, including this node.
#[derive(Debug)]
pub(crate) struct Survey {
    view: Arc<ClusterView>,
    layout: Arc<Layout>,
    responses: BTreeMap<Uuid, SurveyResponse>,
}

/// What one node has responded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SurveyResponse {
    pub(crate) is_stopping: bool,
    /// The length of its ring log, or `None` if it has not opened that yet.
    pub(crate) log_entries: Option<u64>,
}

impl StopState {
    /// Returns whether this node is stopping.
    pub(super) fn handle_survey(&self, awaits_save: bool) -> bool {
        self.save_requests.fetch_add(awaits_save.into(), Ordering::Relaxed);
        self.is_stopping.load(Ordering::SeqCst)
    }

    pub(super) fn check_accepts_writes(&self) -> Result<(), RingError> {
        if self.refuses_writes.load(Ordering::Relaxed) {
            return Err(RingError::NotReady("this node is stopping; use another node".to_owned()));
        }
        Ok(())
    }
}

impl Ring {
    /// Marks this node as stopping, and surveys the others. Returns as soon as enough of them stay.
    pub(crate) async fn announce_stop(&self) -> Survey {
        self.stop.is_stopping.store(true, Ordering::SeqCst);
        self.survey_until(false, |survey| survey.has_voter_quorum(false) && survey.has_ring_quorums(false)).await
    }

    /// Surveys all nodes. With `awaits_save`, asks the leader among them to archive the ring.
    pub(crate) async fn survey(&self, awaits_save: bool) -> Survey {
        self.survey_until(awaits_save, |_| false).await
    }

    /// Refuses all further writes, so that a scan from now on has everything that this node has acknowledged.
    pub(crate) fn refuse_writes(&self) {
        self.stop.refuses_writes.store(true, Ordering::Relaxed);
    }

    /// Returns how often a stopping node has asked for a save.
    pub(crate) fn count_save_requests(&self) -> u64 {
        self.stop.save_requests.load(Ordering::Relaxed)
    }

    /// Returns this node's number and the length of its log, or `None` if it has no records.
    pub(crate) async fn read_own_log_length(&self) -> Result<Option<(NodeNumber, u64)>, RingError> {
        let store = self.local_store().await.map_err(|error| RingError::NotReady(error.to_string()))?;
        Ok(store.map(|store| (store.number, store.durable_progress().unwrap_or(store.progress_at_open()).entries)))
    }

    async fn survey_until(&self, awaits_save: bool, is_enough: impl Fn(&Survey) -> bool) -> Survey {
        let (view, layout) = (self.shared.view.clone(), self.layout());
        let mut nodes = view.voters();
        nodes.extend(list_owners(&layout).into_iter().filter_map(|node| layout.node_id(node)));
        nodes.retain(|id| self.is_node_alive(*id));
        let ask =
            |id| async move { (id, self.call_node(id, RingCall::RepairStatus { awaits_save }, SURVEY_TIMEOUT).await) };
        let mut calls = FuturesUnordered::from_iter(nodes.into_iter().map(ask));
        let mut survey = Survey { view, layout, responses: BTreeMap::new() };
        while !is_enough(&survey)
            && let Some((id, response)) = calls.next().await
        {
            if let Some(RingResponse::RepairStatus { log_entries, is_stopping, .. }) = response {
                survey.responses.insert(id, SurveyResponse { is_stopping, log_entries });
            }
        }
        survey
    }
}

impl Survey {
    /// Whether the nodes that have responded can elect a leader, with or without those that are stopping.
    pub(crate) fn has_voter_quorum(&self, counts_stopping: bool) -> bool {
        self.view.is_quorum(&self.list_nodes(counts_stopping))
    }

    /// Whether they are a quorum of each slot.
    pub(crate) fn has_ring_quorums(&self, counts_stopping: bool) -> bool {
        let nodes = self.list_nodes(counts_stopping);
        let counts = |node| self.layout.node_id(node).is_some_and(|id| nodes.contains(&id));
        self.layout.slots.iter().all(|slot| slot.tolerated_failures(counts).is_some())
    }

    /// Returns the responses of the nodes that own slots.
    pub(crate) fn owners(&self) -> BTreeMap<NodeNumber, SurveyResponse> {
        let find = |node| Some((node, *self.responses.get(&self.layout.node_id(node)?)?));
        list_owners(&self.layout).into_iter().filter_map(find).collect()
    }

    fn list_nodes(&self, counts_stopping: bool) -> BTreeSet<Uuid> {
        self.responses.iter().filter(|(_, it)| counts_stopping || !it.is_stopping).map(|(id, _)| *id).collect()
    }
}

fn list_owners(layout: &Layout) -> BTreeSet<NodeNumber> {
    layout.slots.iter().flat_map(|slot| slot.write_groups().flatten().copied()).collect()
}
