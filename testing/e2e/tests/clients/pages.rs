//! Reads and pages with TTLs, and the ring's pages with values.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_api::ring::RingKeys;
use muster_client::{Client, RingConsistency, RingContext, RingEntry, RingList};
use muster_e2e::cli::{muster, system};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, binaries, eventually};

const HOUR: Duration = Duration::from_secs(3_600);

/// Rounds a remaining TTL up to whole hours.
fn hours(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| ttl.as_secs().div_ceil(HOUR.as_secs()))
}

fn client_of(cluster: &Cluster, node: usize) -> Client {
    Client::builder().endpoint(cluster.endpoint(node)).discovery(false).build().unwrap()
}

pub(super) async fn list_all(first: RingList) -> Vec<RingEntry> {
    let (mut entries, mut next) = (Vec::new(), Some(first));
    while let Some(request) = next {
        let page = request.await.unwrap();
        entries.extend(page.entries);
        next = page.next;
    }
    entries
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_listings_return_the_remaining_ttl_on_request() {
    let mut cluster = Cluster::start(2).await;
    let follower = 1 - cluster.leader().await;
    let (client, endpoint) = (client_of(&cluster, follower), cluster.endpoint(follower));
    let lease = client.lease(2 * HOUR).await.unwrap();
    client.put("k/a", "1").ttl(HOUR).await.unwrap();
    client.put("k/b", "2").lease(lease.id()).await.unwrap();
    client.put("k/c", "3").await.unwrap();
    client.put("k/d", "4").lease(lease.id()).await.unwrap();
    let revision = client.put("k/e", "5").ttl(3 * HOUR).await.unwrap().revision;

    let page = client.list("k/").with_ttl().await.unwrap().next_page().await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(page.iter().map(|entry| hours(entry.ttl))), [Some(1), Some(2), None, Some(2), Some(3)]);
    for listed in page {
        assert_eq!(hours(client.get(&listed.key).with_ttl().await.unwrap().unwrap().ttl), hours(listed.ttl));
        assert_eq!(client.get(&listed.key).await.unwrap().unwrap().ttl, None);
    }
    assert_eq!(client.get("absent").with_ttl().await.unwrap(), None);

    // Overwriting a key ends the TTL of the old version.
    client.put("k/e", "6").ttl(HOUR).await.unwrap();
    assert_eq!(client.get("k/e").revision(revision).with_ttl().await.unwrap().unwrap().ttl, Some(Duration::ZERO));

    let table = muster(&["list", "--with-ttl", "--endpoint", &endpoint]).await.exits(0).out;
    assert_eq!(Vec::from_iter(table.split_whitespace().take(4)), ["KEY", "REVISION", "TTL", "VALUE"]);
    assert_eq!(muster(&["get", "k/c", "--with-ttl", "-o", "plain", "--endpoint", &endpoint]).await.line(), "k/c\t3\t-");
    let json = muster(&["get", "k/a", "--with-ttl", "-o", "json", "--endpoint", &endpoint]).await.exits(0).json();
    assert_eq!(hours(json["ttl_ms"].as_u64().map(Duration::from_millis)), Some(1));

    // Without a quorum, a TTL is unknown. It is neither absent nor zero.
    cluster.nodes[1 - follower].kill();
    let url = |path| cluster.nodes[follower].url(&format!("{path}with_ttl=true&consistency=local&timeout=50ms"));
    cluster.http.get(url("/kv/k/a?")).expect(503).await;
    cluster.http.get(url("/kv?")).expect(503).await;
    cluster.http.get(url("/kv?prefix=k/c&")).ok().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_keeps_a_key_whose_ttl_is_replaced_meanwhile() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    // These keys fill the first page and the pipe, so the export waits for its reader before it gets to the session.
    for number in 0..5 {
        client.put(format!("k/{number}"), vec![b'x'; 1 << 20]).await.unwrap();
    }
    let revision = client.put("k/session", "old").ttl(HOUR).await.unwrap().revision;
    let script = r#""$@" export k/ | { read -r; "$@" put k/session new --ttl 2h >&2; grep session; }"#;
    let program = binaries::program("muster").display().to_string();
    let line = system("bash", &["-c", script, "bash", &program, "-e", &cluster.endpoint(0)]).await.exits(0).json();
    let left_ms = line["expires_ms"].as_u64().unwrap().saturating_sub(cluster.status(0).await.time_ms);
    assert_eq!((line["text"].as_str(), hours(Some(Duration::from_millis(left_ms)))), (Some("old"), Some(2)));

    let args = ["-e", &cluster.endpoint(0), "export", "k/session", "--revision", &revision.to_string()];
    let warnings = system(&program, &args).await.exits(0).err;
    assert!(warnings.contains("`import` will skip 1 key whose lease or TTL has ended"), "{warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_the_ring_shows_what_reads_show() {
    let cluster = Cluster::start(1).await;
    let ring = cluster.client().ring();
    ring.put("expiring", "a").ttl(HOUR).content_type("a/b").await.unwrap();
    ring.put("gone", "b").await.unwrap();
    ring.delete("gone").await.unwrap();
    for value in ["older", "newer"] {
        ring.put("siblings", value).content_type("a/b").context(&RingContext::empty()).await.unwrap();
    }
    ring.delete("siblings").context(&RingContext::empty()).await.unwrap();

    let [expiring, latest] = &list_all(ring.list("")).await[..] else { panic!("expected two keys") };
    let mut read = ring.get("expiring").with_ttl().await.unwrap();
    assert_eq!([hours(expiring.ttl), hours(read.ttl)], [Some(1); 2]);
    read.ttl = expiring.ttl;
    assert_eq!([expiring, latest], [&read, &ring.get("siblings").await.unwrap()]);

    let mut siblings = ring.get("siblings").siblings().await.unwrap();
    siblings.swap(0, 1);
    assert_eq!(list_all(ring.list("").start_after("expiring").siblings()).await, siblings);

    let listed =
        muster(&["ring", "list", "s", "--with-values", "-o", "plain", "--endpoint", &cluster.endpoint(0)]).await;
    assert_eq!(listed.exits(0).line(), "siblings\tnewer\t-");
    cluster.http.get(cluster.nodes[0].url("/d?siblings=all")).expect(400).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_the_ring_is_bounded_in_bytes() {
    let cluster = Cluster::start(1).await;
    let ring = cluster.client().ring();
    // The siblings of `c` are together too large for an owner's response.
    for key in ["a", "b", "c", "c", "c", "d"] {
        ring.put(key, vec![b'x'; 800 << 10]).context(&RingContext::empty()).await.unwrap();
    }
    let mut pages = Vec::new();
    let mut next = Some(ring.list(""));
    while let Some(request) = next {
        let page = request.await.unwrap();
        pages.push(String::from_iter(page.entries.iter().map(|entry| entry.key.as_str())));
        next = page.next;
    }
    assert_eq!(pages, ["ab", "c", "d"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_the_ring_has_the_values_that_an_owner_missed() {
    let mut cluster = Cluster::start(3).await;
    let ring = client_of(&cluster, 0).ring();
    for key in ["changed", "deleted", "same"] {
        ring.put(key, "old").consistency(RingConsistency::All).timeout(SOON).await.unwrap();
    }
    cluster.nodes[2].kill();
    ring.put("changed", "new").await.unwrap();
    ring.put("created", "new").await.unwrap();
    ring.delete("deleted").await.unwrap();
    // The others lose their hints.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.start_all().await;
    let page = eventually("a complete page", SOON, async || {
        cluster.http.get(cluster.nodes[2].url("/d?with_values=true")).send().await.ok()?.parsed::<RingKeys>()
    });
    let items = page.await.items.unwrap();
    let listed = Vec::from_iter(items.iter().map(|item| (item.key.as_str(), &item.value.as_ref().unwrap().0[..])));
    assert_eq!(listed, [("changed", &b"new"[..]), ("created", b"new"), ("same", b"old")]);
}
