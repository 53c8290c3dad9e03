//! The options of replication, the configuration of openraft that follows from them, and the timer for its heartbeats.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{ClusterView, Compaction, StartError};

/// Rarer heartbeats would save little, and other parts of the node take a silence of half a second for a fault.
const MAX_CALM: Duration = Duration::from_millis(250);
/// A voter syncs its pending entries and then its vote, twice. This is enough for syncs of a second.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Options of replication.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node.
    pub id: Uuid,
    /// Its name, for people.
    pub name: String,
    /// Among nodes with equally fresh logs, the one with the highest priority leads.
    pub priority: i32,
    /// The interval between the leader's heartbeats while a follower does not answer.
    pub heartbeat: Duration,
    /// How long the leader may be silent.
    pub election_timeout: Duration,
    /// When the log is shortened.
    pub compaction: Compaction,
    /// Where the reports of other voters are kept.
    pub data_dir: PathBuf,
    /// The stamp of this node's last life in gossip, from its disk.
    pub stamp: u64,
}

impl Options {
    /// How long a leader goes on without an answer from a majority: twice as long as the voters wait for a silent
    /// leader, so that they give up first.
    pub(super) fn patience(&self) -> Duration {
        self.election_timeout * 2
    }

    /// The interval between heartbeats while all followers answer. Heartbeats are most of an idle node's work.
    fn calm_heartbeat(&self) -> Duration {
        (self.heartbeat * 2).min(self.election_timeout / 3).min(MAX_CALM).max(self.heartbeat)
    }

    /// A node is alive if it acknowledged a heartbeat this recently: within a second, or several heartbeats where these
    /// are rare.
    pub(super) fn lately(&self) -> Duration {
        Duration::from_secs(1).max(self.heartbeat * 5)
    }
}

pub(super) fn config(options: &Options) -> Result<Config, StartError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let vote_timeout = ms(VOTE_TIMEOUT.max(options.election_timeout));
    let config = Config {
        cluster_name: "muster".to_owned(),
        heartbeat_interval: ms(options.heartbeat),
        // The lower bound is the timeout of a vote request. The upper bound is the engine's lease, which
        // `leader_lease.rs` ends sooner. Both also time openraft's own elections, which are off.
        election_timeout_min: vote_timeout.saturating_sub(1),
        election_timeout_max: vote_timeout,
        enable_elect: false,
        // `send_heartbeats` replaces openraft's timer, because it sends fewer heartbeats while all followers answer.
        enable_tick: false,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again, because its disk may be an old copy.
        enable_leader_restore: Some(false),
        // The leader sends the lost entries again to a follower whose disk was rolled back. Without this, openraft
        // would stop the leader.
        allow_log_reversion: Some(true),
        // Snapshots are taken by size, see `compaction`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An entry may be a megabyte; the log reader also bounds a batch by bytes.
        max_payload_entries: 64,
        // For each commit, the engine sends a message to the state machine. When this queue is full, the engine waits,
        // and neither votes nor answers. On a full disk nothing is applied, and the log may still take 48 MiB: 700,000
        // of the shortest entries, with 72 bytes each. A message takes some 300 bytes.
        state_machine_channel_size: Some(1 << 20),
        ..Config::default()
    };
    config.validate().map_err(|error| StartError::Timing(error.to_string()))
}

/// Triggers heartbeats while this node leads. Runs until the engine stops.
pub(super) async fn send_heartbeats(view: Arc<ClusterView>, options: Options) {
    let mut leadership = view.leadership();
    let mut sent = Instant::now();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        let is_calm = view.all_reached_since(sent);
        sent = Instant::now();
        view.contact.note_commit(view.raft_metrics().committed_index);
        if view.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        sleep(if is_calm { options.calm_heartbeat() } else { options.heartbeat }).await;
    }
}
