//! A cache follows its cluster through transactions, outages, compactions and a replacement.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use muster_api::ErrorCode;
use muster_api::txn::Operation;
use muster_client::{Cache, CacheError, Change, Changes, Client, Error, Snapshot};
use muster_e2e::cli::{muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, eventually};
use tokio::time::timeout;

async fn ready(cache: &Cache) -> Snapshot {
    timeout(SOON, cache.ready()).await.expect("a listing in time").unwrap()
}

async fn wait_for(cache: &Cache, revision: u64) -> Snapshot {
    timeout(SOON, cache.wait_for(revision)).await.expect("the revision in time").unwrap()
}

async fn next(changes: &mut Changes) -> Change {
    timeout(SOON, changes.next()).await.expect("a notification in time").unwrap()
}

async fn next_keys(changes: &mut Changes) -> Vec<String> {
    match next(changes).await {
        Change::Keys { keys, .. } => keys.iter().map(ToString::to_string).collect(),
        other => panic!("{other:?}"),
    }
}

fn pairs(snapshot: &Snapshot) -> Vec<String> {
    snapshot.iter().map(|entry| format!("{}={}", entry.key, entry.value.escape_ascii())).collect()
}

/// Writes `value` to the keys with these numbers in one transaction, and returns its revision.
async fn put_all(client: &Client, numbers: std::ops::Range<usize>, value: &[u8]) -> u64 {
    let puts = numbers.map(|number| Operation::put(format!("c/{number:04}"), value));
    puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap().revision
}

