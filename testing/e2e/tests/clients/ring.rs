//! The ring keyspace, `/d`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use muster_api::ErrorCode;
use muster_api::ring::{KeyOwners, Repair, Ring, RingKeys, Siblings};
use muster_client::{Client, RingContext, RingEntry};
use muster_e2e::cli::run;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::{figure, summary};
use muster_e2e::http::Response;
use muster_e2e::{Cluster, Plan, eventually};

/// 60 s: a thousand slots move in several steps.
const LATER: Duration = Duration::from_secs(60);

fn at(cluster: &Cluster, node: usize, path: &str) -> String {
    cluster.nodes[node].url(path)
}

async fn put(cluster: &Cluster, node: usize, key: &str, value: &str) -> Response {
    cluster.http.put(at(cluster, node, &format!("/d/{key}")), value).ok().await
}

async fn get(cluster: &Cluster, node: usize, key: &str) -> Response {
    cluster.http.get(at(cluster, node, &format!("/d/{key}"))).send().await.unwrap()
}

async fn ring(cluster: &Cluster) -> Ring {
    cluster.http.get(at(cluster, 0, "/cluster/ring")).ok().await.json()
}

async fn owners(cluster: &Cluster, key: &str) -> KeyOwners {
    cluster.http.get(at(cluster, 0, "/cluster/ring")).query("key", key).ok().await.json()
}

