//! The table of calls and roles. Each cell is tried over Muster's API, over gRPC and over the JSON gateway.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;

use muster_api::users::Token;
use muster_e2e::cli::{muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, prefix, put};
use muster_e2e::{Cluster, eventually, http};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Message, Method, Status, grpc};
use serde_json::{Value, json};

use crate::etcd::{next, watch};

/// The columns. `reader`, `writer` and `owner` may read, write, and do both with `a/` and the lock `l`. `ring` may do
/// both with `a/` in the ring. `operator` has the built-in role, and `nobody` has no role.
const CALLERS: [&str; 9] = ["anonymous", "forged", "nobody", "reader", "writer", "owner", "ring", "operator", "root"];
const ANYONE: &str = "anonymous forged nobody reader writer owner ring operator root";
const USERS: &str = "nobody reader writer owner ring operator root";
const OPERATORS: &str = "operator root";
const READERS: &str = "reader owner root";
const WRITERS: &str = "writer owner root";
const OWNER: &str = "owner root";
const RING: &str = "ring root";
const ROOT: &str = "root";

/// The callers that are allowed, Muster's calls as `METHOD path body`, and etcd's as a method with its JSON.
///
/// `a/k` has the lease 1, and `b` has the lease 2. Calls that would change the cluster are invalid, so they do nothing.
type Row = (&'static str, &'static [&'static str], &'static [(Method, &'static str)]);

#[rustfmt::skip]
const TABLE: &[Row] = &[
    (ANYONE, &["GET /livez", "GET /readyz", "GET /livez/serializable_read", "GET /readyz/linearizable_read",
               "GET /health", "GET /version", "GET /metrics", "GET /openapi.json"],
        &[(Method::AuthStatus, "{}"), (Method::Authenticate, "{}"), (Method::HealthCheck, "{}"),
          (Method::HealthWatch, "{}")]),
    (USERS, &["GET /cluster/safe-to-stop", "GET /cluster/health", "GET /cluster/events", "GET /revision"], &[]),
    // These responses depend on the caller: see monitoring.rs.
    (USERS, &["GET /cluster/traffic", "GET /usage", "GET /leases", "GET /locks"], &[]),
    (OWNER, &[r#"POST /retention/pause {"prefix":"a/"}"#], &[]),
    (USERS, &["GET /dashboard/main.js"], &[]),
    (USERS, &["GET /", "GET /users", "GET /cluster/members", "GET /cluster/state", "GET /cluster/leader",
              "GET /cluster/status", "GET /cluster/activity", "GET /cluster/config", "GET /cluster/ring",
              r#"POST /leases {"ttl":"9s"}"#, r#"POST /login {"ttl":"0s"}"#, "POST /password"],
        &[(Method::MemberList, "{}"), (Method::Status, "{}"), (Method::Alarm, "{}"),
          (Method::LeaseGrant, r#"{"TTL":9}"#), (Method::LeaseTimeToLive, r#"{"ID":2}"#)]),
    (READERS, &["GET /kv/a/k", "GET /kv?prefix=a/", "GET /history/a/k", "GET /watch?prefix=a/",
                "GET /history?prefix=a/", "GET /watch?key=a/k&wait=0s", "GET /locks/l", "GET /leases/1",
                r#"POST /txn {"then":[{"get":{"key":"a/k"}}]}"#, r#"POST /txn {"if":[{"key":"a/k","exists":true}]}"#],
        &[(Method::Range, r#"{"key":"YS9r"}"#), (Method::Range, r#"{"key":"YS8=","range_end":"YTA="}"#),
          (Method::RangeStream, r#"{"key":"YS9r"}"#), (Method::Watch, r#"{"create_request":{"key":"YS9r"}}"#),
          (Method::LeaseTimeToLive, r#"{"ID":1,"keys":true}"#), (Method::Txn, r#"{"compare":[{"key":"YS9r"}]}"#),
          (Method::Leader, r#"{"name":"YQ=="}"#), (Method::Observe, r#"{"name":"YQ=="}"#)]),
    (WRITERS, &["PUT /kv/a/x", "PUT /kv/a/x?lease=1", "DELETE /kv/a/x", "DELETE /kv?prefix=a/x", "POST /leases/1/renew",
                r#"POST /txn {"else":[{"delete":{"key":"a/x"}}]}"#],
        &[(Method::Put, r#"{"key":"YS94","lease":1}"#), (Method::DeleteRange, r#"{"key":"YS94"}"#),
          (Method::LeaseKeepAlive, r#"{"ID":1}"#), (Method::Txn, r#"{"failure":[{"request_put":{"key":"YS94"}}]}"#),
          (Method::Unlock, r#"{"key":"YS94"}"#)]),
    (OWNER, &["PUT /kv/a/x If-Match", "DELETE /kv/a/x If-Match", r#"POST /locks/l {"ttl":"1s"}"#],
        &[(Method::Put, r#"{"key":"YS94","prev_kv":true}"#), (Method::DeleteRange, r#"{"key":"YS94","prev_kv":true}"#),
          (Method::Lock, r#"{"name":"YS9s","lease":9}"#), (Method::Campaign, r#"{"name":"YS9s","lease":9}"#),
          (Method::Proclaim, r#"{"leader":{"key":"YS94","rev":1}}"#),
          (Method::Resign, r#"{"leader":{"key":"YS94","rev":1}}"#)]),
    (OWNER, &["POST /increment/a/n", r#"POST /txn {"else":[{"increment":{"key":"a/n"}}]}"#], &[]),
    (READERS, &["GET /kv?prefix=a/&delimiter=/"], &[]),
    // These show only what the caller may read: see `node/testdata/http/versions.txt`.
    (READERS, &["GET /history?prefix=a"], &[]),
    (USERS, &["GET /versions/rules", "GET /whoami"], &[]),
    (ROOT, &["PUT /versions/rules", "POST /versions/purge"], &[]),
    (ROOT, &["GET /kv?delimiter=/"], &[]),
    (RING, &["GET /d/a/k", "GET /d?prefix=a/", "PUT /d/a/k", "DELETE /d/a/k", "GET /cluster/ring?key=a/k"], &[]),
    ("owner operator root", &["DELETE /locks/l?token=1"], &[]),
    (OPERATORS, &["GET /cluster/check", "DELETE /locks/m?token=1"],
        &[(Method::UserGet, "{}"), (Method::UserList, "{}"), (Method::RoleGet, "{}"), (Method::RoleList, "{}")]),
    // Other keys, ranges that reach beyond `a/`, and a lease with another key.
    (ROOT, &["GET /kv/b", "GET /kv", "GET /kv?prefix=a", "GET /history/b", "GET /history?prefix=a&revision=2",
             "GET /watch", "GET /watch?start=a/",
             "PUT /kv/c", "DELETE /kv?prefix=c", "PUT /kv/a/x?lease=2", "GET /leases/2", "POST /leases/2/renew",
             r#"POST /locks/l {"lease":"2"}"#, "GET /locks/m", "GET /d/b", "GET /d", "PUT /d/b",
             r#"POST /txn {"else":[{"list":{"prefix":"b"}}]}"#,
             r#"POST /txn {"else":[{"put":{"key":"a/x","text":"","lease":"2"}}]}"#],
        &[(Method::Range, r#"{"key":"YS8=","range_end":"AA==","count_only":true}"#),
          (Method::Watch, r#"{"create_request":{"key":"YS9r","range_end":"AA=="}}"#),
          (Method::Watch, r#"{"create_request":{}}"#), (Method::Put, r#"{"key":"YS94","lease":2}"#),
          (Method::LeaseTimeToLive, r#"{"ID":2,"keys":true}"#), (Method::LeaseKeepAlive, r#"{"ID":2}"#),
          (Method::LeaseLeases, "{}"), (Method::Campaign, r#"{"name":"Yw==","lease":9}"#),
          (Method::Txn, r#"{"failure":[{"request_txn":{"success":[{"request_range":{"key":"Yg=="}}]}}]}"#)]),
    (ROOT, &[r#"POST /compact {"revision":99999}"#, "GET /backup", "POST /users", "PUT /cluster/config/voters",
             r#"POST /cluster/leader/transfer {"to":1}"#, "POST /cluster/members/x/leave",
             "POST /cluster/members/x/remove", "POST /cluster/ring/x/forget", "POST /cluster/revision",
             "POST /cluster/upgrade/finalize", "POST /cluster/check",
             "POST /cluster/archive/snapshot", "POST /cluster/archive/resume", "POST /cluster/archive/forget"],
        &[(Method::Compact, r#"{"revision":99999}"#), (Method::Snapshot, "{}"), (Method::MemberAdd, "{}"),
          (Method::MemberRemove, "{}"), (Method::MemberUpdate, "{}"), (Method::MemberPromote, "{}"),
          (Method::Alarm, r#"{"action":2}"#), (Method::Defragment, "{}"), (Method::Hash, "{}"), (Method::HashKv, "{}"),
          (Method::MoveLeader, "{}"), (Method::Downgrade, "{}"), (Method::AuthEnable, "{}"),
          (Method::UserAdd, r#"{"name":"root"}"#),
          (Method::UserDelete, "{}"), (Method::UserChangePassword, "{}"), (Method::UserGrantRole, "{}"),
          (Method::UserRevokeRole, "{}"), (Method::RoleAdd, "{}"),
          (Method::RoleDelete, "{}"), (Method::RoleGrantPermission, "{}"), (Method::RoleRevokePermission, "{}")]),
    // These take effect for root, the last caller.
    (ROOT, &["DELETE /leases/2"], &[(Method::LeaseRevoke, r#"{"ID":2}"#), (Method::AuthDisable, "{}")]),
];

/// Runs a command as root. A new user gets the password `secret`.
async fn as_root(endpoint: &str, command: &str) {
    let args = [&["-e", endpoint, "--user", "root:secret"], &command.split(' ').collect::<Vec<_>>()[..]].concat();
    muster_reading(&args, b"secret\n").await.exits(0);
}

async fn token(endpoint: &str, user: &str) -> String {
    muster(&["-e", endpoint, "--user", &format!("{user}:secret"), "user", "login", "-o", "json"]).await.exits(0).json()
        ["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn each_call_allows_exactly_the_callers_in_the_table() {
    let cluster = Cluster::start(1).await;
    let url = cluster.endpoint(0);
    let web = http::builder(&Default::default()).build().unwrap();
    let client = connect(&url).await.unwrap();
    for (id, key) in [(1, "a/k"), (2, "b")] {
        client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        put(&client, key, "", id).await;
    }
    for user in ["root", "nobody", "reader", "writer", "owner", "ring", "operator"] {
        as_root(&url, &format!("user add {user}")).await;
    }
    as_root(&url, "user grant operator operator").await;
    for (name, right) in [("reader", "read"), ("writer", "write"), ("owner", "readwrite"), ("ring", "readwrite --ring")]
    {
        let allow = |prefix| format!("role allow {name} {right} --prefix {prefix}");
        for command in
            [format!("role add {name}"), allow("a/"), allow("_locks/l/"), format!("user grant {name} {name}")]
        {
            as_root(&url, &command).await;
        }
    }
    let mut tokens = vec![String::new(), String::new()];
    for user in &CALLERS[2..] {
        tokens.push(token(&url, user).await);
    }
    // The claim of root with the signature of nobody.
    tokens[1] = format!("{}.{}", tokens[8].split_once('.').unwrap().0, tokens[2].split_once('.').unwrap().1);

    let mut wrong = Vec::new();
    for (allowed, own_calls, etcd_calls) in TABLE {
        for (caller, token) in CALLERS.iter().zip(&tokens) {
            let mut check = |call: String, was_allowed: bool| {
                if was_allowed != allowed.split(' ').any(|name| name == *caller) {
                    wrong.push(format!("{caller} was {}: {call}", if was_allowed { "allowed" } else { "refused" }));
                }
            };
            for call in *own_calls {
                let words: Vec<&str> = call.split(' ').collect();
                let mut request = web.request(words[0].parse().unwrap(), format!("{url}{}", words[1]));
                request = if token.is_empty() { request } else { request.bearer_auth(token) };
                request = match words.get(2) {
                    Some(&"If-Match") => request.header("If-Match", "\"1\""),
                    body => request.body(body.unwrap_or(&"").to_string()),
                };
                check(call.to_string(), !matches!(request.send().await.unwrap().status().as_u16(), 401 | 403));
            }
            for (method, body) in *etcd_calls {
                let mut client = client.clone();
                client.metadata.insert("token", token.parse().unwrap());
                let mut stream = client.start_bidi_stream(*method).await.unwrap();
                stream.send_bytes(protobuf(*method, body), true);
                let text = match method {
                    Method::Watch => next::<WatchResponse>(&mut stream).await.cancel_reason,
                    _ => stream.next::<Empty>().await.err().map(|status| status.to_string()).unwrap_or_default(),
                };
                check(format!("{method:?} {body} over gRPC: {text}"), !is_refusal(&text));
                for path in method.json_paths() {
                    let mut response = web
                        .post(format!("{url}/v3/{path}"))
                        .header("Authorization", token)
                        .body(*body)
                        .send()
                        .await
                        .unwrap();
                    let text = String::from_utf8_lossy(&response.chunk().await.unwrap().unwrap()).into_owned();
                    check(format!("{path} {body}: {text:.200}"), !is_refusal(&text));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let has_row = |method: &&Method| TABLE.iter().any(|(.., calls)| calls.iter().any(|(known, _)| known == *method));
    assert_eq!(Method::ALL.iter().find(|method| !has_row(method)), None);
    let description: Value = cluster.http.get(format!("{url}/openapi.json")).ok().await.json();
    let tried: BTreeSet<&str> =
        TABLE.iter().flat_map(|(_, calls, _)| *calls).map(|call| call.split([' ', '?']).nth(1).unwrap()).collect();
    for template in description["paths"].as_object().unwrap().keys().filter(|path| !path.starts_with("/v3/")) {
        let (start, end) = template
            .split_once('{')
            .map_or((&template[..], ""), |(start, rest)| (start, rest.split_once('}').unwrap().1));
        assert!(
            tried
                .iter()
                .any(|path| path == template || (start != template && path.starts_with(start) && path.ends_with(end))),
            "{template} has no row"
        );
    }
}

fn is_refusal(text: &str) -> bool {
    [Status::DENIED, Status::EMPTY_USER, Status::INVALID_TOKEN].iter().any(|status| text.contains(&*status.message))
}

fn protobuf(method: Method, body: &str) -> bytes::Bytes {
    fn of<M: Message>(body: &Value) -> bytes::Bytes {
        grpc::encode_frame(&M::read(body, &[]).unwrap())
    }
    let encode = match method {
        Method::Range | Method::RangeStream => of::<RangeRequest>,
        Method::Put => of::<PutRequest>,
        Method::DeleteRange | Method::Unlock => of::<DeleteRangeRequest>,
        Method::Txn => of::<TxnRequest>,
        Method::Compact => of::<CompactionRequest>,
        Method::Watch => of::<WatchRequest>,
        Method::LeaseGrant => of::<LeaseGrantRequest>,
        Method::LeaseRevoke | Method::LeaseKeepAlive | Method::LeaseTimeToLive => of::<LeaseTimeToLiveRequest>,
        Method::UserAdd => of::<UserAddRequest>,
        Method::Alarm => of::<AlarmRequest>,
        Method::Proclaim | Method::Resign => of::<ProclaimRequest>,
        _ => of::<CampaignRequest>,
    };
    encode(&serde_json::from_str(body).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn users_hold_on_every_node_and_changes_end_tokens_and_watches() {
    let mut cluster = Cluster::start(3).await;
    let url = cluster.endpoint(0);
    let first = muster_reading(&["-e", &url, "user", "add", "ann"], b"secret\n").await.exits(1);
    assert!(first.err.contains("the first user must be `root`"), "{}", first.err);
    for command in ["user add root", "user add ann", "role add r", "role allow r read --prefix a/", "user grant ann r"]
    {
        as_root(&url, command).await;
    }
    muster(&["-e", &url, "--user", "root:wrong", "get", "a/k"]).await.exits(1);
    let ann = token(&url, "ann").await;
    let http = cluster.http.clone();
    let get =
        |url: String, token: &str| http.get(format!("{url}/kv/a/k")).header("Authorization", format!("Bearer {token}"));

    // A new node lets no request in while it gets the users.
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    let read = http.get(cluster.nodes[new].url("/kv?consistency=linearizable"));
    let write = http.put(cluster.nodes[new].url("/kv/a/k"), "x");
    for response in <[_; 2]>::from(tokio::join!(read.send(), write.send())) {
        assert!(matches!(response.as_ref().unwrap().status, 401 | 503), "{response:?}");
    }
    for node in 0..4 {
        eventually("the token works", SOON, async || {
            (get(cluster.endpoint(node), &ann).send().await.ok()?.status == 404).then_some(())
        })
        .await;
    }
    cluster.nodes[1].kill();
    cluster.nodes[1].start().await;
    eventually("the restarted node knows the users", SOON, async || {
        (http.get(cluster.nodes[1].url("/kv")).send().await.ok()?.status == 401).then_some(())
    })
    .await;

    let mut client = connect(&url).await.unwrap();
    client.metadata.insert("token", ann.parse().unwrap());
    let RangeRequest { key, range_end, .. } = prefix("a/");
    let (mut stream, created) = watch(&client, WatchCreateRequest { key, range_end, ..Default::default() }).await;
    assert!(!created.canceled);
    let events = http::builder(&Default::default())
        .build()
        .unwrap()
        .get(format!("{url}/watch?prefix=a/"))
        .bearer_auth(&ann)
        .send()
        .await
        .unwrap();
    as_root(&url, "user revoke ann r").await;
    as_root(&url, "put a/k hidden").await;
    let ended: WatchResponse = next(&mut stream).await;
    assert_eq!((ended.events.len(), ended.cancel_reason), (0, Status::DENIED.to_string()));
    let text = events.text().await.unwrap();
    assert!(text.contains("forbidden") && !text.contains("event: put"), "{text}");

    let login =
        http.post(format!("{url}/login"), &json!({"ttl": "1s"})).header("Authorization", "Basic YW5uOnNlY3JldA==");
    let short: Token = login.ok().await.json();
    http.post(format!("{url}/login"), &json!({})).header("Authorization", format!("Bearer {ann}")).expect(403).await;
    eventually("the short token ends", SOON, async || {
        (get(url.clone(), &short.token).send().await.ok()?.status == 401).then_some(())
    })
    .await;
    get(url.clone(), &ann).expect(403).await;
    as_root(&url, "user passwd ann").await;
    get(url.clone(), &ann).expect(401).await;
    assert_eq!(
        client.call_unary::<StatusResponse>(Method::Status, &Empty {}).await.unwrap_err().code,
        Code::Unauthenticated
    );

    let logs: String = cluster.nodes.iter().map(|node| node.process.whole_log()).collect();
    assert!(
        logs.contains(r#"audit: the user "root" at 127.0.0.1 asked to take the role "r" from "ann": done"#),
        "{logs}"
    );
    // The password is also a word in the advice that a node logs at its start.
    assert!(!logs.lines().any(|line| line.contains("secret") && !line.contains("--secret")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_that_missed_the_first_user_lets_no_waiting_request_in() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].stop().await;
    let url = cluster.endpoint(cluster.leader_among(&[0, 1]).await);
    as_root(&url, "user add root").await;
    as_root(&url, "put k hidden").await;
    cluster.nodes[..2].iter().for_each(|node| node.process.pause());
    cluster.nodes[2].start().await;

    let http = &cluster.http;
    let late = &cluster.nodes[2];
    // A node that has not caught up refuses gRPC, but serves etcd's JSON gateway.
    let call_etcd = |path| http.post(late.url(path), &json!({"key": "aw=="})).within(SOON).expect(400);
    let resume = async {
        let waiting = async || late.metric::<u64>(http, "muster_http_in_flight").await.filter(|count| *count >= 4);
        eventually("the requests wait for a leader", SOON, waiting).await;
        cluster.nodes[..2].iter().for_each(|node| node.process.resume());
    };
    let (_, _, read, write, ()) = tokio::join!(
        http.put(late.url("/kv/k?timeout=9s"), "").expect(401),
        http.get(late.url("/kv/k?consistency=linearizable&timeout=9s")).expect(401),
        call_etcd("/v3/kv/range"),
        call_etcd("/v3/kv/put"),
        resume
    );
    for response in [read, write] {
        assert!(response.text().contains(&*Status::EMPTY_USER.message), "{}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lacks_the_users_shows_no_members() {
    let mut cluster = Cluster::start(2).await;
    as_root(&cluster.endpoint(1), "--no-discovery user add root").await;
    // The cluster has no majority now, so it cannot admit the new node.
    cluster.nodes[0].kill();
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    for path in ["/cluster/members", "/cluster/state", "/cluster/health"] {
        eventually("the new node learns of the cluster", SOON, async || {
            let response = cluster.http.get(cluster.nodes[new].url(path)).send().await.unwrap();
            assert!(!response.text().contains(&cluster.nodes[1].http().to_string()), "{}", response.text());
            (!response.is_ok()).then_some(())
        })
        .await;
    }
}
