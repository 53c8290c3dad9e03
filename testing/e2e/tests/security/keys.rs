//! The encryption of peer traffic, with real processes. Outsiders must learn nothing, and the secret must be replaceable
//! under load. Each node has its own secret file, so that the nodes can be in different stages of a rotation.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use muster_api::cluster::{MemberState, Security};
use muster_cluster::keyring::Keyring;
use muster_cluster::swim::wire::{ClusterHash, Preface, StreamKind};
use muster_e2e::cli::{muster, system};
use muster_e2e::cluster::SOON;
use muster_e2e::keys::{new_key, write_secret_file};
use muster_e2e::load::Load;
use muster_e2e::{Cluster, Plan, Tap, eventually};
use uuid::Uuid;

/// The beginning of the warning about foreign keys.
const OTHER_KEYS: &str = "dropped datagrams and connections without a valid key";
/// Number of consecutive key changes under load.
const CHANGES: usize = 4;
const ALL: &[usize] = &[0, 1, 2];
const ADDED: &str = "stage = added";
const SWITCHED: &str = "stage = switched";

fn secret_file(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory(&format!("secret-{node}"))
}

/// The names under which a node reports these lines of a secret file.
fn key_names(lines: &[&str]) -> Vec<String> {
    let keys = lines.iter().filter(|line| ![ADDED, SWITCHED].contains(line));
    Keyring::parse(&Vec::from_iter(keys.copied()).join("\n")).unwrap().entry_names()
}

/// The lines of the secret file after each step of a rotation.
fn rotation<'a>(old: &'a str, new: &'a str) -> [Vec<&'a str>; 3] {
    [vec![old, new, ADDED], vec![new, old, SWITCHED], vec![new]]
}

async fn security(cluster: &Cluster, node: usize) -> Security {
    cluster.status(node).await.security
}

/// Replaces the secret file of one node after the other, and waits until each node reports the new keys.
async fn change_keys(cluster: &Cluster, nodes: &[usize], lines: &[&str]) {
    for &node in nodes {
        write_secret_file(&secret_file(cluster, node), lines);
        eventually("the node uses the new keys", SOON, async || {
            (security(cluster, node).await.secrets == key_names(lines)).then_some(())
        })
        .await;
    }
}

/// Waits until the output of `muster doctor` contains `finding`.
async fn doctor_reports(cluster: &Cluster, finding: &str) {
    eventually(finding, SOON, async || {
        let profile = format!("--profile={}", cluster.directory("profile").display());
        let output = muster(&["doctor", "-o", "json", "--endpoint", &cluster.endpoint(0), &profile]).await;
        output.json().to_string().contains(finding).then_some(())
    })
    .await;
}

/// Writes a secret file with these lines for each node, and starts the registry, which shares the first node's file.
/// Returns the cluster, still without nodes, and the flag for each node.
async fn prepare(nodes: usize, lines: &[&str]) -> (Cluster, Vec<String>) {
    let mut cluster = Plan::new(0).expect(nodes).lay();
    cluster.use_own_certificates();
    let files = (0..nodes).map(|node| write_secret_file(&secret_file(&cluster, node), lines));
    let flags = Vec::from_iter(files.map(|file| format!("--secret={}", file.display())));
    cluster.registry.process.args_mut().push(flags[0].clone());
    cluster.registry.start().await;
    (cluster, flags)
}

/// Starts three nodes whose secret files have these lines. The peers of each node reach it only through a tap.
async fn cluster(lines: &[&str]) -> (Cluster, Vec<Tap>) {
    let (mut cluster, flags) = prepare(3, lines).await;
    let mut taps = Vec::new();
    for flag in &flags {
        taps.push(cluster.add_behind_tap(Duration::ZERO, &[flag]).await);
    }
    cluster.start_all().await;
    let members = cluster.nodes[0].members(&cluster.http).await.unwrap().members;
    let tapped = |peer: &str| peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip() != IpAddr::V4(cluster.ip));
    assert!(members.iter().all(|member| tapped(&member.peer)), "{members:?}");
    (cluster, taps)
}

