//! Locks with a limit. The torture checks them under kills and partitions.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_client::{Client, ErrorCode};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::connect;
use muster_e2e::{Cluster, Plan, eventually};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{
    CampaignRequest, Done, LeaseGrantRequest, LeaseResponse, LockResponse, UnlockRequest,
};
use serde_json::json;
use tokio::time::timeout;

const LONG: Duration = Duration::from_secs(3_600);

async fn until_held(client: &Client, holders: usize, waiting: u64) {
    eventually(&format!("{holders} holders and {waiting} waiters"), SOON, async || {
        let lock = client.admin().locks(None).await.ok()?.locks.pop()?;
        ((lock.holders().count(), lock.waiting) == (holders, waiting)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_wakes_no_more_waiters_than_the_limit() {
    const WAITERS: usize = 10;
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].process.set_env("RUST_LOG", "info,muster_server::service::lock=debug");
    cluster.start_all().await;
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    let mut holders = Vec::new();
    for _ in 0..3 {
        holders.push(client.lock("pool").limit(3).ttl(LONG).await.unwrap());
    }
    let until_waiting = async |waiters: usize| {
        // A waiter watches its own key, and the three ahead of it.
        let watches = async || node.metric::<usize>(&cluster.http, "muster_watches").await;
        eventually("the waiters' watches", SOON, async || (watches().await? == 4 * waiters).then_some(())).await;
    };
    let mut waiters = Vec::new();
    for count in 1..=WAITERS {
        let request = json!({"ttl": "1h", "limit": 3, "wait": "1m"});
        waiters.push(tokio::spawn(cluster.http.post(node.url("/locks/pool"), &request).within(LONG).ok()));
        until_waiting(count).await;
    }

    // The newest holder has the most waiters within its reach.
    holders.pop().unwrap().release().await.unwrap();
    timeout(SOON, waiters.remove(0)).await.unwrap().unwrap();
    let wakeups = || node.process.run_log().matches("waking the lock request").count();
    eventually("three wakeups", SOON, async || (wakeups() >= 3).then_some(())).await;
    until_waiting(WAITERS - 1).await;
    assert_eq!(wakeups(), 3);

    // The oldest holder is not the predecessor of any waiter, but the first waiter still notices its release.
    holders.remove(0).release().await.unwrap();
    timeout(SOON, waiters.remove(0)).await.unwrap().unwrap();
    until_waiting(WAITERS - 2).await;
    until_held(&client, 3, WAITERS as u64 - 2).await;
    assert_eq!(wakeups(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn etcds_lock_and_the_command_line_share_a_semaphore() {
    let cluster = Cluster::start_empty().await;
    let (client, endpoint) = (cluster.client(), cluster.endpoint(0));
    let run =
        async |command: &str| muster(&Vec::from_iter(["-e", &endpoint].into_iter().chain(command.split(' ')))).await;
    let pool = || client.lock("pool").limit(2).ttl(LONG);
    let first = pool().await.unwrap();
    run("lock pool --limit 2 --wait 0s -- true").await.exits(0);
    run("lock pool --wait 0s -- true").await.exits(4);
    run("lock pool --limit 0 -- true").await.exits(2);
    assert_eq!(pool().limit(0).await.unwrap_err().code(), Some(ErrorCode::BadRequest));
    let second = pool().await.unwrap();
    run("lock pool --limit 2 --wait 0s -- true").await.exits(4);

    let etcd = connect(cluster.endpoint(0)).await.unwrap();
    // The key of a negative lease id has a minus sign.
    etcd.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl: 600, id: -42 }).await.unwrap();
    let request = CampaignRequest { name: "_locks/pool".into(), lease: -42, ..Default::default() };
    let exclusive = etcd.call_unary::<LockResponse>(Method::Lock, &request);
    let (exclusive, ()) = tokio::join!(exclusive, async {
        until_held(&client, 2, 1).await;
        let table = run("status locks").await.exits(0).out;
        for (row, token) in table.lines().skip(1).zip([first.token(), second.token()]) {
            assert_eq!(Vec::from_iter(row.split_whitespace().take(6)).join(" "), format!("pool 2 of 2 1 {token}"));
        }
        assert_eq!(table.lines().count(), 3, "{table}");
        first.release().await.unwrap();
        run("lock pool --limit 2 --wait 0s -- true").await.exits(4);
        second.release().await.unwrap();
    });
    run("lock pool --limit 2 --wait 0s -- true").await.exits(4);
    etcd.call_unary::<Done>(Method::Unlock, &UnlockRequest { key: exclusive.unwrap().key }).await.unwrap();
    run("lock pool --limit 2 --wait 0s -- true").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_table_of_leases_hides_keys_with_a_ttl_unless_asked() {
    let cluster = Cluster::start_empty().await;
    let (client, endpoint) = (cluster.client(), cluster.endpoint(0));
    let _lock = client.lock("job").ttl(LONG).await.unwrap();
    client.put("session", "").ttl(LONG).await.unwrap();
    for (flags, has_session) in [(&[][..], false), (&["--all"], true), (&["-o", "plain"], true)] {
        let listed = muster(&[&["-e", &endpoint, "lease", "list"], flags].concat()).await.exits(0).out;
        assert_eq!((listed.contains("_locks/job/"), listed.contains("session")), (true, has_session), "{listed}");
    }
    assert_eq!(client.admin().leases(None).await.unwrap().leases.len(), 2);
}
