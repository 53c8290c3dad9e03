//! `muster apply`, `render` and `env`, and the other commands whose tests are shell scripts.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use muster_e2e::cli::{muster, slow_system};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, Process, binaries, eventually};

use crate::disks::healing::run;

/// Defines a test for each of these scripts in `testdata/configuration`, optionally with a flag for its node.
macro_rules! scenarios {
    ($($(#[$attribute:meta])* $name:ident $(with $flags:expr)?,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $name() {
            run_scenario(stringify!($name), &[$($flags)?]).await;
        }
    )*};
}

scenarios! {
    concurrent_applies_leave_no_mix with "--max-txn-ops=16",
    #[ignore = "keeps several processes busy"]
    many_applies_at_once_leave_no_mix,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the `script` of Linux")]
    apply_prints_values_only_on_request,
    #[ignore = "keeps several processes busy"]
    keys_with_a_lease_fail_no_apply,
    #[ignore = "writes several megabytes"]
    the_printed_undo_is_one_transaction,
    #[ignore = "needs Git"]
    apply_knows_a_checkout,
    #[ignore = "needs Git"]
    apply_names_its_commit,
    diffs_and_errors_hide_nothing,
    env_passes_usable_values_and_no_credentials,
    files_may_have_a_byte_order_mark,
    apply_refuses_what_render_would,
    settings_are_read_as_people_save_them,
    render_shares_a_directory,
    render_keeps_the_files_of_another_command,
    render_refuses_a_link,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the `cp` of Linux")]
    render_writes_only_what_changed,
    #[ignore = "needs Linux and root"]
    render_distrusts_other_users,
    #[ignore = "waits for several checks"]
    render_repairs_its_files,
    #[ignore = "needs Linux"]
    a_reload_may_start_a_daemon,
    #[ignore = "waits for several reconnections"]
    render_rereads_its_credentials,
    a_partial_backup_replaces_no_complete_one,
    a_profile_replaces_only_its_own_files,
    bench_deletes_only_its_own_keys,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the `script` of Linux")]
    compacting_everything_asks_on_a_terminal,
    other_commands_print_no_values,
    revert_undoes_no_half_of_a_transaction,
}

async fn run_scenario(name: &str, flags: &[&str]) {
    let cluster = Plan::new(1).args(flags).start().await;
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/configuration");
    let programs = binaries::program("muster").parent().unwrap().canonicalize().unwrap();
    let (work, endpoint) = (cluster.directory("work"), cluster.endpoint(0));
    let script = format!(
        "mkdir {work:?} && cd {work:?} || exit; export PATH={programs:?}:$PATH MUSTER_ENDPOINT={endpoint}
        . {scripts:?}/prelude.sh; . {scripts:?}/{name}.sh"
    );
    slow_system("bash", &["-c", &script]).await.exits(0);
}

