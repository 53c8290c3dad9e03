//! The `muster` program: its help texts, exit statuses and messages.
//!
//! The help is compared with `testdata/help/`. Run with `UPDATE=1` to rewrite these files, then review the difference.
//! The stand-in replaces a node whose behaviour a real cluster does not show on demand.
#![allow(clippy::unwrap_used, reason = "a test may unwrap: its panic is its verdict")]

use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_client::api::cluster::{Disk, Security};
use muster_client::api::integrity::Integrity;
use muster_test_support::stand_in::{self, Action, StandIn, error, nobody, value};
use tokio::io::AsyncWriteExt;

fn muster(args: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    let settings =
        std::env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("MUSTER_"));
    settings.for_each(|name| {
        command.env_remove(name);
    });
    command.env_remove("COLUMNS").env_remove("RUST_LOG");
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn run(args: &[&str]) -> Output {
    muster(args).output().await.unwrap()
}

/// Allows enough time for an answer on a busy machine. Calls that are repeated until the deadline get less.
async fn status_at(endpoint: &str, args: &[&str]) -> (Option<i32>, String) {
    let retried = args.contains(&"leaderless") || args.contains(&"lost");
    let timeout = if retried { "2s" } else { "20s" };
    let output = run(&[&["--endpoint", endpoint, "--timeout", timeout], args].concat()).await;
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[tokio::test]
async fn help_is_as_reviewed() {
    let commands = [
        "",
        "put",
        "get",
        "del",
        "list",
        "watch",
        "history",
        "txn",
        "lease",
        "lock",
        "status locks",
        "register",
        "status du",
        "status top",
        "cluster compact",
        "cluster keep-versions",
        "cluster purge-versions",
        "backup",
        "archive",
        "verify",
        "restore",
        "revert",
        "export",
        "import",
        "secret",
        "user",
        "role",
        "role allow",
        "user login",
        "login",
        "whoami",
        "context",
        "status members",
        "status leader",
        "cluster transfer-leader",
        "status",
        "cluster retire",
        "cluster",
        "ring",
        "ring get",
        "ring put",
        "ring del",
        "ring list",
        "ring owners",
        "status ring",
        "cluster config",
        "status registry",
        "wait",
        "status ready",
        "doctor",
        "up",
        "bench",
        "completions",
    ];
    for command in commands {
        let words: Vec<&str> = command.split_whitespace().chain(["--help"]).collect();
        let output = run(&words).await;
        assert!(output.status.success(), "{command}");
        let help = String::from_utf8(output.stdout).unwrap();
        let name = if command.is_empty() { "muster".to_owned() } else { command.replace(' ', "-") };
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/help").join(format!("{name}.txt"));
        muster_test_support::transcript::assert_matches(file, &help);
    }
}

#[tokio::test]
async fn short_help_fits_on_one_screen() {
    let help = String::from_utf8(run(&["-h"]).await.stdout).unwrap();
    assert!(help.lines().count() <= 24, "{help}");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/help/muster-short.txt");
    muster_test_support::transcript::assert_matches(file, &help);
}

#[tokio::test]
async fn the_help_of_a_command_shows_only_its_own_options() {
    let commands = [(&["get"][..], "--consistency"), (&["ring", "get"], "--siblings")];
    for (command, own_flag) in commands {
        let short = String::from_utf8(run(&[command, &["-h"]].concat()).await.stdout).unwrap();
        let long = String::from_utf8(run(&[command, &["--help"]].concat()).await.stdout).unwrap();
        assert!(short.contains(own_flag), "{short}");
        for global_flag in ["--endpoint <URL>", "--output <FORMAT>", "--secret <FILE>"] {
            assert!(!short.contains(global_flag), "{short}");
            assert!(!long.contains(global_flag), "{long}");
        }
    }
}

#[tokio::test]
async fn the_unknown_command_keys_gets_tips() {
    for args in [&["keys"][..], &["keys", "generate"], &["-o", "json", "keys", "list"], &["keys", "--help"]] {
        let output = run(args).await;
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(error.contains("muster list") && error.contains("muster secret"), "{error}");
    }
}

#[tokio::test]
async fn commands_of_other_stores_get_a_tip() {
    for args in [["member", "list"], ["retire", "n3"], ["cluster", "leave"]] {
        let error = String::from_utf8(run(&args).await.stderr).unwrap();
        assert!(error.contains("muster cluster retire"), "{error}");
    }
    for (name, tip) in [("set", "put"), ("version", "--version"), ("health", "doctor"), ("snapshot", "backup")] {
        let error = String::from_utf8(run(&[name]).await.stderr).unwrap();
        assert!(error.contains(&format!("`muster {tip}")), "{error}");
    }
}

#[tokio::test]
async fn exit_statuses_tell_what_happened() {
    let node = StandIn::start(|request| match request.path() {
        "/kv/absent" => error(404, "not_found", "null"),
        "/kv/guarded" => error(412, "condition_failed", r#""not_applied""#),
        "/kv/lost" => Action::BreakOff,
        "/kv/leaderless" => error(503, "no_leader", r#""not_applied""#),
        "/d/leaderless" => error(503, "too_few_copies", r#""not_applied""#),
        "/d/absent" => stand_in::ring(404, 1, "{}"),
        "/kv/large" => error(413, "too_large", r#""not_applied""#),
        _ => value("hello", 3),
    })
    .await;
    let at = node.address.as_str();
    assert_eq!(status_at(at, &["get", "present"]).await, (Some(0), String::new()));
    assert_eq!(status_at(at, &["put", "large", "v"]).await.0, Some(1));
    assert_eq!(status_at(at, &["get", ""]).await.0, Some(2));
    assert_eq!(status_at(at, &["get"]).await.0, Some(2));
    let (status, said) = status_at(at, &["list", "--limit", "0"]).await;
    assert!(status == Some(2) && said.contains("a positive integer"), "{said}");
    assert_eq!(status_at(at, &["get", "absent"]).await.0, Some(3));
    assert_eq!(status_at(at, &["ring", "get", "absent"]).await.0, Some(3));
    assert_eq!(status_at(at, &["put", "guarded", "v", "--if-absent"]).await.0, Some(4));
    assert_eq!(status_at(at, &["put", "leaderless", "v"]).await.0, Some(5));
    assert_eq!(status_at(at, &["ring", "put", "leaderless", "v"]).await.0, Some(5));
    assert_eq!(status_at(&nobody().await, &["put", "k", "v"]).await.0, Some(5));
    let (status, said) = status_at(at, &["put", "lost", "v"]).await;
    assert_eq!(status, Some(6));
    assert!(said.contains("may have taken effect") && said.lines().count() <= 2, "{said}");
}

#[tokio::test]
async fn the_wrong_kind_of_server_is_no_missing_key() {
    let body = r#"{"error":{"code":"not_found","message":"there is nothing here","outcome":null}}"#;
    let registry = StandIn::start(move |_| Action::Answer(404, Vec::new(), body.to_owned())).await;
    for args in [&["get", "k"][..], &["put", "k", "v"], &["del", "k"], &["list"], &["status"]] {
        let (status, said) = status_at(&registry.address, args).await;
        assert!(status == Some(5) && said.contains("this is a registry, not a node"), "{args:?}: {said}");
    }
    let node = StandIn::start(move |_| stand_in::answer(404, 1, body)).await;
    let output = run(&["status", "registry", "-r", &node.address]).await;
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(5) && said.contains("this is a node, not a registry"), "{said}");
}

#[tokio::test]
async fn a_silent_registry_is_not_taken_for_dead_nodes() {
    let silent = nobody().await;
    let get = run(&["get", "k", "-r", &silent]).await;
    let said = String::from_utf8(get.stderr).unwrap();
    assert!(get.status.code() == Some(5) && said.contains("the nodes may still be running"), "{said}");
    let doctor = run(&["doctor", "-r", &silent]).await;
    let said = String::from_utf8(doctor.stdout).unwrap();
    assert!(doctor.status.code() == Some(5) && said.contains("The nodes may be running"), "{said}");
}

#[tokio::test]
async fn the_doctors_advice_follows_the_kind_of_failure() {
    let guarded = StandIn::start(|_| error(401, "unauthenticated", "null")).await;
    let plain = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let without_tls = format!("https://{}", plain.local_addr().unwrap());
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = plain.accept().await {
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
            open.push(stream);
        }
    });
    for (address, advice) in [
        (&nobody().await, "Nothing is listening"),
        (&guarded.address, "Check your --secret"),
        (&without_tls, "Check your --secret"),
    ] {
        let said = String::from_utf8(run(&["doctor", "-e", address]).await.stdout).unwrap();
        assert!(said.contains(advice), "{said}");
    }
}

#[tokio::test]
async fn get_prints_only_the_value() {
    let node = StandIn::start(|_| value("a\tb\n\n", 3)).await;
    let output = run(&["get", "k", "--endpoint", &node.address]).await;
    assert_eq!(output.stdout, b"a\tb\n\n");
}

#[tokio::test]
async fn concurrent_values_are_mentioned_beside_the_value() {
    let all =
        r#"{"context":"seen","siblings":[{"text":"red","content_type":null},{"deleted":true,"content_type":null}]}"#;
    let node = StandIn::start(|request| match request.target.contains("siblings=all") {
        true => stand_in::ring(200, 2, all),
        false => stand_in::ring(200, 2, "red"),
    })
    .await;
    let ring = async |args: &[&str]| {
        let output = run(&[&["ring", "--endpoint", &node.address], args].concat()).await;
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let hint = "muster: it's has 2 concurrent writes; to see all: muster ring get \"it's\" --siblings\n";
    assert_eq!(ring(&["get", "it's"]).await, ("red".to_owned(), hint.to_owned()));
    assert_eq!(ring(&["put", "it's", "v"]).await, ("stored it's on 2 of 3 owners\n".to_owned(), hint.to_owned()));
    let (shown, _) = ring(&["get", "k", "--siblings"]).await;
    assert!(
        shown.contains("put     -             red\ndelete") && shown.contains("put k VALUE --context seen"),
        "{shown}"
    );
}

#[tokio::test]
async fn a_closed_output_is_no_error() {
    // The generated script is longer than a pipe holds.
    let mut child = muster(&["completions", "bash"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().await.unwrap();
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_full_output_does_not_hide_the_write() {
    let node = StandIn::start(|_| stand_in::put(3)).await;
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut put = muster(&["put", "k", "v", "--endpoint", &node.address]);
    let output = put.stdout(full).stderr(Stdio::piped()).spawn().unwrap().wait_with_output().await.unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && said.contains("the command succeeded"), "{said}");
}

#[tokio::test]
async fn a_long_key_does_not_widen_the_other_rows() {
    let long = "k".repeat(1024);
    let node = StandIn::start(move |_| {
        let item =
            |key: &str| format!(r#"{{"key":"{key}","text":"v","create_revision":1,"modify_revision":2,"version":1}}"#);
        stand_in::answer(200, 1, &format!(r#"{{"revision":2,"items":[{},{}],"next":null}}"#, item("a"), item(&long)))
    })
    .await;
    let output = run(&["list", "--endpoint", &node.address]).await;
    let said = String::from_utf8(output.stdout).unwrap();
    let lengths: Vec<usize> = said.lines().map(str::len).collect();
    assert!(lengths.len() == 3 && lengths[1] < 100 && lengths[2] > 1024, "{lengths:?}");
}

#[tokio::test]
async fn one_setting_can_be_shown() {
    let config = r#"{"voters":5,"min_voters":3,"replace_after":"7m","history_keep":"1h","history_size":"1GiB",
        "check_interval":"24h","scrub_rate":"8MiB","auto_rebuild":true}"#;
    let node = StandIn::start(move |_| stand_in::answer(200, 1, config)).await;
    for (name, value) in [("voters", "5\n"), ("replace-after", "7m\n")] {
        let output = run(&["cluster", "config", name, "--endpoint", &node.address]).await;
        assert_eq!(String::from_utf8(output.stdout).unwrap(), value, "{name}");
    }
    let (status, said) = status_at(&node.address, &["cluster", "config", "seats", "3"]).await;
    assert!(status == Some(2) && said.contains("replace-after"), "{said}");
}

#[tokio::test]
async fn the_file_and_the_environment_set_endpoints() {
    let node = StandIn::start(|_| value("hello", 3)).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("muster.toml");
    std::fs::write(&file, format!("endpoint = ['{}']\noutput = 'json'\n", node.address)).unwrap();
    let output = muster(&["get", "k"]).env("MUSTER_CONFIG", &file).output().await.unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(r#""text":"hello""#), "{output:?}");
    let output =
        muster(&["get", "k"]).env("MUSTER_ENDPOINT", &node.address).env("MUSTER_REGISTRY_ADDRESS", "").output().await;
    assert_eq!(output.unwrap().stdout, b"hello");
}

#[tokio::test]
async fn an_empty_variable_counts_as_unset() {
    let node = StandIn::start(|_| value("hello", 3)).await;
    let help =
        String::from_utf8([run(&["--help"]).await.stdout, run(&["bench", "--help"]).await.stdout].concat()).unwrap();
    let variables: Vec<&str> = help.split("[env: ").skip(1).filter_map(|rest| rest.split([']', '=']).next()).collect();
    assert!(variables.len() > 8, "{variables:?}");
    let empty = variables.iter().map(|name| (name, ""));
    let output = muster(&["get", "k", "--endpoint", &node.address]).envs(empty).output().await.unwrap();
    assert_eq!(output.stdout, b"hello", "{output:?}");
}

#[tokio::test]
async fn a_misspelt_condition_is_no_value() {
    let node = StandIn::start(|_| stand_in::put(3)).await;
    for wrong in ["--if-absnt", "--if-not-exists", "-f"] {
        let (status, said) = status_at(&node.address, &["put", "k", wrong]).await;
        assert!(status == Some(2) && said.contains(wrong), "{said}");
    }
    assert!(node.all().is_empty());
    let (_, said) = status_at(&node.address, &["put", "k", "--text"]).await;
    assert!(said.contains("-- --text"), "how to write it as a value: {said}");
    for args in [&["put", "k", "--", "--text"][..], &["put", "k", "-1.5"]] {
        assert_eq!(status_at(&node.address, args).await, (Some(0), String::new()));
    }
    let written: Vec<_> = node.kv().into_iter().map(|request| request.body).collect();
    assert_eq!(written, [&b"--text"[..], b"-1.5"]);
}

/// Runs the health checks of the images, with another address.
#[tokio::test]
async fn health_checks_ignore_the_servers_settings() {
    let ready = r#"{"ok":true,"checks":{}}"#;
    let server = StandIn::start(|_| stand_in::answer(200, 1, ready)).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "name = 'n1'").unwrap();
    let images =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docker/Dockerfile")).unwrap();
    let checks: Vec<_> = images.lines().filter_map(|line| line.trim().strip_prefix("CMD ")).collect();
    assert_eq!(checks.len(), 2);
    for check in checks {
        let mut words: Vec<String> = serde_json::from_str(check).unwrap();
        assert!(words.remove(0) == "/muster" && words.pop().unwrap().starts_with("http://127.0.0.1:80"));
        let args: Vec<&str> = words.iter().map(String::as_str).chain([server.address.as_str()]).collect();
        let output = muster(&args).env("MUSTER_CONFIG", &file).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    // Without a URL, it asks the node of --endpoint.
    assert!(run(&["status", "ready", "--endpoint", &server.address]).await.status.success());
    // Without `--config /dev/null`, the command names the problem.
    let output = muster(&["status", "ready", &server.address]).env("MUSTER_CONFIG", &file).output().await.unwrap();
    assert!(output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains("--config /dev/null"));
}

/// Runs a command against a node that takes any write, with this standard input. Returns what the node received.
async fn piped(args: &[&str], input: &[u8]) -> (Output, Vec<Vec<u8>>) {
    let node = StandIn::start(|_| stand_in::put(3)).await;
    let mut child = muster(&[&["--endpoint", &node.address], args].concat());
    let mut child = child.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).await.unwrap();
    let output = child.wait_with_output().await.unwrap();
    (output, node.kv().into_iter().map(|request| request.body).collect())
}

#[tokio::test]
async fn an_empty_input_does_not_empty_a_key() {
    for args in [&["put", "k"][..], &["put", "k", "-"]] {
        let (output, written) = piped(args, b"").await;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && said.contains(r#"muster put KEY """#), "{said}");
        assert!(written.is_empty());
        let (output, written) = piped(args, b"tar\0").await;
        assert_eq!((output.status.code(), written), (Some(0), vec![b"tar\0".to_vec()]));
    }
    let (output, written) = piped(&["put", "k", ""], b"").await;
    assert_eq!((output.status.code(), written), (Some(0), vec![Vec::new()]), "an empty value on purpose");
}

/// A shell passes on nothing for an unset variable, or an empty argument if the variable is in quotes.
#[tokio::test]
async fn a_missing_argument_destroys_nothing() {
    for args in [
        &["del"][..],
        &["del", ""],
        &["del", "--prefix", ""],
        &["del", "--prefix", "sessions/", "--all"],
        &["del", "--prefix", "--all"],
        &["del", "--all"],
        &["del", "k", "--all"],
        &["cluster", "config", "voters", ""],
        &["cluster", "retire"],
        &["cluster", "retire", ""],
        &["cluster", "transfer-leader", ""],
    ] {
        let node = StandIn::start(|request| members(request, "127.0.0.1:1", "")).await;
        let (status, said) = status_at(&node.address, args).await;
        assert_eq!(status, Some(2), "{args:?}: {said}");
        assert!(node.all().iter().all(|request| request.method == "GET"), "{args:?}");
    }
}

/// A node that leads, `n1`, whose own address is not valid here, and `n2`, whose address is `http`.
fn members(request: &stand_in::Request, http: &str, name: &str) -> Action {
    let member = |n: u128, http: &str, name: &str, role: &str| {
        let id = stand_in::id(n);
        serde_json::json!({"id": id, "name": name, "http": http, "peer": "p:1", "state": "alive", "incarnation": 1,
            "role": role, "replica": false, "priority": 0, "zone": "", "last_seen_ms": null, "suspected_by": []})
    };
    let replica = |n: u128| {
        let name = format!("n{n}");
        serde_json::json!({"id": stand_in::id(n), "name": name, "matched_index": 1, "lag": 0, "state": "alive"})
    };
    let one = stand_in::id(1);
    let two = stand_in::id(2);
    let answer = match request.path() {
        "/cluster/members" => serde_json::json!({"cluster_id": one, "local": one, "leader": one,
            "members": [member(1, "127.0.0.1:2", "n1", "leader"), member(2, http, name, "voter")]}),
        "/cluster/status" => serde_json::json!({"id": one, "name": "n1", "version": "1.0.0", "cluster_id": one,
            "role": "leader", "term": 1, "leader": one, "leader_since_ms": 1, "no_leader_reason": null,
            "last_log_index": 1, "committed_index": 1, "applied_index": 1, "revision": 1,
            "oldest_revision": 1,
            "voters": [replica(1), replica(2)], "learners": [], "failures_tolerated": 0,
            "voter_failures_tolerated": 0, "health": [], "time_ms": 1, "cluster_version": 1,
            "holds_upgrade": false, "debug_build": false, "conditions": [],
            "integrity": Integrity::default(), "security": Security::default(),
            "disk": Disk { free_bytes: 1 << 40, ..Disk::default() },
            "network": [{"id": two, "connected": true, "version": 1, "round_trip_ms": 1.0, "declined": false}]}),
        "/cluster/leader" => serde_json::json!({"id": one, "name": "n1", "http": "127.0.0.1:2", "term": 1}),
        "/cluster/ring" => serde_json::json!(muster_client::api::ring::Ring::default()),
        "/readyz" => serde_json::json!({"ok": true, "checks": {}}),
        "/kv" => serde_json::json!({"revision": 4, "deleted": 1}),
        _ => return stand_in::put(3),
    };
    stand_in::answer(200, 1, &answer.to_string())
}

/// As with Docker's port mappings: the given endpoint works, and the addresses that nodes know of each other do not.
#[tokio::test]
async fn commands_work_through_the_endpoints_that_respond() {
    let silent = nobody().await;
    let address = silent.clone();
    let node = StandIn::start(move |request| members(request, &address, "n2")).await;
    let at = ["--endpoint", &node.address];
    let status = run(&[&at[..], &["status"]].concat()).await;
    let said = String::from_utf8(status.stdout).unwrap();
    assert_eq!(status.status.code(), Some(0), "{said}");
    assert!(said.contains("n1 leads") && said.contains(&format!("not reachable from here: n2 ({silent})")), "{said}");
    let doctor = run(&[&at[..], &["doctor", "--timeout", "2s"]].concat()).await;
    let said = String::from_utf8(doctor.stdout).unwrap();
    assert!(said.contains("could not check n2") && doctor.status.code() == Some(1), "{said}");
    assert!(!said.contains("critical") && !said.contains("is down"), "{said}");
    let doctor = run(&[&at[..], &["doctor", "--no-discovery", "--timeout", "2s"]].concat()).await;
    assert!(!String::from_utf8(doctor.stdout).unwrap().contains(&silent), "it asks the given endpoint only");
    let bench = ["bench", "--connections", "2", "--duration", "50ms"];
    assert_eq!(run(&[&at[..], &bench].concat()).await.status.code(), Some(0));
}

#[tokio::test]
async fn wait_ends_when_the_condition_holds() {
    let asked = AtomicUsize::new(0);
    let node = StandIn::start(move |request| match request.path() {
        "/cluster/leader" if asked.fetch_add(1, Ordering::Relaxed) < 2 => error(503, "no_leader", "null"),
        "/kv/greeting" => value("a=b", 3),
        _ => members(request, "127.0.0.1:1", "n2"),
    })
    .await;
    for (condition, seen) in [
        ("leader", "n1 leads\n"),
        ("leader=n1", "n1 leads\n"),
        ("members=2", "2 members are up: n1, n2\n"),
        ("voters=2", "2 members vote: n1, n2; 0 failures are tolerated\n"),
        ("key=greeting", "key greeting exists\n"),
        ("key=greeting=a=b", "key greeting has the expected value\n"),
    ] {
        let output = run(&["wait", condition, "--endpoint", &node.address]).await;
        assert_eq!(String::from_utf8(output.stdout).unwrap(), seen, "{condition}: {:?}", output.stderr);
    }
    for wrong in ["", "voters", "voters=0", "members=all", "leader=", "down=", "key=", "key==v", "quorum"] {
        let (status, said) = status_at(&node.address, &["wait", wrong]).await;
        assert!(status == Some(2) && said.contains(&format!("invalid condition `{wrong}`")), "{said}");
    }
}

#[tokio::test]
async fn wait_says_what_it_saw_last() {
    let node = StandIn::start(|request| match request.path() {
        "/kv/absent" => error(404, "not_found", "null"),
        "/kv/greeting" => value("hello", 3),
        _ => members(request, "127.0.0.1:1", "n2"),
    })
    .await;
    let silent = nobody().await;
    let in_vain = [
        ("leader=n2", 4, "n1 leads"),
        ("leader=n3", 3, "member `n3` not found"),
        ("members=3", 4, "2 members are up: n1, n2"),
        ("voters=3", 4, "2 members vote: n1, n2"),
        ("down=n2", 4, "n2 is up"),
        ("key=absent", 4, "key absent not found"),
        ("key=greeting=bye", 4, "key greeting has another value"),
        ("leader", 5, "no node responded"),
    ];
    let waits = in_vain.map(async |(condition, status, seen)| {
        let at = if condition == "leader" { &silent } else { &node.address };
        let output = run(&["wait", condition, "--timeout", "2s", "--endpoint", at]).await;
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(said.starts_with(&format!("muster: waited 2s for {condition}; {seen}")), "{said}");
        assert_eq!((output.status.code(), output.stdout), (Some(status), Vec::new()), "{condition}");
    });
    futures_util::future::join_all(waits).await;
}

#[tokio::test]
async fn a_benchmark_without_a_success_fails() {
    let node = StandIn::start(|request| match request.method.as_str() {
        "GET" => members(request, "127.0.0.1:1", "n2"),
        _ => error(507, "disk_full", r#""not_applied""#),
    })
    .await;
    let (status, said) = status_at(&node.address, &["bench", "--connections", "2", "--duration", "50ms"]).await;
    assert!(status == Some(5) && said.contains("no request succeeded"), "{said}");
}
