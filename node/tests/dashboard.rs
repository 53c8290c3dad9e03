//! The dashboard in a real browser: what a person reads, not what was sent.
//!
//! Needs Chromium (`chromium` on `PATH`, or `MUSTER_CHROMIUM`). With
//! `MUSTER_SCREENSHOTS=DIR` each page is also drawn there, wide and narrow, light and dark.

#![allow(clippy::unwrap_used, reason = "the panic of a test is its verdict")]

mod support;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::Node;

const A: &str = "0aaaaaaa-0000-4000-8000-000000000001";
const B: &str = "0bbbbbbb-0000-4000-8000-000000000002";
const C: &str = "0ccccccc-0000-4000-8000-000000000003";

fn chromium() -> Command {
    let named = std::env::var("MUSTER_CHROMIUM").ok();
    let names = named.iter().map(String::as_str).chain(["chromium", "chromium-browser", "google-chrome"]);
    for name in names {
        let asked = Command::new(name).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        if asked.is_ok_and(|status| status.success()) {
            let mut command = Command::new(name);
            // Without its own sandbox, which containers and root do not allow; it is only shown our own page.
            command.args([
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--hide-scrollbars",
            ]);
            command.args(["--no-first-run", "--disable-background-networking", "--disable-component-update"]);
            command.stderr(Stdio::null());
            return command;
        }
    }
    panic!("this test needs Chromium; install it or set MUSTER_CHROMIUM");
}

/// The page as the browser has it after two seconds of its own time. `evil.example` is this machine.
fn dump(url: &str) -> String {
    let profile = tempfile::tempdir().unwrap();
    let mut dump = chromium();
    dump.arg(format!("--user-data-dir={}", profile.path().display())).arg("--virtual-time-budget=2000");
    run(dump.arg("--host-resolver-rules=MAP evil.example 127.0.0.1").arg("--dump-dom").arg(url))
}

/// The dashboard at an address, as [`dump`] has it.
fn rendered(name: &str, address: SocketAddr) -> String {
    let url = format!("http://{address}/");
    let dom = dump(&url);
    if let Ok(dir) = std::env::var("MUSTER_SCREENSHOTS") {
        for (kind, more) in [
            ("wide", &["--window-size=1200,1000"][..]),
            ("phone", &["--window-size=500,1500"]),
            ("dark", &["--window-size=1200,1000", "--blink-settings=preferredColorScheme=0"]),
        ] {
            let profile = tempfile::tempdir().unwrap();
            let mut draw = chromium();
            draw.arg(format!("--user-data-dir={}", profile.path().display())).arg("--virtual-time-budget=2000");
            let file = Path::new(&dir).join(format!("{name}-{kind}.png"));
            run(draw.args(more).arg(format!("--screenshot={}", file.display())).arg(&url));
        }
    }
    dom
}

/// What a program printed; one that hangs is ended, not waited for.
fn run(command: &mut Command) -> String {
    let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = process.stdout.take().unwrap();
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        stdout.read_to_string(&mut text).map(|_| text)
    });
    let deadline = Instant::now() + Duration::from_secs(60);
    let status = loop {
        match process.try_wait().unwrap() {
            Some(status) => break status,
            None if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            None => {
                process.kill().unwrap();
                panic!("the browser hangs");
            }
        }
    };
    assert!(status.success(), "{status}");
    reader.join().unwrap().unwrap()
}

