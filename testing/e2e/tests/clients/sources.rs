//! Runs `client/testdata/sources.txt` with the command line and the Rust client, against two real clusters.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use muster_client::{Builder, Client, Credentials, Login, Source};
use muster_common::settings::{CLIENT_SETTINGS, Layer, Sources, selects_cluster_or_user};
use muster_e2e::TestDir;
use muster_e2e::cli::{CommandOutput, muster_in};
use muster_e2e::cluster::{Cluster, Plan};
use serde_json::Value;

const TABLE: &str = include_str!("../../../../client/testdata/sources.txt");
const SOURCES: [&str; 4] = ["flag", "config", "variable", "file"];

/// One row of the table, with one source for each of its cells.
#[derive(Debug, Clone)]
struct Case {
    clients: &'static str,
    /// The source, the setting and the value.
    settings: Vec<(&'static str, &'static str, &'static str)>,
    expected: &'static str,
}

fn list_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for row in TABLE.lines().filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let (cells, expected) = row.split_once("->").unwrap();
        let (clients, cells) = cells.split_once('|').unwrap();
        let pairs = (0..4).flat_map(|earlier| (earlier + 1..4).map(move |later| (SOURCES[earlier], SOURCES[later])));
        for (earlier, later) in pairs.take(if row.contains("earlier:") { usize::MAX } else { 1 }) {
            let mut variants = vec![Case { clients: clients.trim(), settings: Vec::new(), expected: expected.trim() }];
            for (sources, settings) in cells.split('|').map(|cell| cell.trim().split_once(':').unwrap()) {
                let sources = match sources {
                    "earlier" => earlier,
                    "later" => later,
                    sources => sources,
                };
                let extend = |mut case: Case, source| {
                    let pairs = settings.split_whitespace().map(|setting| setting.split_once('=').unwrap());
                    case.settings.extend(pairs.map(|(key, value)| (source, key, value)));
                    case
                };
                let with_each_source =
                    |case: &Case| Vec::from_iter(sources.split(',').map(|it| extend(case.clone(), it)));
                variants = variants.iter().flat_map(with_each_source).collect();
            }
            cases.extend(variants);
        }
    }
    cases
}

impl Case {
    fn suits(&self, client: &str) -> bool {
        let is_possible = |(source, key, _): &(&str, &str, &str)| match (client, *source) {
            ("cli", "flag") => *key != "password",
            ("rust", "flag") => !["token-file", "password-file", "password"].contains(key),
            ("rust", "config") => false,
            _ => true,
        };
        (self.clients == "all" || self.clients.contains(client)) && self.settings.iter().all(is_possible)
    }
}

#[test]
fn the_table_has_each_pair_of_sources_for_each_setting() {
    let mut covered = BTreeSet::new();
    for case in list_cases() {
        for (source, key, value) in &case.settings {
            let rivals =
                case.settings.iter().filter(|other| (other.1 == *key && other.2 != *value) || other.1 == "context");
            covered.extend(rivals.map(|(other, rival, _)| (*key, *source, *other, *rival == "context")));
        }
    }
    for (key, ..) in CLIENT_SETTINGS.iter().filter(|(key, ..)| selects_cluster_or_user(key)) {
        let key = key.trim_end_matches("-address").trim_end_matches("-key");
        for source in SOURCES {
            for other in SOURCES.into_iter().filter(|other| *other != source) {
                assert!(covered.contains(&(key, source, other, false)), "{key} from {source} and {other}");
            }
            for context in ["flag", "variable"] {
                assert!(covered.contains(&(key, source, context, true)), "{key} from {source}, context from {context}");
            }
        }
    }
}

/// The clusters A and B, each with a secret, a registry, and the users ann and bob.
pub(super) struct TwoClusters {
    clusters: BTreeMap<&'static str, Cluster>,
    files: TestDir,
}

impl TwoClusters {
    pub(super) async fn start() -> Self {
        let mut this = Self { clusters: BTreeMap::new(), files: TestDir::new("files") };
        for (id, name) in [("A", "alpha"), ("B", "beta")] {
            let secret = this.file(&format!("secret@{id}"));
            this.run(&[], &["secret", "new", &secret], "").await.exits(0);
            let plan = Plan::new(1).args(&["--secret", &secret, "--cluster", name]);
            let mut cluster = plan.registry_args(&["--secret", &secret]).lay();
            cluster.registry.start().await;
            cluster.spawn_all();
            this.clusters.insert(id, cluster);
        }
        for cluster in this.clusters.values_mut() {
            cluster.ready_all().await;
        }
        tokio::join!(this.add_user("ann", "A"), this.add_user("bob", "A"), this.add_user("bob", "B"));
        this
    }

