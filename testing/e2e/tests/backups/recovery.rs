//! A majority of the disks is lost permanently. The cluster must continue from the remaining data after an operator
//! confirms the recovery. Disks that reappear later must do no harm.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use muster_api::cluster::MemberState;
use muster_api::registry::Clusters;
use muster_client::Error;
use muster_e2e::cli::{CommandOutput, run};
use muster_e2e::cluster::SOON;
use muster_e2e::directory::{copy, edit};
use muster_e2e::keys::{new_key, write_secret_file};
use muster_e2e::{Cluster, Load, Node, Plan, eventually};
use serde_json::{Value, json};
use tokio::time::timeout;
use uuid::Uuid;

/// 60 s for several restarts, followed by a change of the voters.
const LATER: Duration = Duration::from_secs(60);

pub(crate) async fn recover(dir: &Path, more: &[&str]) -> CommandOutput {
    let dir = dir.display().to_string();
    run("muster-node", &[&["recover", "--data-dir", &dir], more].concat(), b"").await
}

async fn put(cluster: &Cluster, node: usize, key: &str, timeout: &str) -> (u16, String) {
    let call = cluster.http.put(cluster.nodes[node].url(&format!("/kv/{key}")), "x").query("timeout", timeout);
    call.send().await.map_or((0, String::new()), |response| (response.status, response.text()))
}

async fn cluster_id(cluster: &Cluster, node: usize) -> Uuid {
    cluster.status(node).await.cluster_id.expect("the node is in a cluster")
}

/// Waits until the node reports that another cluster has replaced its own.
async fn wait_until_superseded(cluster: &Cluster, node: usize, to: Uuid) {
    eventually("a node of the old cluster yields to the new one", SOON, async || {
        let ready = cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.ok()?;
        let text = ready.text();
        let told =
            text.contains("has replaced") && text.contains(&to.to_string()) && text.contains("muster-node rejoin");
        (ready.status == 503 && told).then_some(())
    })
    .await;
}

