//! Compares this node's copy of the replicated state with the voters' copies.
//!
//! ```text
//! any node writes a request to the log ──> each replica keeps its state as of that entry, and computes a digest
//!                                      ──> each replica fetches the voters' digests, and judges only itself
//! ```
//!
//! The leader's digest counts no more than any other voter's. A node that skips the entry by installing a snapshot
//! takes no part, and asks for another comparison later.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_store::corruption::Remedy;
use muster_store::error::StateError;
use muster_store::model::archive::Divergence;
use muster_store::model::{Author, WriteError, records};
use muster_store::state::{Agreement, Checkpoint, StateDigest};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::wire::{HealerCall, HealerResponse};
use super::{CALL_TIMEOUT, Healer, POLL_INTERVAL};

/// How often a node asks a voter that is still computing its digest.
const DIGEST_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a comparison that lacks a majority waits for a voter that lags or does not respond.
const SLOW_VOTER_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's part in the latest comparison.
#[derive(Debug, Default)]
pub(super) struct ComparisonStatus {
    /// The last digest that this node has computed, with its log index.
    digest: Option<(u64, Arc<StateDigest>)>,
    /// The log index of the last comparison that has ended on this node.
    pub(super) ended_index: u64,
    /// Why that comparison has not confirmed this node's data.
    pub(super) problem: Option<String>,
}

impl Healer {
    pub(super) async fn run_comparisons(&self) -> Infallible {
        let mut checkpoints = self.storage.state().subscribe_checkpoint_index();
        loop {
            checkpoints.mark_unchanged();
            let Some(checkpoint) = self.storage.state().take_checkpoint() else {
                if timeout(POLL_INTERVAL, checkpoints.changed()).await.is_err() {
                    self.request_comparison_if_due().await;
                }
                continue;
            };
            let index = checkpoint.index();
            let result = tokio::select! {
                result = self.compare(checkpoint) => result,
                // The other nodes move on to the newer request too.
                _ = checkpoints.wait_for(|newest| *newest > index) => continue,
            };
            self.wake_repairs();
            let status = &mut self.progress.lock().comparison;
            status.ended_index = index;
            status.problem = result.unwrap_or_else(|error| Some(format!("could not be compared: {error}")));
        }
    }

    /// Writes a request for a comparison to the log, and waits until this node has applied it.
    pub(super) async fn request_comparison(&self, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        let request = records::COMPARISON_REQUESTED.set(self.view.clock.now().as_secs());
        self.keyspace.submit_cluster_operation(request, author, Instant::now() + timeout).await
    }

    /// Handles a peer's request for this node's digest as of the log entry at `index`.
    pub(super) async fn handle_digest_request(&self, index: u64) -> HealerResponse {
        let newest = self.wait_for_checkpoint(index).await;
        let status = &self.progress.lock().comparison;
        match &status.digest {
            Some((at, digest)) if *at == index => {
                HealerResponse::Digest { digest: Some(Box::new(StateDigest::clone(digest))) }
            }
            _ if newest == index && status.ended_index < index => HealerResponse::Digest { digest: None },
            _ => HealerResponse::Failed { why: format!("the node has no digest for log entry {index}") },
        }
    }

    /// Waits briefly until this node has applied the request at `index`. Returns the index of the newest request that
    /// it has applied.
    pub(super) async fn wait_for_checkpoint(&self, index: u64) -> u64 {
        let mut checkpoints = self.storage.state().subscribe_checkpoint_index();
        let _: Result<_, _> =
            timeout(CALL_TIMEOUT / 2, checkpoints.wait_for(|newest| *newest >= index)).await.map(drop);
        *checkpoints.borrow()
    }

    /// Waits for the voters' digests in the latest comparison, and returns whether a majority of them is equal.
    pub(super) async fn do_voters_agree(&self) -> bool {
        let index = *self.storage.state().subscribe_checkpoint_index().borrow();
        let (digests, voter_count) = self.fetch_voter_digests(index, Duration::ZERO).await;
        find_majority(&digests, voter_count).is_some()
    }

