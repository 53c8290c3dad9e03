//! Registered keys exist for as long as their process does, through the library and through `muster register`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::time::Duration;

use futures_util::TryStreamExt;
use muster_client::{Client, Entry, Error, ErrorCode, Registration, RegistrationStatus};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Process, binaries, eventually};
use tokio::time::timeout;

/// A TTL that never passes in a test, so that neither an expiry nor a renewal can explain what the test sees.
const LONG: Duration = Duration::from_secs(3_600);

pub(super) async fn wait_for_value(client: &Client, key: &str, value: &str) -> Entry {
    let read = async || client.get(key).await.ok()?.filter(|entry| entry.value == value);
    eventually(&format!("{key} is {value}"), SOON, read).await
}

pub(super) async fn wait_until_absent(client: &Client, key: &str) {
    eventually(&format!("{key} is absent"), SOON, async || client.get(key).await.ok()?.is_none().then_some(())).await;
}

async fn wait_for_status(registration: &Registration, status: RegistrationStatus) {
    eventually(&format!("{status:?}"), SOON, async || (registration.status() == status).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_return_after_a_delete_or_a_lost_lease_and_go_with_their_registration() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let registration = client.register("s/host", "a").and("s/port", "80").ttl(LONG).await.unwrap();
    timeout(SOON, registration.registered()).await.unwrap().unwrap();
    let host = client.get("s/host").await.unwrap().unwrap();
    let port = client.get("s/port").await.unwrap().unwrap();
    assert_eq!((host.lease, host.modify_revision), (port.lease, port.modify_revision));

    client.delete("s/port").await.unwrap();
    assert_eq!(wait_for_value(&client, "s/port", "80").await.lease, host.lease);
    assert_eq!(client.get("s/host").await.unwrap().unwrap().version, 1);

    client.revoke_lease(host.lease.unwrap()).await.unwrap();
    let lease = wait_for_value(&client, "s/host", "a").await.lease;
    assert!(lease.is_some() && lease != host.lease);
    assert_eq!(client.get("s/port").await.unwrap().unwrap().lease, lease);

    registration.deregister().await.unwrap();
    assert!(cluster.everything(0, "s/").await.is_empty());
    drop(client.register("s/dropped", "").ttl(LONG).await.unwrap());
    wait_until_absent(&client, "s/dropped").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_keeps_the_key_and_a_predecessor_stands_by() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let mut events = client.watch_key("s").await.unwrap();
    let first = client.register("s", "first").ttl(LONG).await.unwrap();
    let second = client.register("s", "second").ttl(LONG).await.unwrap();
    wait_for_status(&first, RegistrationStatus::Superseded).await;
    first.deregister().await.unwrap();

    let third = client.register("s", "third").ttl(LONG).await.unwrap();
    wait_for_status(&second, RegistrationStatus::Superseded).await;
    third.deregister().await.unwrap();
    wait_for_status(&second, RegistrationStatus::Registered).await;

    for expected in [Some("first"), Some("second"), Some("third"), None, Some("second")] {
        let event = timeout(SOON, events.try_next()).await.unwrap().unwrap().unwrap();
        assert_eq!(event.value(), expected.map(str::as_bytes));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_registration_has_no_keys_and_leaves_them_to_a_successor() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let refused = client.register("s", vec![0; 3 << 20]).paused().await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::TooLarge));
    let mut events = client.watch_key("s").await.unwrap();
    let first = client.register("s", "first").ttl(LONG).paused().await.unwrap();
    first.pause().await.unwrap();
    assert_eq!(first.status(), RegistrationStatus::Paused);
    first.resume();
    timeout(SOON, first.registered()).await.unwrap().unwrap();
    first.pause().await.unwrap();
    assert_eq!(client.get("s").await.unwrap(), None);

    let second = client.register("s", "second").ttl(LONG).await.unwrap();
    first.resume();
    wait_for_status(&first, RegistrationStatus::Superseded).await;
    second.deregister().await.unwrap();
    for expected in [Some("first"), None, Some("second"), None, Some("first")] {
        let event = timeout(SOON, events.try_next()).await.unwrap().unwrap().unwrap();
        assert_eq!(event.value(), expected.map(str::as_bytes));
    }

    // A pause that fails in an outage still removes the keys afterwards.
    cluster.nodes[0].kill();
    first.pause().await.unwrap_err();
    assert_eq!(first.status(), RegistrationStatus::Paused);
    cluster.nodes[0].start().await;
    wait_until_absent(&client, "s").await;
    first.pause().await.unwrap();
    cluster.nodes[0].kill();
    first.deregister().await.expect("nothing is left to remove");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registration_starts_during_an_outage_and_follows_a_replaced_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.nodes[0].kill();
    let client = Client::builder().registries([cluster.registry.url()]).build().unwrap();
    let invalid = [client.register("", ""), client.register("s", "").and("s", "")];
    for builder in invalid.into_iter().chain([client.register("s", "").ttl(Duration::ZERO)]) {
        assert!(matches!(builder.await, Err(Error::Invalid(_))));
    }
    let registration = client.register("s", "here").ttl(LONG).await.unwrap();
    assert_eq!(registration.status(), RegistrationStatus::Pending);
    cluster.nodes[0].start().await;
    timeout(SOON, registration.registered()).await.unwrap().unwrap();

    cluster.replace_with_empty_cluster().await;
    wait_for_value(&cluster.client(), "s", "here").await;
    assert!(matches!(client.get("s").await, Err(Error::ClusterReplaced { .. })), "the application is still told");
    registration.deregister().await.unwrap();
    assert_eq!(client.get("s").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_outage_longer_than_the_ttl_does_not_touch_the_key() {
    const TTL: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let registration = client.register("s", "here").ttl(TTL).await.unwrap();
    let mut events = client.watch_key("s").await.unwrap();
    cluster.nodes[0].kill();
    assert!(timeout(3 * TTL, events.try_next()).await.is_err());
    assert_eq!(registration.status(), RegistrationStatus::Pending);

    cluster.nodes[0].start().await;
    wait_for_status(&registration, RegistrationStatus::Registered).await;
    assert!(timeout(2 * TTL, events.try_next()).await.is_err(), "the key expired or was written again");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_registers_keys_around_a_program_and_passes_on_its_status() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoint(0);
    let register = async |args: &[&str]| muster(&[&["-e", &endpoint, "register", "--ttl", "1h"], args].concat()).await;
    let get = format!("{} -e {endpoint} get", binaries::program("muster").display());
    let script = format!("echo $({get} s/host):$({get} s/port); exit 42");
    assert_eq!(register(&["s/host", "a", "s/port", "80", "--", "sh", "-c", &script]).await.exits(42).line(), "a:80");
    register(&["s/host", "a", "--", "/no/such/program"]).await.exits(127);
    assert!(cluster.everything(0, "s/").await.is_empty());
    assert!(register(&["s/host", "a", "s/port", "--", "true"]).await.exits(2).err.contains("s/port has no value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_outlives_an_outage_and_is_deregistered_before_it_has_shut_down() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let may_exit = cluster.directory("may-exit");
    let script = format!("trap '' TERM; echo started; until [ -e {} ]; do sleep 0.1; done", may_exit.display());
    let args = ["-e", &cluster.endpoint(0), "register", "--ttl", "1h", "s", "here", "--", "sh", "-c", &script];
    let mut command = Process::new("register", binaries::program("muster"), args.map(str::to_owned));

    cluster.nodes[0].kill();
    command.spawn();
    let has_started = async || command.run_log().lines().any(|line| line.ends_with("started")).then_some(());
    eventually("the program starts while the cluster is down", SOON, has_started).await;
    cluster.nodes[0].start().await;
    wait_for_value(&client, "s", "here").await;

    command.send_terminate();
    wait_until_absent(&client, "s").await;
    assert!(command.is_running());
    fs::write(may_exit, "").unwrap();
    assert!(command.wait(SOON).await.success());
}
