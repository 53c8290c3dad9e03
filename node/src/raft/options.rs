//! The replication options, the openraft configuration that is derived from them, and the heartbeat timer.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::view::ClusterView;
use super::{Compaction, RaftError, StartError};

/// The upper limit for the heartbeat interval while all followers respond. A longer interval would save little, and
/// other parts of the node treat half a second of silence as a fault.
const MAX_IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for a vote request. Before it responds, a voter fsyncs its pending entries once and its vote twice, and
/// this timeout allows a second for each fsync.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The heartbeat interval while a follower is not responding.
    pub heartbeat: Duration,
    /// How long the leader may be silent before the voters start an election.
    pub election_timeout: Duration,
    /// When the log is compacted.
    pub compaction: Compaction,
    /// The data directory, which holds the `witness` file.
    pub data_dir: PathBuf,
    /// This node's last gossip incarnation, as stored on its disk.
    pub incarnation: u64,
}

impl Options {
    /// How long a leader keeps accepting writes without a response from a quorum. This is twice the election timeout,
    /// so that the followers time out before the leader does.
    pub(super) fn quorum_timeout(&self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns the heartbeat interval while all followers respond. It is longer than `heartbeat`, because heartbeats
    /// are most of an idle node's work.
    fn idle_heartbeat_interval(&self) -> Duration {
        (self.heartbeat * 2).min(self.election_timeout / 3).min(MAX_IDLE_HEARTBEAT_INTERVAL).max(self.heartbeat)
    }

    /// A replica counts as alive if it acknowledged a heartbeat within this window: one second, or five heartbeats if
    /// that is longer.
    pub(super) fn liveness_window(&self) -> Duration {
        Duration::from_secs(1).max(self.heartbeat * 5)
    }
}

pub(super) fn build_openraft_config(options: &Options) -> Result<Config, StartError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let vote_timeout = ms(VOTE_TIMEOUT.max(options.election_timeout));
    let config = Config {
        cluster_name: "muster".to_owned(),
        heartbeat_interval: ms(options.heartbeat),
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
pub(super) async fn run_heartbeat_timer(view: Arc<ClusterView>, options: Options) {
    let mut leadership = view.subscribe_leadership();
    let mut sent = Instant::now();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        let all_responded = view.have_all_replicas_acked_since(sent);
        sent = Instant::now();
        view.contact.record_commit_index(view.raft_metrics().committed_index);
        if view.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        sleep(if all_responded { options.idle_heartbeat_interval() } else { options.heartbeat }).await;
    }
}