/// What stands in the element with this id, tags left out and entities kept.
fn text(dom: &str, id: &str) -> String {
    let at = dom.find(&format!("id=\"{id}\"")).unwrap_or_else(|| panic!("no {id} in {dom}"));
    let opened = &dom[..at][dom[..at].rfind('<').unwrap() + 1..];
    let tag = opened.split_whitespace().next().unwrap();
    let rest = &dom[at..];
    let inner = &rest[rest.find('>').unwrap() + 1..rest.find(&format!("</{tag}>")).unwrap()];
    let mut plain = String::new();
    let mut inside = true;
    for c in inner.chars() {
        match c {
            '<' => inside = false,
            '>' => {
                inside = true;
                plain.push(' ');
            }
            c if inside => plain.push(c),
            _ => {}
        }
    }
    plain.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Serves the real page, and made-up answers beside it.
fn stage(answers: BTreeMap<&'static str, (u16, Value)>) -> SocketAddr {
    stage_for(usize::MAX, answers)
}

/// Like [`stage`], but closes connections in silence after so many of the made-up answers.
fn stage_for(many: usize, answers: BTreeMap<&'static str, (u16, Value)>) -> SocketAddr {
    let node = Node::start(&[]);
    let page = node.get("/");
    let policy = page.header("content-security-policy").unwrap().to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let shared = Arc::new(Stage { answers, left: AtomicUsize::new(many), page: page.body, policy });
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A thread for each: browsers open connections that they never use.
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || play(stream, &shared));
        }
    });
    address
}

struct Stage {
    answers: BTreeMap<&'static str, (u16, Value)>,
    left: AtomicUsize,
    page: Vec<u8>,
    policy: String,
}

fn play(mut stream: TcpStream, Stage { answers, left, page, policy }: &Stage) {
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
    let Some(Ok(first)) = lines.next() else { return };
    // The rest of the head; there is no body.
    let _ = lines.find(|line| line.as_ref().map_or(true, |line| line.is_empty()));
    let target = first.split(' ').nth(1).unwrap_or("");
    let (status, kind, body) = match answers.get(target) {
        _ if target == "/" => (200, "text/html; charset=utf-8", page.clone()),
        Some(_) if left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err() => return,
        Some((status, body)) => (*status, "application/json", body.to_string().into_bytes()),
        None => (404, "application/json", b"{}".to_vec()),
    };
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\
         Content-Security-Policy: {policy}\r\n\r\n"
    );
    let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body));
}

fn member(id: &str, name: &str, port: u16, state: &str, role: Option<&str>) -> Value {
    json!({"id": id, "name": name, "http": format!("127.0.0.1:{port}"), "peer": format!("127.0.0.1:{}", port + 1),
        "state": state, "incarnation": 1, "role": role, "priority": 0, "last_seen_ms": 240})
}

fn replica(id: &str, name: &str, state: &str, lag: Option<u64>) -> Value {
    json!({"id": id, "name": name, "matched_index": lag.map(|lag| 12_345 - lag), "lag": lag, "state": state})
}

fn status(leader: Option<&str>, reason: Option<&str>, voters: Vec<Value>, learners: Vec<Value>) -> Value {
    json!({"id": A, "name": "n1", "version": "1.0.0", "cluster_id": "0ddddddd-0000-4000-8000-000000000004",
        "role": if leader == Some(A) { "leader" } else { "voter" }, "term": 7, "leader": leader,
        "leader_since_ms": leader.map(|_| 3_700_000), "no_leader_reason": reason, "last_log_index": 12_345,
        "committed_index": 12_345, "applied_index": 12_340, "revision": 9_876, "voters": voters, "learners": learners,
        "failures_tolerated": if leader.is_some() { 1 } else { 0 },
        "disk": {"log_bytes": 67_108_864, "state_bytes": 1_500_000, "free_bytes": 52_000_000_000u64, "sync_ms_p50": 0.41,
            "sync_ms_p99": 3.2, "full": false},
        "network": [
            {"id": B, "connected": true, "version": 1, "round_trip_ms": 0.21, "last_error": null},
            {"id": C, "connected": false, "version": null, "round_trip_ms": null, "last_error": "connection refused"}]})
}

#[test]
#[ignore = "needs Chromium"]
fn a_real_node_is_shown_with_its_leadership() {
    let node = Node::start(&["--name", "first"]);
    node.put("/kv/k", "v");
    let dom = rendered("alone", node.address);
    assert_eq!(text(&dom, "leader"), "first");
    assert!(text(&dom, "since").starts_with("leads since"), "{}", text(&dom, "since"));
    assert_eq!(text(&dom, "revision"), "2");
    assert_eq!(text(&dom, "age"), "up to date");
    let members = text(&dom, "members");
    assert!(members.contains("first") && members.contains("alive") && members.contains("this node"), "{members}");
    assert!(text(&dom, "replicas").contains("leader"), "{}", text(&dom, "replicas"));
    assert!(text(&dom, "tolerated-words").contains("of 1 voter"));
    assert_eq!(text(&dom, "notice-title"), "");
}

