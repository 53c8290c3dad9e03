//! Kept versions, messages and authors, through the command line and the Rust client.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::time::Duration;

use futures_util::TryStreamExt;
use muster_api::time::Time;
use muster_api::versions::RuleRequest;
use muster_client::{Client, Error, Operation};
use muster_e2e::cli::{CommandOutput, muster_reading, system};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, Process, binaries, eventually};

/// Runs a command, whose words are separated by spaces, at the first node. A prompt for a password gets `secret`.
async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    let line = format!("-e {} {command}", cluster.endpoint(0));
    muster_reading(&Vec::from_iter(line.split(' ')), b"secret\n").await
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in:\n{text}");
}

/// Drops all changes so far from the history.
async fn compact(client: &Client) {
    let revision = client.put("filler", "").await.unwrap().revision;
    client.admin().compact(revision).await.unwrap();
}

/// Returns a time after all writes so far, and before all later ones.
async fn next_second(client: &Client) -> String {
    let last = client.put("tick", "").await.unwrap().revision;
    let now = Some("0s".parse::<Time>().unwrap());
    eventually("the second is over", SOON, async || client.revision_at(now).await.ok().filter(|at| *at == last)).await;
    client.put("tick", "").await.unwrap();
    client.history("tick", None).await.unwrap().events.remove(0).time.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_traced_and_undone_beyond_the_history() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let run = async |command: &str| run(&cluster, command).await;
    assert_has(&run("put plain/a 1 -m why").await.exits(0).err, &["No rule", "muster cluster keep-versions plain/ 20"]);
    run("put f/a 1 -m two\nlines").await.exits(2);
    run("cluster keep-versions f/ 3").await.exits(0);
    assert_eq!(run("cluster keep-versions -o plain").await.exits(0).out, "3\tf/\n");
    let first = run("put f/a one -m first&100%+ä -o plain").await.exits(0).line().to_owned();
    client.put("f/gone", "old").content_type("text/old").await.unwrap();
    let between = next_second(&client).await;
    let writes = [Operation::put("f/a", "two"), Operation::put("f/new", "new"), Operation::delete("f/gone")];
    let txn = writes.into_iter().fold(client.txn(), |txn, write| txn.then(write));
    let mistake = txn.message("a\u{202e}b").await.unwrap().revision;
    run(&format!("history plain/a --since {between}")).await.exits(3);
    compact(&client).await;

    assert_has(&run("history plain/a").await.exits(0).err, &["keep-versions plain/"]);
    assert_has(&run(&format!("revert f/ --change {}", mistake - 1)).await.exits(1).err, &["unknown what"]);
    assert_has(&run("history f/a").await.exits(0).out, &["MESSAGE", "(anonymous)  one    first&100%+ä", r"a\u{202e}b"]);
    for keys in ["f/a", "--prefix f/"] {
        let recent = run(&format!("history {keys} --since {between} --diff")).await.exits(0).out;
        assert!(recent.contains("- one\n+ two") && !recent.contains("first"), "{recent}");
    }
    let all = run("history --since 1h").await.exits(0);
    assert!(all.out.contains("f/gone") && !all.out.contains("plain/a"), "{}", all.out);
    assert_has(&all.err, &["only the keys that have kept versions"]);
    for as_of in [format!("--revision {first}"), format!("--time {between}")] {
        assert_eq!(run(&format!("get f/a {as_of}")).await.exits(0).out, "one");
        assert_has(&run(&format!("get plain/a {as_of}")).await.exits(1).err, &["\"plain/a\"", "unknown"]);
    }
    run(&format!("get f/gone --revision {mistake}")).await.exits(3);
    assert!(matches!(client.get("f/a").revision(mistake).await, Err(Error::Compacted { .. })));
    for to in [&first, &between] {
        assert_has(&run(&format!("revert f/ --to {to} --yes")).await.exits(1).err, &["--change", "--key"]);
    }

    let undo = run(&format!("revert f/ --change {mistake} --diff --yes -m undo")).await.exits(0);
    assert_has(&undo.out, &["  change f/a\n- two\n+ one\n", "reverted 3 keys"]);
    assert_has(&undo.err, &["only the keys that have kept versions"]);
    assert_eq!(run("list f/ -o plain").await.out, "f/a\tone\nf/gone\told\n");
    assert_eq!(client.get("f/gone").await.unwrap().unwrap().content_type.as_deref(), Some("text/old"));
    run(&format!("revert --key f/a --to {mistake} --yes -m again")).await.exits(0);
    assert_has(&run("history f/a").await.out, &["two    again", "one    undo"]);
    let undone = client.revision_at(None).await.unwrap() - 1;
    assert_has(&run(&format!("revert f/ --change {undone} --yes")).await.exits(4).err, &["\"f/a\" by (anonymous)"]);

    // That has pushed out the first version, which must not be taken for an absent key.
    for flags in
        [format!("--key f/a --to {first}"), format!("--key f/a --change {mistake}"), format!("f/ --change {mistake}")]
    {
        assert_has(&run(&format!("revert {flags} --yes")).await.exits(1).err, &["f/a"]);
    }
    assert_eq!(run("list f/ -o plain").await.out, "f/a\ttwo\nf/gone\told\n");

    // The history proves that a change without a time is older.
    let later = next_second(&client).await;
    run(&format!("history plain/a --since {later}")).await.exits(3);
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_versions_says_what_is_still_readable() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let run = async |command: &str| run(&cluster, command).await;
    run("cluster keep-versions s/ 5").await.exits(0);
    let leak = client.put("s/password", vec![b'x'; 3_000]).await.unwrap().revision;
    run("del s/password -m leaked").await.exits(0);
    let du = run("status du s/ -o json").await.exits(0).json();
    assert!(["kept_bytes", "history_bytes"].iter().all(|name| du["total"][name].as_u64() > Some(3_000)), "{du}");
    assert_has(&run("status du").await.exits(0).out, &["KEPT", "HISTORY", "s/"]);

    let read_leak = format!("get s/password --revision {leak}");
    run("cluster purge-versions s/pasword").await.exits(3);
    assert_has(&run("cluster purge-versions s/password").await.exits(0).err, &["muster cluster compact", "Backups"]);
    run(&read_leak).await.exits(0);
    assert_has(&run("cluster compact --all").await.exits(0).err, &["\"s/\"", "muster cluster purge-versions"]);
    run(&read_leak).await.exits(1);

    for lower in ["s/ 0", "s/ 4", "s/deeper/ 1"] {
        assert_has(&run(&format!("cluster keep-versions {lower}")).await.exits(1).err, &["forget", "--yes"]);
    }
    run("cluster keep-versions  5").await.exits(2);
    run("cluster keep-versions s/ 0 --yes").await.exits(0);
    assert_eq!(run("cluster keep-versions").await.exits(0).out, "");

    assert!(!run("status").await.exits(0).out.contains("history-keep"));
    run(&format!("revert s/ --to {} --yes", client.revision_at(None).await.unwrap())).await.exits(0);
    assert_has(&run("status").await.exits(0).out, &["suspended history-keep until"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_see_who_has_changed_their_keys() {
    let cluster = Cluster::start_empty().await;
    let files = cluster.directory("files");
    fs::create_dir_all(&files).unwrap();
    for name in ["edited", "deleted", "own"] {
        fs::write(files.join(name), "1").unwrap();
    }
    let run_as = async |user: &str, command: &str| run(&cluster, &format!("-u {user}:secret {command}")).await;
    for command in ["user add root", "user add ci --write app/", "cluster keep-versions app/ 5", "put hidden 1"] {
        run_as("root", command).await.exits(0);
    }
    let apply = format!("apply {} app/", files.display());
    assert_eq!(run_as("ci", &format!("{apply} -m release")).await.exits(0).err, "");
    let edit = run_as("root", "put app/edited 2 -m incident -o plain").await.exits(0).line().to_owned();
    run_as("root", "del app/deleted").await.exits(0);
    fs::write(files.join("own"), "2").unwrap();

    let check = run_as("ci", &format!("{apply} --check -o json")).await.exits(4);
    assert_eq!(check.out.matches(r#""author":"root""#).count(), 2, "{}", check.out);
    let said = run_as("ci", &apply).await.exits(0).err;
    assert_has(&said, &["overwriting the change of app/edited by root", ": incident", "delete of app/deleted by root"]);
    assert!(!said.contains("app/own"), "{said}");
    let recent = run_as("ci", "history --prefix= --since 1h").await.exits(0);
    assert!(recent.out.contains("release") && !recent.out.contains("hidden"), "{}", recent.out);
    assert_has(&recent.err, &["only the keys that you may read"]);
    run_as("ci", "cluster purge-versions app/edited").await.exits(1);

    let print = r#"echo "$MUSTER_WATCH_AUTHOR, $MUSTER_WATCH_MESSAGE, $MUSTER_WATCH_TIME"; exit 9"#;
    let watch =
        format!("-e {} -u ci:secret watch app/edited --authors --start-revision {edit} --", cluster.endpoint(0));
    let watch = Vec::from_iter(watch.split(' ').chain(["sh", "-c", print]));
    assert_has(&muster_reading(&watch, b"").await.exits(9).out, &["root, incident, 20"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_sends_messages_and_watches_authors() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    client.admin().set_version_rule(&RuleRequest::new("k/", 10)).await.unwrap();
    let mut plain = client.watch_prefix("k/").await.unwrap();
    let mut watch = client.watch_prefix("k/").authors().await.unwrap();
    let messages = ["a b&c=d+e%20#?", "increment", "delete", "txn", "設定"];
    client.put("k/a", "1").message(messages[0]).await.unwrap();
    client.increment("k/a", 1).message(messages[1]).await.unwrap();
    client.delete("k/a").message(messages[2]).await.unwrap();
    client.txn().then(Operation::put("k/a", "")).message(messages[3]).await.unwrap();
    client.delete_prefix("k/").message(messages[4]).await.unwrap();
    for message in messages {
        let event = watch.try_next().await.unwrap().unwrap();
        assert_eq!((event.author.as_deref(), event.message.as_deref()), (Some("(anonymous)"), Some(message)));
        assert!(event.time.is_some());
    }
    assert_eq!(plain.try_next().await.unwrap().unwrap().author, None);

    compact(&client).await;
    let mut request = client.prefix_history("k/").since("1h".parse().unwrap()).limit(2);
    let mut found = Vec::new();
    loop {
        let page = request.clone().await.unwrap();
        found.extend(page.events.into_iter().filter_map(|event| event.message));
        let Some(next) = page.next else { break };
        request = request.before(next);
    }
    assert!(found.iter().rev().eq(&messages), "{found:?}");
    assert_eq!(client.admin().purge_versions("k/a").await.unwrap().purged, 4);
}

/// Checks that the commands of 5.0 work on a cluster without kept versions, and that the new ones write nothing.
async fn check_before_version_9(cluster: &Cluster) {
    let repo = cluster.directory("repo");
    fs::create_dir_all(&repo).unwrap();
    for number in 0..100 {
        fs::write(repo.join(number.to_string()), "1").unwrap();
    }
    let commit = "cd \"$0\"; git init -q; git add .; git -c user.name=CI -c user.email=ci@example.com commit -qm one";
    let repo = repo.to_str().unwrap();
    system("sh", &["-ec", commit, repo]).await.exits(0);
    let run = async |command: &str| run(cluster, command).await;
    let before = cluster.client().put("first", "").await.unwrap().revision;
    for prefix in ["app/", "app/more/"] {
        assert_eq!(run(&format!("apply {repo} {prefix}")).await.exits(0).err, "");
    }
    let last = cluster.client().revision_at(None).await.unwrap();
    for command in [
        "put app/1 2 -m why",
        "del --prefix app/ -m why",
        &format!("apply {repo} other/ -m why"),
        &format!("revert app/ --to {before} --yes -m why"),
        "cluster keep-versions app/ 5",
        "cluster purge-versions app/1",
    ] {
        assert_has(&run(command).await.exits(1).err, &["upgrade_pending"]);
    }
    assert_eq!(cluster.client().revision_at(None).await, Ok(last));
    for (command, expected) in [
        (format!("revert app/ --change {last} --yes"), "reverted 100 keys"),
        (format!("revert app/ --to {last} --yes"), "reverted 100 keys"),
        (format!("revert app/ --to {before} --yes"), "reverted 200 keys"),
        (format!("revert --key app/1 --to {last} --yes"), "reverted 1 key"),
        ("history --prefix app/ --since 1h".to_owned(), "app/more/99"),
        ("history app/1 --since 1h".to_owned(), "delete"),
        ("status du".to_owned(), "app/"),
        ("cluster compact --all".to_owned(), "the history begins"),
    ] {
        assert_has(&run(&command).await.exits(0).out, &[expected]);
    }
    assert_has(&run(&format!("revert --key app/1 --to {before} --yes")).await.exits(1).err, &["unknown"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Git"]
async fn commands_work_while_the_version_is_held() {
    check_before_version_9(&Plan::new(1).args(&["--hold-version"]).start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn commands_work_with_a_node_of_the_previous_release() {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.run_as(|name| binaries::old_program(name).expect("MUSTER_OLD_BIN_DIR must name the previous release"));
    cluster.start_all().await;
    check_before_version_9(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_tries_the_next_node() {
    let mut cluster = Cluster::start(3).await;
    // The proxy discovers nodes in the background, which may take longer than the first kill.
    let endpoints = [0, 1, 2].map(|node| cluster.endpoint(node)).join(",");
    let args = ["-e", &endpoints, "dashboard"].map(str::to_owned);
    let mut proxy = Process::new("dashboard", binaries::program("muster"), args);
    proxy.spawn();
    let printed = async || proxy.run_log().split_whitespace().find(|word| word.contains("?token=")).map(str::to_owned);
    let url = eventually("the address is printed", SOON, printed).await;
    let (port, token) = url.rsplit_once(':').unwrap().1.split_once("/?token=").unwrap();
    // Whichever node the proxy uses, it is dead for one of these requests.
    for node in 0..2 {
        cluster.nodes[node].kill();
        let request = cluster.http.get(format!("http://127.0.0.1:{port}/whoami"));
        request.header("Cookie", format!("muster-{port}={token}")).ok().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_sends_no_request_for_each_key() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let ttl = Some(muster_api::quantity::Span(Duration::from_secs(600)));
    let put = |number: usize| {
        let (key, text) = (format!("p/{number:04}").as_str().into(), Some("old".to_owned()));
        Operation::Put(muster_api::txn::Put {
            key,
            text,
            ttl: ttl.filter(|_| number.is_multiple_of(5)),
            ..Default::default()
        })
    };
    let target = (0..2_500).fold(client.txn(), |txn, number| txn.then(put(number))).await.unwrap().revision;
    client.delete_prefix("p/").await.unwrap();
    // These keys make the pages of the two listings end at different keys.
    let between = |number| Operation::put(format!("p/{:04}x", number * 2).as_str(), "new");
    (0..1_100).fold(client.txn(), |txn, number| txn.then(between(number))).await.unwrap();

    let count_requests = async || {
        let metrics = cluster.http.get(cluster.nodes[0].url("/metrics")).ok().await.text();
        let counters = metrics.lines().filter(|line| line.starts_with("muster_http_requests_total"));
        counters.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    let before = count_requests().await;
    let said = run(&cluster, &format!("revert p/ --to {target} --yes")).await.exits(4).out;
    assert_has(&said, &["2000 to create, 0 to change, 1100 to delete, 500 to skip", "reverted 3100 keys"]);
    let requests = count_requests().await - before;
    assert!((10..100).contains(&requests), "{requests} requests");
    let keys = cluster.everything(0, "p/").await;
    assert!(keys.len() == 2_000 && keys.values().all(|value| value[..] == *b"old"));
}
