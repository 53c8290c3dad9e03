//! Programs watch keys, hold leases and take locks while nodes die. They use the client library and the command line.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use muster_api::txn::Operation;
use muster_api::watch::EventKind;
use muster_client::Error;
use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, eventually};
use tokio::time::timeout;

async fn next<T>(stream: &mut (impl Stream<Item = Result<T, Error>> + Unpin)) -> T {
    timeout(SOON, stream.next()).await.expect("an item in time").expect("the stream goes on").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_yields_each_event_once_while_every_node_is_killed_in_turn() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let mut events = client.watch_prefix("k/").previous().await.unwrap();
    // Each revision is larger than the buffers of a socket, so a kill ends the connection in the middle of one.
    let keys: Vec<String> = (0..100).map(|key| format!("k/{key:02}")).collect();
    let value = |round: usize| vec![round as u8; 10_000];
    for round in 0..3 {
        let puts = keys.iter().map(|key| Operation::put(key, value(round)));
        let revision = puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap().revision;
        for (number, key) in keys.iter().enumerate() {
            let event = next(&mut events).await;
            assert_eq!((event.item.key.as_bytes(), event.revision()), (key.as_bytes(), revision));
            assert_eq!(event.value(), Some(&value(round)[..]));
            let previous = event.previous.and_then(|previous| previous.value).map(|value| value.0.to_vec());
            assert_eq!(previous, round.checked_sub(1).map(value));
            if number == 0 {
                cluster.nodes[round].kill();
            }
        }
        assert_eq!(events.completed(), Some(revision));
        cluster.nodes[round].start().await;
        cluster.settled().await;
    }

    let oldest = client.put("k/last", "").await.unwrap().revision;
    assert_eq!(next(&mut events).await.revision(), oldest);
    client.admin().compact(oldest).await.unwrap();
    eventually("a watch from before the compaction is refused", SOON, async || {
        let first = client.watch_prefix("k/").start_revision(2).await;
        matches!(first, Err(Error::Compacted { oldest: named }) if named == oldest).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_leader_keeps_its_office_when_a_node_dies_and_loses_it_when_it_stops_renewing() {
    const TTL: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let election = client.election("scheduler");
    let mut leaders = pin!(election.observe().map(|leader| Ok(leader?.map(|leader| leader.value.unwrap().0.to_vec()))));
    assert_eq!(next(&mut leaders).await, None);
    let alices_runtime = tokio::runtime::Runtime::new().unwrap();
    let campaign = cluster.client().election("scheduler").campaign("alice").ttl(TTL);
    let alice = alices_runtime.spawn(campaign.into_future()).await.unwrap().unwrap();
    client.put("address", "alice").lease(alice.lease().id()).await.unwrap();
    assert_eq!(next(&mut leaders).await.unwrap(), b"alice");
    let mut address = client.watch_key("address").await.unwrap();
    let bob = tokio::spawn(election.campaign("bob").ttl(TTL).into_future());

    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    assert!(timeout(TTL + TTL / 2, alice.lost()).await.is_err(), "the lock was lost");
    assert!(!bob.is_finished());

    // Alice crashes: she neither renews nor releases her lock.
    let token = alice.token();
    let fence = alice.fencing_condition();
    let lease = alice.lease().id();
    let earliest = Instant::now() + alice.lease().remaining();
    alices_runtime.shutdown_background();
    let bob = timeout(SOON, bob).await.unwrap().unwrap().unwrap();
    assert!(Instant::now() >= earliest && bob.token() > token);
    assert_eq!(next(&mut leaders).await.unwrap(), b"bob");
    assert_eq!(next(&mut address).await.kind, EventKind::Delete);
    assert_eq!(client.renew_lease(lease).await.unwrap(), None);
    assert!(!client.txn().when(fence).then(Operation::put("late", "")).await.unwrap().succeeded);

    bob.release().await.unwrap();
    assert_eq!(next(&mut leaders).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_frees_a_lock_but_not_a_lease() {
    const LONG: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let lease = client.lease(LONG).await.unwrap().id();
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    // This thread has no runtime.
    std::thread::spawn(|| drop(lock)).join().unwrap();
    client.lock("job").wait(SOON).await.unwrap().release().await.unwrap();
    assert!(client.renew_lease(lease).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_are_atomic_and_keep_the_lifetime_and_the_type_of_a_key() {
    const LONG: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::start(1).await;
    let client = muster_client::Client::builder().endpoint(cluster.endpoint(0)).timeout(SOON).build().unwrap();
    let increments = (0..8).map(|_| client.increment("count", 2));
    let mut sums = futures_util::future::try_join_all(increments.map(IntoFuture::into_future)).await.unwrap();
    sums.sort();
    assert_eq!(sums, [2, 4, 6, 8, 10, 12, 14, 16]);
    assert!(matches!(client.increment("count", i64::MAX).await, Err(Error::InvalidValue(_))));

    let lease = client.lease(LONG).await.unwrap();
    client.put_json("leased", &[1]).lease(lease.id()).await.unwrap();
    client.put_json("expiring", &[1]).ttl(LONG).await.unwrap();
    for key in ["leased", "expiring"] {
        let before = client.get(key).await.unwrap().unwrap();
        client.update(key, |entry| Ok(entry.unwrap().text()?.replace(']', ",2]"))).await.unwrap();
        let entry = client.get(key).await.unwrap().unwrap();
        assert_eq!((entry.json(), entry.content_type.as_deref()), (Ok([1, 2]), Some("application/json")));
        assert_eq!(entry.lease, before.lease);
        let left = client.lease_info(entry.lease.unwrap(), None).await.unwrap().unwrap().remaining_ms;
        assert!((LONG / 2..=LONG).contains(&Duration::from_millis(left)));
        assert!(matches!(client.increment(key, 1).await, Err(Error::InvalidValue(_))));
    }

    // The client's own updates do not make each other start over.
    let rounds = AtomicUsize::new(0);
    let updates = (0..8).map(|_| client.update("rounds", |_| Ok(rounds.fetch_add(1, Ordering::Relaxed).to_string())));
    futures_util::future::try_join_all(updates.map(IntoFuture::into_future)).await.unwrap();
    assert_eq!(rounds.into_inner(), 8);

    // A key that vanishes between the read and the write returns only with a TTL.
    let vanish = |entry: Option<&muster_client::Entry>| {
        if let Some(entry) = entry {
            let delete = client.delete(&entry.key).into_future();
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(delete))?;
        }
        Ok("new")
    };
    assert_eq!(client.update("expiring", vanish).await.unwrap_err(), Error::ConditionFailed { current: None });
    assert_eq!(client.increment("expiring", 1).ttl(LONG).await, Ok(1));
    assert!(client.update("expiring", vanish).ttl(LONG).await.unwrap().created);
    assert!(client.get("expiring").await.unwrap().unwrap().lease.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_gets_whole_pages_resumes_and_starts_over_after_a_compaction() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for hundred in 0..3 {
        let puts = (0..100).map(|key| Operation::put(format!("k/{hundred}{key:02}"), "v"));
        puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    }
    // Returns the names of the events up to `last`, and the id of that event.
    let read = async |id: &str, last: &str| {
        let headers = vec![("Last-Event-ID".to_owned(), id.into())];
        let watch = client.forward("GET", "/watch?prefix=k/&initial=true", headers, Default::default());
        let mut body = watch.await.unwrap().body;
        let mut text = String::new();
        while !(text.contains(&format!("event: {last}")) && text.ends_with("\n\n")) {
            text += str::from_utf8(&timeout(SOON, body.next()).await.unwrap().unwrap().unwrap()).unwrap();
        }
        let names = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("event: ")));
        (names.join(" "), text.trim_end().rsplit_once("id: ").unwrap().1.to_owned())
    };
    let (names, id) = read("", "synced").await;
    assert_eq!(names, format!("reset {}synced", "put ".repeat(300)));

    client.delete("k/000").await.unwrap();
    assert_eq!(read(&id, "delete").await.0, "progress delete");

    client.admin().compact(client.delete("k/001").await.unwrap().revision).await.unwrap();
    assert_eq!(read(&id, "synced").await.0, format!("reset {}synced", "put ".repeat(298)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn a_mirror_ends_if_its_node_stays_without_a_leader() {
    let mut cluster = Cluster::start(3).await;
    let node = cluster.client().at(cluster.endpoint(0)).unwrap();
    let watch = node.forward("GET", "/watch?initial=true&progress=100ms&timeout=1s", Vec::new(), Default::default());
    let body = watch.await.unwrap().body;
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let pieces: Vec<_> = timeout(SOON, body.map(Result::unwrap).collect()).await.unwrap();
    assert!(String::from_utf8(pieces.concat()).unwrap().contains("this node has no leader"));
}

/// Runs `muster ARGS -- sh -c SCRIPT`.
async fn with_script(cluster: &Cluster, args: &[&str], script: &str) -> CommandOutput {
    muster(&[&["--endpoint", &cluster.endpoint(0)], args, &["--", "sh", "-c", script]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_run_for_each_change_and_under_a_lock() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let run = async |args: &[&str], script: &str| with_script(&cluster, args, script).await;

    let put = client.put("jobs/1", "first").await.unwrap().revision;
    client.put("other", "").await.unwrap();
    let delete = client.delete("jobs/1").await.unwrap().revision;
    let script = r#"echo "$MUSTER_WATCH_REVISION $MUSTER_WATCH_TYPE $MUSTER_WATCH_KEY $(cat)."
                    [ "$MUSTER_WATCH_TYPE" = put ] || exit 42"#;
    let said = run(&["watch", "--prefix", "jobs/", "--start-revision", "1"], script).await.exits(42);
    assert_eq!(said.out, format!("{put} put jobs/1 first.\n{delete} delete jobs/1 .\n"));
    assert!(said.err.contains(&format!("--start-revision {delete}")), "{}", said.err);

    // `mkdir` fails if another holder is running.
    let directory = cluster.directory("held").display().to_string();
    let script = format!("mkdir {directory} && sleep 0.2 && rmdir {directory} && echo $MUSTER_LOCK_TOKEN");
    let holder = async || run(&["lock", "backup"], &script).await.exits(0).out;
    let (first, second, third) = tokio::join!(holder(), holder(), holder());
    assert!(first != second && second != third && first != third);
    run(&["lock", "backup"], "exit 42").await.exits(42);

    let revoke_lock = async {
        eventually("the command runs", SOON, async || cluster.directory("held").exists().then_some(())).await;
        let holder = client.holder("backup").await.unwrap().unwrap();
        run(&["lock", "backup", "--wait", "0s"], "true").await.exits(4);
        client.revoke_lease(holder.lease).await.unwrap();
    };
    let script = format!("mkdir {directory}; sleep 50; echo finished");
    let (said, ()) = tokio::join!(run(&["lock", "backup"], &script), revoke_lock);
    assert!(said.out.is_empty() && said.exits(1).err.contains("was lost"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn a_signal_ends_a_command_and_its_children() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let run = async |args: &[&str], script: &str| with_script(&cluster, args, script).await;
    // The child is an orphan, has a process group of its own, and ignores the signal.
    let script = |signal| {
        format!(r#"setsid -f sh -c "trap '' {signal}; kill -{signal} $PPID; sleep 9; echo survived"; sleep 9"#)
    };
    for (signal, status) in [("QUIT", 131), ("TERM", 143)] {
        assert_eq!(
            run(&["lock", "backup", "--ttl", "1h", "--grace-period", "1s"], &script(signal)).await.exits(status).out,
            ""
        );
        assert_eq!(client.holder("backup").await.unwrap(), None);
    }

    // The first command leaves a child that holds its input open and reads nothing. Only the second command ends it.
    client.put("job", vec![0; 500_000]).await.unwrap();
    let second = client.put("job", "").await.unwrap().revision;
    let pid = cluster.directory("pid").display().to_string();
    let leave_child = format!("exec 3<&0; sleep 50 <&3 >&- 2>&- & echo $! >{pid}; exit");
    let idle = format!("[ $MUSTER_WATCH_REVISION = {second} ] || {{ {leave_child}; }}; kill $(cat {pid}) || exit 9");
    let said =
        run(&["watch", "job", "--start-revision", "1", "--grace-period", "1s"], &format!("{idle}; {}", script("TERM")))
            .await
            .exits(143);
    assert!(said.out.is_empty() && said.err.contains(&format!("--start-revision {second}")), "{}", said.err);

    // A client that gives up leaves the queue.
    let _held = client.lock("backup").await.unwrap();
    let queue = async || client.list("_locks/backup/").await.unwrap().next_page().await.unwrap().unwrap().len();
    let queued = eventually("the second client waits", SOON, async || (queue().await == 2).then_some(()));
    assert!(client.lock("backup").unless(queued).await.unwrap().is_err());
    assert_eq!(queue().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn a_holder_that_is_cut_off_stops_before_its_lease_ends() {
    let cluster = Cluster::start(1).await;
    let node = cluster.nodes[0].process.pid();
    let now = "date +%s.%N";
    let script = format!("trap '{now}; kill -CONT {node}' TERM; {now}; kill -STOP {node}; sleep 50 & wait");
    let said = with_script(&cluster, &["lock", "backup", "--ttl", "4s"], &script).await;
    let times: Vec<f64> = said.exits(1).out.lines().map(|time| time.parse().unwrap()).collect();
    // SIGTERM is due after 2.75 s.
    assert!(times[1] - times[0] < 3.7, "{times:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_holder_of_a_lock_reads_the_writes_of_the_previous_holder() {
    let cluster = Cluster::start(1).await;
    let previous = cluster.client();
    let next = cluster.client();
    let lock = previous.lock("counter").await.unwrap();
    let written = previous.put("counter", "1").await.unwrap().revision;
    lock.release().await.unwrap();

    // A local read waits for the client's revision, even on a follower that lags.
    let _lock = next.lock("counter").await.unwrap();
    assert!(next.revision() > written, "the client is at revision {}, before the write at {written}", next.revision());
}
