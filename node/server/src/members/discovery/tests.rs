//! The agent against real registries on loopback, in this process.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use muster_api::registry::{BootstrapRecord, Registration};
use muster_client::{RecordOutcome, Registry};
use muster_registry::flags::Flags;
use muster_registry::startup::{RunningRegistry, StartError};
use muster_registry::store::StoreError;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::timeout;
use uuid::Uuid;

use super::{Advice, BootstrapRefusal, ClusterStatus, Discovery};

/// Far longer than anything here takes.
const DEADLINE: Duration = Duration::from_secs(20);

/// A registry on a thread of its own.
struct Running {
    url: String,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Running {
    fn start(dir: &Path) -> Self {
        let http = "127.0.0.1:0".parse().unwrap();
        let flags = Flags {
            allow_insecure: false,
            allowed_hosts: Vec::new(),
            allowed_networks: Default::default(),
            http,
            data_dir: dir.to_owned(),
            lease: Duration::from_secs(2),
            tls: Default::default(),
            config: None,
            log_format: Default::default(),
            metrics_http: None,
        };
        let (stop, stopped) = oneshot::channel();
        let (tell, told) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let began = Instant::now();
                let serving = loop {
                    match RunningRegistry::start(&flags) {
                        Ok(serving) => break serving,
                        // Threads of an earlier one in this process let go of the directory a moment after its stop.
                        Err(StartError::Store(StoreError::Locked(_))) if began.elapsed() < DEADLINE => {
                            tokio::time::sleep(Duration::from_millis(10)).await;
                        }
                        Err(error) => panic!("{error}"),
                    }
                };
                tell.send(format!("http://{}", serving.address)).unwrap();
                serving.run_until(async { drop(stopped.await) }).await.unwrap();
            });
        });
        Self { url: told.recv_timeout(DEADLINE).unwrap(), stop: Some(stop), thread: Some(thread) }
    }

    fn client(&self) -> Registry {
        Registry::new(&self.url).unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.take().map(std::thread::JoinHandle::join);
    }
}

/// The id of the cluster that a node started to bootstrap.
#[derive(Default)]
struct Disk(Mutex<Option<Uuid>>);

impl Disk {
    fn claiming(id: Uuid) -> Self {
        Self(Mutex::new(Some(id)))
    }

