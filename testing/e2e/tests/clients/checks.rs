//! The health checks and the drain file of `muster register`. `testing/e2e/programs/draining.py` tries them behind Traefik.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Process, binaries, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::registration::{wait_for_value, wait_until_absent};

/// The status that makes [`serve`] hang.
const HANGS: u16 = 0;

/// Responds to each request with the current status.
async fn serve(listener: TcpListener, status: Arc<AtomicU16>) {
    let mut hanging = Vec::new();
    while let Ok((mut stream, _)) = listener.accept().await {
        let _ = stream.read(&mut [0; 4_096]).await;
        match status.load(Ordering::Relaxed) {
            HANGS => hanging.push(stream),
            status => {
                let response = format!("HTTP/1.1 {status} X\r\nLocation: /up\r\nContent-Length: 0\r\n\r\n");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        }
    }
}

/// Registers the key `s` around a command that runs until it is stopped.
fn register(cluster: &Cluster, flags: &[&str]) -> Process {
    let endpoint = cluster.endpoint(0);
    let start = ["-e", &endpoint, "register", "--check-interval", "50ms"];
    let args = [&start, flags, &["s", "here", "--", "sleep", "600"]].concat();
    let mut process = Process::new("register", binaries::program("muster"), args.into_iter().map(str::to_owned));
    process.spawn();
    process
}

async fn wait_for_log(process: &Process, text: &str) {
    eventually(text, SOON, async || process.has_logged(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_exist_only_while_all_checks_pass_and_nothing_drains() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let (web, port) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind((cluster.ip, 0)).await.unwrap());
    let (http, tcp) =
        (format!("http://{}/up", web.local_addr().unwrap()), format!("tcp://{}", port.local_addr().unwrap()));
    let status = Arc::new(AtomicU16::new(302));
    tokio::spawn(serve(web, status.clone()));
    let accepting = tokio::spawn(async move { while port.accept().await.is_ok() {} });
    let (sick, drain) = (cluster.directory("sick"), cluster.directory("drain"));
    let script = format!("! cat '{}' 2> /dev/null", sick.display());
    let checks = ["--check", &http, "--check", &tcp, "--check-command", &script];
    let mut command = register(&cluster, &[&checks[..], &["--drain-file", drain.to_str().unwrap()]].concat());

    wait_for_log(&command, &format!("the check {http} has not passed yet: status 302 Found")).await;
    wait_for_log(&command, &format!("the check {tcp} has passed")).await;
    wait_for_log(&command, "the check command 1 has passed").await;
    assert_eq!(client.get("s").await.unwrap(), None);
    status.store(200, Ordering::Relaxed);
    assert_eq!(wait_for_value(&client, "s", "here").await.version, 1);

    // Two reasons overlap, so the end of the first does not bring the keys back.
    status.store(500, Ordering::Relaxed);
    wait_for_log(&command, "has failed 3 times in a row: status 500").await;
    wait_for_log(&command, "removed the keys").await;
    assert_eq!(client.get("s").await.unwrap(), None);
    fs::write(&drain, "").unwrap();
    wait_for_log(&command, "drain exists").await;
    status.store(204, Ordering::Relaxed);
    let passes = || command.run_log().matches(&format!("{http} has passed")).count();
    eventually("the second pass", SOON, async || (passes() == 2).then_some(())).await;
    let drained = client.put("other", "").await.unwrap().revision;
    fs::remove_file(&drain).unwrap();
    assert!(wait_for_value(&client, "s", "here").await.create_revision > drained);

    fs::write(&sick, "no\x1b[2J database\n").unwrap();
    wait_until_absent(&client, "s").await;
    wait_for_log(&command, "exit status: 1, after printing: no").await;
    assert!(!command.run_log().contains('\x1b'));
    fs::remove_file(&sick).unwrap();
    wait_for_value(&client, "s", "here").await;

    assert!(!command.has_logged("registering it again"));
    client.delete("s").await.unwrap();
    wait_for_log(&command, "key s was deleted or has expired; registering it again").await;
    wait_for_value(&client, "s", "here").await;

    accepting.abort();
    wait_until_absent(&client, "s").await;
    wait_for_log(&command, "Connection refused").await;
    assert!(command.is_running());
    command.terminate(SOON).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_check_that_hangs_delays_no_renewal_and_leaves_no_process() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, status) = (format!("http://{}", web.local_addr().unwrap()), Arc::new(AtomicU16::new(200)));
    tokio::spawn(serve(web, status.clone()));
    let (hang, pids) = (cluster.directory("hang"), cluster.directory("pids"));
    // Each run leaves an orphan in another session. A hanging run also ignores SIGTERM.
    let (hang_path, pids_path) = (hang.display(), pids.display());
    let script = format!(
        "trap '' TERM; (setsid sleep 600 & echo $! >> '{pids_path}'); echo $$ >> '{pids_path}'
         if [ -e '{hang_path}' ]; then echo hangs >> '{hang_path}'; sleep 600; fi"
    );
    let flags = ["--ttl", "2s", "--check-timeout", "1s", "--check-failures", "1000"];
    let mut command = register(&cluster, &[&flags[..], &["--check", &url, "--check-command", &script]].concat());
    let registered = wait_for_value(&client, "s", "here").await;

    status.store(HANGS, Ordering::Relaxed);
    fs::write(&hang, "").unwrap();
    let hangs = || fs::read_to_string(&hang).unwrap().lines().count();
    eventually("three timeouts, which outlast the TTL", SOON, async || (hangs() > 3).then_some(())).await;
    assert_eq!(client.get("s").await.unwrap().unwrap().modify_revision, registered.modify_revision);
    let alive = || {
        let pids = fs::read_to_string(&pids).unwrap();
        pids.lines().filter(|pid| Path::new("/proc").join(pid).exists()).count()
    };
    eventually("only the latest run has processes", SOON, async || (alive() == 2).then_some(())).await;
    command.kill();
    eventually("no run has processes", SOON, async || (alive() == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_are_refused_before_the_command_starts() {
    let mistakes: [(&[&str], &str); 6] = [
        (&["--check", "127.0.0.1:1"], "tcp://HOST:PORT"),
        (&["--check-command", " "], "the command is empty"),
        (&["--check-interval", "1s"], "--check <URL>"),
        (&["--check-command", "true", "--check-timeout", "0s"], "10ms to 24h"),
        (&["--check-command", "true", "--check-failures", "0"], "--check-failures"),
        (&["--drain-file", "/dev/null/drain"], "cannot tell whether the drain file"),
    ];
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoint(0);
    for (flags, message) in mistakes {
        let args = [&["-e", endpoint.as_str(), "register"], flags, &["s", "", "--", "echo", "started"]];
        let refused = muster(&args.concat()).await.exits(2);
        assert!(refused.err.contains(message) && refused.out.is_empty(), "{}", refused.err);
    }
}