fn write_files(dir: &Path, files: &[(&str, &str)]) {
    for (name, content) in files {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), content).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_writes_only_what_differs_and_refuses_what_is_unsafe() {
    let cluster = Cluster::start_empty().await;
    let (client, repo) = (cluster.client(), cluster.directory("repo"));
    let apply = async |flags: &str| run(&cluster, &format!("apply {} app/{flags}", repo.display())).await;
    let revision = async || client.revision_at(None).await.unwrap();
    fs::create_dir(&repo).unwrap();
    assert!(apply(" --prune").await.exits(1).err.contains("has no files"));

    write_files(&repo, &[("a", "1"), ("dir/b", "2"), (".git/config", "token")]);
    client.put("app/stray", "").await.unwrap();
    client.put("app-dev/a", "").await.unwrap();
    cluster.http.put(cluster.nodes[0].url("/kv/app/instance?ttl=1h"), "").ok().await;
    apply("").await.exits(0);
    apply(" --check").await.exits(0);
    apply(" --check --prune").await.exits(4);
    write_files(&repo, &[("a", "\x1b[2Jnew")]);
    let before = revision().await;
    let printed = apply(" --prune").await.exits(0).out;
    assert!(
        printed.contains(&format!("muster revert app/ --change {}", before + 1)) && !printed.contains('\x1b'),
        "{printed}"
    );
    assert_eq!(
        Vec::from_iter(cluster.everything(0, "app").await.into_keys()),
        ["app-dev/a", "app/a", "app/dir/b", "app/instance"]
    );
    assert_eq!((revision().await, client.get("app/dir/b").await.unwrap().unwrap().version), (before + 1, 1));

    for target in ["/etc/passwd", ".git/config", ".", "missing"] {
        symlink(target, repo.join("link")).unwrap();
        assert!(apply("").await.exits(1).err.contains("link"), "{target}");
        fs::remove_file(repo.join("link")).unwrap();
    }
    write_files(&repo, &[("large/1", &"x".repeat(1_000_000)), ("large/2", &"x".repeat(1_000_000))]);
    for flags in ["", " --check"] {
        let refusal = apply(flags).await.exits(1).err;
        assert!(refusal.contains("one transaction") && refusal.contains("--max-value-size"), "{refusal}");
    }
    fs::remove_dir_all(repo.join("large")).unwrap();
    (0..=4_096).for_each(|number| fs::write(repo.join(number.to_string()), "").unwrap());
    for flags in ["", " --check"] {
        assert!(apply(flags).await.exits(1).err.contains("--max-txn-ops"));
    }
    fs::remove_file(repo.join("0")).unwrap();
    apply(" --check").await.exits(4);
    assert_eq!(revision().await, before + 1);
    apply("").await.exits(0);
    apply(" --check").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn render_keeps_the_last_good_files_and_everything_that_is_not_its_own() {
    let cluster = Cluster::start_empty().await;
    let (client, dir) = (cluster.client(), cluster.directory("conf"));
    let render = async |flags: &[&str]| {
        muster(&[&["-e", &cluster.endpoint(0), "render", "app/", dir.to_str().unwrap()], flags].concat()).await
    };
    let content = || fs::read_to_string(dir.join("dir/a")).unwrap();
    render(&[]).await.exits(3);
    client.put("app/dir/a", "1").await.unwrap();
    render(&[]).await.exits(0);
    assert_eq!(dir.join("dir/a").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(render(&[]).await.exits(0).out, "");
    write_files(&dir, &[("mine", "")]);

    client.put("app/dir/a", "2").await.unwrap();
    for key in
        ["app/../escape", "app//etc/escape", "app/nul\0", "app/dir", "app/dir/a/b", &format!("app{}", "/a".repeat(17))]
    {
        client.put(key, "x").await.unwrap();
        assert!(render(&[]).await.exits(1).err.contains("the key"), "{key}");
        client.delete(key).await.unwrap();
    }
    render(&["--validate", r#"grep -q 1 "$MUSTER_RENDER_DIR/dir/a""#]).await.exits(1);
    assert!(
        render(&["--validate", "sleep 60", "--command-timeout", "100ms"]).await.exits(1).err.contains("took longer")
    );
    assert_eq!(content(), "1");

    render(&["--reload", "false"]).await.exits(1);
    for printed in ["reloaded\n", ""] {
        assert_eq!(render(&["--reload", "echo reloaded"]).await.exits(0).out, printed);
    }
    client.put("app/dir/a", "3").await.unwrap();
    render(&[]).await.exits(0);
    assert_eq!(content(), "3");
    assert!(dir.join("mine").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn env_sets_only_the_variables_that_the_caller_allows() {
    let cluster = Cluster::start_empty().await;
    for key in ["app/PORT", "app/BASH_ENV", "app/db/url=x"] {
        cluster.client().put(key, "secret").await.unwrap();
    }
    let variables = async |names: &str| {
        let printed = run(&cluster, &format!("env app/ {names} -- env")).await.exits(0).out;
        let mut names =
            Vec::from_iter(printed.lines().filter_map(|line| line.strip_suffix("=secret").map(str::to_owned)));
        names.sort();
        names
    };
    assert_eq!(variables("PORT").await, ["PORT"]);
    assert_eq!(variables("--all APP_").await, ["APP_BASH_ENV", "APP_DB_URL_X", "APP_PORT"]);
    for (arguments, status) in [("-- env", 2), ("--all BASH -- env", 2), ("HOST -- env", 3), ("PORT -- /missing", 127)]
    {
        run(&cluster, &format!("env app/ {arguments}")).await.exits(status);
    }
}

/// Each change rewrites two keys, and replaces a third one. A reader looks at the published directory all the time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about a minute"]
async fn every_published_directory_is_a_revision_of_the_prefix_despite_kills() {
    let mut cluster = Cluster::start(3).await;
    let (client, repo, dir) = (cluster.client(), cluster.directory("repo"), cluster.directory("conf"));
    let endpoints = cluster.endpoints().join(",");
    let args = [
        "-e",
        &endpoints,
        "render",
        "app/",
        dir.to_str().unwrap(),
        "--watch",
        "--interval",
        "1ms",
        "--validate",
        "true",
    ];
    let mut render = Process::new("render", binaries::program("muster"), args.map(str::to_owned));
    render.spawn();
    let reader = tokio::task::spawn_blocking({
        let dir = dir.clone();
        move || {
            let mut seen = BTreeMap::new();
            let deadline = std::time::Instant::now() + Duration::from_secs(300);
            while std::time::Instant::now() < deadline && fs::read(dir.join("a")).ok().as_deref() != Some(b"200") {
                seen.extend(read_published(&dir));
                std::thread::sleep(Duration::from_millis(1));
            }
            seen.extend(read_published(&dir));
            seen
        }
    });

    for change in 1..=200 {
        let _: Result<_, _> = fs::remove_dir_all(&repo);
        let number = change.to_string();
        write_files(&repo, &[("a", &number), ("b", &number), (&format!("only-{number}"), "")]);
        let leader = if change % 25 == 0 { Some(cluster.leader().await) } else { None };
        leader.iter().for_each(|leader| cluster.nodes[*leader].kill());
        muster(&["-e", &endpoints, "--timeout", "30s", "apply", repo.to_str().unwrap(), "app/", "--prune"])
            .await
            .exits(0);
        if change % 7 == 0 {
            tokio::time::sleep(Duration::from_millis(change % 10)).await;
            render.kill();
            render.spawn();
        }
        if let Some(leader) = leader {
            cluster.nodes[leader].start().await;
            cluster.settled().await;
        }
    }
    eventually("the last change arrives", SOON, async || reader.is_finished().then_some(())).await;
    let seen = reader.await.unwrap();
    assert!(seen.len() > 50, "only {} versions were seen", seen.len());
    for ((revision, _), files) in &seen {
        let mut list = client.list("app/").revision(*revision).await.unwrap();
        let keys = list.next_page().await.unwrap().unwrap().into_iter();
        assert_eq!(*files, keys.map(|entry| (entry.key.to_string()[4..].to_owned(), entry.value.to_vec())).collect());
    }
    println!("{} published versions matched their revisions", seen.len());
    assert!(fs::read_dir(dir).unwrap().count() <= 8, "old versions are deleted");
}

type Files = BTreeMap<String, Vec<u8>>;

/// Returns the revision and the name of the published version, with its files. Returns `None` if it changed meanwhile.
fn read_published(dir: &Path) -> Option<((u64, String), Files)> {
    let dir = dir.join("..data");
    let version = dir.canonicalize().ok()?;
    let entries = fs::read_dir(&version).into_iter().flatten().flatten();
    let files =
        entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap_or_default()));
    let files = files.collect();
    let name = version.file_name()?.to_str()?.strip_prefix("..")?.to_owned();
    (dir.canonicalize().ok()? == version).then(|| ((name.split_once('-').unwrap().0.parse().unwrap(), name), files))
}