    fn is_comparison_due(&self) -> bool {
        let Ok(requested) = records::COMPARISON_REQUESTED.get(&self.view.configuration()) else { return false };
        // After a comparison with a problem, try again soon, even if an earlier one succeeded recently.
        let is_in_doubt = self.storage.corrupt_files().iter().any(|file| file.remedy == Remedy::None);
        let has_problem = is_in_doubt || self.progress.lock().comparison.problem.is_some();
        let confirmed = if has_problem { None } else { self.journal.content.lock().compared };
        self.is_due(confirmed, requested.map(Duration::from_secs))
    }

    async fn request_comparison_if_due(&self) {
        if !self.is_comparison_due() {
            return;
        }
        // A node that lags would not see its own request, and so would keep repeating it.
        let has_caught_up = self.keyspace.ensure_linearizable(Instant::now() + CALL_TIMEOUT).await.is_ok();
        if !has_caught_up || !self.is_comparison_due() {
            return;
        }
        if let Err(error) = self.request_comparison(&Author::Node, CALL_TIMEOUT).await {
            log::debug!(error:%; "failed to request a comparison of the replicas: {error}");
        }
    }

    /// Compares the state in `checkpoint` with the voters', and marks it as corrupt if it differs. Returns the problem
    /// unless a majority has confirmed the state.
    async fn compare(&self, checkpoint: Checkpoint) -> Result<Option<String>, StateError> {
        let (index, generation) = (checkpoint.index(), checkpoint.generation_number());
        let own = Arc::new(self.compute_digest(checkpoint).await?);
        self.progress.lock().comparison.digest = Some((index, own.clone()));

        let (digests, voter_count) = self.fetch_voter_digests(index, SLOW_VOTER_TIMEOUT).await;
        let Some((agreement, other)) = judge(&*own, &digests, voter_count) else {
            return Ok(Some(format!(
                "could not be compared: only {} of {voter_count} voters have sent a digest",
                digests.len()
            )));
        };
        self.with_storage(move |storage| storage.state().record_agreement(generation, agreement)).await?;
        if agreement == Agreement::Confirmed {
            self.journal.content.lock().compared =
                records::COMPARISON_REQUESTED.get_valid(&self.view.configuration()).map(Duration::from_secs);
            self.journal.save().await;
            return Ok(None);
        }
        if agreement == Agreement::Diverged {
            self.record_divergence().await;
        }
        let peer = self.view.name(other);
        let problem = format!("differs from {peer} in {}", own.describe_difference(&digests[&other]));
        log::error!(event = "replicas_differ", peer, index; "at log entry {index}, this node {problem}");
        Ok(Some(problem))
    }

    /// Tells the cluster that this replica was wrong, so that restores avoid the snapshots that it has archived.
    async fn record_divergence(&self) {
        let node = self.view.me();
        // If an earlier record is malformed, no snapshot of this node can be trusted.
        let earlier = records::DIVERGED.of(node).get(&self.view.configuration());
        let earlier = earlier.map_or(Some(0), |record| record.map(|it| it.last_confirmed));
        let last_confirmed = earlier.unwrap_or(self.journal.content.lock().compared.unwrap_or_default().as_secs());
        let index = self.storage.state().applied().unwrap_or_default().index;
        let record = records::DIVERGED.of(node).set(Divergence { node, last_confirmed, index });
        let deadline = Instant::now() + CALL_TIMEOUT;
        // A rebuild needs another comparison, which tries this again.
        if let Err(error) = self.keyspace.submit_cluster_operation(record, &Author::Node, deadline).await {
            log::warn!(error:%; "failed to record that this replica differs from the others: {error}");
        }
    }

