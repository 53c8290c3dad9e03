//! Runs the scenarios of `testdata/failures.txt`.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::Outcome;
use muster_client::api::txn::Operation;
use muster_client::{Client, Consistency, Credentials, Error, Login};

use crate::script::{Fields, Rule, Script, Unreachable, read_scenarios, to_duration, to_fields};

const TIMEOUT: Duration = Duration::from_secs(60);
const NEVER: Duration = Duration::from_secs(3600);

/// Runs several scenarios side by side, because many of them wait for a timeout.
#[tokio::test]
async fn the_client_follows_the_shared_scenarios() {
    let scenarios = read_scenarios();
    assert!(!scenarios.is_empty());
    let runs = stream::iter(scenarios).map(|(name, lines)| async move {
        let run = tokio::time::timeout(2 * TIMEOUT, run_scenario(lines)).await;
        run.unwrap_or_else(|_| Err("it did not end".to_owned())).err().map(|error| format!("{name}: {error}"))
    });
    let results: Vec<_> = runs.buffer_unordered(12).collect().await;
    let failures: Vec<_> = results.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

async fn run_scenario(lines: Vec<&'static str>) -> Result<(), String> {
    let (script, _servers) = Script::start().await;
    let mut unreachable = Vec::new();
    let mut client = None;
    let mut lines = lines.into_iter().peekable();
    while let Some(line) = lines.next() {
        if let Some(rule) = Rule::parse(line) {
            script.lock().unwrap().standing.insert(0, rule);
        } else if let Some(words) = line.trim_start_matches("new ").strip_prefix("client ") {
            if words.contains("deaf") && cfg!(not(target_os = "linux")) {
                return Ok(());
            }
            let client = client.insert(new_client(&script, words, &mut unreachable).await);
            if line.starts_with("client") {
                client.get("first").await.map_err(|error| format!("{line}: {error}"))?;
            }
        } else {
            let rules = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(' ')));
            script.lock().unwrap().expected = rules.map(|line| Rule::parse(line).unwrap()).collect();
            check_call(client.as_ref().unwrap(), &script, line).await.map_err(|error| format!("{line}: {error}"))?;
        }
    }
    Ok(())
}

async fn new_client(script: &Mutex<Script>, words: &str, unreachable: &mut Vec<Unreachable>) -> Client {
    let mut builder = Client::builder().timeout(TIMEOUT).attempt_timeout(NEVER).hedge_after(NEVER).discovery(false);
    for word in words.split_whitespace() {
        builder = match word.split_once('=').unwrap_or((word, "")) {
            ("timeout", time) => builder.timeout(to_duration(time)),
            ("attempt_timeout", time) => builder.attempt_timeout(to_duration(time)),
            ("hedge_after", time) => builder.hedge_after(to_duration(time)),
            ("cluster", name) => builder.cluster(name),
            ("token", token) => builder.credentials(Credentials::default().with_login(Login::Token(token.into()))),
            ("discovery", _) => builder.discovery(true),
            ("wait_for_ready", _) => builder.wait_for_ready(true),
            ("nobody" | "no-registry" | "deaf", _) => {
                let server = if word == "deaf" { Unreachable::deaf().await } else { Unreachable::nobody() };
                let address = server.address.clone();
                unreachable.push(server);
                if word == "no-registry" { builder.registry(address) } else { builder.endpoint(address) }
            }
            ("R", _) => builder.registry(&script.lock().unwrap().addresses[word]),
            _ => builder.endpoint(&script.lock().unwrap().addresses[word]),
        };
    }
    let client = builder.build().unwrap();
    script.lock().unwrap().name_in_order(&client.endpoints());
    client
}

