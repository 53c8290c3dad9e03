//! The leader is unreachable or paused. No node may acknowledge writes that are lost later, or return outdated data as
//! current.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use futures_util::TryStreamExt;
use muster_client::Client;
use muster_e2e::cli::muster_on;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::netns::{Net, Way};
use muster_e2e::{Cluster, Load, eventually};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_without_a_majority_refuses_writes() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    for (machine, node) in cluster.nodes.iter().enumerate() {
        let members = node.members(&cluster.http).await.unwrap();
        let own = members.members.iter().find(|member| member.id == members.local).unwrap();
        let at = net.address(machine);
        assert_eq!((own.http.clone(), own.peer.clone()), (format!("{at}:8050"), format!("{at}:8051")), "as observed");
    }
    let leader = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
    cluster.http.put(cluster.nodes[leader].url("/kv/before"), "1").ok().await;

    // The nodes that stay connected, and the one that is disconnected with writes in flight.
    let stay: Vec<String> = others.iter().map(|&node| cluster.endpoint(node)).collect();
    let load = Load::plain(&cluster.http, &stay, "load", 3);
    let minority_load =
        Load::plain_within(&cluster.http, &[cluster.endpoint(leader)], "minority", 3, Duration::from_secs(50));
    load.more_acks(30, SOON).await;
    minority_load.more_acks(30, SOON).await;
    net.cut(leader);
    let cut = std::time::Instant::now();
    let successor = cluster.leader_among(&others).await;
    assert_ne!(successor, leader);
    figure("leader disconnected, the others agree on a new one", &format!("{} ms", cut.elapsed().as_millis()));
    load.more_acks(30, SOON).await;
    let history = load.so_far();
    let next = history.next_ack_after(cut).expect("the majority continues");
    figure("leader disconnected, next write of plain HTTP", &format!("{} ms", next.as_millis()));

    // The disconnected leader must refuse writes with a reason, and never acknowledge them.
    let alone = net.namespace(leader);
    let endpoint = ["--endpoint", "http://127.0.0.1:8050", "--timeout", "4s"];
    let refused = muster_on(&alone, &[&endpoint[..], &["put", "minority", "x"]].concat()).await;
    assert!(matches!(refused.status, Some(5 | 6)), "{refused:?}");
    assert!(!refused.err.trim().is_empty());
    // The same if the timeout expires just as the client tries one of the unreachable nodes, because nothing was sent
    // there.
    let refused = muster_on(&alone, &[&endpoint[..], &["put", "minority", "x"]].concat()).await.exits(5);
    assert!(refused.err.contains("majority") || refused.err.contains("lead"), "the reason: {}", refused.err);
    let stale =
        muster_on(&alone, &[&endpoint[..], &["get", "before", "--consistency", "local"]].concat()).await.exits(0);
    assert_eq!(stale.line(), "1", "local reads still work");
    muster_on(&alone, &[&endpoint[..], &["get", "before"]].concat()).await.exits(5);
    cluster.http.put(cluster.nodes[others[0]].url("/kv/before"), "2").ok().await;

    net.heal(leader);
    let settled = cluster.settled().await;
    figure("leader disconnected, leader after the reconnection", if settled == leader { "the old" } else { "the new" });
    load.more_acks(30, SOON).await;
    // Stop the writers before reading the data. Otherwise the latest writes would appear to be lost.
    let history = load.stop().await;
    let minority_load = minority_load.stop().await;
    let read = cluster.http.get(cluster.nodes[leader].url("/kv/before?consistency=linearizable")).ok().await;
    assert_eq!(read.text(), "2");
    let there = cluster.everything(settled, "").await;
    history.check(&there);
    minority_load.check(&there);
    // The leader had appended some of them. When it heard of its successor, it asked that node what became of them.
    assert_eq!(minority_load.not_acked().count(), 0, "{}", minority_load.counts());
    assert!(!there.contains_key("minority"), "the refused write is absent");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_watch_leaves_a_minority_with_the_leader() {
    let net = Net::new(5).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let [follower, majority @ ..] = [1, 2, 3, 4].map(|offset| (leader + offset) % 5);
    let client = Client::builder().endpoints([cluster.endpoint(follower)]).build().unwrap();
    let mut watch = client.watch_key("key").await.unwrap();
    for other in majority {
        net.part(leader, other);
        net.part(follower, other);
    }
    let successor = cluster.leader_among(&majority).await;
    let written = cluster.http.put(cluster.nodes[successor].url("/kv/key"), "value").ok().await;

    let event = tokio::time::timeout(SOON, watch.try_next()).await.expect("the watch stays with the minority");
    assert_eq!(event.unwrap().unwrap().revision(), written.revision());
    let follower = &cluster.nodes[follower];
    cluster.http.get(follower.url("/readyz")).expect(503).await;
    assert_eq!(follower.metric(&cluster.http, "muster_has_leader").await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_resumed_leader_returns_no_outdated_data() {
    let mut cluster = Cluster::start(3).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
        let key = format!("/kv/round/{round}");
        let old = cluster.http.put(cluster.nodes[leader].url(&key), "old").ok().await;
        cluster.nodes[leader].process.pause();
        cluster.leader_among(&others).await;
        cluster.http.put(cluster.nodes[others[0]].url(&key), "new").ok().await;

        // Send the requests while the old leader is paused. It finds them when it resumes, still believing that it
        // leads.
        let sleeper = |path: &str| cluster.nodes[leader].url(path);
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        let mut swaps = Vec::new();
        for n in 0..20 {
            let read = cluster.http.get(sleeper(&key)).query("consistency", "linearizable");
            reads.push(tokio::spawn(read.send()));
            let write = cluster.http.put(sleeper(&format!("/kv/awake/{round}/{n}")), "x");
            writes.push(tokio::spawn(write.send()));
            let swap = cluster.http.put(sleeper(&key), "swapped").header("if-match", format!("\"{}\"", old.revision()));
            swaps.push(tokio::spawn(swap.send()));
        }
        // Wait until the kernel has accepted the connections, so that the requests are in its sockets when the node
        // resumes.
        eventually("the paused node's sockets hold the requests", SOON, async || {
            (established(cluster.nodes[leader].http().port()) >= 60).then_some(())
        })
        .await;
        cluster.nodes[leader].process.resume();

        for read in reads {
            let response = read.await.unwrap().expect("an answer");
            if response.is_ok() {
                assert_eq!(response.text(), "new", "a linearizable read returned outdated data");
            } else {
                assert_eq!(response.status, 503, "{}", response.text());
            }
        }
        for swap in swaps {
            let response = swap.await.unwrap().expect("an answer");
            assert!(!response.is_ok(), "a condition on an old revision was accepted: {}", response.text());
        }
        let mut acked = Vec::new();
        for (n, write) in writes.into_iter().enumerate() {
            if write.await.unwrap().expect("an answer").is_ok() {
                acked.push(format!("awake/{round}/{n}"));
            }
        }
        let settled = cluster.settled().await;
        let there = cluster.everything(settled, "awake/").await;
        for key in &acked {
            assert!(there.contains_key(key), "{key} was acknowledged by the resumed node, but is lost");
        }
        figure("a resumed leader, writes acknowledged afterwards", &format!("{} of 20", acked.len()));
    }
}

/// Number of established TCP connections to a local port.
fn established(port: u16) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the kernel's table of connections");
    let local = format!(":{port:04X}");
    let stands = |line: &&str| {
        let mut words = line.split_whitespace().skip(1);
        words.next().is_some_and(|at| at.ends_with(&local)) && words.nth(1) == Some("01")
    };
    table.lines().filter(stands).count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_resumed_follower_catches_up_without_an_election() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.term;
    let sleeper = (leader + 1) % 3;
    let awake = (leader + 2) % 3;
    cluster.nodes[sleeper].process.pause();
    let load = Load::plain(&cluster.http, &[cluster.endpoint(leader), cluster.endpoint(awake)], "load", 4);
    // Wait for several election timeouts, until the others consider the follower dead.
    let http = cluster.http.clone();
    let id = eventually("gossip declares the paused node failed", SOON, async || {
        let members = cluster.nodes[leader].members(&http).await?;
        let name = cluster.nodes[sleeper].name();
        let member = members.members.iter().find(|member| member.name == name)?;
        (member.state == muster_api::cluster::MemberState::Failed).then_some(member.id)
    })
    .await;
    load.more_acks(100, SOON).await;
    cluster.nodes[sleeper].process.resume();
    assert_eq!(cluster.settled().await, leader, "a returning node does not replace the leader");
    assert_eq!(cluster.status(leader).await.term, term);
    assert_eq!(cluster.nodes[sleeper].id(&cluster.http).await, id);
    let history = load.stop().await;
    let failed: Vec<_> = history.not_acked().collect();
    assert!(failed.is_empty(), "{failed:#?}");
    eventually("the resumed node has all data", Duration::from_secs(20), async || {
        (cluster.copy_of(sleeper, "load").await.len() >= history.acked().count()).then_some(())
    })
    .await;
}

