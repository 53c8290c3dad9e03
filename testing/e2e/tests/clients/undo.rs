//! Reads at a time, `muster revert`, `muster export` and `muster import FILE`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::process::Stdio;
use std::time::Duration;

use muster_api::time::Time;
use muster_client::{Client, RingContext};
use muster_e2e::cli::{muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, binaries, etcd, eventually};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

/// Waits until all writes so far are in an earlier second.
async fn next_second(client: &Client) {
    let now = Some("0s".parse::<Time>().unwrap());
    eventually("the second is over", SOON, async || {
        client.revision_at(now).await.ok().filter(|at| *at == client.revision())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_finds_the_state_before_it() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let before = client.put("a", "old").await.unwrap().revision;
    next_second(&client).await;
    let deleted = client.delete("a").await.unwrap().revision;
    let time = client.history("a", None).await.unwrap().events[0].time.clone().unwrap();
    let read = |path, time: &str| cluster.http.get(cluster.nodes[0].url(path)).query("time", time);
    let found = read("/kv/a", &time).ok().await;
    assert_eq!((found.text(), found.needs("muster-read-revision").parse()), ("old".to_owned(), Ok(before)));
    assert_eq!(read("/kv", &time).ok().await.json::<muster_api::kv::Page>().revision, before);

    client.admin().compact(deleted).await.unwrap();
    for (time, why) in [(&*time, "before the history"), ("2999-01-01T00:00Z", "future"), ("09:30", "needs a date")] {
        assert!(read("/kv/a", time).expect(400).await.error().message.contains(why), "{time}");
        let refused = muster(&["-e", &cluster.endpoint(0), "revert", "", "--all", "--yes", "--to", time]).await;
        assert!(refused.status != Some(0) && refused.err.contains(why), "{refused:?}");
    }
    assert_eq!(client.revision_at(None).await, Ok(deleted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_leaves_later_writes_and_ended_leases_alone() {
    let cluster = Plan::new(1).args(&["--max-txn-ops", "4"]).start().await;
    let client = cluster.client();
    client.delete_prefix("harness/").await.unwrap();
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
    for key in ["p/changed", "p/deleted", "p/raced", "p/same", "q"] {
        client.put(key, "old").content_type("text/old").await.unwrap();
    }
    let target = client.put("p/leased", "old").lease(lease).await.unwrap().revision.to_string();
    client.revoke_lease(lease).await.unwrap();
    client.delete("p/deleted").await.unwrap();
    for key in ["p/changed", "p/created", "p/raced", "q"] {
        client.put(key, "new").await.unwrap();
    }
    let args = ["-e", &cluster.endpoint(0), "revert", "p/", "--to", &target];
    let preview = muster_reading(&args, b"no\n").await.exits(1).out;
    assert!(
        preview.contains("skip p/leased") && preview.contains("1 to create, 2 to change, 1 to delete"),
        "{preview}"
    );

    let mut command = Command::new(binaries::program("muster"));
    let mut revert =
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut questions = BufReader::new(revert.stderr.take().unwrap()).lines();
    while !questions.next_line().await.unwrap().unwrap().contains("yes or no") {}
    client.put("p/raced", "later").await.unwrap();
    revert.stdin.take().unwrap().write_all(b"yes\n").await.unwrap();
    let output = revert.wait_with_output().await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(4), "{text}");
    assert!(text.contains("skipped p/leased: its lease"), "{text}");
    assert!(text.contains("skipped p/raced: it was modified"), "{text}");
    let listed = muster(&["-e", &cluster.endpoint(0), "list", "-o", "plain"]).await.out;
    assert_eq!(listed, "p/changed\told\np/deleted\told\np/raced\tlater\np/same\told\nq\tnew\n");
    assert_eq!(client.get("p/deleted").await.unwrap().unwrap().content_type.unwrap(), "text/old");

    let hopeless = muster(&["-e", &cluster.endpoint(0), "revert", "p/leased", "--to", &target]).await.exits(4);
    assert!(!hopeless.err.contains("yes or no"), "{hopeless:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_large_revert_does_not_push_its_source_out() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let url = cluster.endpoint(0);
    // The delete takes about 20 MiB of history, and so does the revert.
    client.admin().set_config("history_size", "30MiB").await.unwrap();
    let line = |number| format!("{{\"key\":\"k/{number}\",\"text\":\"{number:0120}\"}}\n");
    muster_reading(&["-e", &url, "import", "-"], (0..100_000).map(line).collect::<String>().as_bytes()).await.exits(0);
    let before = muster(&["-e", &url, "export"]).await.exits(0).out;
    let target = (client.delete_prefix("k/").await.unwrap().revision - 1).to_string();
    let revert = ["-e", &url, "revert", "k/", "--yes", "--to", &target];
    assert!(muster(&revert).await.exits(0).out.contains("reverted 100000 keys"));
    assert!(muster(&["-e", &url, "export"]).await.exits(0).out == before);
    assert!(muster(&revert).await.exits(0).out.contains("0 to create, 0 to change, 0 to delete"));
    assert!(cluster.status(0).await.disk.history_bytes > 30 << 20, "the limit was not reached");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_moves_a_prefix_of_either_keyspace() {
    let (source, target) = tokio::join!(Cluster::start_empty(), Cluster::start_empty());
    let client = source.client();
    client.put(b"p/\xff\n", [0, 255]).content_type("image/png").await.unwrap();
    client.put("other", "").await.unwrap();
    for value in ["first", "second"] {
        client.ring().put("p/cart", value).content_type("text/cart").context(&RingContext::empty()).await.unwrap();
    }
    for flags in [&[][..], &["--ring"]] {
        let export = async |cluster: &Cluster, prefix| {
            muster(&[&["-e", &cluster.endpoint(0), "export", prefix], flags].concat()).await.exits(0).out
        };
        let import =
            async |file: &str| muster_reading(&["-e", &target.endpoint(0), "import", "-"], file.as_bytes()).await;
        let file = export(&source, "p/").await;
        assert_eq!(file.lines().count(), 3);
        import(&file[..file.len() - 5]).await.exits(1);
        assert_eq!(export(&target, "").await.lines().count(), 2);
        for _ in 0..2 {
            import(&file).await.exits(0);
            assert_eq!(export(&target, "").await, file);
        }
    }
    let moved = target.client().get(b"p/\xff\n").await.unwrap().unwrap();
    assert_eq!((&moved.value[..], moved.content_type.as_deref()), (&[0, 255][..], Some("image/png")));
    assert_eq!(target.client().ring().get("p/cart").siblings().await.unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_reads_a_listing_and_refuses_to_guess() {
    let cluster = Cluster::start_empty().await;
    let (client, url) = (cluster.client(), cluster.endpoint(0));
    let import =
        async |flags: &[&str], file: &[u8]| muster_reading(&[&["-e", &url, "import", "-"], flags].concat(), file).await;
    client.put("p/binary", [0, 255]).await.unwrap();
    client.put("p/leased", "x").ttl(Duration::from_secs(600)).await.unwrap();
    let listing = muster(&["-e", &url, "list", "p/", "-o", "json"]).await.exits(0).out;
    client.delete_prefix("p/").await.unwrap();
    assert!(import(&[], listing.as_bytes()).await.exits(0).err.contains("skipped 1 key"));
    assert_eq!(client.get("p/binary").await.unwrap().unwrap().value, [0, 255][..]);
    assert!(client.get("p/leased").await.unwrap().is_none());

    let partial = br#"{"kvs":[{"key":"cGFydA==","value":"eA==","create_revision":2,"mod_revision":2}],"more":true}"#;
    assert!(import(&[], partial).await.exits(1).err.contains("without --limit"));
    assert!(client.get("part").await.unwrap().is_none());

    let bare = br#"{"key":"mode","value":"prod"}"#;
    assert!(import(&[], bare).await.exits(1).err.contains("--base64"));
    assert!(client.get("mode").await.unwrap().is_none());
    import(&["--base64"], bare).await.exits(0);
    assert_eq!(client.get("mode").await.unwrap().unwrap().value, b"\xa6\xba\x1d"[..]);
    let snapshot = [&[0; 16][..], b"\xed\xda\x0c\xed"].concat();
    assert!(import(&[], &snapshot).await.exits(1).err.contains("snapshot of etcd; use `muster restore`"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_with_an_invalid_value_writes_nothing() {
    let cluster = Plan::new(1).args(&["--max-value-size", "1KiB"]).start().await;
    let url = cluster.endpoint(0);
    let line = |key: &str, value: &str, rest: &str| format!("{{\"key\":\"p/{key}\",\"text\":\"{value}\"{rest}}}\n");
    let valid: String = (0..200).map(|number| line(&number.to_string(), "AAAA", "")).collect();
    let too_large = line("large", &"A".repeat(2_000), "");
    let invalid_type = line("typed", "", r#","content_type":"é""#);
    let unknown_field = line("misspelled", "", r#","content-type":"a/b""#);
    for flags in [&[][..], &["--ring"]] {
        let import = [&["-e", &url, "import", "-"], flags].concat();
        let export = [&["-e", &url, "export", "p/"], flags].concat();
        for last in [&too_large, &invalid_type, &unknown_field] {
            let refused = muster_reading(&import, format!("{valid}{last}").as_bytes()).await.exits(1);
            assert!(refused.err.contains("nothing was written"), "{refused:?}");
            assert_eq!(muster(&export).await.exits(0).out.lines().count(), 2);
        }

        // The early write of the largest value must not change which line wins.
        // A lease of etcd may outlast the longest TTL.
        let lines = [
            line("a", "AAAA", ""),
            line("a", "BBBBBBBB", ""),
            line("b", "AAAA", r#","expires_ms":9000000000000"#),
            line("a", "CCCC", ""),
        ];
        for (count, expected) in [(3, "BBBBBBBB"), (4, "CCCC")] {
            muster_reading(&import, lines[..count].concat().as_bytes()).await.exits(0);
            let exported = muster(&export).await.exits(0).out;
            assert!(exported.contains(&line("a", expected, "")) && exported.contains("p/b"), "{exported}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_line_of_a_key_wins_an_import() {
    let cluster = Cluster::start_empty().await;
    let url = cluster.endpoint(0);
    let line = |number, value| format!("{{\"key\":\"p/{number}\",\"text\":\"{value}\"}}\n");
    let file: String = (0..200).flat_map(|number| [line(number, "old1"), line(number, "new1")]).collect();
    for flags in [&[][..], &["--ring"]] {
        muster_reading(&[&["-e", &url, "import", "-"], flags].concat(), file.as_bytes()).await.exits(0);
        let exported = muster(&[&["-e", &url, "export", "p/"], flags].concat()).await.exits(0).out;
        assert_eq!((exported.matches("new1").count(), exported.matches("old1").count()), (200, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_warns_before_it_ends_a_ttl() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let target = client.put("p/a", "old").await.unwrap().revision.to_string();
    client.put("p/a", "new").ttl(Duration::from_secs(600)).await.unwrap();
    let said = muster(&["-e", &cluster.endpoint(0), "revert", "p/", "--yes", "--to", &target]).await.exits(0).out;
    assert!(said.contains("1 key has a TTL or a lease now") && said.contains("undoes that, except"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_goes_on_after_a_lease_of_another_user() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let url = cluster.endpoint(0);
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
    client.put("p/own", "old").await.unwrap();
    for key in ["p/shared", "other"] {
        client.put(key, "old").lease(lease).await.unwrap();
    }
    let target = (client.delete_prefix("p/").await.unwrap().revision - 1).to_string();
    muster_reading(&["-e", &url, "user", "add", "root"], b"password\n").await.exits(0);
    for command in ["user add shop", "role add p", "role allow p readwrite --prefix p/", "user grant shop p"] {
        let as_root = ["-e", &url, "--user", "root:password"].into_iter();
        muster_reading(&as_root.chain(command.split(' ')).collect::<Vec<_>>(), b"password\n").await.exits(0);
    }
    let revert = ["-e", &url, "--user", "shop:password", "revert", "p/", "--yes", "--to", &target];
    let said = muster(&revert).await.exits(4).out;
    for part in ["skip p/shared", "skipped p/shared: its lease has keys", "reverted 1 key"] {
        assert!(said.contains(part), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_takes_the_keys_of_etcd_but_no_locks() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let url = cluster.endpoint(0);
    let etcd = etcd::connect(&url).await.unwrap();
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
    let long_key = format!("p/{}", "k".repeat(2_000));
    etcd::put(&etcd, long_key.clone(), "v".repeat(1_200_000), 0).await;
    client.put(format!("p/lock/{:x}", lease.0), "").lease(lease).await.unwrap();
    assert!(!muster(&["-e", &url, "export"]).await.exits(0).out.contains("p/lock"));
    let target = client.delete_prefix("p/").await.unwrap().revision - 1;

    muster(&["-e", &url, "revert", "p/", "--yes", "--to", &target.to_string()]).await.exits(4);
    assert_eq!(muster(&["-e", &url, "list", "--keys", "-o", "plain"]).await.line(), long_key);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_key_is_skipped_or_overwritten_silently() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let run = async |args: &[&str]| muster(&[&["-e", &cluster.endpoint(0)], args].concat()).await;
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
    let like_a_lock = format!("p/web/{:x}", lease.0);
    for number in 0..30 {
        client.put(format!("p/{number:02}"), "old").await.unwrap();
    }
    let target = client.put(&like_a_lock, "").lease(lease).await.unwrap().revision.to_string();
    assert!(run(&["export", "p/"]).await.exits(0).err.contains(&format!("skipped {like_a_lock}")));

    client.delete_prefix("p/").await.unwrap();
    client.put("p/29", "repaired").await.unwrap();
    client.put("p/new", "").await.unwrap();
    let history = run(&["history", "--prefix", "p/", "--limit", "3"]).await.exits(0);
    assert!(history.err.contains("older changes are left out"), "{}", history.err);
    let history = history.out;
    assert!(history.lines().nth(1).unwrap().contains("p/new") && history.lines().count() == 4, "{history}");
    let preview = run(&["revert", "p/", "--to", &target, "--dry-run"]).await.exits(4).out;
    assert!(preview.contains(":\n  delete p/new\n  change p/29\n") && preview.contains(&like_a_lock), "{preview}");

    let reverted = run(&["revert", "p/", "--to", &target, "--only-missing", "--yes"]).await.exits(4).out;
    assert!(reverted.contains(&format!("skipped {like_a_lock}:")), "{reverted}");
    let keys = cluster.everything(0, "p/").await;
    assert_eq!((keys.len(), &keys["p/29"][..], &keys["p/00"][..]), (31, &b"repaired"[..], &b"old"[..]));
}