async fn check_call(client: &Client, script: &Mutex<Script>, line: &str) -> Result<(), String> {
    let (call, patterns) = line.split_once(" -> ").unwrap();
    let call = Vec::from_iter(call.split_whitespace());
    let mut patterns = Vec::from_iter(patterns.split_whitespace());
    if !patterns.iter().any(|pattern| pattern.starts_with("error")) {
        patterns.push("!error");
    }
    let options = to_fields(call.iter().skip(2).copied());
    let copies = options.get("parallel").map_or(1, |copies| copies.parse().unwrap());
    loop {
        let key = call.get(1).copied().unwrap_or_default();
        let results = join_all((0..copies).map(|_| make_call(client, call[0], key, &options))).await;
        let mut script = script.lock().unwrap();
        if !script.unexpected.is_empty() {
            return Err(format!("unexpected {:?}", script.unexpected));
        }
        for result in results {
            let fields = describe_result(client, result);
            if !script.matches(&patterns, &fields) {
                return Err(format!("got {fields:?}"));
            }
        }
        match script.missing() {
            missing if missing.is_empty() => return Ok(()),
            missing if !options.contains_key("repeat") => return Err(format!("missing {missing:?}")),
            _ => {}
        }
    }
}

/// Returns the fields of the result, separated by spaces.
async fn make_call(client: &Client, name: &str, key: &str, options: &Fields) -> Result<String, Error> {
    Ok(match name {
        "get" => {
            let mut get = client.get(key);
            for (option, value) in options {
                get = match (option.as_str(), value.as_str()) {
                    ("timeout", _) => get.timeout(to_duration(value)),
                    ("consistency", "local") => get.consistency(Consistency::Local),
                    ("min_revision", _) => get.min_revision(value.parse().unwrap()),
                    ("parallel" | "repeat", _) => get,
                    _ => panic!("unknown option {option}"),
                };
            }
            format!("value={}", String::from_utf8_lossy(&get.await?.unwrap().value))
        }
        "put" => {
            let mut put = client.put(key, "v");
            for (option, value) in options {
                put = match option.as_str() {
                    "timeout" => put.timeout(to_duration(value)),
                    "if_revision" => put.if_revision(value.parse().unwrap()),
                    "idempotency_key" => put.idempotency_key(value),
                    "parallel" | "repeat" => put,
                    _ => panic!("unknown option {option}"),
                };
            }
            format!("revision={}", put.await?.revision)
        }
        "ring-put" => format!("copies={}", client.ring().put(key, "v").await?.copies),
        "txn" => format!("revision={}", client.txn().then(Operation::put(key, "v")).await?.revision),
        "update" => format!("revision={}", client.update(key, |_| Ok("v")).await?.revision),
        "increment" => format!("sum={}", client.increment(key, 1).await?),
        "list" => {
            let list = client.list("").await?;
            let revision = list.revision();
            let keys: Vec<_> = list.map_ok(|entry| entry.key.to_string()).try_collect().await?;
            format!("keys={} revision={revision}", keys.join(","))
        }
        "resume-list" => {
            let mut list = client.list("").await?;
            while list.try_next().await.is_ok_and(|entry| entry.is_some()) {}
            format!("more={}", list.try_next().await?.is_some())
        }
        "lose-lease" => {
            client.lease(Duration::from_secs(3)).await?.lost().await;
            String::new()
        }
        _ => panic!("unknown call {name}"),
    })
}

fn describe_result(client: &Client, result: Result<String, Error>) -> Fields {
    let mut fields = to_fields(result.as_deref().unwrap_or_default().split_whitespace());
    let mut add = |name: &str, value: &dyn std::fmt::Display| drop(fields.insert(name.to_owned(), value.to_string()));
    add("seen", &client.revision());
    add("cluster", &client.cluster_id().unwrap_or_default());
    if let Err(error) = &result {
        add("message", error);
        add("outcome", &if error.outcome() == Outcome::Unknown { "unknown" } else { "not_applied" });
        if let Some(code) = error.code() {
            add("error", &serde_json::to_string(&code).unwrap().trim_matches('"'));
        }
        match error {
            Error::Invalid(_) => add("error", &"invalid"),
            Error::NoResponse { .. } => add("error", &"no_response"),
            Error::InvalidResponse { .. } => add("error", &"invalid_response"),
            Error::ConditionFailed { current: Some(current) } => add("current", current),
            Error::Refused { can_read_locally: true, .. } => add("can_read_locally", &""),
            _ => {}
        }
    }
    fields
}