/// Checks every snapshot that it can catch, until the cache has the value `last`. All keys must have the same value.
async fn check_whole_revisions(cache: Cache, keys: usize, last: Vec<u8>) {
    let mut revision = 0;
    loop {
        let snapshot = cache.snapshot().unwrap();
        let first = snapshot.iter().next().unwrap();
        assert_eq!(snapshot.len(), keys);
        assert!(snapshot.iter().all(|entry| entry.modify_revision == first.modify_revision), "half a transaction");
        assert!(snapshot.revision() >= revision.max(first.modify_revision));
        revision = snapshot.revision();
        if first.value == last {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn wait_until_saved(file: &Path, revision: u64) {
    eventually("the file has the revision", SOON, async || {
        let saved: serde_json::Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
        (saved["revision"].as_u64()? >= revision).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_reports_each_change_and_merges_those_that_a_consumer_has_not_read() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let cache = client.cache("c/").await;
    let empty = ready(&cache).await;
    assert!(empty.is_empty() && empty.revision() > 0);
    assert_eq!(empty.cluster_id(), cluster.status(0).await.cluster_id);
    let mut changes = cache.changes();
    assert!(next_keys(&mut changes).await.is_empty());

    client.txn().then(Operation::put("c/b", "1")).then(Operation::put("c/a", "1")).await.unwrap();
    assert_eq!(next_keys(&mut changes).await, ["c/a", "c/b"]);

    client.delete("c/a").await.unwrap();
    client.put("c/c", "2").await.unwrap();
    let elsewhere = client.put("other", "").await.unwrap().revision;
    assert_eq!(pairs(&wait_for(&cache, elsewhere).await), ["c/b=1", "c/c=2"]);
    assert_eq!(next_keys(&mut changes).await, ["c/a", "c/c"]);
    assert!(empty.is_empty(), "a snapshot never changes");

    let since = Instant::now();
    eventually("an idle cache is confirmed", SOON, async || (cache.age()? < since.elapsed()).then_some(())).await;
    assert!(!cache.snapshot().unwrap().is_stale());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_never_shows_half_of_a_transaction() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    // Each revision is larger than the buffers of a socket, so it arrives in several parts.
    let value = |round: u8| vec![round; 5_000];
    put_all(&client, 0..100, &value(0)).await;
    let cache = client.cache("c/").await;
    ready(&cache).await;
    let checker = tokio::spawn(check_whole_revisions(cache, 100, value(5)));
    for round in 1..=5 {
        put_all(&client, 0..100, &value(round)).await;
    }
    timeout(SOON, checker).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_pages_of_a_listing_have_one_revision() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for first in (0..2_100).step_by(100) {
        put_all(&client, first..first + 100, b"").await;
    }
    let write_both_ends = async || {
        client.txn().then(Operation::put("c/0000", "")).then(Operation::put("c/2099", "")).await.unwrap();
    };
    write_both_ends().await;
    let cache = client.cache("c/").await;
    let keep_writing = async {
        loop {
            write_both_ends().await;
        }
    };
    let listed = tokio::select! {
        listed = ready(&cache) => listed,
        never = keep_writing => never,
    };
    assert_eq!(listed.len(), 2_100);
    assert_eq!(listed.get("c/0000").unwrap().modify_revision, listed.get("c/2099").unwrap().modify_revision);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_cache_shows_whole_revisions_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let value = |round: u8| vec![round; 10_000];
    put_all(&client, 0..100, &value(0)).await;
    // One cache for each node, so that every kill breaks a watch.
    let mut checkers = Vec::new();
    for endpoint in cluster.endpoints() {
        let cache = Client::builder().endpoint(endpoint).build().unwrap().cache("c/").await;
        ready(&cache).await;
        checkers.push(tokio::spawn(check_whole_revisions(cache, 100, value(6))));
    }
    for round in [1, 3, 5] {
        let leader = cluster.leader().await;
        put_all(&client, 0..100, &value(round)).await;
        cluster.nodes[leader].kill();
        put_all(&client, 0..100, &value(round + 1)).await;
        cluster.start_all().await;
    }
    for checker in checkers {
        timeout(SOON, checker).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "asserts a duration"]
async fn a_cache_keeps_its_contents_through_an_outage_and_reports_what_a_compaction_hid() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = cluster.client();
    for key in ["c/deleted", "c/kept", "c/written"] {
        client.put(key, "old").await.unwrap();
    }
    let of_one_node = Client::builder().endpoint(cluster.endpoint(follower)).discovery(false).build().unwrap();
    let cache = of_one_node.cache("c/").await;
    let before = ready(&cache).await;
    let mut changes = cache.changes();
    assert_eq!(next_keys(&mut changes).await.len(), 3);

    cluster.nodes[follower].kill();
    let killed = Instant::now();
    client.delete("c/deleted").await.unwrap();
    client.put("c/created", "new").await.unwrap();
    let last = client.put("c/written", "new").await.unwrap().revision;
    client.admin().compact(last).await.unwrap();
    eventually("the cache is stale", SOON, async || cache.snapshot()?.is_stale().then_some(())).await;
    assert_eq!(pairs(&cache.snapshot().unwrap()), pairs(&before));
    assert!(killed.elapsed() <= cache.age().unwrap() && cache.error().is_none());

    // Let the node apply the compaction on another port, where the cache cannot see the events before it.
    let address = cluster.nodes[follower].http();
    cluster.nodes[follower].set_http((cluster.ip, 8070).into());
    cluster.start_all().await;
    let direct = client.at(cluster.endpoint(follower)).unwrap();
    eventually("the node has compacted", SOON, async || {
        let watch = direct.watch_prefix("c/").start_revision(before.revision() + 1).await;
        matches!(watch, Err(Error::Compacted { .. })).then_some(())
    })
    .await;
    cluster.nodes[follower].stop().await;
    cluster.nodes[follower].set_http(address);
    cluster.nodes[follower].start().await;

    assert_eq!(next_keys(&mut changes).await, ["c/created", "c/deleted", "c/written"]);
    assert_eq!(pairs(&wait_for(&cache, last).await), ["c/created=new", "c/kept=old", "c/written=new"]);
    eventually("the cache is current", SOON, async || (!cache.snapshot()?.is_stale()).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_lets_a_cache_start_while_the_cluster_is_down() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.directory("cache.json");
    fs::write(&file, "").unwrap();
    let client = cluster.client();
    let cache = client.cache("c/").file(&file).await;
    ready(&cache).await;
    wait_until_saved(&file, client.put("c/a", "saved").await.unwrap().revision).await;
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    drop(cache);
    client.put("c/b", "missed").await.unwrap();
    cluster.nodes[0].kill();

    let client = cluster.client();
    let unknown = client.cache("d/").file(&file).await;
    assert!(unknown.snapshot().is_none() && unknown.age().is_none(), "the file is for another prefix");
    drop(unknown);
    let cache = client.cache("c/").file(&file).await;
    let loaded = cache.snapshot().unwrap();
    assert!(loaded.is_stale() && cache.age().is_some());
    assert_eq!(pairs(&loaded), ["c/a=saved"]);
    assert!(timeout(Duration::ZERO, cache.ready()).await.is_err());
    assert!(timeout(Duration::ZERO, cache.wait_for(loaded.revision())).await.is_err());
    let mut changes = cache.changes();
    assert_eq!(next_keys(&mut changes).await, ["c/a"]);

    cluster.nodes[0].start().await;
    assert_eq!(pairs(&ready(&cache).await), ["c/a=saved", "c/b=missed"]);
    assert_eq!(next_keys(&mut changes).await, ["c/b"]);
    eventually("the cache is current", SOON, async || (!cache.snapshot()?.is_stale()).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_replacement_is_reported_and_is_not_mistaken_for_deletes() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.directory("cache.json");
    let client = Client::builder().registries([cluster.registry.url()]).build().unwrap();
    let revision = client.put("c/a", "old").await.unwrap().revision;
    let cache = client.cache("c/").file(&file).await;
    let old = ready(&cache).await;
    let mut changes = cache.changes();
    assert_eq!(next_keys(&mut changes).await, ["c/a"]);
    wait_until_saved(&file, revision).await;

    let (waited, ()) = tokio::join!(timeout(2 * SOON, cache.wait_for(u64::MAX)), cluster.replace_with_empty_cluster());
    assert!(matches!(waited, Ok(Err(CacheError::Request(Error::ClusterReplaced { .. })))), "{waited:?}");
    let failed = next(&mut changes).await;
    assert!(matches!(failed, Change::Failed(CacheError::EmptyCluster { .. })), "{failed:?}");
    let restarted = cluster.client().cache("c/").file(&file).await;
    let refused = timeout(SOON, restarted.ready()).await;
    assert!(matches!(refused, Ok(Err(CacheError::EmptyCluster { .. }))), "{refused:?}");
    for kept in [cache.snapshot().unwrap(), restarted.snapshot().unwrap()] {
        assert!(kept.is_stale() && kept.cluster_id() == old.cluster_id());
        assert_eq!(pairs(&kept), ["c/a=old"]);
    }

    // The cache has not used up the report that the application's own call gets.
    assert!(matches!(client.put("c/b", "new").await, Err(Error::ClusterReplaced { .. })));
    client.put("c/b", "new").await.unwrap();
    let Change::ClusterReplaced { previous, snapshot } = next(&mut changes).await else { panic!("another change") };
    assert_eq!((pairs(&previous), pairs(&snapshot)), (vec!["c/a=old".to_owned()], vec!["c/b=new".to_owned()]));
    assert_eq!((snapshot.cluster_id(), cache.error()), (client.cluster_id(), None));
    assert_ne!(snapshot.cluster_id(), old.cluster_id());

    let copy = file.with_added_extension(old.cluster_id().unwrap().to_string());
    wait_until_saved(&copy, revision).await;
    assert_eq!(pairs(&client.cache("c/").file(&copy).await.snapshot().unwrap()), ["c/a=old"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_permission_is_reported_until_it_is_granted_again() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.put("c/a", "1").await.unwrap();
    let cache = client.cache("c/").await;
    ready(&cache).await;
    let mut changes = cache.changes();
    assert_eq!(next_keys(&mut changes).await, ["c/a"]);

    let endpoint = cluster.endpoint(0);
    let as_root =
        async |args: &[&str]| muster(&[&["-e", &endpoint, "-u", "root:secret"], args].concat()).await.exits(0);
    muster_reading(&["-e", &endpoint, "user", "add", "root"], b"secret\n").await.exits(0);
    let is_denied = |error: &CacheError| match error {
        CacheError::Request(error) => error.code() == Some(ErrorCode::Unauthenticated),
        _ => false,
    };
    assert!(matches!(next(&mut changes).await, Change::Failed(error) if is_denied(&error)));
    assert!(cache.snapshot().is_some_and(|kept| kept.is_stale() && kept.len() == 1));
    let never_listed = client.cache("c/").await;
    assert!(is_denied(&timeout(SOON, never_listed.ready()).await.unwrap().unwrap_err()));
    assert!(never_listed.snapshot().is_none());
    assert_eq!(client.register("c/b", "").await.unwrap_err().code(), Some(ErrorCode::Unauthenticated));

    as_root(&["put", "c/a", "2"]).await;
    as_root(&["user", "disable"]).await;
    eventually("the error is gone", SOON, async || cache.error().is_none().then_some(())).await;
    assert_eq!(next_keys(&mut changes).await, ["c/a"]);
}
