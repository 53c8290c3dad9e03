//! A node's disk is full for a while. The node gets its own file system in memory, which other data fills up to either
//! a part of the node's reserve or the last byte, before the node can notice.
//!
//! Evidence: the node reports that its disk is full, and later that it is not. While the disk is full, the node answers
//! reads, writes succeed through the other nodes, and another node leads. Then the node is paused for a while, or many
//! keys are written and the leader dies. The cluster must cope with both, and must recover without a restart as soon as
//! there is space.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use muster_test_support::checkers::live::RESUMES_WITHIN;
use rand::RngExt;

use super::stalled_disk::led_by_one_of;
use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::directory::{copy, replace};
use crate::http::Response;
use crate::torture::World;
use crate::torture::filler::Flood;
use crate::until;

/// 512 MiB: enough for the data of a run of some minutes.
const SIZE: &str = "size=512m";

/// 4 KiB: the block size of that file system, in which free space is counted.
const BLOCK: u64 = 4096;
/// 16 MiB: a quarter of the node's reserve.
const SOME: u64 = 16 << 20;
/// 3 s: longer than the other nodes wait for a response.
const PAUSE_DURATION: Duration = Duration::from_secs(3);
/// 2,000 keys of 1,000 characters, which still fit into the log.
const MANY: usize = 2_000;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    fill_up(world, hold, SOME)
}

pub(super) fn inject_completely_full(world: &mut World, hold: Duration) -> Injecting<'_> {
    fill_up(world, hold, 0)
}

fn fill_up(world: &mut World, hold: Duration, left: u64) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let led = world.leader().await? == victim;
        let directory = world.cluster.nodes[victim].dir().to_owned();
        let saved = world.cluster.directory("aside");
        world.cluster.nodes[victim].kill();
        replace(&directory, &saved).map_err(|error| error.to_string())?;
        system("mount", &["-t", "tmpfs", "-o", SIZE, "none"], &directory)?;
        let injected = inject_on_tmpfs(world, Victim { node: victim, led }, &saved, hold, left).await;
        // Unmount the file system in any case.
        if world.cluster.nodes[victim].is_running() {
            world.cluster.nodes[victim].kill();
        }
        let moved = replace(&directory, &saved);
        system("umount", &[], &directory)?;
        moved.and_then(|()| replace(&saved, &directory)).map_err(|error| error.to_string())?;
        world.start(victim).await;
        injected.map(|evidence| Injected { on: world.names(&[victim]), evidence })
    })
}

/// The affected node. If it led before it was moved to its own file system, it must lead again before the disk fills
/// up.
struct Victim {
    node: usize,
    led: bool,
}

async fn inject_on_tmpfs(
    world: &mut World,
    Victim { node: victim, led }: Victim,
    from: &Path,
    hold: Duration,
    left: u64,
) -> Result<String, String> {
    let directory = world.cluster.nodes[victim].dir().to_owned();
    copy(from, &directory).map_err(|error| error.to_string())?;
    world.start(victim).await;
    world.wait_until_healthy(SOON).await?;
    if led {
        world.transfer_leadership(victim).await?;
    }
    // Write a key through this node, which it must be able to return later.
    let known = world.cluster.nodes[victim].url(&format!("/kv/probe/{victim}"));
    let wrote = world.writes_through(&[victim], RESUMES_WITHIN).await;
    let has = until(SOON, async || world.http.get(&known).send().await.ok().filter(Response::is_ok));
    if !wrote || has.await.is_none() {
        return Err("a key written through the node is missing".to_owned());
    }
    let filler = directory.join("filler");
    let process = world.cluster.nodes[victim].process.pid();
    let filled = fill(&filler, left).map_err(|error| error.to_string())?;
    let said = until(SOON, async || is_full(world, victim).await.filter(|full| *full));
    let said = said.await.is_some();
    let since = Instant::now();
    let others = world.others(&[victim]);
    let another = until(RESUMES_WITHIN, async || led_by_one_of(world, &others).await.then(|| since.elapsed())).await;
    tokio::time::sleep(hold.saturating_sub(since.elapsed())).await;
    let went_on = world.writes_through(&others, RESUMES_WITHIN).await;
    let read = world.http.get(&known).within(Duration::from_secs(5)).send().await;
    let (then, meanwhile) = if world.rng.random_bool(0.5) {
        world.cluster.nodes[victim].process.pause();
        tokio::time::sleep(PAUSE_DURATION).await;
        world.cluster.nodes[victim].process.resume();
        ("the node was paused", Ok(()))
    } else {
        ("the leader died", much_is_written_and_the_leader_dies(world, victim).await)
    };
    std::fs::remove_file(&filler).map_err(|error| error.to_string())?;
    let over = until(SOON, async || is_full(world, victim).await.filter(|full| !full));
    let over = over.await.is_some();
    // Check this before any restart, because a restart would clear a blocked write.
    let resumed = world.writes_everywhere(RESUMES_WITHIN).await;
    let whole = world.wait_until_healthy(SOON).await;
    let lives = world.cluster.nodes[victim].is_running() && world.cluster.nodes[victim].process.pid() == process;
    let Some(another) = another else { return Err(format!("no other node led within {RESUMES_WITHIN:?}")) };
    let wrong = [
        (!lives, "the node stopped"),
        (!said, "the node did not report a full disk"),
        (!went_on, "no writes through the other nodes while one disk is full"),
        (
            !read.is_ok_and(|response| response.is_ok()),
            "the node with the full disk did not answer a read of existing data",
        ),
        (!over, "the node still reports a full disk although there is space"),
        (!resumed, "reads and writes through every node did not resume although there is space"),
    ];
    let what = if led { "the node had led, another" } else { "another" };
    let evidence = format!(
        "{} MiB of other data; {what} led after {} ms; reads worked; {then}",
        filled >> 20,
        another.as_millis()
    );
    let wrong = wrong.iter().find(|(is, _)| *is).map_or(Ok(evidence), |(_, what)| Err(format!("{what} ({then})")));
    meanwhile.and(whole).and(wrong)
}

/// Kills the leader after many writes. The other nodes, including the one with the full disk, must elect a leader and
/// commit writes.
async fn much_is_written_and_the_leader_dies(world: &mut World, full: usize) -> Result<(), String> {
    let leader = world.leader().await?;
    let flood = Flood::write(world, leader, MANY).await?;
    world.cluster.nodes[leader].kill();
    let left = world.others(&[leader, full]);
    let went_on = world.writes_through(&left, RESUMES_WITHIN).await;
    world.start(leader).await;
    flood.remove(&world.prober(leader)).await?;
    went_on.then_some(()).ok_or_else(|| {
        "no writes through the other nodes after the leader died; one of them has a full disk".to_owned()
    })
}

async fn is_full(world: &World, node: usize) -> Option<bool> {
    world.cluster.nodes[node].status(&world.http).await.map(|status| status.disk.full)
}

/// Fills the disk up to `left` free bytes.
fn fill(path: &Path, left: u64) -> std::io::Result<u64> {
    let mut file = std::fs::File::create(path)?;
    let block = vec![0; 64 << 10];
    let mut written = 0;
    loop {
        if left > 0 && rustix::fs::fstatfs(&file)?.f_bavail * BLOCK <= left {
            return Ok(written);
        }
        match file.write(&block) {
            Ok(count) => written += count as u64,
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Ok(written),
            Err(error) => return Err(error),
        }
    }
}

fn system(program: &str, args: &[&str], on: &Path) -> Result<(), String> {
    match Command::new(program).args(args).arg(on).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(format!("{program}: {error}")),
    }
}
