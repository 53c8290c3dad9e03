//! A cluster shares its archive with clones of its disks and with restore drills, while its clock jumps.
//!
//! The first half of the machines is production. Copies run on the other half, which cannot reach the first.
//!
//! - Once a cluster has reported a healthy archive for two heartbeats, a plain restore returns all that it has reported as
//!   archived. Only a copy that it cannot have noticed yet excuses anything else.
//! - A restore to a time returns the keys of that time, or refuses. It has no later key of the ring, and all earlier ones
//!   if it uses a save of the ring.
//! - A drill never writes to the archive, and every fork leaves the writes of both sides restorable.
//! - Following the leader's advice ends a fork, and keeps all of production's writes and none of a copy's.
#![allow(clippy::needless_range_loop, reason = "the module was written before clippy covered it")]

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_ring_core::quorum::Consistency;
use muster_server::archive::ArchiveError;
use muster_server::archive::simulated::{self, RestoredKeys};
use muster_server::flags::Restore;
use muster_sim_runtime::{Millis, disk, now};
use muster_test_support::history::operation::{Call, Condition};

use super::{HEARTBEAT, resolve_fork};
use crate::cluster::Cluster;
use crate::configuration::Configuration;
use crate::scene::{ask, run_for, spawn, spawn_on, until};

const HOUR: i64 = 3_600_000;
const POLL_INTERVAL: Millis = 100;
const ONE_NODE: Configuration = Configuration {
    nodes: 1,
    replicas: 0,
    ring: false,
    archive: true,
    peer_keys: false,
    held_version: false,
    kept_versions: false,
};

type Keys = BTreeSet<String>;

#[derive(Debug, Clone, Copy)]
enum Scene {
    /// Copy the disks, and start the copies a little later.
    Clone,
    /// Restore the archive, and start the result with the flags of production.
    Drill,
    ClockJump,
    Restart,
}

/// Production, or one run of a copy.
#[derive(Debug, Default)]
struct Side {
    machines: Range<usize>,
    written: Keys,
    written_to_ring: Keys,
    /// The keys that were written when the leader last reported no lag.
    archived: Keys,
    healthy_since: Option<Millis>,
}

struct Scenario {
    cluster: Cluster,
    keys: Keyring,
    /// Production, and the copy if one runs.
    sides: Vec<Side>,
    /// When a copy last ran that production may not have noticed.
    last_clone: Option<Millis>,
    /// Seconds by the right clock, with production's keys of `/kv` and of the ring at their start.
    marks: Vec<(u64, Keys, Keys)>,
    has_ring: bool,
    has_clock_jumped: bool,
    transcript: Vec<String>,
}

/// Runs one seed, and returns its transcript.
///
/// # Errors
/// The transcript, with the violation as its last part.
pub fn run(seed: u64, configuration: Configuration) -> Result<String, String> {
    run_script(seed, configuration, Scenario::play_all)
}

/// A snapshot is taken while the clock is an hour behind, and the snapshots before it then grow old.
///
/// # Errors
/// Like [`run`].
pub fn outlive_a_snapshot_of_a_slow_clock() -> Result<String, String> {
    run_script(1, ONE_NODE, |this| {
        this.mark_time();
        this.cluster.sim.move_clock(0, -HOUR);
        let before = simulated::object_names();
        this.write(0);
        until(&mut this.cluster, "a snapshot", |_| {
            simulated::object_names().difference(&before).any(|name| name.contains("/snapshots/")).then_some(())
        });
        run_for(&mut this.cluster, 5_000);
        this.cluster.sim.move_clock(0, HOUR);
        this.has_clock_jumped = true;
        (0..40).try_for_each(|_| {
            this.write(0);
            run_for(&mut this.cluster, 1_000);
            this.check_marks()
        })
    })
}

/// The leader reads the timeline of a clone between the uploads of its key and its first manifest, which are
/// `heartbeats` apart.
///
/// # Errors
/// Like [`run`].
pub fn meet_a_half_created_timeline(heartbeats: u64) -> Result<String, String> {
    run_script(1, ONE_NODE, |this| {
        // The clone lacks a write, so it cannot continue production's timeline.
        this.copy_disks();
        this.write(0);
        // A new leader reads all timelines at its first three heartbeats.
        run_for(&mut this.cluster, 4 * HEARTBEAT);
        let is_key = |name: &&String| name.contains("/keys/");
        let before = simulated::object_names();
        this.cluster.start_alone(1);
        until(&mut this.cluster, "a new key", |_| simulated::object_names().difference(&before).find(is_key).map(drop));
        this.cluster.sim.pause(1);
        run_for(&mut this.cluster, heartbeats * HEARTBEAT);
        this.cluster.sim.resume(1);
        this.sides.push(Side { machines: 1..2, ..Side::default() });
        this.write(1);
        this.last_clone = Some(now());
        (0..4 * HEARTBEAT / 1_000).try_for_each(|_| {
            run_for(&mut this.cluster, 1_000);
            this.observe(0);
            this.check_plain_restore()
        })
    })
}