/// The last log entry and its term, as reported by `muster-node recover`.
pub(crate) fn ends_with(said: &CommandOutput) -> (u64, u64) {
    let line = said.out.lines().find(|line| line.trim_start().starts_with("log ")).unwrap();
    let words: Vec<&str> = line.split([' ', ';']).collect();
    let after = |word| words[words.iter().position(|w| *w == word).unwrap() + 1].parse().unwrap();
    (after("term"), after("entry"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_cluster_continues_from_one_of_three_disks() {
    // A short lease: the registry keeps its record until it has forgotten the dead nodes.
    let mut cluster = Plan::new(3).registry_args(&["--lease", "2s"]).start().await;
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    let lost = [leader, (leader + 2) % 3];
    let old = cluster_id(&cluster, survivor).await;
    let before = Load::plain(&cluster.http, &cluster.endpoints(), "before", 3);
    before.more_acks(150, SOON).await;
    let before = before.stop().await;
    cluster.same_everywhere("before/").await;
    let client = cluster.client();
    let mut watch = client.watch_prefix("after/").await.unwrap();
    let lock = client.lock("job").ttl(Duration::from_secs(3)).await.unwrap();
    // Kill the nodes under load, so that the survivor's log ends at an arbitrary point.
    let during = Load::plain(&cluster.http, &cluster.endpoints(), "during", 3);
    during.more_acks(100, SOON).await;
    for node in lost {
        cluster.nodes[node].kill();
    }
    drop(during);
    for node in lost {
        copy(cluster.nodes[node].dir(), &cluster.directory(&format!("old-{node}"))).unwrap();
        cluster.nodes[node].wipe();
    }

    // The remaining node must serve reads of its own copy but no writes. No other process may use its data while it
    // runs.
    let mut had = cluster.copy_of(survivor, "").await;
    had.retain(|key, _| !key.starts_with("_locks/"));
    before.check(
        &had.iter().filter(|(key, _)| key.starts_with("before/")).map(|(k, v)| (k.clone(), v.clone())).collect(),
    );
    eventually("writes are refused", SOON, async || {
        // The status is 504 until the node has noticed that the leader is dead.
        let (status, text) = put(&cluster, survivor, "refused", "300ms").await;
        assert!(matches!(status, 503 | 504), "{status} {text}");
        (status == 503).then_some(())
    })
    .await;
    let dir = cluster.nodes[survivor].dir().to_owned();
    let said = recover(&dir, &["--replace", "--confirm", &old.to_string()]).await.exits(1);
    assert!(said.err.contains("another process uses this data dir"), "{}", said.err);
    cluster.nodes[survivor].kill();

    let said = recover(&dir, &[]).await.exits(0);
    for part in [
        old.to_string().as_str(),
        "(this node)",
        "PERMANENTLY LOST",
        "--replace",
        "--confirm",
        "Copy this data directory first",
    ] {
        assert!(said.out.contains(part), "`{part}` is not in\n{}", said.out);
    }
    let said = recover(&dir, &["--replace", "--confirm", &Uuid::new_v4().to_string()]).await.exits(1);
    assert!(said.err.contains("nothing was changed"), "{}", said.err);
    recover(&dir, &["--replace", "--confirm", &old.to_string()]).await.exits(0);
    let said = recover(&dir, &["--replace", "--confirm", &old.to_string()]).await.exits(0);
    assert!(said.out.contains("already done"), "{}", said.out);

    cluster.nodes[survivor].start().await;
    let took = cluster.usable().await;
    let new = cluster_id(&cluster, survivor).await;
    assert_ne!(new, old);
    let has = cluster.everything(survivor, "").await;
    for (key, value) in &had {
        assert_eq!(has.get(key), Some(value), "{key}");
    }
    let revision = cluster.status(survivor).await.revision;
    assert!(revision > 1_000_000_000, "revisions must never be reused: {revision}");
    eprintln!("{} keys; writes {took:?} after the start; revision {revision}", has.len());

    // The watch may have yielded writes that are lost, so it must not go on as if nothing had happened.
    let ended = timeout(SOON, watch.next()).await.expect("the watch ends");
    assert!(matches!(ended, Some(Err(Error::ClusterReplaced { .. }))), "{ended:?}");
    let token = lock.token();
    drop(lock);
    let lock = client.lock("job").wait(SOON).await.unwrap();
    assert!(lock.token() > token.max(revision));
    lock.release().await.unwrap();

    // Add two machines with empty disks.
    for node in lost {
        cluster.nodes[node].start().await;
    }
    cluster.settled().await;
    let whole = cluster.same_everywhere("").await;
    assert!(had.keys().all(|key| whole.contains_key(key)));
    eventually("the registry records the new cluster", SOON, async || {
        let known: Clusters = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
        known.clusters.iter().any(|cluster| cluster.record.as_ref().is_some_and(|f| f.cluster_id == new)).then_some(())
    })
    .await;

    // Both lost disks reappear on other machines. Together they are a majority of the old cluster.
    let voters: Vec<Uuid> = cluster.status(survivor).await.voters.iter().map(|voter| voter.id).collect();
    let load = Load::plain(&cluster.http, &cluster.endpoints(), "after", 3);
    let mut back = Vec::new();
    for node in lost {
        let other = cluster.add(&[]);
        copy(&cluster.directory(&format!("old-{node}")), cluster.nodes[other].dir()).unwrap();
        let path = cluster.nodes[other].dir().join("identity.json");
        // The new nodes already use the old ports.
        edit(&path, |identity| ["http_port", "peer_port"].into_iter().for_each(|port| drop(identity.remove(port))))
            .unwrap();
        cluster.nodes[other].spawn();
        back.push(other);
    }
    cluster.ready_all().await;
    for n in 0..5 {
        for &node in &back {
            let (status, text) = put(&cluster, node, &format!("fork/{n}"), "300ms").await;
            assert_ne!(status / 100, 2, "the old cluster accepted a write: {text}");
        }
    }
    for &node in &back {
        wait_until_superseded(&cluster, node, new).await;
    }
    load.more_acks(100, SOON).await;
    let load = load.stop().await;
    assert_eq!(load.not_acked().count(), 0, "{}", load.counts());
    load.check(&cluster.everything(survivor, "after/").await);
    for node in [survivor, lost[0], lost[1]] {
        let ready = cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.unwrap();
        assert_eq!(ready.status, 200, "{}", ready.text());
    }
    let now = cluster.status(survivor).await;
    assert_eq!((now.voters.iter().map(|voter| voter.id).collect::<Vec<_>>(), now.cluster_id), (voters, Some(new)));
    // After its disk has been emptied, such a machine may join.
    let again = back[0];
    cluster.nodes[back[1]].kill();
    cluster.nodes[again].kill();
    cluster.nodes[again].wipe();
    cluster.nodes[again].start().await;
    eventually("the node has all data", LATER, async || {
        (cluster.copy_of(again, "before/").await == cluster.copy_of(survivor, "before/").await).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn new_nodes_wait_for_the_survivor_with_a_wiped_registry() {
    let mut cluster = Plan::new(3).registry_args(&["--lease", "2s"]).start().await;
    let survivor = (cluster.leader().await + 1) % 3;
    let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
    for n in 0..20 {
        assert_eq!(put(&cluster, survivor, &format!("before/{n}"), "10s").await.0, 201);
    }
    cluster.same_everywhere("before/").await;
    let old = cluster_id(&cluster, survivor).await;
    for node in &mut cluster.nodes[..3] {
        node.kill();
    }
    lost.into_iter().for_each(|node| cluster.nodes[node].wipe());
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    // The new machines start first, and can only ask a registry without data.
    for node in lost {
        cluster.nodes[node].start().await;
    }
    recover(cluster.nodes[survivor].dir(), &["--replace", "--confirm", &old.to_string()]).await.exits(0);
    for node in lost {
        let is_waiting = async || cluster.nodes[node].process.has_logged("2 of 3").then_some(());
        eventually("the registry has told the node to wait for a third one", SOON, is_waiting).await;
        assert_eq!(cluster.status(node).await.cluster_id, None, "a second cluster was bootstrapped");
    }
    cluster.nodes[survivor].start().await;
    cluster.settled().await;
    assert_eq!(cluster.same_everywhere("before/").await.len(), 20);
    // Wipe the registry once more after the recovery.
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    let new = cluster_id(&cluster, survivor).await;
    eventually("the registry has recorded the cluster again", SOON, async || {
        let known: Clusters = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
        known.clusters.iter().any(|cluster| cluster.record.as_ref().is_some_and(|f| f.cluster_id == new)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_survivor_with_the_newer_log_can_be_identified() {
    let mut cluster = Cluster::start(5).await;
    let leader = cluster.leader().await;
    let [behind, ahead] = [(leader + 1) % 5, (leader + 2) % 5];
    let lost: Vec<usize> = (0..5).filter(|node| ![behind, ahead].contains(node)).collect();
    let old = cluster_id(&cluster, ahead).await.to_string();
    cluster.nodes[behind].kill();
    for n in 0..20 {
        assert_eq!(put(&cluster, leader, &format!("later/{n}"), "10s").await.0, 201);
    }
    eventually("one of the two survivors has the writes", SOON, async || {
        (cluster.copy_of(ahead, "later/").await.len() == 20).then_some(())
    })
    .await;
    for node in lost {
        cluster.nodes[node].kill();
        cluster.nodes[node].wipe();
    }
    // The command must refuse while another survivor runs, because that one may have newer data.
    let [dir, other] = [ahead, behind].map(|node| cluster.nodes[node].dir().to_owned());
    let said = recover(&other, &["--replace", "--confirm", &old]).await.exits(1);
    assert!(said.err.contains("a process is listening at"), "{}", said.err);
    cluster.nodes[ahead].kill();
    let [here, there] = [recover(&dir, &[]).await.exits(0), recover(&other, &[]).await.exits(0)];
    assert!(ends_with(&here) > ends_with(&there), "{}{}", here.out, there.out);
    recover(&dir, &["--replace", "--confirm", &old]).await.exits(0);
    cluster.nodes[ahead].start().await;
    cluster.usable().await;
    assert_eq!(cluster.everything(ahead, "later/").await.len(), 20);
    // The other survivor must not take part until its disk has been emptied.
    let new = cluster_id(&cluster, ahead).await;
    cluster.nodes[behind].start().await;
    wait_until_superseded(&cluster, behind, new).await;
    assert!(cluster.nodes[behind].stop().await.success());
    cluster.nodes[behind].wipe();
    cluster.nodes[behind].start().await;
    eventually("the node has all data", LATER, async || {
        (cluster.copy_of(behind, "later/").await.len() == 20).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_cluster_continues_with_the_same_keys() {
    let mut cluster = Plan::new(0).expect(3).lay();
    cluster.use_own_certificates();
    let [file, outsider] = ["secret", "other"].map(|name| write_secret_file(&cluster.directory(name), &[&new_key()]));
    cluster.registry.process.args_mut().push(format!("--secret={}", file.display()));
    cluster.registry.start().await;
    for _ in 0..3 {
        cluster.add(&["--secret", file.to_str().unwrap()]);
    }
    let leader = cluster.start_all().await;
    for n in 0..20 {
        assert_eq!(put(&cluster, leader, &format!("sealed/{n}"), "10s").await.0, 201);
    }
    cluster.same_everywhere("sealed/").await;
    let survivor = (leader + 1) % 3;
    let old = cluster_id(&cluster, leader).await.to_string();
    let lost = [leader, (leader + 2) % 3];
    cluster.nodes[survivor].kill();
    let dir = cluster.nodes[survivor].dir().to_owned();
    let said = recover(&dir, &["--replace", "--confirm", &old]).await.exits(1);
    assert!(said.err.contains("a process is listening at"), "survivors are found despite encryption: {}", said.err);
    for node in lost {
        cluster.nodes[node].kill();
        cluster.nodes[node].wipe();
    }
    recover(&dir, &["--replace", "--confirm", &old]).await.exits(0);
    cluster.nodes[survivor].start().await;
    cluster.usable().await;
    for node in lost {
        cluster.nodes[node].start().await;
    }
    cluster.settled().await;
    assert_eq!(cluster.same_everywhere("sealed/").await.len(), 20);
    // A node with other keys must not join the recovered cluster either.
    let peer = cluster.nodes[survivor].peer().to_string();
    let other = cluster.add(&["--secret", outsider.to_str().unwrap(), "--join", &peer]);
    cluster.nodes[other].spawn();
    eventually("its packets are dropped and counted", SOON, async || {
        let dropped = cluster.nodes[survivor].dropped(&cluster.http, "unknown_key").await?;
        (dropped > 0).then_some(())
    })
    .await;
    assert_eq!(
        cluster.nodes[survivor]
            .members(&cluster.http)
            .await
            .unwrap()
            .members
            .iter()
            .filter(|member| member.state == MemberState::Alive)
            .count(),
        3
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_recovered_copy_waits_while_the_old_cluster_has_a_leader() {
    let mut cluster = Plan::new(3).args(&["--heartbeat", "200ms", "--election-timeout", "1500ms"]).start().await;
    let old = cluster_id(&cluster, 0).await.to_string();
    let spare = cluster.add(&[]);
    let dir = cluster.nodes[spare].dir().to_owned();
    cluster.nodes[2].stop().await;
    copy(cluster.nodes[2].dir(), &dir).unwrap();
    cluster.nodes[2].start().await;
    // The copy is on another machine, and knows only the registry.
    edit(&dir.join("identity.json"), |identity| {
        ["http_port", "peer_port", "voters"].into_iter().for_each(|field| drop(identity.remove(field)));
        identity.insert("peers".to_owned(), serde_json::json!([]));
    })
    .unwrap();
    let said = recover(&dir, &["--confirm", &old]).await.exits(1).err;
    assert!(said.contains("needs --replace or --isolated"), "{said}");
    recover(&dir, &["--replace", "--isolated", "--confirm", &old]).await.exits(2);
    recover(&dir, &["--replace", "--confirm", &old]).await.exits(0);

    let address = std::net::SocketAddr::from((muster_e2e::cluster::own_loopback(), 8050));
    let url = format!("http://{address}");
    cluster.nodes[spare].set_http(address);
    for _ in 0..2 {
        cluster.nodes[spare].spawn();
        let checks = eventually("the reason", SOON, async || {
            let response = cluster.http.get(format!("{url}/readyz")).send().await.ok()?;
            Some(response.text()).filter(|text| response.status == 503 && text.contains("still has a leader"))
        })
        .await;
        let doctor = run("muster", &["-e", &url, "doctor", "--timeout", "2s"], b"").await;
        for text in [checks, cluster.nodes[spare].process.run_log(), doctor.out + &doctor.err] {
            assert!(text.contains(&old) && text.contains("--isolated"), "{text}");
        }
        assert_eq!(put(&cluster, 0, "db", "10s").await.0 / 100, 2);
        assert_eq!(cluster.status(0).await.replaced_by, None);
        assert!(cluster.nodes[spare].stop().await.success());
    }

    // A survivor without a leader does not hold it up.
    cluster.nodes[1..3].iter_mut().for_each(Node::kill);
    eventually("no leader", SOON, async || cluster.status(0).await.leader.is_none().then_some(())).await;
    cluster.nodes[spare].start().await;
    eventually("a write", SOON, async || (put(&cluster, spare, "k", "1s").await.0 / 100 == 2).then_some(())).await;
    wait_until_superseded(&cluster, 0, cluster_id(&cluster, spare).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_recovery_and_a_restore_end_the_renewals_of_old_leases() {
    let grant = async |cluster: &Cluster, ttl: &str| {
        let granted = cluster.http.post(cluster.nodes[0].url("/leases"), &json!({"ttl": ttl})).ok().await;
        granted.json::<Value>()["id"].as_str().unwrap().to_owned()
    };
    let renew = async |cluster: &Cluster, lease: &str| {
        let url = cluster.nodes[0].url(&format!("/leases/{lease}/renew"));
        cluster.http.call(reqwest::Method::POST, &url).send().await.unwrap().status
    };
    let mut recovered = Cluster::start(2).await;
    let old = cluster_id(&recovered, 0).await.to_string();
    let mut leases = Vec::new();
    for (key, ttl) in [("long", "1h"), ("short", "4m"), ("brief", "8s")] {
        let lease = grant(&recovered, ttl).await;
        recovered.http.put(recovered.nodes[0].url(&format!("/kv/{key}")), "").query("lease", &lease).ok().await;
        leases.push(lease);
    }
    recovered.http.put(recovered.nodes[0].url("/kv/with-ttl?ttl=10m"), "").ok().await;
    let of_key = recovered.client().get("with-ttl").await.unwrap().unwrap().lease.unwrap().to_string();
    let file = recovered.directory("backup").display().to_string();
    run("muster", &["-e", &recovered.endpoint(0), "backup", &file], b"").await.exits(0);
    recovered.nodes.iter_mut().for_each(Node::kill);

    recover(recovered.nodes[0].dir(), &["--replace", "--confirm", &old]).await.exits(0);
    let mut restored = Plan::new(1).without_registry().lay();
    let dir = restored.nodes[0].dir().display().to_string();
    run("muster", &["restore", &file, "--replace", "--data-dir", &dir], b"").await.exits(0);
    let check = async |cluster: &mut Cluster| {
        cluster.nodes[0].start().await;
        cluster.usable().await;
        let new = [grant(cluster, "4m").await, grant(cluster, "1h").await];
        for _restart in 0..2 {
            for lease in &leases {
                assert_eq!(renew(cluster, lease).await, 404);
            }
            for lease in new.iter().chain([&of_key]) {
                assert_eq!(renew(cluster, lease).await, 200);
            }
            eventually("the end of a lease, despite its renewals", LATER, async || {
                renew(cluster, &leases[2]).await;
                cluster.everything(0, "brief").await.is_empty().then_some(())
            })
            .await;
            let keys = cluster.everything(0, "").await;
            assert!(["long", "short", "with-ttl"].iter().all(|key| keys.contains_key(*key)), "{keys:?}");
            cluster.nodes[0].kill();
            cluster.nodes[0].start().await;
            cluster.usable().await;
        }
    };
    tokio::join!(check(&mut recovered), check(&mut restored));
}