    fn claim(&self) -> Option<Uuid> {
        *self.0.lock().unwrap()
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Bootstrap { cluster_id: Uuid },
    Join { cluster_id: Uuid },
}

/// Follows the advice of the registries, as a node does that has neither peers nor an archive.
async fn follow_advice(node: &Discovery, disk: &Disk) -> Decision {
    loop {
        let advice = node.subscribe_state().borrow().advise(disk.claim(), &mut None);
        let winner = match advice {
            Advice::Bootstrap => {
                let cluster_id = *disk.0.lock().unwrap().get_or_insert_with(Uuid::new_v4);
                match node.record_bootstrap(cluster_id).await {
                    Ok(()) => return Decision::Bootstrap { cluster_id },
                    Err(BootstrapRefusal::OtherCluster(winner)) => Some(winner),
                    Err(BootstrapRefusal::NotYet(_)) => None,
                }
            }
            Advice::Join(winner) => Some(winner),
            Advice::Forgotten(_) | Advice::Wait => None,
        };
        if let Some(cluster_id) = winner {
            let claim = disk.0.lock().unwrap().take();
            if let Some(claim) = claim {
                node.abandon_bootstrap(claim, cluster_id).await;
            }
            return Decision::Join { cluster_id };
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Whether a node that waited for this cluster may stop doing so.
fn is_gone(state: &super::DiscoveryState, cluster_id: Uuid) -> bool {
    let mut awaited = Some(cluster_id);
    state.advise(None, &mut awaited);
    awaited != Some(cluster_id)
}

fn registration(expect: u32) -> Registration {
    Registration {
        fenced: false,
        restored: false,
        replica: false,
        created: None,
        name: "n".to_owned(),
        cluster: "muster".to_owned(),
        http: "0.0.0.0:8050".to_owned(),
        peer: "0.0.0.0:8051".to_owned(),
        cluster_id: None,
        advertise: None,
        bootstrap_expect: expect,
        replaces: Vec::new(),
    }
}

fn node(n: u128, registries: &[&Running], expect: u32) -> Discovery {
    let urls: Vec<String> = registries.iter().map(|registry| registry.url.clone()).collect();
    Discovery::start(Uuid::from_u128(n), &urls, &Default::default(), registration(expect)).unwrap()
}

async fn settled(node: &Discovery, disk: &Disk) -> Decision {
    timeout(DEADLINE, follow_advice(node, disk)).await.expect("settles")
}

fn id_of(settled: &Decision) -> Uuid {
    match settled {
        Decision::Bootstrap { cluster_id } | Decision::Join { cluster_id } => *cluster_id,
    }
}

async fn until(node: &Discovery, what: impl Fn(&super::DiscoveryState) -> bool) {
    timeout(DEADLINE, node.subscribe_state().wait_for(what)).await.expect("comes about").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn of_three_that_start_one_bootstraps_and_two_join() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let nodes = [node(1, &[&registry], 3), node(2, &[&registry], 3), node(3, &[&registry], 3)];
    let disks = [Disk::default(), Disk::default(), Disk::default()];
    let (a, b, c) =
        tokio::join!(settled(&nodes[0], &disks[0]), settled(&nodes[1], &disks[1]), settled(&nodes[2], &disks[2]));
    assert!(matches!(a, Decision::Bootstrap { .. }), "{a:?}");
    assert!(matches!(b, Decision::Join { .. }) && matches!(c, Decision::Join { .. }), "{b:?} {c:?}");
    assert!(id_of(&a) == id_of(&b) && id_of(&b) == id_of(&c));
    assert_eq!(disks[0].claim(), Some(id_of(&a)), "until the cluster stands");
    nodes[0].update_registration(|said| said.cluster_id = Some(id_of(&a)));
    until(&nodes[1], |state| state.seeds.first().is_some_and(|seed| seed.cluster_id == Some(id_of(&a)))).await;
    nodes[2].stop_and_deregister().await;
    assert!(registry.client().nodes("muster").await.unwrap().iter().all(|node| node.id != Uuid::from_u128(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_node_that_comes_back_goes_on_or_joins() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let first = node(1, &[&registry], 1);
    let claim = Uuid::from_u128(100);
    let disk = Disk::claiming(claim);
    assert_eq!(settled(&first, &disk).await, Decision::Bootstrap { cluster_id: claim });

    let second = node(2, &[&registry], 1);
    let disk = Disk::claiming(Uuid::from_u128(200));
    assert_eq!(id_of(&settled(&second, &disk).await), claim);
    assert_eq!(disk.claim(), None);
}

/// Two registries in alphabetical order of their URLs.
fn two_registries(dirs: &[TempDir; 2]) -> [Running; 2] {
    let mut registries = dirs.each_ref().map(|dir| Running::start(dir.path()));
    registries.sort_by(|a, b| a.url.cmp(&b.url));
    registries
}

#[tokio::test(flavor = "multi_thread")]
async fn one_registry_is_enough_if_it_is_the_first() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let [first, second] = two_registries(&dirs);
    // Named in either order.
    let nodes = [node(1, &[&first, &second], 2), node(2, &[&second, &first], 2)];
    drop(second);
    let disks = [Disk::default(), Disk::default()];
    let (a, b) = tokio::join!(settled(&nodes[0], &disks[0]), settled(&nodes[1], &disks[1]));
    assert_eq!(id_of(&a), id_of(&b));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_bootstrapped_without_the_first_registry() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let [first, second] = two_registries(&dirs);
    let node = node(1, &[&first, &second], 1);
    let url = first.url.clone();
    drop(first);
    let disk = Disk::claiming(Uuid::from_u128(100));
    assert!(timeout(Duration::from_secs(3), follow_advice(&node, &disk)).await.is_err());
    let summary = node.subscribe_state().borrow().summary();
    assert!(summary.contains(&format!("waiting for registry {url}")), "{summary}");
    assert!(second.client().clusters().await.unwrap().clusters.iter().all(|cluster| cluster.record.is_none()));
    // It comes back with its port.
    let _first = dirs.each_ref().map(|dir| dir.path().join("http-port")).iter().find_map(|port| {
        let is_first = url.ends_with(std::fs::read_to_string(port).unwrap().trim());
        is_first.then(|| Running::start(port.parent().unwrap()))
    });
    assert_eq!(settled(&node, &disk).await, Decision::Bootstrap { cluster_id: Uuid::from_u128(100) });
}

#[tokio::test(flavor = "multi_thread")]
async fn recorders_with_different_names_for_a_registry_agree() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let [one, two] = dirs.each_ref().map(|dir| Running::start(dir.path()));
    let by_name = |registry: &Running| registry.url.replace("127.0.0.1", "localhost");
    // An address stands before a name in alphabetical order, so each node has another first registry.
    let urls = [[one.url.clone(), by_name(&two)], [by_name(&one), two.url.clone()]];
    let settling = [0, 1].map(|n| {
        let id = Uuid::from_u128(n as u128 + 1);
        let node = Discovery::start(id, &urls[n], &Default::default(), registration(1)).unwrap();
        // Spawned, as a program would: the future has to be Send.
        tokio::spawn(async move {
            let disk = Disk::claiming(Uuid::from_u128(100 * (n as u128 + 1)));
            let settled = settled(&node, &disk).await;
            if let Decision::Bootstrap { cluster_id } = settled {
                node.update_registration(|said| said.cluster_id = Some(cluster_id));
            }
            (node, settled)
        })
    });
    let mut initial_nodes = 0;
    for task in settling {
        let (node, settled) = task.await.unwrap();
        initial_nodes += usize::from(matches!(settled, Decision::Bootstrap { .. }));
        until(&node, |state| state.status == ClusterStatus::Cluster(id_of(&settled))).await;
    }
    assert_eq!(initial_nodes, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_registry_learns_from_a_member_and_offers_nothing() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let cluster = Uuid::from_u128(100);
    let member = node(1, &[&registry], 1);
    member.update_registration(|said| said.cluster_id = Some(cluster));
    let newcomer = node(2, &[&registry], 1);
    until(&newcomer, |state| state.status == ClusterStatus::Cluster(cluster)).await;
    drop(registry);
    until(&member, |state| state.responding_registries == 0).await;
    assert_eq!(member.subscribe_state().borrow().cluster_conflict_message(), None, "silence is no trouble");
    for file in ["foundings", "nodes"] {
        // The first is written when it has listened for two seconds.
        let _: Result<_, _> = std::fs::remove_file(dir.path().join(file));
    }
    let registry = Running::start(dir.path());
    let joined = settled(&newcomer, &Disk::default()).await;
    assert!(matches!(&joined, Decision::Join { cluster_id } if *cluster_id == cluster), "{joined:?}");
    let known = registry.client().clusters().await.unwrap().clusters;
    assert!(known[0].record.as_ref().is_none_or(|record| record.cluster_id == cluster), "{known:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_bootstraps_once_a_person_has_the_old_record_deleted() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let lost = BootstrapRecord::new(Uuid::from_u128(100), Uuid::from_u128(9));
    while registry.client().record("muster", &lost).await != Ok(RecordOutcome::Stored) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let node = node(1, &[&registry], 1);
    let disk = Disk::default();
    assert!(matches!(settled(&node, &disk).await, Decision::Join { cluster_id } if cluster_id == lost.cluster_id));
    drop(registry);
    until(&node, |state| state.responding_registries == 0).await;
    assert!(!is_gone(&node.subscribe_state().borrow(), lost.cluster_id), "silence says nothing");
    let registry = Running::start(dir.path());
    until(&node, |state| state.responding_registries == 1).await;
    assert!(!is_gone(&node.subscribe_state().borrow(), lost.cluster_id), "it is there still");
    assert!(registry.client().forget_cluster("muster").await.unwrap());
    until(&node, |state| is_gone(state, lost.cluster_id)).await;
    let bootstrapped = settled(&node, &disk).await;
    assert!(
        matches!(bootstrapped, Decision::Bootstrap { cluster_id } if cluster_id != lost.cluster_id),
        "{bootstrapped:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_goes_on_waiting_when_the_registry_loses_its_data() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let down = BootstrapRecord::new(Uuid::from_u128(100), Uuid::from_u128(9));
    while registry.client().record("muster", &down).await != Ok(RecordOutcome::Stored) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let node = node(1, &[&registry], 1);
    assert!(matches!(settled(&node, &Disk::default()).await, Decision::Join { .. }));
    drop(registry);
    for lost in ["foundings", "nodes"] {
        std::fs::remove_file(dir.path().join(lost)).unwrap();
    }
    let registry = Running::start(dir.path());
    until(&node, |state| state.status == ClusterStatus::MayBootstrap).await;
    let advice = node.subscribe_state().borrow().advise(None, &mut Some(down.cluster_id));
    assert_eq!(advice, Advice::Forgotten(down.cluster_id), "its members may only be down");
    assert!(!registry.client().forget_cluster("muster").await.unwrap(), "there is no record any more");
    until(&node, |state| is_gone(state, down.cluster_id)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_clusters_of_one_name_none_is_joined() {
    let dir = TempDir::new().unwrap();
    let registry = Running::start(dir.path());
    let members = [node(1, &[&registry], 1), node(2, &[&registry], 1)];
    for (member, cluster) in members.iter().zip([100, 200]) {
        member.update_registration(|said| said.cluster_id = Some(Uuid::from_u128(cluster)));
    }
    let newcomer = node(3, &[&registry], 1);
    until(&newcomer, |state| matches!(state.status, ClusterStatus::Conflict(_))).await;
    let problem = newcomer.subscribe_state().borrow().cluster_conflict_message().unwrap();
    assert!(problem.contains(&Uuid::from_u128(100).to_string()), "{problem}");
    until(&members[0], |state| state.cluster_conflict_message().is_some()).await;
    // Once the nodes of one have gone, the other is joined.
    members[1].stop_and_deregister().await;
    assert_eq!(id_of(&settled(&newcomer, &Disk::default()).await), Uuid::from_u128(100));
}
