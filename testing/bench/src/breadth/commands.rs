//! The features of the command line. Where etcdctl has no such command, etcd gets the least work that it would need.

use std::fs;

use muster_e2e::etcd::{prefix, put, range};
use muster_etcd_wire::messages::RangeRequest;
use serde_json::Value;

use super::data::{PREFIX, count_keys};
use super::grpc::{self, VALUE_BYTES, concurrently, fill, key_range};
use super::http;
use super::servers::Member;
use super::trial::{Times, Trial};

const LIST_AS_JSON: &[&str] = &["get", "--prefix", PREFIX, "-w", "json"];

pub(super) async fn export(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    measure_export(t, &["export", PREFIX]).await
}

pub(super) async fn export_with_ttl(t: &Trial) -> Times {
    concurrently(t.size, async |n| http::write_with_ttl(t, n, VALUE_BYTES).await).await;
    measure_export(t, &["export", PREFIX]).await
}

pub(super) async fn export_ring(t: &Trial) -> Times {
    concurrently(t.size, async |n| http::write_to_ring(t, n, VALUE_BYTES).await).await;
    measure_export(t, &["export", "--ring", PREFIX]).await
}

async fn measure_export(t: &Trial, export: &[&str]) -> Times {
    t.measure(async |_| match t.is_etcd() {
        true => list_with_etcdctl(t).await,
        false => assert_eq!(count_keys(run(t, export, &[]).await), t.size),
    })
    .await
}

async fn list_with_etcdctl(t: &Trial) {
    assert_eq!(run(t, &[], LIST_AS_JSON).await.matches("mod_revision").count() as u64, t.size);
}

pub(super) async fn import(t: &Trial) -> Times {
    let file = t.servers.path("export");
    fill(t, 0..t.size, 0).await;
    fs::write(&file, run(t, &["export", PREFIX], LIST_AS_JSON).await).unwrap();
    t.measure(async |_| {
        assert_eq!(t.untimed(grpc::delete_prefix(t, PREFIX)).await, t.size);
        match t.is_etcd() {
            true => fill(t, 0..t.size, 0).await,
            false => drop(run(t, &["import", &file], &[]).await),
        }
        check_value(t, t.size - 1, 0).await;
    })
    .await
}

pub(super) async fn revert(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |_| {
        let revision = grpc::current_revision(t).await;
        t.untimed(fill(t, 0..t.size, 1)).await;
        if t.is_etcd() {
            for revision in [revision, 0] {
                assert_eq!(range(&t.grpc, RangeRequest { revision, ..prefix(PREFIX) }).await.kvs.len() as u64, t.size);
            }
            fill(t, 0..t.size, 0).await;
        } else {
            run(t, &["revert", "--prefix", PREFIX, "--to", &revision.to_string(), "--yes"], &[]).await;
        }
        check_value(t, t.size - 1, 0).await;
    })
    .await
}

pub(super) async fn apply(t: &Trial) -> Times {
    let dir = t.servers.path("files");
    let write = |key: u64, version| {
        fs::create_dir_all(dir.clone() + "/" + &t.data.directory(key / 10)[PREFIX.len()..]).unwrap();
        fs::write(file_of_key(t, key), grpc::put_request(t, key, version).value).unwrap();
    };
    (0..t.size).for_each(|key| write(key, 0));
    fill(t, 0..t.size, 0).await;
    t.measure(async |n| {
        if t.is_etcd() {
            list_with_etcdctl(t).await;
            fill(t, 0..1, n + 1).await;
        } else {
            write(0, n + 1);
            run(t, &["apply", &dir, PREFIX], &[]).await;
        }
        check_value(t, 0, n + 1).await;
    })
    .await
}

pub(super) async fn render(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |n| {
        fill(t, 0..1, n + 1).await;
        if t.is_etcd() {
            list_with_etcdctl(t).await;
        } else {
            run(t, &["render", PREFIX, &t.servers.path("files")], &[]).await;
            assert_eq!(fs::read(file_of_key(t, 0)).unwrap(), grpc::put_request(t, 0, n + 1).value);
        }
    })
    .await
}

fn file_of_key(t: &Trial, key: u64) -> String {
    t.servers.path(&t.data.key(key).replace(PREFIX, "files/"))
}

async fn check_value(t: &Trial, key: u64, version: u64) {
    let stored = range(&t.grpc, key_range(t.data.key(key))).await.kvs.remove(0).value;
    assert_eq!(stored, grpc::put_request(t, key, version).value);
}

pub(super) async fn status(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |_| {
        let output = run(t, &["status"], &["endpoint", "status", "--cluster"]).await;
        let is_shown = |member: &Member| output.contains(&member.name) || output.contains(&member.client.to_string());
        assert!(t.members.iter().all(is_shown), "{output}");
    })
    .await
}