    async fn compute_digest(&self, mut checkpoint: Checkpoint) -> Result<StateDigest, StateError> {
        loop {
            let bytes;
            (bytes, checkpoint) = self.with_storage(move |_| Ok((checkpoint.hash_next_rows()?, checkpoint))).await?;
            if bytes == 0 {
                return self.with_storage(move |_| checkpoint.finish()).await;
            }
            let is_requested = *self.requested_round.borrow() == checkpoint.index();
            self.throttle(bytes, is_requested).await;
        }
    }

    /// Fetches digests until a majority agrees, or no voter is computing one any more. Failed requests are repeated for
    /// `retry_for`. Also returns the number of voters.
    async fn fetch_voter_digests(&self, index: u64, retry_for: Duration) -> (BTreeMap<Uuid, StateDigest>, usize) {
        let began = Instant::now();
        let mut computing = Vec::from_iter(self.view.voters());
        let voter_count = computing.len();
        let mut digests = BTreeMap::new();
        loop {
            let asked = std::mem::take(&mut computing);
            let ask = |id| async move { (id, self.call(id, HealerCall::Digest { index }, CALL_TIMEOUT).await) };
            let mut responses = FuturesUnordered::from_iter(asked.into_iter().map(ask));
            while find_majority(&digests, voter_count).is_none()
                && let Some((id, response)) = responses.next().await
            {
                match response {
                    HealerResponse::Digest { digest: Some(digest) } => drop(digests.insert(id, *digest)),
                    HealerResponse::Digest { digest: None } => computing.push(id),
                    _ if began.elapsed() < retry_for => computing.push(id),
                    _ => {}
                }
            }
            if computing.is_empty() || find_majority(&digests, voter_count).is_some() {
                return (digests, voter_count);
            }
            sleep(DIGEST_POLL_INTERVAL).await;
        }
    }
}

/// Judges a replica's digest by the voters' digests, and returns a voter whose digest is the evidence. Returns `None`
/// if there are too few digests, and all of them equal `own`.
fn judge<D: PartialEq>(own: &D, digests: &BTreeMap<Uuid, D>, voter_count: usize) -> Option<(Agreement, Uuid)> {
    match find_majority(digests, voter_count) {
        Some(voter) if digests[&voter] == *own => Some((Agreement::Confirmed, voter)),
        // A single voter is no more likely to be right than a learner.
        Some(voter) if voter_count == 1 => Some((Agreement::Disputed, voter)),
        Some(voter) => Some((Agreement::Diverged, voter)),
        None => digests.iter().find(|(_, digest)| *digest != own).map(|(voter, _)| (Agreement::Disputed, *voter)),
    }
}

/// Returns a voter whose digest is shared by a majority of all voters.
fn find_majority<D: PartialEq>(digests: &BTreeMap<Uuid, D>, voter_count: usize) -> Option<Uuid> {
    for (voter, digest) in digests {
        if digests.values().filter(|other| *other == digest).count() * 2 > voter_count {
            return Some(*voter);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_all_voters_confirms_or_condemns_a_replica() {
        use Agreement::{Confirmed, Disputed, Diverged};
        // The replica's own digest is `a`. A dot is a voter that has sent none.
        for (voters, expected) in [
            ("a", Some(Confirmed)),
            ("aab", Some(Confirmed)),
            ("aa.", Some(Confirmed)),
            ("abb", Some(Diverged)),
            ("bbb", Some(Diverged)),
            ("b", Some(Disputed)),
            ("ab", Some(Disputed)),
            ("ab.", Some(Disputed)),
            ("abc", Some(Disputed)),
            ("aabb", Some(Disputed)),
            ("abb..", Some(Disputed)),
            ("a..", None),
            ("aa...", None),
        ] {
            let digests = (0..).map(Uuid::from_u128).zip(voters.chars()).filter(|(_, digest)| *digest != '.').collect();
            assert_eq!(judge(&'a', &digests, voters.len()).map(|(agreement, _)| agreement), expected, "{voters}");
        }
    }
}
