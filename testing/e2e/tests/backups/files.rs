//! Backup and restore, and both ways to move from etcd.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use muster_api::lease::LeaseInfo;
use muster_client::RingContext;
use muster_e2e::cli::{muster, muster_reading, run};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{Etcd, connect, etcdctl, prefix, program, put, range, revision};
use muster_e2e::{Cluster, Load, Plan, Process, binaries, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};

use crate::etcd::{next, watch};

async fn everything(client: &Client, revision: i64) -> Vec<KeyValue> {
    range(client, RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }).await.kvs
}

async fn log_in(url: &str, name: &str) -> Client {
    let mut client = connect(url).await.unwrap();
    let login = AuthenticateRequest { name: name.to_owned(), password: "secret".to_owned() };
    let token = eventually("a login", SOON, async || {
        client.call_unary::<AuthenticateResponse>(Method::Authenticate, &login).await.ok()
    })
    .await
    .token;
    client.metadata.insert("token", token.parse().unwrap());
    client
}

/// Writes keys of several sizes, with versions, a deleted key, and the leases 7 and 8.
async fn fill(client: &Client) {
    for (id, ttl) in [(7, 600), (8, 3_600)] {
        client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl }).await.unwrap();
    }
    for number in 0..300 {
        put(client, format!("k/{:03}", number % 200), vec![number as u8; number * 10], [0, 0, 7][number % 3]).await;
    }
    put(client, Bytes::from_static(b"\xff\0"), vec![1; 1 << 20], 0).await;
    // The older key holds this lock, although it is the second by name.
    put(client, "lock/8", "", 8).await;
    put(client, "lock/7", "", 7).await;
    client
        .call_unary::<DeleteRangeResponse>(
            Method::DeleteRange,
            &DeleteRangeRequest { key: "k/005".into(), ..Default::default() },
        )
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_keys_users_and_leases_and_never_goes_back() {
    let mut cluster = Cluster::start(1).await;
    let url = cluster.endpoint(0);
    let dir = cluster.directory("backups");
    let refused = muster(&["-e", &url, "backup", dir.join("today").to_str().unwrap()]).await.exits(1).err;
    assert!(refused.contains("backups does not exist"), "{refused}");
    fs::create_dir_all(&dir).unwrap();
    fill(&connect(&url).await.unwrap()).await;
    cluster.client().admin().set_config("history_keep", "3h").await.unwrap();
    muster_reading(&["-e", &url, "user", "add", "root"], b"secret\n").await.exits(0);
    let client = log_in(&url, "root").await;

    // The backup is one revision, although writes go on.
    let writer = client.clone();
    let writes = tokio::spawn(async move {
        for number in 0..=u64::MAX {
            put(&writer, format!("k/{:03}", number % 200), "later", 0).await;
        }
    });
    let backup = ["-e", &url, "-u", "root:secret", "backup", dir.to_str().unwrap(), "--keep", "2", "-o", "json"];
    let mut made = Vec::new();
    for _ in 0..3 {
        made.push(muster(&backup).await.exits(0).json());
    }
    writes.abort();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
    let file = made[1]["file"].as_str().unwrap();
    let at = made[1]["revision"].as_i64().unwrap();
    let expected = everything(&client, at).await;
    let mut seen = put(&client, "lost", "", 0).await;
    cluster.nodes[0].kill();

    let data = cluster.nodes[0].dir().display().to_string();
    assert!(
        muster(&["restore", file, "--replace", "--data-dir", &data]).await.exits(1).err.contains("it is not empty")
    );
    let mut bytes = fs::read(file).unwrap();
    let corrupt = dir.join("damaged").display().to_string();
    bytes[100_000] ^= 1;
    let earlier = format!("{data}-earlier");
    muster(&["restore", file, "--replace", "--data-dir", &earlier]).await.exits(0);
    for content in [&bytes[..], &bytes[..5_000]] {
        fs::write(&corrupt, content).unwrap();
        let new = format!("{data}-{}", content.len());
        assert!(
            muster(&["restore", &corrupt, "--replace", "--data-dir", &new])
                .await
                .exits(1)
                .err
                .contains("checksum mismatch")
        );
        assert!(
            run("muster-node", &["--data-dir", &new], b"").await.exits(1).err.contains("a restore was interrupted")
        );
        assert!(run("muster-node", &["check", "--data-dir", &new], b"").await.exits(1).err.contains("holds a restore"));
        muster(&["restore", &corrupt, "--replace", "--data-dir", &earlier]).await.exits(1);
        muster_reading(&["restore", "-", "--replace", "--data-dir", &earlier], content).await.exits(1);
        assert!(!fs::read(format!("{earlier}/restoring")).unwrap().is_empty(), "the earlier restore is gone");
    }
    let inside = format!("{earlier}/today.backup");
    fs::copy(file, &inside).unwrap();
    muster(&["restore", &inside, "--replace", "--data-dir", &earlier]).await.exits(0);
    let kept = fs::read(&inside).expect("a restore keeps the operator's files");
    muster_reading(&["restore", "-", "--replace", "--data-dir", &earlier], &kept).await.exits(0);
    // A node does not start on half a restore, and the next restore begins anew.
    fs::write(format!("{data}/restoring"), "").unwrap();
    assert!(run("muster-node", &["--data-dir", &data], b"").await.exits(1).err.contains("a restore was interrupted"));

    for _ in 0..2 {
        muster(&["restore", file, "--replace", "--data-dir", &data]).await.exits(0);
        cluster.nodes[0].start().await;
        let new = cluster.add(&[]);
        cluster.nodes[new].start().await;
        let client = log_in(&cluster.endpoint(new), "root").await;
        assert!(everything(&client, 0).await == expected);
        let (mut resumed, _) =
            watch(&client, WatchCreateRequest { key: "k".into(), start_revision: seen + 1, ..Default::default() })
                .await;
        assert!(next::<WatchResponse>(&mut resumed).await.compact_revision > seen, "a watch notices the restore");
        let as_root =
            |path: &str| cluster.http.get(cluster.nodes[0].url(path)).header("Authorization", "Basic cm9vdDpzZWNyZXQ=");
        assert!(as_root("/cluster/config").ok().await.text().contains("3h"));
        assert!(as_root("/leases/8").ok().await.json::<LeaseInfo>().remaining_ms > 3_500_000);
        seen = revision(&client.call_unary::<Done>(Method::LeaseRevoke, &Lease { id: 7 }).await.unwrap().header);
        assert_eq!(everything(&client, 0).await.len(), expected.iter().filter(|kv| kv.lease != 7).count());
        cluster.nodes[new].kill();
        cluster.nodes[0].kill();
        fs::write(format!("{data}/restoring"), "").unwrap();
        // The registry has the record of the first restore, which the backup does not know.
        cluster.registry.process.kill();
        cluster.registry.wipe();
        cluster.registry.start().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_snapshot_of_etcd_is_restored_with_its_users() {
    let etcd = Etcd::single().await;
    let mut cluster = Plan::new(1).without_registry().lay();
    let url = etcd.endpoint();
    let file = cluster.directory("etcd.db").display().to_string();
    let source = connect(&url).await.unwrap();
    fill(&source).await;
    let expected = everything(&source, 0).await;
    let commands = "compaction 100,user add root:secret,user grant-role root root,user add ann:secret,role add r,\
                    role grant-permission r --prefix read k/,user grant-role ann r,auth enable";
    for command in commands.split(',').chain([&*format!("--user root:secret snapshot save {file}")]) {
        etcdctl(&url, &command.split(' ').collect::<Vec<_>>()).await.exits(0);
    }
    let data = cluster.nodes[0].dir().display().to_string();
    muster(&["restore", &file, "--data-dir", &data]).await.exits(0);
    cluster.nodes[0].start().await;
    muster(&["-e", &cluster.endpoint(0), "-u", "root:secret", "wait", "leader"]).await.exits(0);
    let url = cluster.endpoint(0);
    assert!(everything(&log_in(&url, "root").await, 0).await == expected);
    assert_eq!(range(&log_in(&url, "ann").await, prefix("k/")).await.count, 199);
    muster(&["-e", &url, "-u", "ann:secret", "get", "lock/7"]).await.exits(1);
    assert!(
        etcdctl(&url, &["--user", "root:secret", "lease", "timetolive", "8", "--keys"]).await.out.contains("[lock/8]")
    );
    etcdctl(&url, &["--user", "root:secret", "lease", "keep-alive", "--once", "8"]).await.exits(0);

    // A file that etcdctl saves from Muster can be restored too.
    etcdctl(&url, &["--user", "root:secret", "snapshot", "save", &file]).await.exits(0);
    muster(&["restore", &file, "--clone", "--data-dir", &format!("{data}-again")]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_data_dir_of_etcd_is_refused_with_working_advice() {
    // With this interval, the writes are only in the log when etcd dies.
    let mut etcd = Etcd::start(program("etcd"), 1, &["--backend-batch-interval=1h"]).await.unwrap();
    let source = connect(etcd.endpoint()).await.unwrap();
    put(&source, "last", "write", 0).await;
    let expected = everything(&source, 0).await;
    etcd.members[0].kill();

    let mut cluster = Plan::new(1).without_registry().lay();
    let old = etcd.data_dir().display().to_string();
    let new = cluster.nodes[0].dir().display().to_string();
    for args in [
        &["--data-dir", &old, "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"][..],
        &["--data-dir", &format!("{old}/member"), "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"],
        &["restore", &old, "--data-dir", &new],
        &["restore", &format!("{old}/member/snap/db"), "--data-dir", &new],
    ] {
        let said = run("muster-node", args, b"").await.exits(1).err;
        assert!(said.contains("Start etcd") && said.contains("`muster restore FILE"), "{said}");
    }
    assert_eq!(fs::read_dir(&old).unwrap().count(), 1, "the node has written nothing");

    etcd.members[0].spawn();
    etcd.targets().await;
    let file = cluster.directory("etcd.db").display().to_string();
    etcdctl(&etcd.endpoint(), &["snapshot", "save", &file]).await.exits(0);
    muster(&["restore", &file, "--data-dir", &new]).await.exits(0);
    // A node still starts if someone has put etcd's data beside its own.
    fs::create_dir(format!("{new}/member")).unwrap();
    cluster.nodes[0].start().await;
    assert!(cluster.nodes[0].process.has_logged("also holds etcd data"));
    cluster.leader().await;
    assert_eq!(everything(&connect(cluster.endpoint(0)).await.unwrap(), 0).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_import_follows_etcd_and_loses_no_write() {
    let (mut etcd, mut cluster) = tokio::join!(Etcd::single(), Cluster::start(3));
    let from = etcd.endpoint();
    let url = cluster.endpoint(0);
    let source = connect(&from).await.unwrap();
    let target = connect(&url).await.unwrap();
    fill(&source).await;
    put(&target, "old", "", 0).await;
    assert!(muster(&["-e", &url, "import", "--from-etcd", &from]).await.exits(1).err.contains("--replace"));
    assert!(
        muster(&["-e", &url, "import", "--from-etcd", &cluster.endpoint(1), "--replace"])
            .await
            .exits(2)
            .err
            .contains("itself")
    );

    let args = ["-e", &cluster.endpoints().join(","), "import", "--from-etcd", &from, "--follow", "--replace"]
        .map(str::to_owned);
    let mut import = Process::new("import", binaries::program("muster"), args);
    import.spawn();
    eventually("the import follows", SOON, async || import.has_logged("following").then_some(())).await;
    for round in 0..3 {
        let source = connect(&from).await.unwrap();
        let lease = source
            .call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id: 0, ttl: 600 })
            .await
            .unwrap()
            .id;
        for number in 0..100 {
            put(&source, format!("new/{round}/{}", number % 30), number.to_string(), lease * (number % 2)).await;
        }
        let key = format!("k/{round}").into();
        let range_end = format!("k/{round}9").into();
        source
            .call_unary::<DeleteRangeResponse>(
                Method::DeleteRange,
                &DeleteRangeRequest { key, range_end, prev_kv: false },
            )
            .await
            .unwrap();
        // First Muster's node fails, then etcd.
        if round == 0 {
            cluster.nodes[0].kill();
        } else if round == 1 {
            etcd.members[0].terminate(SOON).await;
            etcd.members[0].spawn();
            etcd.targets().await;
        }
    }
    assert!(import.terminate(SOON + Duration::from_secs(30)).await.success(), "{}", import.whole_log());

    let source = connect(&from).await.unwrap();
    let target = connect(cluster.endpoint(1)).await.unwrap();
    let content = |kvs: Vec<KeyValue>| kvs.into_iter().map(|kv| (kv.key, kv.value, kv.lease)).collect::<Vec<_>>();
    assert!(content(everything(&target, 0).await) == content(everything(&source, 0).await));
    let holder: LeaderResponse =
        target.call_unary(Method::Leader, &LeaderRequest { name: "lock".into() }).await.unwrap();
    let holder = holder.kv.unwrap();
    assert!(holder.key == "lock/8" && holder.create_revision > put(&source, "last", "", 0).await, "{holder:?}");
}

/// The leases of a store with their TTLs, and then its keys with their leases: one line for each create revision.
async fn leases_and_order(client: &Client) -> Vec<String> {
    let mut lines = Vec::new();
    for Lease { id } in client.call_unary::<LeaseLeasesResponse>(Method::LeaseLeases, &Empty {}).await.unwrap().leases {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let lease: LeaseTimeToLiveResponse = client.call_unary(Method::LeaseTimeToLive, &request).await.unwrap();
        lines.push(format!("lease {id}: {} s", lease.granted_ttl));
    }
    lines.sort();
    let mut kvs = everything(client, 0).await;
    kvs.sort_by_key(|kv| kv.create_revision);
    for created in kvs.chunk_by(|one, other| one.create_revision == other.create_revision) {
        lines.push(format!("{:?}", Vec::from_iter(created.iter().map(|kv| (&kv.key, kv.value.len(), kv.lease)))));
    }
    lines
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_import_keeps_the_leases_and_the_order_of_creation() {
    let (etcd, cluster) = tokio::join!(Etcd::single(), Cluster::start(1));
    let source = connect(etcd.endpoint()).await.unwrap();
    let target = connect(cluster.endpoint(0)).await.unwrap();
    let grant = async |client: &Client, id, ttl| {
        client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl }).await.unwrap();
    };
    let create_queue = async |name: &str| {
        for number in (0..150).rev() {
            put(&source, format!("{name}/{number:03}"), vec![0; number % 7 * 3_000], 0).await;
        }
        let twins = ["b", "a"].map(|key| PutRequest { key: format!("{name}/{key}").into(), ..Default::default() });
        let together = TxnRequest { success: twins.map(RequestOp::from).into(), ..Default::default() };
        source.call_unary::<TxnResponse>(Method::Txn, &together).await.unwrap();
        put(&source, format!("{name}/149"), "updated", 0).await;
    };
    for id in 1..=3 {
        grant(&source, id, 300).await;
        put(&source, format!("leased/{id}"), "", id).await;
    }
    create_queue("copied").await;
    // An earlier import has left these leases.
    grant(&target, 3, 900).await;
    grant(&target, 4, 900).await;

    let args = ["-e", &cluster.endpoint(0), "import", "--from-etcd", &etcd.endpoint(), "--follow", "--replace"];
    let mut import = Process::new("import", binaries::program("muster"), args.map(str::to_owned));
    import.spawn();
    eventually("the import follows", SOON, async || import.has_logged("following").then_some(())).await;
    // So the import gets many events at once, and never sees that the lease 1 has ended.
    import.pause();
    for id in [1, 2] {
        source.call_unary::<Done>(Method::LeaseRevoke, &Lease { id }).await.unwrap();
    }
    grant(&source, 1, 3_600).await;
    put(&source, "leased/1", "again", 1).await;
    grant(&source, 5, 500).await;
    create_queue("followed").await;
    import.resume();
    assert!(import.terminate(SOON).await.success(), "{}", import.whole_log());
    assert_eq!(leases_and_order(&target).await, leases_and_order(&source).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_import_names_the_key_whose_value_is_too_large() {
    let (etcd, cluster) = tokio::join!(Etcd::single(), Plan::new(1).args(&["--max-value-size", "64KiB"]).start());
    let source = connect(etcd.endpoint()).await.unwrap();
    let puts = [("first", 1), ("huge", 100_000)]
        .map(|(key, size)| PutRequest { key: key.into(), value: vec![0; size].into(), ..Default::default() }.into());
    source
        .call_unary::<TxnResponse>(Method::Txn, &TxnRequest { success: puts.into(), ..Default::default() })
        .await
        .unwrap();
    let args = ["-e", &cluster.endpoint(0), "import", "--from-etcd", &etcd.endpoint(), "--replace"];
    let said = muster(&args).await.exits(1).err;
    assert!(said.contains("the key huge") && said.contains("--max-value-size"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_backup_under_load_survives_a_death_and_has_the_ring() {
    let mut cluster = Cluster::start(4).await;
    let client = cluster.client();
    let ring = client.ring();
    // Some slots need several pages.
    let value = |number: usize| vec![number as u8; if number < 100 { 300_000 } else { 10 }];
    for number in 0..600 {
        ring.put(format!("k/{number}"), value(number)).await.unwrap();
    }
    ring.put("hidden", "value").content_type("text/kept").ttl(Duration::from_secs(3_600)).await.unwrap();
    ring.delete("hidden").context(&RingContext::empty()).await.unwrap();
    ring.delete("k/0").await.unwrap();
    let load = Load::client(&client, "load", 2);
    load.more_acks(50, SOON).await;
    let before = load.so_far();

    // The node cannot finish the backup while this test does not read.
    let http = muster_e2e::http::builder(&Default::default()).build().unwrap();
    let download = http.get(cluster.nodes[0].url("/backup")).timeout(2 * SOON).send().await.unwrap();
    cluster.nodes[1].kill();
    let backup = download.bytes().await.unwrap();
    load.stop().await;
    assert_eq!(muster_reading(&["verify", "-", "-o", "json"], &backup).await.exits(0).json()["ring_keys"], 600);
    muster_reading(&["verify", "-"], &backup[..backup.len() - 512]).await.exits(1);
    drop(cluster);

    for is_imported in [false, true] {
        let mut restored = Plan::new(1).lay();
        let data = restored.nodes[0].dir().display().to_string();
        let mut restore = vec!["restore", "-", "--replace", "--data-dir", &data];
        restore.extend(is_imported.then_some("--without-ring"));
        muster_reading(&restore, &backup[..backup.len() - 1]).await.exits(1);
        muster_reading(&restore, &backup).await.exits(0);
        restored.registry.start().await;
        restored.nodes[0].start().await;
        for _ in 0..2 {
            let new = restored.add(&[]);
            restored.nodes[new].start().await;
        }
        muster(&["-e", &restored.endpoint(0), "wait", "safe-to-stop"]).await.exits(0);
        if is_imported {
            muster_reading(&["-e", &restored.endpoint(0), "import", "--ring", "-"], &backup).await.exits(0);
        }
        let there = restored.everything(0, "load").await;
        assert!(before.acked().all(|write| there.contains_key(&write.key)));
        restored.nodes[0].kill();
        let ring = restored.client().ring();
        for number in 0..600 {
            let found = ring.get(format!("k/{number}")).await.unwrap().value;
            assert!(found == (number > 0).then(|| value(number).into()), "k/{number}");
        }
        let [delete, hidden] = &ring.get("hidden").siblings().await.unwrap()[..] else { panic!("two siblings") };
        assert!(delete.value.is_none() && hidden.ttl.is_some());
        assert_eq!(hidden.content_type.as_deref(), Some("text/kept"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_backup_fails_while_a_slot_has_no_majority() {
    let mut cluster = Cluster::start(5).await;
    cluster.client().ring().put("k", "v").await.unwrap();
    // The first layout leaves out the nodes that were slow to respond.
    crate::clients::ring::settled(&cluster, 5).await;
    for node in [3, 4] {
        cluster.nodes[node].stop().await;
    }
    let file = cluster.directory("backup");
    let backup = ["-e", &cluster.endpoint(0), "--timeout", "3s", "backup", file.to_str().unwrap(), "--without-ring"];
    let refused = muster(&backup[..6]).await.exits(5).err;
    assert!(refused.contains("too few live owners") && !file.exists(), "{refused}");
    assert!(muster(&backup).await.exits(0).out.contains("of the ring: LEFT OUT"));

    let file = file.to_str().unwrap();
    assert!(muster(&["verify", file, "--max-age", "1h"]).await.exits(1).err.contains("need an archive"));
    let mut restored = Plan::new(1).without_registry().lay();
    muster(&["restore", file, "--replace", "--data-dir", restored.nodes[0].dir().to_str().unwrap()]).await.exits(0);
    restored.nodes[0].start().await;
    muster(&["-e", &restored.endpoint(0), "wait", "leader"]).await.exits(0);
    let events = muster(&["-e", &restored.endpoint(0), "status", "events"]).await.exits(0).out;
    assert!(events.contains("without the ring"), "{events}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_survivor_makes_stale_backups_that_evict_no_others() {
    let (mut cluster, other) = tokio::join!(Cluster::start(3), Cluster::start(1));
    cluster.client().put("k", "v").await.unwrap();
    cluster.client().ring().put("k", "v").await.unwrap();
    cluster.same_everywhere("k").await;
    let dir = cluster.directory("backups");
    fs::create_dir(&dir).unwrap();
    let url = cluster.endpoint(0);
    let back_up = async |url: &str, flags: &[&str]| {
        muster(
            &[&["-e", url, "--timeout", "3s", "backup", dir.to_str().unwrap(), "--keep", "1", "-o", "json"], flags]
                .concat(),
        )
        .await
    };
    let full = back_up(&url, &[]).await.exits(0).json();
    cluster.client().put("later", "").await.unwrap();
    back_up(&url, &["--without-ring"]).await.exits(0);
    fs::write(dir.join(".muster-killed.partial"), "half a backup").unwrap();
    assert!(back_up(&other.endpoint(0), &[]).await.exits(0).err.contains("deleted"));

    let snapshot = cluster.directory("snapshot").display().to_string();
    etcdctl(&url, &["snapshot", "save", &snapshot]).await.exits(0);
    let good = fs::read(&snapshot).unwrap();

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    assert!(back_up(&url, &[]).await.exits(5).err.contains("--stale"));
    let stale = back_up(&url, &["--stale"]).await.exits(0).json();
    assert_eq!((&stale["stale"], &stale["ring_keys"]), (&true.into(), &1.into()));
    assert!(fs::exists(full["file"].as_str().unwrap()).unwrap());
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 4);

    let refusal = etcdctl(&url, &["snapshot", "save", &snapshot]).await;
    assert!(refusal.status != Some(0) && fs::read(&snapshot).unwrap() == good, "{}", refusal.err);
    // Follow the advice.
    let command = refusal.err.rsplit_once("run `muster ").unwrap().1.split_once('`').unwrap().0;
    let snapshot = cluster.directory("stale.backup").display().to_string();
    muster(&Vec::from_iter(command.replace("stale.backup", &snapshot).split(' '))).await.exits(0);
    assert_eq!(muster(&["verify", &snapshot, "-o", "json"]).await.exits(0).json()["stale"], true);
    let mut restored = Plan::new(1).without_registry().lay();
    muster(&["restore", &snapshot, "--clone", "--data-dir", restored.nodes[0].dir().to_str().unwrap()]).await.exits(0);
    restored.start_all().await;
    assert_eq!(restored.everything(0, "k").await["k"], b"v");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn a_backup_waits_for_a_reader_that_pauses_for_minutes() {
    let cluster = Cluster::start(1).await;
    // This is more than the buffers between the node and the reader hold.
    for number in 0..40 {
        cluster.client().put(format!("k/{number}"), vec![number; 1 << 20]).await.unwrap();
    }
    let script = r#"set -o pipefail; "$0" -e "$1" backup - | (sleep 130; "$0" verify -)"#;
    let mut pipeline = tokio::process::Command::new("bash");
    let output =
        pipeline.args(["-c", script]).arg(binaries::program("muster")).arg(cluster.endpoint(0)).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn make_mirror_moves_the_keys_back_to_etcd() {
    let (etcd, cluster) = tokio::join!(Etcd::single(), Cluster::start(1));
    let source = connect(cluster.endpoint(0)).await.unwrap();
    let target = connect(etcd.endpoint()).await.unwrap();
    fill(&source).await;
    cluster.client().ring().put("ring", "stays behind").await.unwrap();
    let args = ["--endpoints", &cluster.endpoint(0), "make-mirror", &etcd.endpoint()].map(str::to_owned);
    let mut mirror = Process::new("make-mirror", program("etcdctl"), args);
    mirror.spawn();
    let content = async |client| Vec::from_iter(everything(client, 0).await.into_iter().map(|kv| (kv.key, kv.value)));
    let is_mirrored = async || (content(&source).await == content(&target).await).then_some(());
    eventually("the keys are copied", SOON, is_mirrored).await;

    put(&source, "later", "", 8).await;
    cluster.client().delete_prefix("k/00").await.unwrap();
    eventually("later changes are copied", SOON, is_mirrored).await;
    assert!(everything(&target, 0).await.iter().all(|kv| kv.lease == 0), "the manual says that leases are lost");
}
