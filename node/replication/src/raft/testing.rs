//! A test node for the tests in this directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::swim::MemberState;
use muster_store::model::ClusterVersion;
use muster_store::options::StorageOptions;
use muster_store::storage::Storage;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::types::{Node, NodeId, Vote};
use super::{Compaction, Options, Replication};
use crate::member_list::{MemberEntry, MemberList, NodeMetadata};
use crate::peers;
use crate::timeouts::Timeouts;

/// Far longer than any test takes, so that only a hang runs into it.
pub(super) const DEADLINE: Duration = Duration::from_secs(20);

/// Node 1 and its data directory. It never reaches another node.
pub(super) struct TestNode {
    pub(super) replication: Arc<Replication>,
    cluster_id: watch::Sender<Option<Uuid>>,
    _gossip: watch::Sender<Arc<MemberList>>,
    _dir: TempDir,
}

impl std::ops::Deref for TestNode {
    type Target = Arc<Replication>;

    fn deref(&self) -> &Arc<Replication> {
        &self.replication
    }
}

impl TestNode {
    /// Begins to let these nodes vote. It never reaches them, so the change is never committed, and from now on this
    /// node has no majority.
    pub(super) async fn let_vote(&self, others: [Uuid; 2]) -> AbortOnDropHandle<()> {
        let raft = self.view.raft.clone();
        let retry = || tokio::time::sleep(Duration::from_millis(5));
        // The membership controller changes members as well, and openraft refuses a second change at the same time.
        for id in others {
            while raft.add_learner(NodeId(id), Node::default(), false).await.is_err() {
                retry().await;
            }
        }
        let voters: BTreeSet<NodeId> = [self.view.me()].into_iter().chain(others).map(NodeId).collect();
        let changing = tokio::spawn(async move {
            while raft.change_membership(voters.clone(), true).await.is_err() {
                retry().await;
            }
        });
        let begun = async {
            while self.view.voters().len() < 3 {
                retry().await;
            }
        };
        timeout(DEADLINE, begun).await.unwrap();
        AbortOnDropHandle::new(changing)
    }
}

pub(super) fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn storage(dir: &TempDir) -> Arc<Storage> {
    let options =
        StorageOptions { cache_bytes: 1 << 20, segment_bytes: 1 << 20, reserve_bytes: 0, ..StorageOptions::default() };
    Arc::new(Storage::open(dir.path(), &options).unwrap())
}

/// Starts the node over this data. Gossip sees the `others` alive.
pub(super) async fn start(
    dir: TempDir,
    storage: Arc<Storage>,
    others: impl IntoIterator<Item = Uuid>,
    election_timeout: Duration,
) -> TestNode {
    let awaited_cluster = Some(id(100));
    let alive = |id| {
        let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let entry = MemberEntry {
            metadata: NodeMetadata { version: ClusterVersion::newest(), awaited_cluster, ..NodeMetadata::default() },
            peer,
            state: MemberState::Alive,
            incarnation: 1,
            last_heard: None,
            round_trip: None,
            suspected_by: Vec::new(),
            duplicate: false,
        };
        (id, entry)
    };
    let members: BTreeMap<Uuid, MemberEntry> = others.into_iter().map(alive).collect();
    let (gossip, member_list) = watch::channel(Arc::new(MemberList { members, ..MemberList::default() }));
    let options = Options {
        id: id(1),
        name: "n1".to_owned(),
        priority: 0,
        expected_nodes: 1,
        timeouts: Timeouts { heartbeat: Duration::from_millis(50), election: election_timeout },
        compaction: Compaction::new(64 << 20, Some(64 << 20)),
        data_dir: dir.path().to_owned(),
        incarnation: 0,
        takeover: None,
        removal_rule: |_, _, _| None,
    };
    let (belongs, cluster_id) = watch::channel(storage.cluster_id());
    let peers = peers::peers_without_members(id(1), cluster_id.clone()).await;
    let replication = Replication::start(options, storage, peers, cluster_id, member_list).await.unwrap();
    TestNode { replication, cluster_id: belongs, _gossip: gossip, _dir: dir }
}

/// Starts the node with an empty disk, bootstraps a single-node cluster, and waits until it accepts writes.
pub(super) async fn bootstrap(others: impl IntoIterator<Item = Uuid>, election_timeout: Duration) -> TestNode {
    let dir = TempDir::new().unwrap();
    let storage = storage(&dir);
    let node = start(dir, storage.clone(), others, election_timeout).await;
    node.cluster_id.send_replace(Some(id(100)));
    node.bootstrap_cluster().await.unwrap();
    // openraft doesn't change the membership before its first entry is committed.
    let mut progress = storage.state().subscribe_progress();
    let led = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index > 0));
    timeout(DEADLINE, led).await.unwrap().unwrap();
    // Another task publishes the leader, possibly after that entry is applied. Until then, the proposer refuses writes.
    let mut leadership = node.view.subscribe_leadership();
    timeout(DEADLINE, leadership.wait_for(|now| now.leader == Some(id(1)))).await.unwrap().unwrap();
    node
}

/// Starts the node with a disk that names another one as the leader. That one is never heard.
pub(super) async fn follow(leader: Uuid, others: impl IntoIterator<Item = Uuid>) -> TestNode {
    let dir = TempDir::new().unwrap();
    let storage = storage(&dir);
    let vote = postcard::to_vec(&Vote::new_committed(3, NodeId(leader))).unwrap();
    let (done, saved) = tokio::sync::oneshot::channel();
    storage.log().save_vote(vote.into(), Box::new(|result| done.send(result.is_ok()).unwrap()));
    assert!(saved.await.unwrap());
    start(dir, storage, others, Duration::from_millis(300)).await
}
