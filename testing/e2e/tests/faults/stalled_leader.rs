//! The leader's disk stalls, and the process cannot know whether it will ever answer again. The simulated disks need
//! root and `/dev/fuse`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_api::cluster::Status;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::figures::figure;
use muster_e2e::http::Http;
use muster_e2e::{Cluster, Plan, eventually};
use uuid::Uuid;

/// Long enough to reveal requests that wait for the disk: four times the limit for a transfer of the leadership.
const STALL: Duration = Duration::from_secs(8);
/// A node reports a stall after a second and checks for it every 250 ms. The leader checks that report every 100 ms.
/// The rest is the time for the transfer.
const ANOTHER_LEADS: Duration = Duration::from_millis(1_500);
const ASKS: Duration = Duration::from_millis(500);
/// Two election timeouts. The former leader cannot store a vote, so it believes that it leads until it hears from the
/// next leader or this time is over.
const BELIEVES: Duration = Duration::from_millis(600);

/// Starts three nodes on simulated disks. The disks come first in the
/// tuple, because they must outlive the processes.
async fn three() -> (Vec<Disk>, Cluster, usize) {
    let mounted: Result<Vec<Disk>, _> = (0..3).map(|_| Disk::mount()).collect();
    let disks = mounted.expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).lay();
    for (disk, node) in disks.iter().zip(&cluster.nodes) {
        std::os::unix::fs::symlink(disk.path(), node.dir()).unwrap();
    }
    cluster.registry.start().await;
    let leader = cluster.start_all().await;
    (disks, cluster, leader)
}

/// The acknowledged writes. The keys `n/1`, `n/2`, ... are written once each, in order.
#[derive(Debug, Default)]
struct Acked {
    /// Number of the last acknowledged key, or 0.
    newest: AtomicU64,
    /// Time of each acknowledgement.
    at: Mutex<Vec<Instant>>,
    stop: AtomicBool,
}

