//! What a clean stop leaves in the archive, and its exit status.

use std::fs;

use muster_e2e::Plan;
use muster_e2e::cluster::SOON;

use super::Archived;
use super::ring::LONG_TIMEOUTS;

/// The exit status of a node that leaves writes out of the archive.
const UNARCHIVED: i32 = 3;

impl Archived {
    /// Starts a cluster that saves its ring only when it stops.
    async fn without_saves(nodes: usize) -> Self {
        Self::start(Plan::new(nodes).args(&LONG_TIMEOUTS).args(&["--archive-ring-interval", "1d"]), None).await
    }

    async fn write_color(&self, color: &str) {
        self.put("color", color).await;
        self.run(&format!("ring put color {color}")).await.exits(0);
    }

    /// Signals these nodes at the same time, and returns their exit statuses.
    pub(super) async fn stop_together(&mut self, nodes: &[usize]) -> Vec<i32> {
        nodes.iter().for_each(|node| self.cluster.nodes[*node].process.send_terminate());
        let mut statuses = Vec::new();
        for node in nodes {
            statuses.push(self.cluster.nodes[*node].process.wait(SOON).await.code().unwrap());
        }
        statuses
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the save must fit into the time limit of a stop"]
async fn a_cluster_that_stops_at_once_archives_both_keyspaces() {
    let mut it = Archived::without_saves(3).await;
    it.write_color("red").await;
    assert_eq!(it.stop_together(&[0, 1, 2]).await, [0; 3]);
    assert_eq!(it.restored_colors("").await, ["red", "red"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_that_stop_in_turn_save_the_ring_just_before_its_quorum_ends() {
    for (nodes, leader_position) in [(1, 0), (3, 0), (3, 1), (3, 2), (5, 4)] {
        let mut it = Archived::without_saves(nodes).await;
        it.write_color("red").await;
        crate::clients::ring::settled(&it.cluster, nodes).await;
        let leader = it.cluster.leader().await;
        let mut order = Vec::from_iter((0..nodes).filter(|node| *node != leader));
        order.insert(leader_position, leader);
        let chunks = it.objects("/snapshots/");
        for (position, node) in order.into_iter().enumerate() {
            assert_eq!(it.stop_together(&[node]).await, [0], "{position} of {nodes}");
            let is_like_rolling_restart = position == 0 && nodes > 1;
            assert_eq!(it.objects("/snapshots/") == chunks, is_like_rolling_restart, "{position} of {nodes}");
        }
        assert_eq!(it.restored_colors("").await, ["red", "red"], "{leader_position} of {nodes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_stop_under_load_archives_each_acknowledged_write_to_the_ring() {
    let mut it = Archived::without_saves(3).await;
    it.write_color("red").await;
    let (http, urls) = (it.cluster.http.clone(), it.cluster.endpoints());
    let (progress, mut watched) = tokio::sync::watch::channel(0);
    let write = async |url: &String| {
        let mut keys = Vec::new();
        for number in 0.. {
            let key = format!("/d/{}-{number}", url.rsplit(':').next().unwrap());
            if !http.put(format!("{url}{key}"), "value").send().await.is_ok_and(|response| response.is_ok()) {
                break;
            }
            progress.send_modify(|count| *count += 1);
            keys.push(key);
        }
        keys
    };
    let stop = async {
        watched.wait_for(|count| *count > 30).await.map(drop).unwrap();
        it.stop_together(&[0, 1, 2]).await
    };
    let (keys, statuses) = tokio::join!(futures_util::future::join_all(urls.iter().map(write)), stop);
    assert_eq!(statuses, [0; 3]);
    let mut copy = it.lay_copy();
    copy.restore("--isolated").await.exits(0);
    copy.cluster.nodes[0].start().await;
    assert_eq!(copy.colors().await, ["red", "red"]);
    for key in keys.concat() {
        http.get(copy.cluster.nodes[0].url(&key)).ok().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_survivor_keeps_the_complete_ring_and_reports_its_later_writes() {
    let mut it = Archived::without_saves(3).await;
    it.write_color("red").await;
    it.run("archive snapshot").await.exits(0);
    it.put("color", "green").await;
    let leader = it.cluster.leader().await;
    it.cluster.http.put(it.cluster.nodes[leader].url("/d/color?consistency=all"), "green").ok().await;
    (0..3).filter(|node| *node != leader).for_each(|node| it.cluster.nodes[node].kill());
    assert_eq!(it.stop_together(&[leader]).await, [UNARCHIVED]);
    assert!(it.has_logged("its copy of the ring may be older"));
    assert_eq!(it.restored_colors("").await, ["green", "red"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_its_archive_only_a_node_that_has_no_successor_fails() {
    let mut it = Archived::without_saves(3).await;
    let away = it.cluster.directory("away");
    fs::rename(&it.url, &away).unwrap();
    it.put("color", "red").await;
    let leader = it.cluster.leader().await;
    for (offset, status) in [0, UNARCHIVED, UNARCHIVED].into_iter().enumerate() {
        assert_eq!(it.stop_together(&[(leader + offset) % 3]).await, [status], "{offset}");
    }
    assert!(it.has_logged("no other voter takes over"));

    // The status differs from a crash's, and the next clean stop makes up for it.
    fs::rename(&away, &it.url).unwrap();
    it.cluster.start_all().await;
    assert!(!it.has_logged("did not stop cleanly"));
    assert_eq!(it.stop_together(&[0, 1, 2]).await, [0; 3]);
    assert_eq!(it.restored_colors("").await[0], "red");
}