/// Blocks one direction of the leader's or a follower's cable. The other nodes must continue, and acknowledged writes
/// must survive. Afterwards, all nodes must agree again.
async fn one_way(way: Way, of_leader: bool) {
    let net = Net::new(3).and_then(|net| net.cut_one_way(0, way).map(|()| net));
    let net = net.expect("this test needs root, network namespaces and nft");
    net.heal_one_way(0);
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let cut_off = if of_leader { leader } else { (leader + 1) % 3 };
    let others: Vec<usize> = (0..3).filter(|&node| node != cut_off).collect();
    let term = cluster.status(leader).await.term;
    let stay: Vec<String> = others.iter().map(|&node| cluster.endpoint(node)).collect();
    let load = Load::plain(&cluster.http, &stay, "load", 3);
    let minority_load = Load::plain(&cluster.http, &[cluster.endpoint(cut_off)], "minority", 3);
    load.more_acks(30, SOON).await;
    minority_load.more_acks(30, SOON).await;

    net.cut_one_way(cut_off, way).expect("this worked before");
    let since = std::time::Instant::now();
    if of_leader {
        let successor = cluster.leader_among(&others).await;
        assert_ne!(successor, leader);
    }
    load.more_acks(100, SOON).await;
    let gap = load.so_far().next_ack_after(since).expect("the other nodes continue");
    let who = if of_leader { "leader" } else { "follower" };
    figure(
        &format!("{who} with one direction blocked ({way:?}), next write of plain HTTP"),
        &format!("{} ms", gap.as_millis()),
    );
    if !of_leader {
        assert_eq!(
            cluster.leader_among(&others).await,
            leader,
            "a follower that cannot send or receive does not replace the leader"
        );
        assert_eq!(cluster.status(leader).await.term, term);
    }
    // Ask the node from its own machine. It must not acknowledge anything that a majority does not have.
    let alone = net.namespace(cut_off);
    let endpoint = ["--endpoint", "http://127.0.0.1:8050", "--timeout", "3s"];
    let refused = muster_on(&alone, &[&endpoint[..], &["put", "one-way", "x"]].concat()).await;
    // Status 1 means that the node refused the write because too many requests were already waiting for the leader.
    assert!(matches!(refused.status, Some(1 | 5 | 6)), "{refused:?}");
    assert!(refused.status != Some(1) || refused.err.contains("nothing was written"), "{refused:?}");

    net.heal_one_way(cut_off);
    let settled = cluster.settled().await;
    load.more_acks(30, SOON).await;
    let history = load.stop().await;
    let minority_load = minority_load.stop().await;
    let there = cluster.everything(settled, "").await;
    history.check(&there);
    minority_load.check(&there);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_that_cannot_send_is_replaced() {
    one_way(Way::Out, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_that_cannot_receive_is_replaced() {
    one_way(Way::In, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_that_cannot_send_causes_no_election() {
    one_way(Way::Out, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_that_cannot_receive_causes_no_election() {
    one_way(Way::In, false).await;
}