/// `muster backup` verifies its file. etcd needs a second command for that.
pub(super) async fn back_up(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |_| {
        let file = save_backup(t).await;
        if t.is_etcd() {
            t.servers.run("etcdutl", &["snapshot", "status", &file]).await;
        }
        fs::remove_file(file).unwrap();
    })
    .await
}

pub(super) async fn restore(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    let file = save_backup(t).await;
    let member = Member::new("restored".to_owned());
    let times = t.measure(async |_| restore_backup(t, &file, &member).await).await;
    start_restored_node(t, &member).await;
    times
}

pub(super) async fn restore_and_write(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    let file = save_backup(t).await;
    t.measure(async |_| {
        let member = Member::new("restored".to_owned());
        restore_backup(t, &file, &member).await;
        start_restored_node(t, &member).await;
    })
    .await
}

async fn save_backup(t: &Trial) -> String {
    let file = t.servers.path("backup");
    run(t, &["backup", &file], &["snapshot", "save", &file]).await;
    assert!(fs::metadata(&file).unwrap().len() > t.size * VALUE_BYTES / 2);
    file
}

async fn restore_backup(t: &Trial, file: &str, Member { name, peer, .. }: &Member) {
    let dir = t.servers.path(name);
    if fs::exists(&dir).unwrap() {
        fs::remove_dir_all(&dir).unwrap();
    }
    if t.is_etcd() {
        let url = t.servers.url(*peer);
        let cluster = format!("{name}={url}");
        let member = ["--name", name, "--initial-cluster", &cluster, "--initial-advertise-peer-urls", &url];
        t.servers.run("etcdutl", &[&["snapshot", "restore", file, "--data-dir", &dir][..], &member].concat()).await;
    } else {
        t.servers.run("muster", &["restore", "--clone", file, "--data-dir", &dir]).await;
    }
}

/// Runs the node until it has served its last key and accepted a write.
async fn start_restored_node(t: &Trial, member: &Member) {
    t.servers.spawn(member, std::slice::from_ref(member));
    let client = t.servers.wait_until_serving(member, Some(&t.data.key(t.size - 1))).await;
    put(&client, "first", "", 0).await;
    t.servers.kill_newest();
}

/// The time of the new node counts until it serves the newest key, and so does the leader's. The keys take so few log
/// entries that etcd sends its log. `versus/small-copies` makes it send a snapshot.
pub(super) async fn join(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |n| {
        let member = Member::new(format!("new{n}"));
        let mut etcd_id = None;
        if t.is_etcd() {
            let add =
                ["member", "add", &member.name, "--learner", "--peer-urls", &t.servers.url(member.peer), "-wjson"];
            etcd_id = serde_json::from_str::<Value>(&run(t, &[], &add).await).unwrap()["member"]["ID"].as_u64();
        }
        let newest = format!("newest{n}/");
        put(&t.grpc, newest.clone(), "", 0).await;
        t.servers.spawn(&member, &t.members);
        let client = t.servers.wait_until_serving(&member, Some(&newest)).await;
        let last = RangeRequest { serializable: true, ..key_range(t.data.key(t.size - 1)) };
        assert_eq!(range(&client, last).await.kvs.len(), 1);
        t.servers.kill_newest();
        fs::remove_dir_all(t.servers.path(&member.name)).unwrap();
        // etcd allows only one learner at a time.
        if let Some(id) = etcd_id {
            t.untimed(run(t, &[], &["member", "remove", &format!("{id:x}")])).await;
        }
    })
    .await
}

/// Runs `muster` or `etcdctl` with its arguments, and returns its standard output.
pub(super) async fn run(t: &Trial, muster: &[&str], etcdctl: &[&str]) -> String {
    let (tool, args) = command_line(t, muster, etcdctl);
    t.servers.run(tool, &Vec::from_iter(args.iter().map(String::as_str))).await
}

/// Returns the store's tool, and its arguments after the flags for connecting as the user.
pub(super) fn command_line(t: &Trial, muster: &[&str], etcdctl: &[&str]) -> (&'static str, Vec<String>) {
    let profile = t.servers.path("profile");
    let (tool, endpoint, args, credentials) = if t.is_etcd() {
        let files = [("cacert", "ca"), ("cert", "cert"), ("key", "key")];
        let flags = files.map(|(flag, file)| format!("--{flag}={profile}/{file}.pem"));
        ("etcdctl", "--endpoints", etcdctl, flags.to_vec())
    } else {
        ("muster", "--endpoint", muster, vec![format!("--profile={profile}")])
    };
    let mut all = vec![format!("{endpoint}={}", t.url())];
    if t.servers.is_secured() {
        all.extend(credentials);
    }
    all.extend(args.iter().map(|arg| arg.to_string()));
    (tool, all)
}