    async fn add_user(&self, user: &str, id: &str) {
        let [ca, profile, password, token] =
            ["ca", "profile", "password", "token"].map(|kind| self.file(&format!("{kind}-{user}@{id}")));
        std::fs::write(&password, format!("password of {user}\n")).unwrap();
        self.as_root(id, &["user", "add", user, "--write", "k/"], &format!("password of {user}\n")).await.exits(0);
        self.as_root(id, &["user", "profile", user, &profile], "").await.exits(0);
        let login = self.as_root(id, &["user", "login", "-u", user, "--password-file", &password], "").await;
        std::fs::write(token, login.exits(0).out).unwrap();
        std::fs::write(ca, self.as_root(id, &["secret", "ca"], "").await.exits(0).out).unwrap();
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    pub(super) fn endpoint(&self, id: &str) -> String {
        self.clusters[id].nodes[0].http().to_string()
    }

    /// Runs `muster` with these variables, and with the test's own contexts.
    pub(super) async fn run(&self, variables: &[(&str, &str)], args: &[&str], input: &str) -> CommandOutput {
        muster_in(&[&[("XDG_CONFIG_HOME", &*self.file("config"))], variables].concat(), args, input.as_bytes()).await
    }

    pub(super) async fn as_root(&self, id: &str, args: &[&str], input: &str) -> CommandOutput {
        let connection = ["-e", &self.endpoint(id), "--secret", &self.file(&format!("secret@{id}"))];
        self.run(&[], &[&connection, args].concat(), input).await
    }

    /// Returns the real settings for one in the table.
    fn translate(&self, key: &'static str, value: &str) -> Vec<(&'static str, String)> {
        let (user, id) = value.split_once('@').unwrap_or((value, "A"));
        let file = |kind: &str| self.file(&format!("{kind}-{user}@{id}"));
        let setting = match key {
            "context" => (key, value.to_owned()),
            "endpoint" => (key, self.endpoint(value)),
            "registry" => ("registry-address", self.clusters[value].registry.url().replace("http:", "https:")),
            "cluster" => (key, if value == "A" { "alpha" } else { "beta" }.to_owned()),
            "ca" => (key, self.file(&format!("ca-bob@{value}"))),
            "secret" => (key, self.file(&format!("secret@{value}"))),
            "profile" => (key, file(key)),
            "cert" => return vec![(key, file("profile") + "/cert.pem"), ("cert-key", file("profile") + "/key.pem")],
            "user" => (key, format!("{user}:password of {user}")),
            "name" => ("user", user.to_owned()),
            "password" => (key, format!("password of {user}")),
            "password-file" => (key, file("password")),
            "token" => (key, std::fs::read_to_string(file(key)).unwrap().trim().to_owned()),
            "token-file" => (key, file("token")),
            _ => panic!("unknown setting {key}"),
        };
        vec![setting]
    }

    /// Writes the files of a case, and returns its flags and its variables.
    fn prepare(&self, case: &Case, name: &str) -> (BTreeMap<&'static str, String>, Vec<(&'static str, String)>) {
        let mut given: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
        for (source, key, value) in &case.settings {
            given.entry(source).or_default().extend(self.translate(key, value));
        }
        for (source, named_in) in [("config", "flag"), ("file", "variable")] {
            let Some(settings) = given.remove(source) else { continue };
            let path = self.file(&format!("{name}.{source}"));
            std::fs::write(&path, String::from_iter(settings.iter().map(|(key, it)| format!("{key} = {it:?}\n"))))
                .unwrap();
            given.entry(named_in).or_default().insert("config", path);
        }
        let variable_of = |key| CLIENT_SETTINGS.iter().find(|setting| setting.0 == key).unwrap().1;
        let variables =
            given.remove("variable").unwrap_or_default().into_iter().map(|(key, it)| (variable_of(key), it));
        (given.remove("flag").unwrap_or_default(), variables.collect())
    }