/// Waits until nothing moves and this many nodes own equal parts.
pub(crate) async fn settled(cluster: &Cluster, nodes: usize) {
    eventually("the ring is settled", LATER, async || {
        let ring = ring(cluster).await;
        let share = ring.slots * ring.copies.min(nodes) / nodes;
        // Former nodes are listed until they are forgotten.
        let owners: Vec<_> = ring.nodes.iter().filter(|node| node.target > 0).collect();
        let is_fair = owners.iter().all(|node| node.slots.abs_diff(share) <= 1);
        (ring.moving == 0 && owners.len() == nodes && is_fair).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reads_and_writes_every_key() {
    let cluster = Cluster::start(4).await;
    for writer in 0..4 {
        let key = format!("key{writer}");
        put(&cluster, writer, &key, "first").await;
        let written = put(&cluster, (writer + 1) % 4, &key, "second").await;
        assert!(written.header("muster-copies").is_some_and(|copies| copies.ends_with("/3")), "{written:?}");
        for reader in 0..4 {
            assert_eq!(get(&cluster, reader, &key).await.body, b"second");
        }
        cluster.http.delete(at(&cluster, writer, &format!("/d/{key}"))).ok().await;
        let gone = get(&cluster, 0, &key).await;
        assert!(gone.status == 404 && gone.header("muster-context").is_some(), "{gone:?}");
    }
    let listed = cluster.client().ring().keys("", None).await.unwrap();
    assert_eq!((listed.keys.len(), listed.complete), (0, true), "all are deleted");
    let owners = owners(&cluster, "key0").await;
    assert_eq!((owners.owners.len(), owners.next.len(), owners.silent.len()), (3, 0, 0));
    let everywhere = cluster.http.put(at(&cluster, 0, "/d/key0"), "x").query("consistency", "3").ok().await;
    assert_eq!(everywhere.header("muster-copies"), Some("3/3"));
    let foreign = cluster.http.put(at(&cluster, 0, "/d/key1"), "x");
    let foreign = foreign.header("muster-context", everywhere.needs("muster-context")).send().await.unwrap();
    assert!(foreign.status == 400 && foreign.text().contains("the same key"), "{foreign:?}");
    let repeated = cluster.http.put(at(&cluster, 0, "/d/key0"), "x").query("sent_before", "2s").send().await.unwrap();
    assert!(repeated.status == 400 && repeated.text().contains("Idempotency-Key"), "{repeated:?}");
    let too_many = cluster.http.get(at(&cluster, 0, "/d/key0")).query("consistency", "5").send().await.unwrap();
    assert!(too_many.status == 400 && too_many.text().contains("a key has 3 owners"), "{too_many:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_values_stay_until_a_write_replaces_them() {
    let cluster = Cluster::start(3).await;
    let write = async |context: &str, value: &str| {
        let call = cluster.http.put(at(&cluster, 0, "/d/colour"), value).header("muster-context", context);
        call.ok().await.header("muster-context").unwrap().to_owned()
    };
    let red = write("none", "red").await;
    let blue = write(&red, "blue").await;
    // This client has not seen blue.
    let green = write(&red, "green").await;
    // Neither a write nor a plain read shows blue, so their contexts leave it alone.
    write(&green, "green").await;
    write(get(&cluster, 2, "colour").await.needs("muster-context"), "green").await;
    let all: Siblings = cluster.http.get(at(&cluster, 1, "/d/colour?siblings=all")).ok().await.json();
    assert_eq!(all.siblings.len(), 2);
    let parts = cluster.http.get(at(&cluster, 1, "/d/colour?siblings=all")).header("accept", "multipart/mixed");
    let parts = parts.ok().await;
    assert_eq!(parts.header("muster-context"), Some(&*all.context));
    assert_eq!(parts.text().matches("content-type: ").count(), 2, "{parts:?}");
    assert_eq!(get(&cluster, 2, "colour").await.body, b"green");
    write(&all.context, "white").await;
    assert_eq!(get(&cluster, 2, "colour").await.header("muster-siblings"), None);
    for (context, status) in [("broken", 400), (blue.as_str(), 200)] {
        let call = cluster.http.put(at(&cluster, 0, "/d/colour"), "x").header("muster-context", context);
        assert_eq!(call.send().await.unwrap().status, status);
    }
    for (value, now) in [("first", "first"), ("second", "second"), ("first", "second")] {
        cluster.http.put(at(&cluster, 0, "/d/marked"), value).header("idempotency-key", "one").ok().await;
        assert_eq!(get(&cluster, 1, "marked").await.body, now.as_bytes(), "a repeated write is applied once");
    }
    let conditional = cluster.http.put(at(&cluster, 0, "/d/colour"), "x").header("if-match", "\"1\"");
    assert!(conditional.send().await.unwrap().text().contains("use_kv"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_expires_unless_it_is_refreshed() {
    let cluster = Cluster::start(3).await;
    let ring = cluster.client().ring();
    let hour = Duration::from_secs(3_600);
    for key in ["refreshed", "lasting", "short"] {
        run("muster", &["ring", "put", key, "alice", "--ttl", "1s", "--endpoint", &cluster.endpoint(0)], b"")
            .await
            .exits(0);
    }
    ring.put("lasting", "alice").await.unwrap();
    ring.put("refreshed", "alice").ttl(hour).context(&RingContext::empty()).await.unwrap();
    eventually("the value expires", SOON, async || (get(&cluster, 1, "short").await.status == 404).then_some(())).await;
    assert_eq!(ring.keys("", None).await.unwrap().keys, ["lasting", "refreshed"]);
    ring.get("refreshed").resolve(|_| Some(b"merged".to_vec())).await.unwrap();
    let merged = ring.get("refreshed").siblings().await.unwrap();
    assert!((Some(hour / 2)..=Some(hour)).contains(&merged[0].ttl), "{merged:?}");
    cluster.http.put(at(&cluster, 0, "/d/key?ttl=0s"), "x").expect(400).await;
    cluster.http.delete(at(&cluster, 0, "/d/key?ttl=1s")).expect(400).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_complete_list_has_the_writes_that_an_owner_missed() {
    let mut cluster = Cluster::start(3).await;
    let keys = |prefix: &'static str| (10..30).map(move |number| format!("{prefix}{number}"));
    for key in keys("deleted") {
        cluster.http.put(at(&cluster, 0, &format!("/d/{key}?consistency=all&timeout=20s")), "x").ok().await;
    }
    cluster.nodes[2].kill();
    for (old, new) in keys("deleted").zip(keys("new")) {
        cluster.http.delete(at(&cluster, 0, &format!("/d/{old}"))).ok().await;
        put(&cluster, 0, &new, "x").await;
    }
    // The others lose their hints.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.start_all().await;
    let list =
        async |cluster: &Cluster| run("muster", &["ring", "list", "--endpoint", &cluster.endpoint(2)], b"").await;
    let listed =
        eventually("a complete list", SOON, async || Some(list(&cluster).await).filter(|it| it.status == Some(0)));
    assert_eq!(Vec::from_iter(listed.await.out.lines()), Vec::from_iter(keys("new")));
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    assert!(list(&cluster).await.exits(5).out.contains("new"), "it prints the keys that it has found");
    let refusal = cluster.http.get(at(&cluster, 2, "/d")).expect(503).await;
    assert_eq!(refusal.error().code, ErrorCode::TooFewCopies);
    assert!(refusal.text().contains("partial=true"), "{refusal:?}");
    let partial: RingKeys = cluster.http.get(at(&cluster, 2, "/d?partial=true")).ok().await.json();
    assert!(!partial.complete && !partial.missing_slots.is_empty(), "{partial:?}");
    cluster.http.get(at(&cluster, 2, "/d?with_values=true")).expect(503).await;
    let values: RingKeys = cluster.http.get(at(&cluster, 2, "/d?with_values=true&partial=true")).ok().await.json();
    assert_eq!((values.complete, values.keys, values.items), (false, partial.keys, Some(Vec::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_with_an_old_context_hides_no_value() {
    let cluster = Cluster::start(1).await;
    let ring = cluster.client().ring();
    let read = ring.put("cart", "milk").await.unwrap().context;
    ring.put("cart", "bread").context(&read).await.unwrap();
    ring.delete("cart").context(&read).await.unwrap();
    let cart = ring.get("cart").await.unwrap();
    assert_eq!((cart.value.as_deref(), cart.siblings), (Some(&b"bread"[..]), 2));
    assert_eq!(ring.keys("", None).await.unwrap().keys, ["cart"]);
    let export = run("muster", &["export", "--ring", "--endpoint", &cluster.endpoint(0)], b"").await.exits(0);
    assert!(export.out.contains(r#"{"key":"cart","text":"bread"}"#), "{export:?}");

    ring.delete("cart").context(&cart.context).await.unwrap();
    assert_eq!(ring.get("cart").await.unwrap().value, None);
    assert_eq!(ring.keys("", None).await.unwrap().keys, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_library_resolves_siblings() {
    let cluster = Cluster::start(1).await;
    let ring = cluster.client().ring();
    let add =
        async |value: &str| ring.put("cart", value).content_type("a/b").context(&RingContext::empty()).await.unwrap();
    let join = |all: Vec<RingEntry>| Some(all.into_iter().filter_map(|entry| entry.value).flatten().collect());
    add("a").await;
    add("b").await;
    let merged = ring.get("cart").resolve(join).await.unwrap();
    assert_eq!((merged.value.as_deref(), merged.content_type.as_deref()), (Some(&b"ba"[..]), Some("a/b")));
    assert_eq!(ring.get("cart").resolve(|_| panic!("there is one value")).await.unwrap(), merged);
    add("c").await;
    let disturbed = ring.get("cart").resolve(|all| {
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(add("unseen")));
        join(all)
    });
    ring.put("cart", "next").context(&disturbed.await.unwrap().context).await.unwrap();
    let all = ring.get("cart").siblings().await.unwrap();
    assert!(all.iter().any(|entry| entry.value.as_deref() == Some(b"unseen")), "{all:?}");
    ring.get("cart").resolve(|_| None).await.unwrap();
    assert_eq!(get(&cluster, 0, "cart").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_ring_grows_and_loses_a_node_without_losing_a_key() {
    let mut cluster = Cluster::start(3).await;
    let key = |number: usize| format!("key{number}");
    for number in 0..200 {
        put(&cluster, number % 3, &key(number), "old").await;
    }
    for size in [4, 5] {
        let node = cluster.add(&[]);
        cluster.nodes[node].spawn();
        assert_eq!(cluster.nodes.len(), size);
    }
    // Writes go on while the slots move.
    for number in 0..200 {
        put(&cluster, number % 3, &key(number), "new").await;
    }
    cluster.ready_all().await;
    settled(&cluster, 5).await;
    let ring = cluster.client().ring();
    assert_eq!(ring.keys("key1", None).await.unwrap().keys.len(), 111, "key1, key10 to 19, key100 to 199");
    let listed = super::pages::list_all(ring.list("key1")).await;
    assert!(listed.len() == 111 && listed.iter().all(|entry| entry.value.as_deref() == Some(b"new")), "{listed:?}");
    cluster.nodes[1].kill();
    for number in 0..200 {
        let node = [0, 2, 3, 4][number % 4];
        eventually("the value is read without one owner", SOON, async || {
            (get(&cluster, node, &key(number)).await.body == b"new").then_some(())
        })
        .await;
        put(&cluster, node, &key(number), "newest").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_that_was_down_gets_what_it_has_missed() {
    let mut cluster = Cluster::start(3).await;
    let keys: Vec<String> = (0..50).map(|number| format!("key{number}")).collect();
    put(&cluster, 0, &keys[0], "old").await;
    cluster.nodes[2].kill();
    for key in &keys {
        put(&cluster, 0, key, "new").await;
    }
    assert_eq!(owners(&cluster, &keys[0]).await.silent, ["n3"]);
    let repairs = async |cluster: &Cluster| -> Vec<Repair> {
        let shown =
            run("muster", &["status", "ring", "-o", "json", "--endpoint", &cluster.endpoint(0)], b"").await.exits(0);
        serde_json::from_str::<Ring>(&shown.out).unwrap().nodes.iter().filter_map(|node| node.repair).collect()
    };
    eventually("the two others show a hint for each key", SOON, async || {
        let [one, other] = repairs(&cluster).await[..] else { return None };
        (one.hints + other.hints >= 50).then_some(())
    })
    .await;
    cluster.nodes[2].start().await;
    eventually("the node has all keys by itself", LATER, async || {
        for key in &keys {
            let own = cluster.http.get(at(&cluster, 2, &format!("/d/{key}?consistency=one"))).send().await.ok()?;
            (own.body == b"new").then_some(())?;
        }
        Some(())
    })
    .await;
    eventually("the nodes show the repair", LATER, async || {
        let all = repairs(&cluster).await;
        let is_done = all.iter().all(|node| node.hints == 0) && all.iter().map(|node| node.repaired).sum::<u64>() >= 50;
        (is_done && all.iter().any(|node| node.keys == Some(50) && node.compared_ms.is_some())).then_some(())
    })
    .await;
}

/// The sum of a metric over all nodes.
async fn total(cluster: &Cluster, metric: &str) -> u64 {
    let mut total = 0;
    for node in &cluster.nodes {
        total += node.metric::<u64>(&cluster.http, metric).await.unwrap();
    }
    total
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_read_moves_no_value_between_equal_owners() {
    let cluster = Cluster::start(3).await;
    let value = "x".repeat(500_000);
    put(&cluster, 0, "key", "first").await;
    settled(&cluster, 3).await;
    cluster.http.put(at(&cluster, 0, "/d/photo"), value.as_str()).query("consistency", "all").ok().await;
    let before = total(&cluster, "muster_peer_bytes_received_total").await;
    for node in 0..3 {
        let read = cluster.http.get(at(&cluster, node, "/d/photo")).query("consistency", "all").ok().await;
        assert!(read.body == value.as_bytes() && read.header("muster-copies") == Some("3/3"));
    }
    let moved = total(&cluster, "muster_peer_bytes_received_total").await - before;
    assert!(moved < value.len() as u64, "{moved} bytes");
}

/// Writes, reads and deletes 40 keys. Returns how many requests the nodes have forwarded meanwhile.
async fn forwarded(cluster: &Cluster, client: &Client) -> u64 {
    let before = total(cluster, "muster_ring_forwarded_requests_total").await;
    use_keys(client).await;
    total(cluster, "muster_ring_forwarded_requests_total").await - before
}

async fn use_keys(client: &Client) {
    let ring = client.ring();
    for key in (0..40).map(|number| format!("café/{number}")) {
        ring.put(&key, "v").await.unwrap();
        assert_eq!(ring.get(&key).await.unwrap().value.unwrap(), "v");
        ring.delete(&key).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_library_sends_requests_straight_to_an_owner() {
    let mut cluster = Cluster::start(5).await;
    let [client, blind] =
        [true, false].map(|on| Client::builder().endpoint(cluster.endpoint(0)).discovery(on).build().unwrap());
    put(&cluster, 0, "key", "first").await;
    for size in [5, 6] {
        if size > cluster.nodes.len() {
            let node = cluster.add(&[]);
            cluster.nodes[node].start().await;
        }
        settled(&cluster, size).await;
        assert!(forwarded(&cluster, &blind).await > 40, "without the table, most requests are forwarded");
        eventually("no request is forwarded", SOON, async || (forwarded(&cluster, &client).await == 0).then_some(()))
            .await;
    }
    cluster.nodes[1].kill();
    use_keys(&client).await;
}

/// Waits until nothing moves, and every key is in three zones. Returns how many slots each node owns.
async fn in_three_zones(cluster: &Cluster) -> BTreeMap<String, usize> {
    eventually("every key is in three zones", LATER, async || {
        let ring = ring(cluster).await;
        (ring.moving + ring.waiting == 0).then_some(())?;
        let zones: BTreeMap<&str, &str> = ring.nodes.iter().map(|node| (&*node.name, &*node.zone)).collect();
        for number in 0..100 {
            let owners = owners(cluster, &format!("key{number}")).await.owners;
            let zones: BTreeSet<&str> = owners.iter().map(|owner| zones[&**owner]).collect();
            (owners.len() == 3 && zones.len() == 3).then_some(())?;
        }
        Some(ring.nodes.into_iter().map(|node| (node.name, node.slots)).collect())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn no_zone_has_two_copies_of_a_key() {
    let mut cluster = Plan::new(0).expect(5).lay();
    for zone in ["a", "b", "c", "a", "b"] {
        cluster.add(&["--zone", zone]);
    }
    cluster.registry.start().await;
    cluster.start_all().await;
    for number in 0..100 {
        put(&cluster, number % 5, &format!("key{number}"), "kept").await;
    }
    // The third node is alone in its zone, so it has a copy of every key.
    assert_eq!(Vec::from_iter(in_three_zones(&cluster).await.into_values()), [512, 512, 1024, 512, 512]);
    let shown = run("muster", &["status", "ring", "--endpoint", &cluster.endpoint(0)], b"").await.exits(0);
    assert!(shown.out.contains("zones with few nodes: c."), "{}", shown.out);
    cluster.nodes[3].stop().await;
    *cluster.nodes[3].process.args_mut().last_mut().unwrap() = "c".to_owned();
    cluster.nodes[3].start().await;
    eventually("the slots have followed the node to its zone", LATER, async || {
        let slots = Vec::from_iter(in_three_zones(&cluster).await.into_values());
        (slots == [1024, 512, 512, 512, 512]).then_some(())
    })
    .await;
    for number in 0..100 {
        assert_eq!(get(&cluster, number % 5, &format!("key{number}")).await.body, b"kept");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_repeated_write_avoids_the_first_owner() {
    let cluster = Cluster::start(3).await;
    cluster.http.put(at(&cluster, 0, "/d/key?consistency=all&timeout=30s"), "old").ok().await;
    let owners = owners(&cluster, "key").await.owners;
    let last = cluster.nodes.iter().find(|node| node.name() == owners[2]).unwrap();
    let forwarded = async || last.metric::<u64>(&cluster.http, "muster_ring_forwarded_requests_total").await.unwrap();
    let before = forwarded().await;
    let repeated = cluster.http.put(last.url("/d/key?sent_before=1ms&timeout=30s"), "new");
    repeated.header("idempotency-key", "one").ok().await;
    assert_eq!(forwarded().await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_silent_owner_fails_no_request() {
    let cluster = Cluster::start(4).await;
    put(&cluster, 0, "key0", "old").await;
    settled(&cluster, 4).await;
    cluster.nodes[3].process.pause();
    for number in 0..60 {
        let key = format!("key{number}");
        let node = number % 3;
        let write = cluster.http.put(at(&cluster, node, &format!("/d/{key}")), "new").query("timeout", "5s");
        write.ok().await;
        assert_eq!(get(&cluster, (node + 1) % 3, &key).await.body, b"new");
    }
    // It finds requests that others have carried out meanwhile.
    cluster.nodes[3].process.resume();
    for number in 0..60 {
        let key = format!("key{number}");
        put(&cluster, number % 4, &key, "newest").await;
        assert_eq!(get(&cluster, 3, &key).await.body, b"newest");
    }
    let all: Siblings = cluster.http.get(at(&cluster, 3, "/d/key7?siblings=all")).ok().await.json();
    assert_eq!(all.siblings.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "asserts a duration"]
async fn a_frozen_owner_delays_requests_less_than_a_frozen_leader() {
    let cluster = Cluster::start(4).await;
    put(&cluster, 0, "key", "old").await;
    settled(&cluster, 4).await;
    let owners = owners(&cluster, "key").await.owners;
    let mut waits = Vec::new();
    for method in ["PUT", "GET", "DELETE", "list"] {
        for frozen in cluster.nodes.iter().filter(|node| owners.iter().any(|name| name == node.name())) {
            // Let the nodes forget the previous freeze.
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            frozen.process.pause();
            let others = cluster.nodes.iter().filter(|node| node.name() != frozen.name());
            let requests = others.map(async |node| {
                let began = Instant::now();
                if method == "list" {
                    let page: serde_json::Value = cluster.http.get(node.url("/d")).ok().await.json();
                    assert_eq!(page["complete"], true);
                } else {
                    cluster.http.call(method.parse().unwrap(), &node.url("/d/key?timeout=1m")).ok().await;
                }
                began.elapsed()
            });
            let times = join_all(requests).await;
            frozen.process.resume();
            figure(&format!("{method} while {} is frozen", frozen.name()), &summary(&times).2);
            waits.extend(times);
        }
    }
    assert!(summary(&waits).1 < Duration::from_millis(380), "{waits:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_distant_owner_causes_no_unknown_outcome_or_duplicate() {
    let mut cluster = Plan::new(0).expect(4).lay();
    cluster.registry.start().await;
    let mut taps = Vec::new();
    for way in [0, 0, 0, 60] {
        taps.push(cluster.add_behind_tap(Duration::from_millis(way), &["--election-timeout", "2s"]).await);
    }
    cluster.start_all().await;
    use_keys(&cluster.client()).await;
    settled(&cluster, 4).await;
    // The taps do not delay gossip, so the nodes underestimate the distance at first.
    for number in 0..40 {
        let url = at(&cluster, number % 4, &format!("/d/far{number}"));
        cluster.http.put(&url, vec![b'v'; number % 3 * 200_000]).header("muster-context", "none").ok().await;
        assert_eq!(cluster.http.get(&url).query("consistency", "all").ok().await.header("muster-siblings"), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_leaves_after_its_data_has_moved() {
    let mut cluster = Cluster::start(4).await;
    for number in 0..100 {
        let url = at(&cluster, 3, &format!("/d/key{number}"));
        cluster.http.put(url, "kept").query("consistency", "one").ok().await;
    }
    let leaver = cluster.nodes[3].id(&cluster.http).await;
    eventually("the node has left", 3 * LATER, async || {
        let url = at(&cluster, 0, &format!("/cluster/members/{leaver}/leave"));
        let response = cluster.http.post(url, &serde_json::json!({})).query("timeout", "20s").send().await.ok()?;
        // If the first request has timed out, the second one may find no such member.
        matches!(response.status, 200 | 404).then_some(())
    })
    .await;
    let ring = ring(&cluster).await;
    assert!(ring.nodes.len() == 3 && ring.nodes.iter().all(|node| node.slots == ring.slots), "{ring:?}");
    cluster.nodes[3].kill();
    for number in 0..100 {
        assert_eq!(get(&cluster, number % 3, &format!("key{number}")).await.body, b"kept");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn leave_names_the_dead_node_that_would_get_its_data() {
    let mut cluster = Cluster::start(4).await;
    put(&cluster, 0, "key", "value").await;
    settled(&cluster, 4).await;
    cluster.nodes[2].kill();
    cluster.usable().await;
    let said = run("muster", &["--endpoint", &cluster.endpoint(0), "cluster", "retire", "n4"], b"").await.exits(1).err;
    assert!(said.contains("would go to nodes that are down: n3"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_removed_node_holds_deletes_back_until_it_is_forgotten() {
    let mut cluster = Cluster::start(4).await;
    put(&cluster, 0, "key", "old").await;
    settled(&cluster, 4).await;
    let gone = cluster.nodes[3].id(&cluster.http).await;
    let http = cluster.http.clone();
    let endpoint = cluster.endpoint(0);
    let change = async |path: String| {
        http.post(format!("{endpoint}{path}"), &serde_json::json!({})).send().await.unwrap().status
    };
    let forget = format!("/cluster/ring/{gone}/forget");
    assert_eq!(change(forget.clone()).await, 409, "it is alive");
    cluster.nodes[3].kill();
    cluster.http.delete(at(&cluster, 0, "/d/key")).ok().await;
    eventually("the node is removed", SOON, async || {
        (change(format!("/cluster/members/{gone}/remove")).await == 200).then_some(())
    })
    .await;
    eventually("others own its slots", LATER, async || {
        let status = change(forget.clone()).await;
        assert!(matches!(status, 200 | 409), "{status}");
        (status == 200).then_some(())
    })
    .await;
    eventually("the tombstones are gone", 3 * LATER, async || {
        let ring = ring(&cluster).await;
        assert_eq!(ring.nodes.len(), 3, "{ring:?}");
        ring.kept_deletes.is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn slots_continue_from_their_last_copy() {
    let mut cluster = Cluster::start(5).await;
    let keys = || (0..50).map(|number| format!("key{number}"));
    for key in keys() {
        cluster.http.put(at(&cluster, 0, &format!("/d/{key}")), "kept").query("consistency", "all").ok().await;
    }
    let endpoint = cluster.endpoint(0);
    let muster = async |args: &[&str]| run("muster", &[&["--endpoint", &endpoint], args].concat(), b"").await;
    let succeeds = async |args: &[&str]| {
        eventually(&args.join(" "), SOON, async || (muster(args).await.status == Some(0)).then_some(())).await;
    };
    [3, 4].into_iter().for_each(|node| cluster.nodes[node].kill());
    cluster.usable().await;
    let refused = muster(&["cluster", "retire", "n4"]).await.exits(1);
    assert!(refused.err.contains("no quorum without the disks of n4") && refused.err.contains("n5"), "{}", refused.err);
    for lost in ["n4", "n5"] {
        succeeds(&["cluster", "retire", lost, "--abandon-data"]).await;
    }
    settled(&cluster, 3).await;
    for key in keys() {
        let read = cluster.http.get(at(&cluster, 1, &format!("/d/{key}"))).query("consistency", "all").ok().await;
        assert_eq!(read.body, b"kept");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_ring_continues_from_one_disk() {
    let mut cluster = Cluster::start(3).await;
    for number in 0..50 {
        let url = at(&cluster, 0, &format!("/d/key{number}"));
        cluster.http.put(url, "kept").query("consistency", "all").ok().await;
    }
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    for node in &mut cluster.nodes[..3] {
        node.kill();
    }
    cluster.nodes[1].wipe();
    // The third machine keeps only what it has of the ring.
    let dir = cluster.nodes[2].dir().to_owned();
    let kept = cluster.directory("kept");
    std::fs::rename(dir.join("ring"), &kept).unwrap();
    cluster.nodes[2].wipe();
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::rename(&kept, dir.join("ring")).unwrap();
    let survivor = cluster.nodes[0].dir().display().to_string();
    run("muster-node", &["recover", "--data-dir", &survivor, "--replace", "--confirm", &id], b"").await.exits(0);
    cluster.nodes[0].start().await;
    for number in 0..50 {
        assert_eq!(get(&cluster, 0, &format!("key{number}")).await.body, b"kept");
    }
    put(&cluster, 0, "key0", "new").await;
    cluster.nodes[1].start().await;
    cluster.nodes[2].start().await;
    settled(&cluster, 3).await;
    assert_eq!(get(&cluster, 2, "key0").await.body, b"new");
    assert_eq!(get(&cluster, 1, "key1").await.body, b"kept");
}
