//! The replication options, the openraft configuration that is derived from them, and the heartbeat timer.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use muster_store::datadir::identity::Takeover;
use openraft::{Config, SnapshotPolicy};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::view::ClusterView;
use super::{Compaction, RaftError, RemovalRule, StartError};
use crate::timeouts::Timeouts;

/// Replication options.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's id.
    pub id: Uuid,
    /// This node's human-readable name.
    pub name: String,
    /// Among nodes with equally fresh logs, the one with the highest priority leads.
    pub priority: i32,
    /// The number of nodes that a new cluster waits for, at least 1.
    pub expected_nodes: usize,
    /// The heartbeat interval and the election timeout.
    pub timeouts: Timeouts,
    /// When the log is compacted.
    pub compaction: Compaction,
    /// Decides whether a member may be removed.
    pub removal_rule: RemovalRule,
    /// The data directory, which holds the `witness` file.
    pub data_dir: PathBuf,
    /// This node's last gossip incarnation, as stored on its disk.
    pub incarnation: u64,
    /// The takeover that has fenced this node, as stored on its disk.
    pub takeover: Option<Takeover>,
}

pub(super) fn build_openraft_config(options: &Options) -> Result<Config, StartError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let vote_timeout = ms(options.timeouts.vote());
    let config = Config {
        cluster_name: "muster".to_owned(),
        heartbeat_interval: ms(options.timeouts.heartbeat),
        // openraft uses `election_timeout_min` as the timeout of a vote request, and `election_timeout_max` as the
        // length of its leader lease, which `election/leader_lease.rs` ends early. openraft's own election timer is
        // disabled.
        election_timeout_min: vote_timeout.saturating_sub(1),
        election_timeout_max: vote_timeout,
        enable_elect: false,
        // `run_heartbeat_timer` replaces openraft's timer, so that the interval can grow while all followers respond.
        enable_tick: false,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again, because its disk may be an old copy.
        enable_leader_restore: Some(false),
        // Let the leader resend lost entries to a follower whose disk was rolled back. Without this option, openraft
        // would stop on the leader with a fatal error.
        allow_log_reversion: Some(true),
        // Snapshots are triggered by the size of the log; see `transport/compaction.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An entry may be a megabyte; the log reader also bounds a batch by bytes.
        max_payload_entries: 64,
        // Make the queue to the state machine large enough that it never fills up, because openraft would then block
        // and stop voting and responding. The queue holds one message (about 300 bytes) per commit. The worst case is a
        // full disk: nothing is applied, but the log still accepts 48 MiB, or 700,000 of the smallest entries (72 bytes
        // each).
        state_machine_channel_size: Some(1 << 20),
        ..Config::default()
    };
    config.validate().map_err(|error| StartError::RaftTiming(RaftError::fatal(error)))
}

/// Triggers heartbeats while this node is the leader. Runs until Raft stops.
pub(super) async fn run_heartbeat_timer(view: Arc<ClusterView>) {
    let mut leadership = view.subscribe_leadership();
    let mut sent = Instant::now();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        let all_responded = view.have_all_replicas_acked_since(sent);
        sent = Instant::now();
        view.contact.record_commit_index(view.raft_metrics().committed_index);
        if view.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        sleep(if all_responded { view.timeouts.idle_heartbeat() } else { view.timeouts.heartbeat }).await;
    }
}