/// Serves a page that writes to the node, and then says so to its own server: what arrives there is sent to the receiver.
fn hostile_page(node: SocketAddr) -> (u16, Receiver<String>) {
    let page = format!(
        "<script>const post = url => fetch(url, {{method: 'POST', mode: 'no-cors', body: 'x'}});
        post('http://{node}/kv/victim').finally(() => post('/done'))</script>"
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (told, tells) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let page = page.clone();
            let told = told.clone();
            std::thread::spawn(move || {
                let Some(Ok(first)) = BufReader::new(stream.try_clone().unwrap()).lines().next() else { return };
                let length = page.len();
                let head = format!("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {length}");
                let _ = write!(stream, "{head}\r\nConnection: close\r\n\r\n{page}");
                let _ = told.send(first);
            });
        }
    });
    (port, tells)
}

#[test]
#[ignore = "needs Chromium"]
fn pages_of_other_sites_can_neither_write_nor_read() {
    let node = Node::start(&[]);
    node.send("PUT", "/kv/victim", &[("Content-Type", "text/plain")], b"secret");
    let (port, tells) = hostile_page(node.address);
    for site in ["evil.example", "127.0.0.1"] {
        dump(&format!("http://{site}:{port}/"));
        // The node has answered the page by then.
        while !tells.recv_timeout(Duration::from_secs(20)).unwrap().starts_with("POST /done ") {}
        assert_eq!(node.get("/kv/victim").text(), "secret", "{site}");
    }
    // A name that resolves to this machine makes both one site (DNS rebinding).
    let read = |host: &str| dump(&format!("http://{host}:{}/kv/victim", node.address.port()));
    assert!(read("localhost").contains("secret"));
    let rebound = read("evil.example");
    assert!(rebound.contains("does not know the host name") && !rebound.contains("secret"), "{rebound}");
}

