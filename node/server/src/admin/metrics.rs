//! The metrics of replication, the log keyspace, the disk and gossip.

use muster_cluster::swim::MemberState;
use muster_common::metrics::MetricsPage;
use muster_replication::raft::RaftRole;
use muster_store::storage::StorageStatus;

use super::Reporter;
use super::readiness::WaitKind;
use crate::maintenance::archiver;
use crate::members::gossip;

impl Reporter {
    /// Adds the replication, health, keyspace, disk and gossip metrics to the `/metrics` page.
    pub async fn collect_metrics(&self, into: &mut MetricsPage) {
        WaitKind::collect_metrics(self.wait_kind(), into);
        self.collect_replication_metrics(into);
        self.collect_health_metrics(into);
        self.healer.collect_metrics(into);
        if let Some(status) = self.archive_status() {
            archiver::collect_metrics(&status, into);
        }
        self.collect_keyspace_metrics(into);
        self.collect_disk_metrics(into);
        self.collect_gossip_metrics(into).await;
    }

    fn collect_replication_metrics(&self, into: &mut MetricsPage) {
        let raft = self.view.raft_metrics();
        let leads = raft.role == Some(RaftRole::Leader);
        into.add_gauge("muster_raft_term", "The term.", raft.term);
        into.add_gauge("muster_raft_leader", "Whether this node leads.", u32::from(leads));
        let has_leader = u32::from(self.view.leader().is_some());
        into.add_gauge(
            "muster_has_leader",
            "Whether this node hears from a leader, or is the leader of a quorum.",
            has_leader,
        );
        into.add_gauge("muster_raft_last_log_index", "Last entry in the log.", raft.last_log_index);
        into.add_gauge("muster_raft_committed_index", "Last committed entry.", raft.committed_index);
        into.add_gauge("muster_raft_applied_index", "Last entry applied here.", raft.applied_index);
        into.add_gauge("muster_raft_snapshot_index", "Last entry that the last snapshot covers.", raft.snapshot_index);
        into.add_gauge(
            "muster_raft_purged_index",
            "Last entry purged from the log. A replica that lacks it needs a snapshot.",
            raft.purged_index,
        );
        into.add_gauge(
            "muster_cluster_version",
            "Cluster version, which decides the releases that can open the data.",
            u32::from(self.view.cluster_version().0),
        );
        let lag = |matched: Option<u64>| raft.last_log_index.saturating_sub(matched.unwrap_or(0));
        let lags = self.view.match_indexes().into_iter().map(|(id, matched)| (id, lag(matched)));
        into.add_labeled_gauges(
            "muster_replica_lag_entries",
            "Entries a replica is behind; on the leader.",
            "member",
            lags,
        );
    }

    fn collect_health_metrics(&self, into: &mut MetricsPage) {
        let monitor = &self.replication.health;
        let health = self.cluster_health();
        let own =
            health.replicas.node_report(self.view.me()).cloned().unwrap_or_else(|| monitor.build_own_report(None));
        let tolerated = health.failures_tolerated();
        into.add_gauge("muster_failures_tolerated", "Nodes that may still fail in both keyspaces.", tolerated);
        into.add_gauge(
            "muster_lag_seconds",
            "Time since this node last had all committed writes.",
            own.lag.time.as_secs_f64(),
        );
        into.add_gauge("muster_lag_bytes", "Bytes of the log that this node has not applied.", own.lag.bytes);
        into.add_gauge(
            "muster_corrupt_files",
            "Files that are known to be corrupt.",
            self.storage.corrupt_files().len(),
        );
        if let Some(offset_ms) = own.clock_offset_ms {
            let help = "How far this node's clock is ahead of the majority's.";
            into.add_gauge("muster_clock_offset_seconds", help, offset_ms as f64 / 1_000.0);
        }
    }

    fn collect_keyspace_metrics(&self, into: &mut MetricsPage) {
        into.add_gauge("muster_revision", "Revision applied here.", self.keyspace.revision());
        if let Some(keys) = self.storage.state().key_count() {
            into.add_gauge("muster_keys", "Keys in /kv.", keys);
        }
        let oldest = self.keyspace.history_range().oldest_readable_revision();
        into.add_gauge("muster_oldest_revision", "Oldest revision that can be read.", oldest);
        into.add_gauge("muster_watches", "Open watches, long polls and waits for a lock.", self.keyspace.watch_count());
        let key_ttls = self.storage.state().subscribe_progress().borrow().key_ttls;
        into.add_gauge(
            "muster_leases",
            "Leases, including those of keys with a TTL.",
            self.storage.state().lock_lessor().count() as u64 + key_ttls,
        );
        into.add_gauge("muster_sessions", "Retry sessions of clients and nodes.", self.storage.state().session_count());
    }

    fn collect_disk_metrics(&self, into: &mut MetricsPage) {
        let status = self.storage.status();
        let StorageStatus { log_bytes, state_bytes, applied_bytes, sync_p50, sync_p99, disk, .. } = status;
        into.add_gauge("muster_disk_log_bytes", "Bytes that the log takes.", log_bytes);
        into.add_gauge("muster_disk_state_bytes", "Bytes that the state takes.", state_bytes);
        into.add_gauge("muster_disk_history_bytes", "Bytes that the history takes.", status.history_bytes);
        into.add_gauge("muster_disk_ring_bytes", "Bytes that the ring takes.", status.ring_bytes);
        if let Some(free) = disk.reported_free_bytes() {
            into.add_gauge("muster_disk_free_bytes", "Free bytes on the file system.", free);
        }
        into.add_labeled_counters(
            "muster_disk_written_bytes_total",
            "Bytes written to the disk.",
            "part",
            [("log", status.log_written), ("state", status.state_written)],
        );
        into.add_counter("muster_applied_bytes_total", "Bytes of keys and values that clients wrote.", applied_bytes);
        into.add_gauge(
            "muster_disk_full",
            "Whether new values are refused because the disk is full.",
            u32::from(disk.is_full()),
        );
        into.add_gauge(
            "muster_disk_stalled_seconds",
            "How long the disk has been unresponsive; 0 if it is responding.",
            disk.stall_duration().map_or(0.0, |since| since.as_secs_f64()),
        );
        let syncs = [("0.5", sync_p50.as_secs_f64()), ("0.99", sync_p99.as_secs_f64())];
        into.add_labeled_gauges(
            "muster_disk_sync_seconds",
            "Percentiles of recent log fsync latency.",
            "quantile",
            syncs,
        );
    }

    async fn collect_gossip_metrics(&self, into: &mut MetricsPage) {
        let member_list = self.member_list.borrow().clone();
        let count = |state| member_list.members.values().filter(|entry| entry.state == state).count();
        into.add_labeled_gauges(
            "muster_members",
            "Members by gossip state. A voter that gossip has forgotten counts as failed.",
            "state",
            [
                ("alive", count(MemberState::Alive)),
                ("suspect", count(MemberState::Suspect)),
                ("failed", count(MemberState::Failed) + self.view.voters_unknown_to_gossip().len()),
                ("left", count(MemberState::Left)),
            ],
        );
        if let Ok(metrics) = self.gossip.metrics().await {
            gossip::collect_gossip_counters(&metrics, into);
        }
        if let Ok(report) = self.gossip.metrics_report().await {
            gossip::collect_gossip_report_metrics(&report, into);
        }
    }
}
