//! The first assembly of a cluster, during which it is not ready and accepts no client writes.
//!
//! ```text
//! bootstrap or restore ── `assembling` is set ──> the expected nodes have joined, and vote ──> the leader clears it
//! ```
//!
//! The leader's `--bootstrap-expect` is the number of nodes, so restarting with a lower number ends the wait.

use muster_store::model::{records, settings};
use tokio::time::{Instant, timeout_at};

use super::ClusterView;

impl ClusterView {
    /// Whether the cluster is still waiting for its first nodes. A malformed record suspends the wait, because a cluster
    /// that has long been serving would otherwise refuse all writes as soon as one node is down.
    pub fn is_assembling(&self) -> bool {
        // Check this first, because it stops being true at the moment when the setting appears.
        self.is_about_to_assemble() || records::ASSEMBLING.get_valid(&self.configuration.borrow()) == Some(true)
    }

    /// Whether this node has just bootstrapped a cluster that will wait for other nodes, and has not yet written that
    /// to the log.
    pub(in crate::raft) fn is_about_to_assemble(&self) -> bool {
        let is_configured = || {
            [&*records::ASSEMBLING.name, settings::VOTERS.name, &records::RESTORED_FROM.name]
                .iter()
                .any(|name| self.has_setting(name))
        };
        self.expected_nodes > 1 && !is_configured() && self.voters().into_iter().eq([self.me])
    }

    /// Waits until the cluster accepts client writes.
    ///
    /// # Errors
    /// Returns the [reason](Self::assembly_message) if it still does not at `deadline`.
    pub async fn wait_until_assembled(&self, deadline: Instant) -> Result<(), String> {
        if !self.is_assembling() {
            return Ok(());
        }
        let mut configuration = self.subscribe_configuration();
        while self.is_assembling() {
            if !matches!(timeout_at(deadline, configuration.changed()).await, Ok(Ok(()))) {
                return Err(self.assembly_message());
            }
        }
        Ok(())
    }

    /// Describes what an assembling cluster is waiting for.
    pub fn assembly_message(&self) -> String {
        let member_list = self.member_list();
        let members = member_list.members.values().filter(|it| it.state.is_live() && !it.metadata.is_read_replica);
        let joined = members.filter(|member| member.metadata.cluster_id == self.cluster_id()).count();
        let progress = match self.expected_nodes {
            expected if joined < expected => format!("only {joined} of {expected} nodes have joined"),
            _ => "its nodes are still catching up".to_owned(),
        };
        format!("the new cluster accepts no writes yet, because {progress} (--bootstrap-expect)")
    }
}