#[test]
#[ignore = "needs Chromium"]
fn a_user_sees_the_cluster_and_only_the_permitted_keys() {
    let node = Node::start(&[]);
    node.put("/kv/hidden", "");
    for change in [
        json!({"add_user": {"user": "root", "password": "r"}}),
        json!({"add_user": {"user": "ann", "password": "a"}}),
        json!({"add_role": {"role": "web"}}),
        json!({"allow": {"role": "web", "permission": {"access": "read", "keys": {"prefix": "config/"}}}}),
        json!({"grant_role": {"user": "ann", "role": "web"}}),
    ] {
        let answer = node.send("POST", "/users", &[("Authorization", "Basic cm9vdDpy")], change.to_string().as_bytes());
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    for (login, keys) in [("root:r", "hidden"), ("ann:a", "you may read only: config/")] {
        let dom = dump(&format!("http://{login}@{}/", node.address));
        assert!(text(&dom, "tree").starts_with(keys), "{}", text(&dom, "tree"));
        assert_eq!(text(&dom, "notice-title"), "");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn gossip_and_replication_stand_side_by_side_and_names_are_only_text() {
    let hostile = "<img src=x onerror=\"document.title='owned'\"><script>document.title='owned'</script>";
    let members = json!({"cluster_id": null, "local": A, "leader": A, "members": [
        member(A, "n1", 8050, "alive", Some("leader")), member(B, hostile, 8052, "suspect", Some("voter")),
        member(C, "n3", 8054, "failed", Some("voter")),
        {"id": "0eeeeeee-0000-4000-8000-000000000005", "name": "n4", "http": "javascript:alert(1)", "peer": "",
            "state": "left", "incarnation": 1, "role": null, "priority": -2, "last_seen_ms": null}]});
    let voters = vec![
        replica(A, "n1", "alive", Some(0)),
        replica(B, hostile, "suspect", Some(1)),
        replica(C, "n3", "failed", Some(4_321)),
    ];
    let mut learner = replica("0eeeeeee-0000-4000-8000-000000000006", "n5", "alive", Some(12_000));
    learner["snapshot_percent"] = json!(42);
    let address = stage(BTreeMap::from([
        ("/cluster/members", (200, members)),
        ("/cluster/status", (200, status(Some(A), None, voters, vec![learner]))),
        ("/cluster/leader", (200, json!({"id": A, "name": "n1", "http": "127.0.0.1:8050", "term": 7}))),
    ]));
    let dom = rendered("three", address);
    assert_eq!(text(&dom, "leader"), "n1");
    let since = text(&dom, "since");
    assert!(since.starts_with("leads since ") && since.ends_with(", for 61 min"), "{since}");
    assert_eq!(text(&dom, "tolerated-words"), "failure tolerated, of 3 voters");
    let gossip = text(&dom, "members");
    for word in ["alive", "suspect", "failed", "left", "never"] {
        assert!(gossip.contains(word), "{word}: {gossip}");
    }
    let copies = text(&dom, "replicas");
    for words in ["nothing", "1 entry", "4,321 entries", "12,000 entries, snapshot 42 %", "learner"] {
        assert!(copies.contains(words), "{words}: {copies}");
    }
    assert!(text(&dom, "links").contains("none: connection refused"), "{}", text(&dom, "links"));
    assert_eq!((text(&dom, "log-bytes"), text(&dom, "sync")), ("64 MiB".to_owned(), "0.41 ms, 3.20 ms".to_owned()));
    assert!(dom.contains("<title>n1 - Muster</title>") && gossip.contains("&lt;img src=x"), "{gossip}");
    assert!(!dom.contains("<img") && !dom.contains("href=\"javascript:"));
}

#[test]
#[ignore = "needs Chromium"]
fn when_nobody_leads_it_says_why() {
    let reason = "2 of 3 voters are needed and only n1 answers; n2 and n3 are given up";
    let members = json!({"cluster_id": null, "local": A, "leader": null, "members": [
        member(A, "n1", 8050, "alive", Some("voter")), member(B, "n2", 8052, "failed", Some("voter")),
        member(C, "n3", 8054, "failed", Some("voter"))]});
    let voters =
        vec![replica(A, "n1", "alive", None), replica(B, "n2", "failed", None), replica(C, "n3", "failed", None)];
    let error =
        json!({"error": {"code": "no_leader", "message": format!("there is no leader: {reason}"), "outcome": null}});
    let address = stage(BTreeMap::from([
        ("/cluster/members", (200, members)),
        ("/cluster/status", (200, status(None, Some(reason), voters, vec![]))),
        ("/cluster/leader", (503, error)),
    ]));
    let dom = rendered("leaderless", address);
    assert_eq!(text(&dom, "leader"), "none");
    assert_eq!(text(&dom, "notice-text"), reason);
    assert!(text(&dom, "notice-title").contains("nothing can be written"));
    assert!(text(&dom, "lag-note").contains("Only the leader knows"));
    assert_eq!(text(&dom, "age"), "up to date");
}

fn three_that_are_well() -> BTreeMap<&'static str, (u16, Value)> {
    let ids = [(A, "n1", 8050), (B, "n2", 8052), (C, "n3", 8054)];
    let members = ids.map(|(id, name, port)| member(id, name, port, "alive", Some("voter")));
    let voters = ids.map(|(id, name, _)| replica(id, name, "alive", Some(0))).to_vec();
    BTreeMap::from([
        ("/cluster/members", (200, json!({"cluster_id": null, "local": A, "leader": A, "members": members}))),
        ("/cluster/status", (200, status(Some(A), None, voters, vec![]))),
        ("/cluster/leader", (200, json!({"id": A, "name": "n1", "http": "127.0.0.1:8050", "term": 7}))),
    ])
}

#[test]
#[ignore = "needs Chromium"]
fn the_ring_shows_its_owners_and_moves() {
    let mut answers = three_that_are_well();
    let node = |id: &str, name: &str, alive: bool, slots: u64, target: u64| json!({"id": id, "name": name, "alive": alive, "slots": slots, "target": target, "filling": 0, "settled_ms": 0});
    let mut nodes = [node(A, "n1", true, 1024, 768), node(B, "n2", false, 768, 768), node(C, "n3", true, 256, 768)];
    nodes[1]["zone"] = json!("<b>");
    nodes[0]["repair"] = json!({"keys": 1200, "repaired": 7, "hints": 1, "compared_ms": 9000});
    nodes[2]["repair"] = json!({"keys": 1, "repaired": 0, "hints": 0, "compared_ms": null});
    let ring = json!({"version": 5, "copies": 2, "slots": 1024, "moving": 128, "waiting": 384, "unchanged_ms": 20,
        "unavailable": 0, "failures_tolerated": 0, "horizon_ms": 0, "nodes": nodes,
        "kept_deletes": {"oldest_ms": 259_200_000, "reason": "n2 is away"}});
    answers.insert("/cluster/ring?show=repair", (200, ring));
    let dom = rendered("ring", stage(answers));
    assert_eq!(text(&dom, "ring-slots"), "1,024 slots");
    assert_eq!(text(&dom, "ring-moves"), "77 % in place");
    assert_eq!(text(&dom, "ring-moves-words"), "512 slots are still to move");
    let deletes = text(&dom, "ring-deletes") + " " + &text(&dom, "ring-deletes-words");
    assert_eq!(deletes, "for 3 d deletes have been kept: n2 is away");
    let owners = text(&dom, "owners");
    for words in [
        "n1 1,024 slots, 50.0 %, gives away 256 1,200 keys, 7 repaired, compared 9 s ago, other owners have missed 1 write",
        "n2 zone &lt;b&gt;, away, 768 slots, 37.5 %",
        "n3 256 slots, 12.5 %, receives 512 1 key, 0 repaired, not compared yet",
    ] {
        assert!(owners.contains(words), "{words}: {owners}");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_node_that_falls_silent_is_said_to_and_what_is_shown_is_dated() {
    let dom = rendered("unreachable", stage_for(3, three_that_are_well()));
    assert_eq!(text(&dom, "age"), "unreachable");
    assert_eq!(text(&dom, "notice-title"), "This node does not answer.");
    assert!(text(&dom, "notice-text").starts_with("The data shown is from "), "{}", text(&dom, "notice-text"));
    assert_eq!(text(&dom, "leader"), "n1");
    assert!(dom.contains("<main id=\"page\" class=\"old\">"));
}

#[test]
#[ignore = "needs Chromium"]
fn a_node_that_answers_with_an_error_is_not_called_silent() {
    let error = json!({"error": {"code": "not_ready", "message": "the node is starting", "outcome": null}});
    let mut answers = three_that_are_well();
    answers.insert("/cluster/status", (503, error));
    let dom = rendered("error", stage(answers));
    assert_eq!((text(&dom, "age"), text(&dom, "leader")), ("no news".to_owned(), "unknown".to_owned()));
    assert_eq!(text(&dom, "notice-title"), "This node answers with an error.");
    assert!(text(&dom, "notice-text").contains("the node is starting"));
}

/// A page that stays open, driven over Chromium's DevTools protocol.
struct Browser {
    process: std::process::Child,
    answers: BufReader<std::process::ChildStdout>,
    session: Value,
    _profile: tempfile::TempDir,
}

impl Browser {
    fn start() -> Self {
        let chromium = chromium();
        let profile = tempfile::tempdir().unwrap();
        // The protocol uses the files 3 and 4.
        let mut shell = Command::new("sh");
        shell
            .args(["-c", r#"exec "$@" 3<&0 4>&1 >/dev/null"#, "sh"])
            .arg(chromium.get_program())
            .args(chromium.get_args());
        shell.arg("--remote-debugging-pipe").arg(format!("--user-data-dir={}", profile.path().display()));
        let mut process = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        let mut browser = Self { process, answers, session: Value::Null, _profile: profile };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        browser.session = browser.call("Target.attachToTarget", json!({"targetId": page["targetId"], "flatten": true}))
            ["sessionId"]
            .take();
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        let mut call = json!({"id": 1, "method": method, "params": params});
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        self.process.stdin.as_mut().unwrap().write_all(format!("{call}\0").as_bytes()).unwrap();
        let messages =
            self.answers.by_ref().split(0).map(|message| serde_json::from_slice::<Value>(&message.unwrap()).unwrap());
        messages.into_iter().find(|message| message["id"] == 1).unwrap()["result"].take()
    }

    /// Waits until an expression of JavaScript is true.
    fn until(&mut self, expression: &str) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while self.call("Runtime.evaluate", json!({"expression": format!("!!({expression})")}))["result"]["value"]
            != true
        {
            let page = self.call("Runtime.evaluate", json!({"expression": "document.body.innerText"}));
            assert!(Instant::now() < deadline, "waited in vain for {expression}: {page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn shows(&mut self, id: &str, text: &str) {
        self.until(&format!("document.getElementById('{id}').innerText.includes({text:?})"));
    }

    /// Presses the visible button with this text, by keyboard.
    fn press(&mut self, text: &str) {
        let button =
            format!("[...document.querySelectorAll('button')].find(b => b.offsetParent && b.textContent === {text:?})");
        self.until(&format!("({button}.focus(), true)"));
        self.call(
            "Input.dispatchKeyEvent",
            json!({"type": "keyDown", "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"}),
        );
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
    }
}

#[test]
#[ignore = "needs Chromium"]
fn keys_are_browsed_edited_and_watched_on_phone_and_desktop() {
    let mut browser = Browser::start();
    for (name, width, height) in [("phone", 375, 740), ("desktop", 1280, 900)] {
        let node = Node::start(&[]);
        (0..120).for_each(|at| drop(node.put(&format!("/kv/jobs/{at:03}"), "waiting")));
        for (key, value) in
            [("web/mode", "blue"), ("web/mode", "<b>green</b>"), ("%ff%01", "binary"), (&"long".repeat(40), "")]
        {
            node.put(&format!("/kv/{key}"), value);
        }
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500});
        browser.call("Emulation.setDeviceMetricsOverride", size);
        browser.call("Page.navigate", json!({"url": format!("http://{}/", node.address)}));
        browser.shows("tree", r"\xff\x01");
        browser.press("Watch");
        browser.shows("watch-note", "watching");
        for button in ["jobs/", "more …", "119", "jobs/", "web/", "mode"] {
            browser.press(button);
        }
        browser.shows("history", "<b>green</b>");
        browser.until("value.value === '<b>green</b>' && value.readOnly && !save.offsetParent");

        // Saving an old version restores it.
        browser.press("122");
        browser.until("value.value === 'blue' && (editing.click(), true)");
        browser.press("Save");
        browser.shows("keys-note", "Saved at revision 126.");
        assert_eq!(node.get("/kv/web/mode").text(), "blue");
        node.put("/kv/web/mode", "by another client");
        browser.shows("events", "by another client");
        browser.press("Delete");
        browser.shows("keys-note", "the condition does not hold");
        browser.press("mode");
        browser.shows("key-facts", "revision 127");
        browser.press("Delete");
        browser.shows("events", "delete");
        assert_eq!(node.get("/kv/web/mode").status, 404);

        browser.until("/at most [1-9]/.test(document.getElementById('writes-most').innerText) && writes.firstChild.getAttribute('d')");
        browser.until(&format!("document.documentElement.scrollWidth <= {width}"));
        if let Ok(dir) = std::env::var("MUSTER_SCREENSHOTS") {
            let picture = browser.call("Page.captureScreenshot", json!({"captureBeyondViewport": true}));
            let png =
                base64::Engine::decode(&base64::engine::general_purpose::STANDARD, picture["data"].as_str().unwrap());
            std::fs::write(Path::new(&dir).join(format!("keys-{name}.png")), png.unwrap()).unwrap();
        }
    }
}
