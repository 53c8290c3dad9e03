//! `lock`, `register` and `watch` as the parents of a start script without `exec`, and of its server.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::path::PathBuf;

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::process::Process;
use muster_e2e::{Cluster, binaries, eventually};
use rustix::process::{Pid, Signal, kill_process};

/// The script and the server log their signals. The server drains until the file `drained` exists.
const SCRIPT: &str = r#"cd "$0"
echo $$ > script
trap 'echo script HUP >> log' HUP
trap 'echo script USR1 >> log' USR1
sh -c 'trap "echo server HUP >> log" HUP; trap "echo server TERM >> log; until [ -e drained ]; do sleep 0.05; done; exit" TERM
       echo $$ > pid; echo started >> log; while :; do sleep 0.05; done' &
while :; do sleep 0.05; done"#;

struct Parent {
    process: Process,
    dir: PathBuf,
}

impl Parent {
    async fn start(cluster: &Cluster, command: &str) -> Self {
        let dir = cluster.directory(command.split(' ').next().unwrap());
        std::fs::create_dir_all(&dir).unwrap();
        let args = format!("-e {} {command} -- sh -c", cluster.endpoint(0));
        let args = args.split(' ').chain([SCRIPT, dir.to_str().unwrap()]).map(str::to_owned);
        let mut this = Self { process: Process::new("muster", binaries::program("muster"), args), dir };
        this.process.spawn();
        this.wait_for_log("started").await;
        this
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.process.pid().cast_signed()).unwrap(), signal).unwrap();
    }

    async fn wait_for_log(&self, line: &str) -> String {
        let read = async || std::fs::read_to_string(self.dir.join("log")).ok().filter(|log| log.contains(line));
        eventually(line, SOON, read).await
    }

    async fn wait_until_server_is_gone(&self) {
        let pid = std::fs::read_to_string(self.dir.join("pid")).unwrap();
        let is_gone = async || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
            stat.map_or(true, |stat| stat.contains(") Z")).then_some(())
        };
        eventually("the server's exit", SOON, is_gone).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn signals_reach_the_command_alone_and_its_server_may_drain() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.put("job", "").await.unwrap();
    for command in ["lock job", "register service here", "watch job --initial"] {
        let mut parent = Parent::start(&cluster, command).await;
        for (signal, line) in [(Signal::USR1, "script USR1"), (Signal::HUP, "script HUP")] {
            parent.signal(signal);
            parent.wait_for_log(line).await;
        }
        parent.signal(Signal::TERM);
        assert!(!parent.wait_for_log("server TERM").await.contains("server HUP"));
        assert_eq!(client.holder("job").await.unwrap().is_some(), command == "lock job");
        assert_eq!(client.get("service").await.unwrap(), None);
        assert!(parent.process.is_running());
        std::fs::write(parent.dir.join("drained"), "").unwrap();
        assert_eq!(parent.process.wait(SOON).await.code(), Some(143));
        parent.wait_until_server_is_gone().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_server_that_never_stops_does_not_outlive_its_lock() {
    let cluster = Cluster::start(1).await;
    let scenes =
        [("killed", Signal::KILL), ("lost", Signal::TERM), ("killed-later", Signal::TERM), ("unhandled", Signal::USR2)];
    for (name, signal) in scenes {
        let parent = Parent::start(&cluster, &format!("lock {name} --grace-period 1h")).await;
        parent.signal(signal);
        parent.wait_for_log("server TERM").await;
        if name == "killed-later" {
            parent.signal(Signal::KILL);
        } else if name != "killed" {
            let client = cluster.client();
            client.revoke_lease(client.holder(name).await.unwrap().unwrap().lease).await.unwrap();
        }
        parent.wait_until_server_is_gone().await;
        std::fs::remove_file(parent.dir.join("log")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_script_that_is_killed_leaves_no_server_behind() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.put("job", "").await.unwrap();
    for command in ["lock job", "register service here", "watch job --initial"] {
        let mut parent = Parent::start(&cluster, command).await;
        let script = std::fs::read_to_string(parent.dir.join("script")).unwrap();
        kill_process(Pid::from_raw(script.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        parent.wait_for_log("server TERM").await;
        assert_eq!(client.holder("job").await.unwrap().is_some(), command == "lock job");
        std::fs::write(parent.dir.join("drained"), "").unwrap();
        assert_eq!(parent.process.wait(SOON).await.code(), Some(137));
        parent.wait_until_server_is_gone().await;
        assert_eq!(client.holder("job").await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_script_that_is_killed_inside_another_shell_leaves_no_worker_behind() {
    let cluster = Cluster::start(1).await;
    let script = "sh -c 'sleep 60 >&- 2>&- & echo $!; kill -KILL $$'; exit $?";
    let worker = muster(&["-e", &cluster.endpoint(0), "lock", "job", "--", "sh", "-c", script]).await.exits(137).out;
    let command = std::fs::read(format!("/proc/{}/cmdline", worker.trim().parse::<u32>().unwrap()));
    assert_eq!(command.unwrap_or_default(), b"");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_exits_leaves_its_server_running() {
    let cluster = Cluster::start(1).await;
    let dir = cluster.directory("work");
    std::fs::create_dir(&dir).unwrap();
    // The server answers only after `muster` has exited.
    let script = r#"cd "$0"; (until [ -e ask ] || [ ! -d "$0" ]; do sleep 0.05; done; : > answer) >&- 2>&- & exit 3"#;
    muster(&["-e", &cluster.endpoint(0), "lock", "job", "--", "sh", "-c", script, dir.to_str().unwrap()])
        .await
        .exits(3);
    std::fs::write(dir.join("ask"), "").unwrap();
    eventually("the server's response", SOON, async || dir.join("answer").exists().then_some(())).await;
}