    async fn put_with_cli(&self, case: &Case, name: &str) -> Result<(), String> {
        let (flags, variables) = self.prepare(case, name);
        let mut args = Vec::from_iter(flags.iter().map(|(key, value)| format!("--{key}={value}")));
        // Flags may stand before or after the command.
        let at = if name.ends_with(['0', '2', '4', '6', '8']) { 0 } else { args.len() };
        args.splice(at..at, ["put".to_owned(), format!("k/{name}"), "v".to_owned()]);
        let variables = Vec::from_iter(variables.iter().map(|(name, value)| (*name, value.as_str())));
        let output = self.run(&variables, &Vec::from_iter(args.iter().map(String::as_str)), "").await;
        if output.status == Some(0) { Ok(()) } else { Err(output.err) }
    }

    async fn put_with_library(&self, case: &Case, name: &str) -> Result<(), String> {
        let (code, mut variables) = self.prepare(case, name);
        variables.push(("XDG_CONFIG_HOME", self.file("config")));
        let find = |name: &str| variables.iter().find(|variable| variable.0 == name).map(|(_, value)| value.into());
        let mut builder = Builder::from_sources(Sources::of_client(Layer::new(), &find)?);
        let mut credentials = code.get("profile").map(Credentials::from_profile);
        for (key, value) in code.clone() {
            let mut add = |change: &dyn Fn(Credentials) -> Credentials| {
                credentials = Some(change(credentials.take().unwrap_or_default()));
            };
            match (key, value.split_once(':')) {
                ("context", _) => builder = builder.context(value),
                ("endpoint", _) => builder = builder.endpoint(value),
                ("registry-address", _) => builder = builder.registry(value),
                ("cluster", _) => builder = builder.cluster(value),
                ("ca", _) => add(&|it| it.with_ca(Source::file(&value))),
                ("cert", _) => add(&|it| it.with_identity(Source::file(&value), Source::file(&code["cert-key"]))),
                ("user", Some((user, password))) => {
                    add(&|it| it.with_login(Login::Password(user.into(), password.into())))
                }
                ("token", _) => add(&|it| it.with_login(Login::Token(value.clone()))),
                ("profile" | "cert-key", _) => {}
                _ => panic!("the code cannot give {key}"),
            }
        }
        let client: Client =
            credentials.into_iter().fold(builder, Builder::credentials).build().map_err(|it| it.to_string())?;
        client.put(format!("k/{name}"), "v").await.map(drop).map_err(|error| error.to_string())
    }

    /// Returns the cluster and the author of each write, by the name of its case.
    async fn list_writes(&self) -> BTreeMap<String, String> {
        let mut writes = BTreeMap::<String, String>::new();
        for id in self.clusters.keys() {
            let history = self.as_root(id, &["history", "--prefix", "k/", "-o", "json"], "").await.exits(0);
            for change in history.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
                let name = change["key"].as_str().unwrap().trim_start_matches("k/").to_owned();
                *writes.entry(name).or_default() += &format!("{id} {}", change["author"].as_str().unwrap());
            }
        }
        writes
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_reaches_the_cluster_and_has_the_author_that_the_table_says() {
    let site = TwoClusters::start().await;
    let (ca, profile) = (site.file("ca-ann@A"), site.file("profile-bob@B"));
    site.run(&[], &["login", "A", "-e", &site.endpoint("A"), "--ca", &ca, "-u", "ann:password of ann"], "")
        .await
        .exits(0);
    site.run(&[], &["login", "B", "-e", &site.endpoint("B"), "--profile", &profile], "").await.exits(0);

    let cases = list_cases();
    let runs = cases.iter().enumerate().flat_map(|(number, case)| ["cli", "rust"].map(|client| (client, number, case)));
    let run = async |(client, number, case): (&str, usize, &Case)| {
        let name = format!("{client}{number}");
        let result = if client == "cli" {
            site.put_with_cli(case, &name).await
        } else {
            site.put_with_library(case, &name).await
        };
        (name, case.clone(), result)
    };
    let runs = stream::iter(runs.filter(|(client, _, case)| case.suits(client)));
    let results: Vec<_> = runs.map(run).buffer_unordered(3).collect().await;

    let writes = site.list_writes().await;
    let mut wrong = Vec::new();
    for (name, case, result) in &results {
        let is_right = match (case.expected.strip_prefix("error "), result, writes.get(name)) {
            (None, Ok(()), Some(write)) => write == case.expected,
            (Some(words), Err(message), None) => {
                words.split(' ').all(|it| message.to_lowercase().contains(&it.to_lowercase()))
            }
            _ => false,
        };
        if !is_right {
            wrong.push(format!("{name}: {case:?} gave {result:?} and wrote {:?}", writes.get(name)));
        }
    }
    assert!(results.len() > cases.len() && wrong.is_empty(), "{}", wrong.join("\n"));
}
