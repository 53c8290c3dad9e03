//! The dashboard of real clusters in a real browser, and web pages of other sites.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_api::versions::RuleRequest;
use muster_client::{Operation, RingContext};
use muster_e2e::browser::Browser;
use muster_e2e::cli::muster;
use muster_e2e::{Cluster, Plan};
use serde_json::json;

use crate::operations::monitoring::add_reader;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_first_screen_shows_dead_nodes_and_a_lost_majority() {
    let mut cluster = Plan::new(3).lay();
    cluster.registry.start().await;
    for (node, zone) in cluster.nodes.iter_mut().zip(["east", "west", "north"]) {
        node.process.args_mut().extend(["--zone".to_owned(), zone.to_owned()]);
        node.start().await;
    }
    cluster.settled().await;
    cluster.client().ring().put("k", "v").await.unwrap();
    let mut browser = Browser::start();
    browser.open(&cluster.nodes[0].url("/"));
    browser.shows(".stats", "3 of 3");
    browser.shows(".zones h2", "Zone west");
    browser.shows(".node.good", "leader");
    browser.shows(".legend", "99th percentile");
    browser.shows(".dygraph-axis-label-x", ":");
    browser.shows(".dygraph-axis-label-y", " ms");
    browser.shows(".dygraph-axis-label-y", "/s");
    browser.fits("healthy", ".finding");

    cluster.nodes[2].kill();
    browser.shows("#verdict.warning", "1 node down");
    browser.shows(".node.critical", "down");
    let finding = "no further failure is tolerated";
    browser.shows(".finding", finding);
    assert!(muster(&["-e", &cluster.endpoint(0), "doctor"]).await.exits(1).out.contains(finding));
    browser.fits("dead-node", ".node.critical");
    browser.until("document.querySelector('.node.good').click(), true");
    browser.shows("td", "connected");
    browser.fits("node", ".stats");
    browser.click("Ring");
    browser.shows("td", "n3 unreachable");
    browser.fits("ring", "td");

    browser.click("Health");
    cluster.nodes[1].process.pause();
    browser.shows("#verdict.critical", "Requests are failing");
    browser.shows(".finding", "1 of 3 voters are up");
    browser.shows(".stats", "No leader");
    browser.fits("no-majority", ".finding");
    browser.evaluate("location.hash = '#/keys?keyspace=ring'");
    browser.shows("span", "Part of the ring is unavailable");
    browser.evaluate("location.hash = '#/deleted'");
    browser.shows("small", "The history has no deleted keys here");
    browser.shows("#stale:not([hidden])", "may be stale");
    browser.click("Watch");
    browser.shows("p", "changes may be missing");
    browser.click("Health");
    browser.shows(".stats", "No leader");

    cluster.nodes[0].kill();
    browser.shows("#notice", "This node is not responding. The data is from");
    browser.shows("#verdict", "Health unknown");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn keys_are_browsed_compared_and_changed() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for number in 0..120 {
        client.put(format!("jobs/{number:03}"), "").await.unwrap();
    }
    client.put(b"\xff&", [255, 13]).await.unwrap();
    client.put("long".repeat(40), "").await.unwrap();
    let blue = r#"{"color":"blue","size":1}"#;
    let first = client.put("web/mode", blue).content_type("application/json").await.unwrap().revision;
    client.put("web/mode", r#"{"color":"<b>green</b>","size":1}"#).await.unwrap();
    let mut browser = Browser::start();
    browser.open(&cluster.nodes[0].url("/#/keys"));
    // Sizes include the names: 120 empty keys with names of 8 bytes.
    browser.shows("tr", "jobs/\t120\t960 B");
    browser.fits("keys", "td");
    for text in [r"\xff&", "Edit", "Save"] {
        browser.click(text);
    }
    browser.shows("small", "The value is the same");
    for text in ["/kv", "jobs/", "Next page", "119", "/kv", "web/", "mode"] {
        browser.click(text);
    }
    browser.shows("del", "blue");
    browser.shows("ins", "<b>green</b>");
    browser.fits("key", "ins");

    browser.click(&first.to_string());
    browser.shows("p", "Saving it restores it");
    browser.click("Edit");
    browser.click("Save");
    browser.shows("ins", "blue");
    browser.click("Delete");
    assert!(browser.questions[0].contains("web/mode"));
    let kept = client.get("web/mode").await.unwrap().unwrap();
    assert_eq!((&kept.value[..], kept.content_type.as_deref()), (blue.as_bytes(), Some("application/json")));

    browser.confirms = true;
    client.put("web/mode", "newer").await.unwrap();
    browser.click("Delete");
    browser.shows("p", "Another client has changed this key");
    browser.open(&cluster.nodes[0].url("/#/key?key=web/mode"));
    browser.shows("pre", "newer");
    browser.click("Delete");
    browser.shows("small", "This key does not exist");

    for value in ["apples", "pears"] {
        client.ring().put("carts/1", value).context(&RingContext::empty()).await.unwrap();
    }
    client.ring().delete("carts/1").context(&RingContext::empty()).await.unwrap();
    browser.open(&cluster.nodes[0].url("/#/keys?keyspace=ring"));
    browser.click("Calculate sizes");
    browser.shows("tr", "carts/\t1\t18 B");
    browser.click("carts/");
    browser.click("1");
    browser.shows("del", "apples");
    browser.shows("small", "18 B of name and values");
    browser.shows("button.danger", "Delete");
    browser.click("Delete");
    browser.shows("small", "This key does not exist");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn advice_links_to_the_manual_and_cannot_inject_markup() {
    let cluster = Cluster::start(1).await;
    let mut browser = Browser::start();
    browser.open(&cluster.nodes[0].url("/"));
    browser.click("the guide to securing a cluster");
    browser.shows("article code", "--secret");
    browser.fits("manual", "article");

    let advice = "Run `<b>x</b>`, see https://evil.example or docs/unknown.md.";
    let html = browser.evaluate(&format!(
        "import('/dashboard/lib/markup.js').then(markup => {{
            const parent = document.createElement('p');
            parent.append(...markup.renderAdvice({advice:?}));
            return parent.innerHTML;
        }})"
    ));
    assert_eq!(
        html,
        "Run <code>&lt;b&gt;x&lt;/b&gt;</code>, see https://evil.example or <code>docs/unknown.md</code>."
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_page_defines_no_globals_and_runs_no_stored_script() {
    let cluster = Cluster::start(1).await;
    cluster.client().put("evil.js", "").content_type("text/javascript").await.unwrap();
    let mut browser = Browser::start();
    browser.open(&cluster.nodes[0].url("/"));
    browser.shows(".legend", "median");
    let globals = "(() => {
        const names = Object.keys(window);
        const blank = document.body.appendChild(document.createElement('iframe')).contentWindow;
        return names.filter(name => !(name in blank)).join();
    })()";
    assert_eq!(browser.evaluate(globals), "");

    let load_stored_script = "new Promise(resolve => document.body.append(Object.assign(
        document.createElement('script'),
        {src: '/kv/evil.js', onload: () => resolve('loaded'), onerror: () => resolve('blocked')},
    )))";
    assert_eq!(browser.evaluate(load_stored_script), "blocked");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_diff_hides_no_change() {
    let cluster = Cluster::start(1).await;
    let mut browser = Browser::start();
    let latin1 = |rule: &str| [&b"\xe4"[..], &[b'#'; 5000], b"\n", rule.as_bytes()].concat();
    let nested = "[".repeat(1000) + &"]".repeat(1000);
    for (key, old, new, shown) in [
        ("latin1", latin1("deny all"), latin1("allow all"), "+ allow all"),
        ("direction", "a".into(), "a\u{202e}b".into(), r"a\u{202e}b"),
        ("spaces", "[1,2]".into(), "[1, 2]".into(), "[1, 2]"),
        ("nested", "[]".into(), nested.clone().into(), &nested),
    ] {
        for value in [old, new] {
            cluster.client().put(key, value).await.unwrap();
        }
        browser.open(&cluster.nodes[0].url(&format!("/#/key?key={key}")));
        browser.shows("ins", shown);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_lock_names_its_holder() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    cluster.http.post(node.url("/locks/backup"), &json!({"ttl": "1h", "text": "<i>worker-7</i>"})).ok().await;
    cluster.http.post(node.url("/locks/nightly"), &json!({"ttl": "1h"})).ok().await;
    for text in ["first", "second"] {
        cluster.http.post(node.url("/locks/pool"), &json!({"ttl": "1h", "limit": 3, "text": text})).ok().await;
    }
    cluster.http.put(node.url("/kv/session?ttl=1h"), "").ok().await;
    let mut browser = Browser::start();
    browser.open(&node.url("/#/leases"));
    browser.shows("tr", "pool\tsecond\t2 of 3");
    browser.shows("tr", "_locks/nightly/");
    assert_eq!(browser.evaluate("document.body.innerText.includes('session')"), false);
    browser.shows("tr", "backup\t<i>worker-7</i>");
    browser.shows("tr", "nightly\tunnamed");
    browser.fits("locks", ".holder");
    browser.click("Show keys with a TTL");
    browser.shows("tr", "session");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_user_sees_only_the_permitted_keys_in_each_view() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    cluster.http.put(node.url("/kv/hidden?ttl=1h"), "").ok().await;
    cluster.http.post(node.url("/locks/a"), &json!({"ttl": "1h"})).ok().await;
    add_reader(&cluster).await;
    let mut browser = Browser::start();
    browser.open(&node.url("/#/watch?prefix=a/").replace("://", "://ann:secret@"));
    browser.shows("p", "Watching");
    muster(&["-e", &node.url(""), "-u", "root:secret", "put", "a/k", "fresh"]).await.exits(0);
    browser.shows("td", "fresh");
    for (view, text) in [("Keys", "Your keys"), ("Usage", "Total"), ("Leases", "Waiting")] {
        browser.click(view);
        browser.shows("table", text);
        browser.until("!/Loading|hidden/.test(document.body.innerText)");
        browser.fits(view, "td");
    }
}

const HOSTILE: &str = "<img src=x onerror=alert(1)>\u{202e}&%41+";

fn buttons(browser: &mut Browser) -> serde_json::Value {
    browser.evaluate("[...document.querySelectorAll('main button')].map(it => it.innerText).join()")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn recent_changes_are_explained_and_reverted_beyond_the_history() {
    let cluster = Cluster::start_empty().await;
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    client.admin().set_version_rule(&RuleRequest::new("a/", 5)).await.unwrap();
    let odd = [b"a/\xff", HOSTILE.as_bytes()].concat();
    client.put(odd.clone(), [255, 0]).content_type("image/png").await.unwrap();
    client.put("a/limits", r#"{"max":1,"min":0}"#).message(&"long".repeat(50)).await.unwrap();
    let txn =
        client.txn().then(Operation::put("a/limits", r#"{"max":2,"min":0}"#)).then(Operation::delete(odd.clone()));
    txn.then(Operation::put("a/new", HOSTILE)).message(HOSTILE).await.unwrap();
    let lock = cluster.http.post(node.url("/locks/busy"), &json!({"ttl": "1h"})).ok().await;
    client.admin().compact(lock.json::<serde_json::Value>()["token"].as_u64().unwrap()).await.unwrap();
    client.put("a/session", "").ttl(std::time::Duration::from_secs(600)).await.unwrap();

    let mut browser = Browser::start();
    browser.open(&node.url("/#/changes"));
    browser.shows("#identity", "no login");
    browser.shows(".message", r"<img src=x onerror=alert(1)>\u{202e}&%41+");
    browser.shows("del", r#""max": 1"#);
    browser.shows("small", "only the keys that have kept versions");
    browser.shows("small", "of keys with a lease or a TTL");
    browser.fits("changes", ".revision");
    assert_eq!(browser.evaluate("document.querySelector('main img, nav a[href$=ring]:not([hidden])') === null"), true);
    assert_eq!(buttons(&mut browser), "Show,Revert,Revert,Revert");

    browser.confirms = true;
    // The rule does not cover all keys, so the transaction may have changed others.
    browser.click("Revert");
    browser.shows("p", "choose a longer prefix");
    browser.open(&node.url("/#/changes?prefix=a/"));
    browser.until("!document.querySelector('main [role=alert]') && document.querySelectorAll('.danger').length === 3");
    browser.evaluate("[...document.querySelectorAll('.danger')][1].click()");
    browser.shows("p", "a key has been written again");
    browser.click("Revert");
    browser.shows(".message", "Revert revision");
    assert!(browser.questions.len() == 2 && browser.questions[1].contains("these 3 keys"), "{:?}", browser.questions);
    let restored = client.get(odd).await.unwrap().unwrap();
    assert_eq!((&restored.value[..], restored.content_type.as_deref()), (&[255, 0][..], Some("image/png")));
    assert_eq!(client.get("a/new").await.unwrap(), None);
    assert!(browser.questions[1].contains("that have kept versions"));
    // Once a key has lost its versions, the rest of its transaction cannot be reverted either.
    client.admin().purge_versions("a/new").await.unwrap();
    browser.shows("small", "only the keys that have kept versions");
    browser.evaluate("[...document.querySelectorAll('.danger')][1].click()");
    browser.shows("p", r#"Nothing was changed: the state of "a/new""#);
    browser.click("Show keys with a lease or a TTL");
    browser.shows(".revision", "a/session");

    browser.click("a/limits");
    browser.click("Edit");
    type_into(&mut browser, "input", "für heute");
    browser.click("Save");
    browser.shows("td", "für heute");
    browser.fits("messages", "pre");
    browser.click("Usage");
    browser.shows("th", "Kept versions");
    browser.fits("usage", "td");
    client.ring().put("k", "v").await.unwrap();
    browser.shows("nav a:not([hidden])", "Ring");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_user_is_offered_only_the_permitted_actions() {
    let cluster = Cluster::start_empty().await;
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    for key in ["hidden", "a/own/k", "a/k"] {
        client.put(key, HOSTILE).await.unwrap();
    }
    add_reader(&cluster).await;
    let mut browser = Browser::start();
    browser.open(&node.url("/#/changes").replace("://", "://ann:secret@"));
    browser.shows("#identity", "user ann, read-only");
    browser.shows("small", "only the keys that you may read");
    browser.until("!/hidden/.test(document.body.innerText)");
    browser.fits("read-only", ".revision");
    assert_eq!(buttons(&mut browser), "Show");
    browser.click("a/k");
    browser.shows("h2", "History");
    assert_eq!(buttons(&mut browser), "");
    browser.click("a/");
    browser.shows("td", "own/");
    assert_eq!(buttons(&mut browser), "List,Deleted keys,Search");

    muster(&["-e", &node.url(""), "-u", "root:secret", "role", "allow", "r", "write", "--prefix", "a/own/"])
        .await
        .exits(0);
    browser.until("!/read-only/.test(document.body.innerText)");
    browser.click("Changes");
    browser.shows("small", "only the keys that you may read");
    browser.shows(".revision:has(button)", "a/own/k");
    assert_eq!(buttons(&mut browser), "Show,Revert");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn only_pages_of_allowed_origins_use_the_api() {
    // Any document of another server can run the scripts.
    let site = Cluster::start(1).await;
    let origin = site.nodes[0].url("");
    let cluster = Plan::new(1).args(&["--allowed-origins", &origin]).start().await;
    let api = cluster.nodes[0].url("");
    let mut browser = Browser::start();
    browser.open(&format!("{origin}/version"));
    browser.shows("body", "etcd");
    browser.evaluate(&format!(
        "source = new EventSource('{api}/watch'); source.addEventListener('put', e => seen = e.data)"
    ));
    browser.until("source.readyState === EventSource.OPEN");
    let put = format!("fetch('{api}/kv/k', {{method: 'PUT', headers: {{'If-None-Match': '*'}}, body: 'secret'}})");
    assert_eq!(browser.evaluate(&format!("{put}.then(answer => answer.headers.get('ETag'))")), "\"3\"");
    browser.until("JSON.parse(seen).key === 'k'");

    browser.open(&format!("{}/livez", site.registry.url()));
    browser.shows("body", "checks");
    assert_eq!(browser.evaluate(&format!("fetch('{api}/kv/k').catch(() => 'refused')")), "refused");
    let post = format!("fetch('{api}/kv/k', {{method: 'POST', mode: 'no-cors', body: 'x'}}).then(() => 'sent')");
    assert_eq!(browser.evaluate(&post), "sent");
    assert_eq!(cluster.client().get("k").await.unwrap().unwrap().value, "secret");

    // A name that resolves to this machine makes both one site (DNS rebinding).
    let mut browser = Browser::with_flags(&[&format!(
        "--host-resolver-rules=MAP evil.example {}",
        api.trim_start_matches("http://")
    )]);
    browser.open("http://evil.example:8050/kv/k");
    browser.shows("body", "add it to --allowed-hosts");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_events_show_a_restore_a_repair_and_a_failover() {
    let original = Cluster::start(1).await;
    crate::disks::healing::fill(&original).await;
    let backup = original.directory("backup").display().to_string();
    muster(&["-e", &original.endpoint(0), "backup", &backup]).await.exits(0);
    let mut cluster = Plan::new(3).lay();
    muster(&["restore", &backup, "--replace", "--data-dir", cluster.nodes[0].dir().to_str().unwrap()]).await.exits(0);
    cluster.registry.start().await;
    let leader = cluster.start_all().await;
    let mut browser = Browser::start();
    let survivor = (leader + 1) % 3;
    browser.open(&cluster.nodes[survivor].url("/"));
    browser.shows(".finding", "the cluster was restored at");

    crate::disks::healing::xor(&cluster.nodes[survivor].dir().join("identity.json"), 20, &[1]);
    muster(&["-e", &cluster.endpoint(survivor), "cluster", "check"]).await.exits(0);
    muster(&["-e", &cluster.endpoint(survivor), "wait", "safe-to-stop"]).await.exits(0);
    cluster.nodes[leader].kill();
    browser.shows("#verdict", "1 node down");
    browser.fits("marks", ".finding");
    browser.click("Events");
    for text in ["the cluster was restored", "repaired identity.json", "is the leader in term", "failed"] {
        browser.shows("td", text);
    }
    browser.fits("events", "td");
}

fn type_into(browser: &mut Browser, selector: &str, text: &str) {
    browser.until(&format!(
        "document.querySelector({selector:?}) && (document.querySelector({selector:?}).value = {text:?})"
    ));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn configuration_is_found_restored_and_saved_safely() {
    let cluster = Cluster::start(1).await;
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    for (key, value) in
        [("app/color", "blue"), ("app/limits", r#"{"max":1}"#), ("app/db/Host", "db1"), ("app/old", "gone")]
    {
        client.put(key, value).await.unwrap();
    }
    client.put("app/large", vec![b'x'; 100_000]).await.unwrap();
    client.delete("app/old").await.unwrap();
    let mut browser = Browser::start();
    browser.open(&node.url("/#/keys?prefix=app/"));
    browser.shows("td", "blue");
    browser.fits("values", "td");
    type_into(&mut browser, "[type=search]", "host");
    browser.click("Search");
    browser.shows("tr", "app/db/Host\tdb1");
    browser.shows("small", "Found 1 of 4 keys.");
    browser.fits("search", "td");

    browser.click("/kv");
    browser.click("Deleted keys");
    browser.shows("td", "gone");
    browser.fits("deleted", "td");
    browser.click("app/old");
    browser.shows("td", "(anonymous)");
    browser.fits("restore", "button");
    browser.click("Restore");
    browser.shows("ins", "gone");
    assert_eq!(client.get("app/old").await.unwrap().unwrap().value, "gone");

    browser.open(&node.url("/#/key?key=app/limits"));
    browser.shows("pre", "max");
    browser.click("Edit");
    type_into(&mut browser, "textarea", r#"{"max":2"#);
    browser.click("Save");
    assert!(browser.questions[0].contains("not valid JSON"));
    assert_eq!(client.get("app/limits").await.unwrap().unwrap().version, 1);

    for path in ["/kv/session?ttl=1h", "/d/session?ttl=1h"] {
        cluster.http.put(node.url(path), "before").ok().await;
    }
    let lease = client.get("session").await.unwrap().unwrap().lease;
    for keyspace in ["kv", "ring"] {
        browser.open(&node.url(&format!("/#/key?keyspace={keyspace}&key=session")));
        browser.shows("pre", "before");
        browser.click("Edit");
        type_into(&mut browser, "textarea", "after");
        browser.click("Save");
        browser.shows("pre", "after");
    }
    assert_eq!(client.get("session").await.unwrap().unwrap().lease, lease);
    let siblings: serde_json::Value = cluster.http.get(node.url("/d/session?siblings=all")).ok().await.json();
    assert!((3_500_000..3_600_000).contains(&siblings["siblings"][0]["ttl_ms"].as_u64().unwrap()), "{siblings}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_page_with_a_rebound_name_cannot_use_a_node_on_all_addresses() {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].set_http(([0; 4], 0).into());
    cluster.nodes[0].moved(cluster.ip.into());
    cluster.start_all().await;
    cluster.client().put("k", "secret").await.unwrap();
    let mut browser = Browser::with_flags(&[&format!("--host-resolver-rules=MAP * {}", cluster.nodes[0].http())]);

    // A health check stands in for the page that the owner of the name served before it changed the address.
    browser.open("http://evil.example:8050/livez");
    browser.shows("body", "checks");
    for options in ["{}", "{headers: {'Sec-Muster-Client': '1'}}", "{method: 'PUT', body: 'x'}"] {
        assert_eq!(browser.evaluate(&format!("fetch('/kv/k', {options}).then(response => response.status)")), 403);
    }
    let with_header = "r = new XMLHttpRequest(); r.open('GET', '/backup', false); \
        r.setRequestHeader('Sec-Muster-Client', '1'); r.send(); r.status";
    assert_eq!(browser.evaluate(with_header), 403);

    browser.open("http://n1:8050/livez");
    browser.until("location.host === 'n1:8050'");
    assert_eq!(browser.evaluate("fetch('/kv/k').then(response => response.text())"), "secret");
}