/// Number of packets and connections that a node has dropped because of their encryption, by reason.
async fn dropped(cluster: &Cluster, node: usize) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for reason in ["unsealed", "unknown_key", "bad_seal", "replayed"] {
        let count = cluster.nodes[node].dropped(&cluster.http, reason).await;
        counts.insert(reason, count.expect("every reason has a metric"));
    }
    counts
}

/// Whether the recorded traffic contains this text, and the total number of bytes.
fn heard(taps: &[Tap], what: &str) -> (bool, usize) {
    let all: Vec<Vec<u8>> = taps.iter().map(Tap::take).collect();
    let found = all.iter().any(|bytes| bytes.windows(what.len()).any(|window| window == what.as_bytes()));
    (found, all.iter().map(Vec::len).sum())
}

/// Sends bytes to a peer port as an outsider and returns the response until the node closes the connection.
fn probe(cluster: &Cluster, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(cluster.nodes[0].peer()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stream.write_all(bytes).unwrap();
    let mut heard = Vec::new();
    match stream.read_to_end(&mut heard) {
        Ok(_) => heard,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => heard,
        Err(error) => panic!("the node did not close the connection: {error}"),
    }
}

/// The preface with which a member without encryption opens a connection.
fn open_preface() -> Vec<u8> {
    Preface::new(StreamKind::Application(17), ClusterHash::from_name("muster"), Uuid::from_u128(7), None)
        .encode()
        .to_vec()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_outsider_without_the_key_learns_nothing() {
    let key = new_key();
    let (mut cluster, taps) = cluster(&[&key]).await;
    for node in 0..3 {
        // The members must never reject each other's packets, not even the first ones.
        assert!(dropped(&cluster, node).await.values().all(|count| *count == 0), "{:?}", dropped(&cluster, node).await);
    }
    cluster.http.put(cluster.nodes[0].url("/kv/the-very-key"), "the very value").ok().await;
    assert_eq!(probe(&cluster, &open_preface()), b"");
    assert_eq!(probe(&cluster, &[b"MSTS\x01\0\0\0".as_slice(), &open_preface()[8..16], &[9; 104]].concat()), b"");
    assert_eq!(probe(&cluster, &[0; 200]), b"");

    let peer = cluster.nodes[0].peer().to_string();
    let other = write_secret_file(&cluster.directory("secret-other"), &[&new_key()]);
    let without = cluster.add(&["--join", &peer]);
    let wrong = cluster.add(&["--join", &peer, "--secret", other.to_str().unwrap()]);
    for outsider in [without, wrong] {
        cluster.nodes[outsider].start().await;
    }
    let before = dropped(&cluster, 0).await;
    eventually("both outsiders are rejected repeatedly", SOON, async || {
        let now = dropped(&cluster, 0).await;
        (["unsealed", "unknown_key"].iter().all(|reason| now[reason] > before[reason] + 3)).then_some(())
    })
    .await;
    for outsider in [without, wrong] {
        let members = cluster.nodes[outsider].members(&cluster.http).await.unwrap();
        assert_eq!(members.members.len(), 1, "{members:?}");
    }
    let members = cluster.nodes[1].members(&cluster.http).await.unwrap().members;
    assert_eq!(members.iter().filter(|member| member.state == MemberState::Alive).count(), 3);
    assert_eq!(members.len(), 3);

    let metrics = cluster.http.get(cluster.nodes[0].url("/metrics")).ok().await.text();
    assert!(!metrics.contains(&key));
    assert!(cluster.nodes[0].process.has_logged(OTHER_KEYS), "{}", cluster.nodes[0].process.run_log());
    let all: Vec<u8> = taps.iter().flat_map(Tap::take).collect();
    for secret in ["the-very-key", "the very value", "harness/usable", "voter", &key] {
        assert!(
            !all.windows(secret.len()).any(|window| window == secret.as_bytes()),
            "{secret} was sent in plain text"
        );
    }
    assert!(all.len() > 10_000, "the taps recorded only {} bytes", all.len());
}

/// Writers that use the client library, which retries, and writers that send plain requests to every node.
struct Writers {
    program: Load,
    plain: Load,
}

impl Writers {
    fn start(cluster: &Cluster) -> Self {
        let program = Load::client(&cluster.client(), "rotate/program", 2);
        // A long timeout, so that a delay on a busy machine does not count as a lost write.
        let timeout = Duration::from_secs(15);
        let plain = Load::plain_within(&cluster.http, &cluster.endpoints(), "rotate/plain", 6, timeout);
        Self { program, plain }
    }

    async fn go_on(&self) {
        self.program.more_acks(50, SOON).await;
        self.plain.more_acks(100, SOON).await;
    }

    /// Stops the writers. All writes must have been acknowledged.
    async fn all_were_acked(self) {
        for history in [self.program.stop().await, self.plain.stop().await] {
            let failed: Vec<_> = history.not_acked().collect();
            assert!(failed.is_empty(), "{}: {failed:#?}", history.counts());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn encryption_is_enabled_and_keys_change_under_load() {
    let key = new_key();
    let (cluster, taps) = cluster(&["plain", &key]).await;
    let load = Writers::start(&cluster);
    load.go_on().await;

    assert!(!probe(&cluster, &open_preface()).is_empty(), "members without encryption get an answer");
    assert!(heard(&taps, "rotate/").0, "without encryption, the traffic is readable");
    for lines in [&[&key, "plain"][..], &[&key]] {
        change_keys(&cluster, ALL, lines).await;
        load.go_on().await;
    }
    heard(&taps, "rotate/");
    load.go_on().await;
    let (readable, bytes) = heard(&taps, "rotate/");
    assert!(!readable && bytes > 10_000, "{bytes} bytes");

    let mut old = key;
    // Each key change closes all connections between the members, while writes are in flight.
    for _ in 0..CHANGES {
        let new = new_key();
        for lines in rotation(&old, &new) {
            change_keys(&cluster, ALL, &lines).await;
            load.go_on().await;
        }
        old = new;
    }
    load.all_were_acked().await;
    assert!(!heard(&taps, "rotate/").0, "the traffic stays unreadable during key changes");
    for node in 0..3 {
        let dropped = dropped(&cluster, node).await;
        assert!(dropped.values().all(|count| *count == 0), "n{}: {dropped:?}", node + 1);
    }
    assert_eq!(probe(&cluster, &open_preface()), b"");
}

/// Writes are being forwarded to the leader when the connection closes. The follower must forward them again, and the
/// leader must apply them only once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn forwarded_writes_survive_the_removal_of_a_key() {
    let (old, new) = (new_key(), new_key());
    let [added, switched, settled] = rotation(&old, &new);
    let (mut cluster, flags) = prepare(3, &added).await;
    for flag in &flags {
        // A long election timeout, so that the short pause of the leader causes no election.
        cluster.add(&[flag, "--election-timeout", "10s"]);
    }
    let leader = cluster.start_all().await;
    let term = cluster.status(leader).await.term;
    // The open connections still use the first key.
    change_keys(&cluster, ALL, &switched).await;

    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    cluster.nodes[leader].process.pause();
    let write = |n: usize| {
        let url = cluster.nodes[followers[n % 2]].url(&format!("/kv/under-way/{n}"));
        tokio::spawn(cluster.http.put(url, n.to_string()).query("timeout", "15s").within(SOON).send())
    };
    let pending: Vec<_> = (0..40).map(write).collect();
    for node in &followers {
        eventually("the follower has accepted and forwarded all writes", SOON, async || {
            // 20 writes and this request.
            let in_flight: u64 = cluster.nodes[*node].metric(&cluster.http, "muster_http_in_flight").await?;
            (in_flight == 21).then_some(())
        })
        .await;
    }
    // The followers close their connections to the leader.
    change_keys(&cluster, &followers, &settled).await;
    cluster.nodes[leader].process.resume();
    let mut revisions = BTreeSet::new();
    for written in pending {
        let response = written.await.unwrap().unwrap();
        assert!(response.is_ok(), "{} {}", response.status, response.text());
        revisions.insert(response.revision());
    }
    assert_eq!(revisions.len(), 40);
    assert_eq!(cluster.everything(followers[1], "under-way/").await.len(), 40);
    let first = revisions.first().unwrap();
    let last = revisions.last().unwrap();
    assert_eq!(last - first, 39, "a repeated write was applied twice");
    assert_eq!(cluster.status(leader).await.term, term, "the leader did not change");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_member_that_missed_a_key_change_needs_the_new_key() {
    let old = new_key();
    let (mut cluster, _taps) = cluster(&[&old]).await;
    cluster.nodes[2].stop().await;
    eventually("the others have noticed the stopped member", SOON, async || {
        let members = cluster.nodes[0].members(&cluster.http).await?.members;
        (members.iter().filter(|member| member.state == MemberState::Alive).count() == 2).then_some(())
    })
    .await;
    let new = new_key();
    for lines in rotation(&old, &new) {
        change_keys(&cluster, &[0, 1], &lines).await;
    }

    cluster.nodes[2].spawn();
    let seen = eventually("the member is rejected repeatedly", SOON, async || {
        let seen = dropped(&cluster, 0).await;
        (seen["unknown_key"] > 3).then_some(seen)
    })
    .await;
    eventually("both sides log that their keys differ", SOON, async || {
        let mut logged = [0, 2].iter().map(|node| cluster.nodes[*node].process.has_logged(OTHER_KEYS));
        logged.all(|said| said).then_some(())
    })
    .await;
    assert!(seen["unsealed"] == 0 && seen["bad_seal"] == 0, "{seen:?}");
    let members = cluster.nodes[0].members(&cluster.http).await.unwrap().members;
    assert_eq!(members.iter().filter(|member| member.state == MemberState::Alive).count(), 2);

    // The member needs no restart.
    write_secret_file(&secret_file(&cluster, 2), &[&new]);
    cluster.nodes[2].ready().await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_shows_which_nodes_have_loaded_the_secret_file() {
    let (old, new) = (new_key(), new_key());
    let [added, ..] = rotation(&old, &new);
    let (mut cluster, flags) = prepare(3, &[&old]).await;
    for flag in &flags {
        cluster.add(&[flag]);
    }
    cluster.start_all().await;
    let both = key_names(&added).join(", ");

    change_keys(&cluster, &[0, 1], &added).await;
    doctor_reports(&cluster, &format!("the same secret file: [{}] at n3; [{both}] at ", key_names(&[&old])[0])).await;
    change_keys(&cluster, &[2], &added).await;
    doctor_reports(&cluster, "the rotation of the secret is not finished").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_secret_file_leaves_the_keys_unchanged() {
    let key = new_key();
    let (mut cluster, flags) = prepare(1, &[&key]).await;
    let file = secret_file(&cluster, 0);
    cluster.add(&[&flags[0]]);
    cluster.start_all().await;
    let is_rejected = async |reason: &str| {
        eventually(reason, SOON, async || {
            let error = security(&cluster, 0).await.reload_error?;
            (error.contains(reason) && cluster.nodes[0].process.has_logged(&error)).then_some(())
        })
        .await;
        assert_eq!(security(&cluster, 0).await.secrets, key_names(&[&key]));
    };

    for (content, reason) in
        [("", "contains no key"), (&key[1..], "line 1 is neither"), ("plain", "expected one secret")]
    {
        write_secret_file(&file, &[content]);
        is_rejected(reason).await;
    }
    fs::remove_file(&file).unwrap();
    is_rejected("not a regular file").await;
    // Reading a pipe would block the reload forever.
    system("mkfifo", &[file.to_str().unwrap()]).await.exits(0);
    doctor_reports(&cluster, "n1 cannot reload its keys").await;
    assert_eq!(probe(&cluster, &open_preface()), b"");

    change_keys(&cluster, &[0], &[&key, &new_key(), ADDED]).await;
    assert_eq!(security(&cluster, 0).await.reload_error, None);
}