/// Writes through these nodes in turn until it is told to stop.
async fn write(http: Http, nodes: Vec<String>, acked: Arc<Acked>) {
    let mut n = 0;
    while !acked.stop.load(Ordering::SeqCst) {
        n += 1;
        let via = &nodes[n % nodes.len()];
        let call = http.put(format!("{via}/kv/n/{n}"), n.to_string()).query("timeout", "500ms").within(2 * ASKS);
        if call.send().await.is_ok_and(|response| response.is_ok()) {
            acked.newest.store(n as u64, Ordering::SeqCst);
            acked.at.lock().unwrap().push(Instant::now());
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Reads the last acknowledged key at a node, linearizably, until it is told to stop. Returns the number of responses
/// and the outdated ones.
async fn read(http: Http, node: String, acked: Arc<Acked>) -> (u64, Vec<String>) {
    let mut answered = 0;
    let mut old = Vec::new();
    while !acked.stop.load(Ordering::SeqCst) {
        let newest = acked.newest.load(Ordering::SeqCst);
        let call = http.get(format!("{node}/kv/n/{newest}")).query("consistency", "linearizable");
        if newest > 0
            && let Ok(response) = call.query("timeout", "500ms").within(2 * ASKS).send().await
        {
            match response.status {
                200 => answered += 1,
                404 => old.push(format!("n/{newest} was acknowledged but is missing")),
                _ => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    (answered, old)
}

/// Waits until one of these nodes reports that it leads, and all of them agree.
async fn led_by_one_of(cluster: &Cluster, nodes: &[usize]) {
    eventually("another node leads", STALL, async || {
        let mut said = Vec::new();
        for &node in nodes {
            let status = cluster.nodes[node].status(&cluster.http).await?;
            said.push((status.id, status.leader?));
        }
        said.iter().any(|(id, _)| said.iter().all(|(_, leader)| leader == id)).then_some(())
    })
    .await;
}

/// The responses of a node during a stall.
#[derive(Debug, Default)]
struct Claims {
    /// When the node last claimed to lead.
    last: Option<Instant>,
    /// Number of requests and of responses.
    asked: u64,
    answered: u64,
}

/// Asks a node who leads until `over`. A missing response does not count as a claim.
async fn claims(http: Http, endpoint: String, id: Uuid, over: Instant) -> Claims {
    let mut claims = Claims::default();
    while Instant::now() < over {
        claims.asked += 1;
        let response = http.get(format!("{endpoint}/cluster/status")).within(ASKS).send().await;
        if let Some(status) = response.ok().and_then(|response| response.parsed::<Status>()) {
            claims.answered += 1;
            if status.leader == Some(id) {
                claims.last = Some(Instant::now());
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    claims
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_with_a_stalled_disk_is_replaced() {
    let (disks, mut cluster, leader) = three().await;
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    let id = cluster.nodes[leader].id(&cluster.http).await;
    let acked = Arc::new(Acked::default());
    let endpoints = others.iter().map(|&node| cluster.endpoint(node)).collect();
    let writer = tokio::spawn(write(cluster.http.clone(), endpoints, acked.clone()));
    let readers: Vec<_> =
        (0..4).map(|_| tokio::spawn(read(cluster.http.clone(), cluster.endpoint(leader), acked.clone()))).collect();
    let enough = async |count: u64| {
        let goal = acked.newest.load(Ordering::SeqCst) + count;
        eventually("writes continue", SOON, async || (acked.newest.load(Ordering::SeqCst) >= goal).then_some(())).await;
    };
    enough(20).await;

    disks[leader].faults(|faults| faults.stalled = true);
    let since = Instant::now();
    let asking = tokio::spawn(claims(cluster.http.clone(), cluster.endpoint(leader), id, since + STALL));
    led_by_one_of(&cluster, &others).await;
    let led = since.elapsed();
    let claims = asking.await.unwrap();
    let ends = Instant::now();
    let waited = disks[leader].fault_counts().stalled;
    disks[leader].faults(|faults| faults.stalled = false);
    // The former leader must serve linearizable reads again, with all data.
    eventually("the former leader reads linearizably", SOON, async || {
        let newest = acked.newest.load(Ordering::SeqCst);
        let call = cluster.http.get(cluster.nodes[leader].url(&format!("/kv/n/{newest}")));
        let response = call.query("consistency", "linearizable").within(2 * ASKS).send().await;
        response.ok().filter(|response| response.status == 200)
    })
    .await;
    let back = ends.elapsed();
    enough(20).await;
    acked.stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();
    let mut answered = 0;
    let mut old = Vec::new();
    for reader in readers {
        let (more, others) = reader.await.unwrap();
        answered += more;
        old.extend(others);
    }

    let at = acked.at.lock().unwrap().clone();
    let next = at.iter().find(|at| **at > since + led).map(|at| at.duration_since(since));
    let claimed = claims.last.map(|last| last.duration_since(since));
    let ms =
        |time: Option<Duration>| time.map_or_else(|| "never".to_owned(), |time| format!("{} ms", time.as_millis()));
    let during = |at: &&Instant| **at > since && **at < ends;
    let gap = at.windows(2).filter(|two| during(&&two[1])).map(|two| two[1] - two[0]).max();
    figure(
        "stalled disk of the leader",
        &format!(
            "another node leads after {}, next write after {}, longest gap without a write {}; last claim to lead \
             after {}; {} of {} requests answered; linearizable reads resumed {} after the stall \
             ({waited} calls waited, {answered} reads answered)",
            ms(Some(led)),
            ms(next),
            ms(gap),
            ms(claimed),
            claims.answered,
            claims.asked,
            ms(Some(back)),
        ),
    );
    assert!(waited > 0, "no call waited for the disk");
    assert!(answered > 0, "no read was answered, so nothing was tested");
    assert_eq!(old, [""; 0], "linearizable reads returned outdated data");
    assert!(led <= ANOTHER_LEADS, "another node led only after {led:?}");
    let believed = ANOTHER_LEADS + BELIEVES;
    assert!(claimed.is_none_or(|last| last <= believed), "the node still claimed to lead after {claimed:?}");
    assert!(next.is_some_and(|next| next <= ANOTHER_LEADS + ASKS), "the next write succeeded only after {next:?}");
    cluster.settled().await;
    let truth = cluster.same_everywhere("n/").await;
    assert!(truth.len() as u64 >= at.len() as u64, "only {} of {} acknowledged writes exist", truth.len(), at.len());
}

/// Here, only the thread that checks the disk waits for it. So its report alone must trigger the transfer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_idle_leader_with_a_stalled_disk_transfers_leadership() {
    let (disks, mut cluster, leader) = three().await;
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    let id = cluster.nodes[leader].id(&cluster.http).await;
    cluster.http.put(cluster.nodes[leader].url("/kv/key"), "old").ok().await;
    disks[leader].faults(|faults| faults.stalled = true);
    let since = Instant::now();
    let asking = tokio::spawn(claims(cluster.http.clone(), cluster.endpoint(leader), id, since + STALL));
    led_by_one_of(&cluster, &others).await;
    let led = since.elapsed();
    cluster.http.put(cluster.nodes[others[0]].url("/kv/key"), "new").ok().await;
    let written = since.elapsed();
    let mut told = BTreeSet::new();
    while since.elapsed() < STALL {
        let call = cluster.http.get(cluster.nodes[leader].url("/kv/key")).query("consistency", "linearizable");
        if let Ok(response) = call.query("timeout", "500ms").within(2 * ASKS).send().await {
            told.insert((response.status, if response.status == 200 { response.text() } else { String::new() }));
        }
    }
    let claims = asking.await.unwrap();
    let claimed = claims.last.map_or(Duration::ZERO, |last| last.duration_since(since));
    let waited = disks[leader].fault_counts().stalled;
    disks[leader].faults(|faults| faults.stalled = false);
    figure(
        "stalled disk of an idle leader",
        &format!(
            "another node leads after {} ms, a write succeeds after {} ms, last claim to lead after {} ms, {} of {} \
             requests answered; its linearizable reads meanwhile: {told:?}",
            led.as_millis(),
            written.as_millis(),
            claimed.as_millis(),
            claims.answered,
            claims.asked
        ),
    );
    assert!(waited > 0, "no call waited for the disk");
    assert!(
        cluster.nodes[leader].process.has_logged("to another voter because its disk is stalled"),
        "the leader did not transfer the leadership because of its disk"
    );
    assert!(!told.contains(&(200, "old".to_owned())), "{told:?}");
    assert!(led <= ANOTHER_LEADS, "another node led only after {led:?}");
    assert!(written <= ANOTHER_LEADS + ASKS, "the next write succeeded only after {written:?}");
    assert!(claimed <= ANOTHER_LEADS + BELIEVES, "the node still claimed to lead after {claimed:?}");
    cluster.settled().await;
    assert_eq!(cluster.same_everywhere("key").await["key"], b"new");
}