fn run_script(
    seed: u64,
    configuration: Configuration,
    script: impl FnOnce(&mut Scenario) -> Result<(), String>,
) -> Result<String, String> {
    let size = if configuration.nodes == 3 { 3 } else { 1 };
    let mut cluster = Configuration { nodes: 2 * size, replicas: 0, ..configuration }.create_cluster(seed);
    simulated::reset();
    let flags = ["--archive=bucket", "--archive-snapshot-interval=6s", "--archive-retention=20s"];
    cluster.more_flags.extend(flags.map(str::to_owned));
    cluster.separate_halves();
    cluster.synchronize_clocks();
    let sides = vec![Side { machines: 0..size, ..Side::default() }];
    let keys = configuration.keys();
    let mut this = Scenario {
        cluster,
        keys,
        sides,
        last_clone: None,
        marks: Vec::new(),
        has_ring: configuration.ring,
        has_clock_jumped: false,
        transcript: Vec::new(),
    };
    this.start(0);
    this.cluster.set_bootstrapped();
    this.wait_until_archived();
    let result = script(&mut this);
    let transcript = this.transcript.join(", ");
    result.map(|()| transcript.clone()).map_err(|violation| format!("{transcript}: {violation}"))
}

impl Scenario {
    fn play_all(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            let scenes = [Scene::Clone, Scene::Clone, Scene::Clone, Scene::Drill, Scene::ClockJump, Scene::Restart];
            let scene = scenes[self.cluster.sim.draw(0..scenes.len())];
            self.transcript.push(format!("{scene:?}"));
            self.play(scene)?;
            self.mark_time();
            self.check_plain_restore()?;
            self.check_marks()?;
        }
        Ok(())
    }

    fn play(&mut self, scene: Scene) -> Result<(), String> {
        let production = self.sides[0].machines.clone();
        match scene {
            Scene::Clone => return self.run_clone(),
            Scene::Drill => return self.run_drill(),
            Scene::ClockJump => {
                self.mark_time();
                self.has_clock_jumped = true;
                let jump = [HOUR, -HOUR][self.cluster.sim.draw(0..2_usize)];
                production.clone().for_each(|node| self.cluster.sim.move_clock(node, jump));
                self.work(1..HEARTBEAT)?;
                production.for_each(|node| self.cluster.sim.move_clock(node, -jump));
            }
            Scene::Restart => {
                production.for_each(|node| self.cluster.stop(node, false));
                self.sides[0].healthy_since = None;
                self.start(0);
            }
        }
        self.work(1..HEARTBEAT)
    }

    fn copy_disks(&self) {
        let size = self.sides[0].machines.end;
        for node in 0..size {
            let [from, to] = [node, node + size].map(|node| self.cluster.directory().join(format!("n{node}")));
            disk::keep(&from).and_then(|()| std::fs::rename(from.with_extension("kept"), to)).expect("a copy");
        }
    }

    fn run_clone(&mut self) -> Result<(), String> {
        let size = self.sides[0].machines.end;
        self.copy_disks();
        self.work(0..HEARTBEAT / 2)?;
        self.sides.push(Side { machines: size..2 * size, ..Side::default() });
        self.last_clone = Some(now());
        self.start(1);
        self.write(1);
        self.write_to_ring(1);
        self.work(1..3 * HEARTBEAT)?;
        let copy = self.stop_copy();
        self.last_clone = Some(now());
        self.work(2 * HEARTBEAT..2 * HEARTBEAT + 1)?;
        self.wait_until_archived();

        let branches = self.wait(simulated::list_branches(self.keys.clone()))?.map_err(|error| error.to_string())?;
        let mut restorable = Vec::new();
        for (name, _) in &branches {
            restorable.extend(self.restore(Some(name), None)?.map(|keys| keys.kv));
        }
        for side in [&self.sides[0], &copy] {
            if !restorable.iter().any(|keys| keys.is_superset(&side.archived)) {
                return Err(format!("none of {branches:?} has {:?}", side.archived));
            }
        }
        let had_fork = resolve_fork(&mut self.cluster, &self.keys, |cluster| leader_among(cluster, 0..size))?;
        self.transcript.push(format!("{} branches{}", branches.len(), if had_fork { ", forked" } else { "" }));
        self.last_clone = None;
        self.wait_until_ring_is_archived();
        match self.restore(None, None)? {
            Ok(keys) if keys.kv == self.sides[0].written && keys.ring == self.sides[0].written_to_ring => Ok(()),
            other => {
                Err(format!("after the advice, a restore returns {other:?} instead of {:?}", self.sides[0].written))
            }
        }
    }

    fn run_drill(&mut self) -> Result<(), String> {
        let machine = self.sides[0].machines.end;
        let mut how = Restore { file: self.cluster.directory().to_owned(), ..Restore::default() };
        // A drill that was restored with the wrong flag must not write either, as long as production does.
        how.purpose.clone = self.cluster.sim.draw(0..2) == 0;
        how.purpose.replace = (!how.purpose.clone).then(Vec::new);
        self.cluster.restore(machine, &how)?;
        self.work(0..HEARTBEAT)?;
        self.cluster.start_alone(machine);
        self.sides.push(Side { machines: machine..machine + 1, ..Side::default() });
        self.write(1);
        self.work(3 * HEARTBEAT..3 * HEARTBEAT + 1)?;

        // The drill must remember what it has seen, even if production dies.
        self.sides[0].machines.clone().for_each(|node| self.cluster.stop(node, false));
        self.sides[0].healthy_since = None;
        self.cluster.start_alone(machine);
        run_for(&mut self.cluster, 3 * HEARTBEAT);
        let own =
            self.cluster.inspect(machine, |it| it.view.cluster_id()).flatten().ok_or("the drill has no cluster")?;
        let branches = self.wait(simulated::list_branches(self.keys.clone()))?.map_err(|error| error.to_string())?;
        if branches.iter().any(|(_, cluster)| *cluster == own) {
            return Err(format!("the drill has written to the archive: {branches:?}"));
        }
        self.stop_copy();
        self.start(0);
        Ok(())
    }

    /// Lets the sides write now and then, and checks their promises meanwhile.
    fn work(&mut self, duration: Range<Millis>) -> Result<(), String> {
        let end = now() + self.cluster.sim.draw(duration);
        // An idle cluster notices a copy in other ways than a busy one.
        let is_busy = [0; 2].map(|_| self.cluster.sim.draw(0..3) > 0);
        while now() < end {
            for side in 0..self.sides.len() {
                if is_busy[side] && self.cluster.sim.draw(0..5) == 0 {
                    self.write(side);
                }
                self.observe(side);
            }
            if self.cluster.sim.draw(0..15) == 0 {
                self.check_plain_restore()?;
            }
            run_for(&mut self.cluster, POLL_INTERVAL);
        }
        Ok(())
    }

    fn observe(&mut self, side: usize) {
        let side = &mut self.sides[side];
        let leader = leader_among(&self.cluster, side.machines.clone());
        let status = leader.and_then(|node| self.cluster.inspect_parts(node, |parts| parts.status().archive)?);
        if status.as_ref().is_some_and(|status| status.lag_ms == Some(0)) {
            side.archived.clone_from(&side.written);
        }
        let is_healthy = status.is_some_and(|status| status.error.is_none() && status.snapshot_age_ms.is_some());
        side.healthy_since = is_healthy.then(|| side.healthy_since.unwrap_or(now()));
    }

    fn check_plain_restore(&mut self) -> Result<(), String> {
        let is_trusted = |side: &&Side| side.healthy_since.is_some_and(|since| now() - since >= 2 * HEARTBEAT);
        let Some(promised) = self.sides.iter().find(is_trusted).map(|side| side.archived.clone()) else {
            return Ok(());
        };
        let is_excused = self.last_clone.is_some_and(|since| now() - since < 2 * HEARTBEAT);
        match self.restore(None, None)? {
            Ok(keys) if keys.kv.is_superset(&promised) => Ok(()),
            _ if is_excused => Ok(()),
            other => Err(format!("a healthy cluster has archived {promised:?}, but a restore returns {other:?}")),
        }
    }

    /// Notes the keys at the start of a second in which nothing is written.
    fn mark_time(&mut self) {
        self.write_to_ring(0);
        self.wait_until_ring_is_archived();
        run_for(&mut self.cluster, 1_100);
        let time = self.cluster.sim.clock(0) + Duration::from_millis(now());
        self.marks.push((time.as_secs(), self.sides[0].written.clone(), self.sides[0].written_to_ring.clone()));
        self.write(0);
        if self.has_ring {
            // A snapshot from just before that second may still be about to scan the ring.
            run_for(&mut self.cluster, 500);
            self.write_to_ring(0);
            self.wait_until_ring_is_archived();
        }
        self.wait_until_archived();
    }

    fn check_marks(&mut self) -> Result<(), String> {
        let newest = self.marks.last().map_or(0, |(time, ..)| *time);
        for (time, expected, in_ring) in self.marks.clone() {
            match self.restore(None, Some(time))? {
                Ok(keys) if !keys.ring.is_subset(&in_ring) || (keys.has_used_save && keys.ring != in_ring) => {
                    return Err(format!("the ring had {in_ring:?} in second {time}, but a restore returns {keys:?}"));
                }
                Ok(keys) if keys.kv == expected && keys.has_used_save => {
                    self.transcript.push("a save matches".to_owned())
                }
                Ok(keys) if keys.kv == expected => self.transcript.push("a time matches".to_owned()),
                // The newest mark is certainly within the retention, and only a jump of the clock excuses a refusal.
                Err(ArchiveError::NotCovered(..) | ArchiveError::Ambiguous(_)) if time != newest => {}
                // The cluster's clock follows the correction of a jump only after the nodes have compared their clocks.
                Err(ArchiveError::AmbiguousTime(_) | ArchiveError::NotCovered(..)) if self.has_clock_jumped => {}
                other => return Err(format!("second {time} had {expected:?}, but a restore returns {other:?}")),
            }
        }
        Ok(())
    }

    fn start(&mut self, side: usize) {
        let machines = self.sides[side].machines.clone();
        // An only voter would wait for its seeds on the other side.
        let start = if machines.len() == 1 { Cluster::start_alone } else { Cluster::start };
        machines.clone().for_each(|node| start(&mut self.cluster, node));
        until(&mut self.cluster, "all voters", |cluster| {
            cluster
                .inspect(leader_among(cluster, machines.clone())?, |it| it.view.voters().len() == machines.len())?
                .then_some(())
        });
    }

    fn stop_copy(&mut self) -> Side {
        let copy = self.sides.pop().expect("a copy runs");
        for node in copy.machines.clone() {
            self.cluster.stop(node, false);
            self.cluster.wipe(node);
        }
        copy
    }

    fn write(&mut self, side: usize) {
        let key = format!("{side}/{}", now());
        let put = Call::Put { key: key.clone(), value: String::new(), condition: Condition::Always, again: None };
        loop {
            let machines = self.sides[side].machines.clone();
            let leader = until(&mut self.cluster, "a leader", |cluster| leader_among(cluster, machines.clone()));
            if ask(&self.cluster, leader, put.clone()).wait(&mut self.cluster).is_acked() {
                break;
            }
        }
        self.sides[side].written.insert(key);
    }

    fn write_to_ring(&mut self, side: usize) {
        let key = format!("{side}/{}", now());
        while self.has_ring && !self.sides[side].written_to_ring.contains(&key) {
            let machines = self.sides[side].machines.clone();
            let leader = until(&mut self.cluster, "a leader", |cluster| leader_among(cluster, machines.clone()));
            let ring = self.cluster.inspect_parts(leader, |parts| parts.simulated_ring()).expect("the leader runs");
            let own_key = key.clone();
            let put = async move {
                let write = Some((None, Some("value".into())));
                ring.request(&own_key, write, Consistency::All, Duration::from_secs(2)).await.is_ok()
            };
            if spawn_on(&self.cluster, leader, put).wait(&mut self.cluster) {
                self.sides[side].written_to_ring.insert(key.clone());
            }
        }
    }

    /// Waits until production's leader reports a copy of the ring that is newer than this call.
    fn wait_until_ring_is_archived(&mut self) {
        if self.sides[0].written_to_ring.is_empty() {
            return;
        }
        let (machines, since) = (self.sides[0].machines.clone(), now());
        until(&mut self.cluster, "a current copy of the ring", |cluster| {
            let status = cluster.inspect_parts(leader_among(cluster, machines.clone())?, |parts| parts.status())?;
            status.archive?.ring_age_ms.filter(|age| *age < now() - since)
        });
    }

    fn wait_until_archived(&mut self) {
        let machines = self.sides[0].machines.clone();
        until(&mut self.cluster, "a complete archive", |cluster| {
            let status = cluster.inspect_parts(leader_among(cluster, machines.clone())?, |parts| parts.status())?;
            status.archive.filter(|archive| archive.lag_ms == Some(0))
        });
        self.observe(0);
    }

    fn restore(
        &mut self,
        timeline: Option<&String>,
        time: Option<u64>,
    ) -> Result<Result<RestoredKeys, ArchiveError>, String> {
        let dir = self.cluster.directory().to_owned();
        self.wait(simulated::restore_keys(dir, self.keys.clone(), timeline.cloned(), time))
    }

    fn wait<T: Clone + Send + 'static>(&mut self, task: impl Future<Output = T> + Send + 'static) -> Result<T, String> {
        spawn(&self.cluster, task).try_wait(&mut self.cluster)
    }
}

fn leader_among(cluster: &Cluster, mut machines: Range<usize>) -> Option<usize> {
    machines.find(|node| cluster.inspect(*node, |it| it.view.is_active_leader()) == Some(true))
}
