//! An operator who believes the health signals: under slow links, full disks, corrupt files and wrong clocks, it
//! destroys any node that `safe-to-stop` allows.
//!
//! Writes must resume while the faults last, nothing may be lost, and the signals must turn green after the faults.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use muster_sim_runtime::Millis;
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};

use super::{MACHINES, Operator, Signals, Stop, require, run_with};
use crate::scene::{ask, spawn_on};

const ROUNDS: usize = 2;
/// Writes resume within this time after a node was destroyed.
const RESUME_LIMIT: Millis = 10_000;
/// A node with a fault shows it within this time.
const DETECTION_LIMIT: Millis = 15_000;
/// `safe-to-stop` tolerates a follower that lags by up to this time.
const TOLERATED_LAG: Millis = 5_000;
/// All signals are green within this time after the last fault has ended and the last new node is ready.
const RECOVERY_LIMIT: Millis = 30_000;

/// The load writes about 11 bytes per millisecond through each node, so a follower behind a slow link falls behind.
const VALUE_BYTES: usize = 4_000;
const SLOW_LINK_RATE: u64 = 8;
/// The cache does not keep a value of this size, so each read of it goes to the disk.
const LARGE_VALUE_BYTES: usize = 100_000;
const LARGE_KEY: &str = "large";
const CLOCK_JUMP: i64 = 2 * 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    SlowLink,
    FullDisk,
    CorruptFile,
    ClockAhead,
    ClockBehind,
}

/// Runs one seed, and returns its transcript.
///
/// # Errors
/// The transcript, with the violation as its last line.
pub fn run_under_faults(seed: u64, signals: Signals) -> Result<String, String> {
    run_with(seed, signals, Operator::work_under_faults)
}

impl Operator {
    fn work_under_faults(&mut self) -> Result<(), String> {
        self.start_and_wait(0)?;
        self.cluster.set_bootstrapped();
        // Most clusters have three nodes, where one fault uses up the only spare.
        for _ in 0..self.pick(&[2, 2, 2, 3, 4]) {
            self.add()?;
        }
        self.write_large_value()?;
        // Each node has its own client. A single client would wait for the slow node, which could then never lag.
        self.write_to_kv(VALUE_BYTES, MACHINES);
        self.write_to_ring();
        self.wait_for_new_writes(RESUME_LIMIT)?;
        for _ in 0..ROUNDS {
            self.wait_until_green()?;
            self.run_round()?;
        }
        self.wait_until_green()?;
        self.check()
    }

    fn run_round(&mut self) -> Result<(), String> {
        // Inject one or two faults of different kinds, each on its own node.
        let clock = self.pick(&[Fault::ClockAhead, Fault::ClockBehind]);
        let mut kinds = vec![Fault::SlowLink, Fault::FullDisk, Fault::CorruptFile, clock];
        let mut times: &[Millis] = &[0, 1_500, 4_000, 12_000, 20_000];
        // The old signals fail only after a long lag, which few seeds would reach by chance.
        if self.signals == Signals::ResponsesOnly {
            (kinds, times) = (vec![Fault::SlowLink], &[20_000]);
        }
        let mut faults = Vec::new();
        for node in self.shuffled(&self.running()).into_iter().take(kinds.len().min(self.cluster.sim.draw(1..3))) {
            let fault = kinds.swap_remove(self.cluster.sim.draw(0..kinds.len()));
            self.note(format!("n{node} gets a fault: {fault:?}"));
            self.set_fault(node, fault, true)?;
            faults.push((node, fault));
        }
        let began = muster_sim_runtime::now();
        let time = self.pick(times);
        self.run_for(time)?;
        if time > DETECTION_LIMIT && self.signals == Signals::Current {
            self.check_detection(&faults)?;
        }

        // Destroy the first node that may stop, if there is one.
        let mut destroyed = None;
        for node in self.shuffled(&self.running()) {
            if self.may_stop(node)? {
                // No signal promises to show a slow link this early, and its backlog can outlast the limit.
                if muster_sim_runtime::now() - began < TOLERATED_LAG
                    && let Some((slow, _)) = faults.iter().find(|(_, fault)| *fault == Fault::SlowLink)
                {
                    self.set_fault(*slow, Fault::SlowLink, false)?;
                }
                self.destroy(node)?;
                self.wait_for_new_writes(RESUME_LIMIT)?;
                destroyed = Some(node);
                break;
            }
        }

        // End the faults. A corrupt node must heal itself.
        for (node, fault) in faults {
            self.set_fault(node, fault, false)?;
        }
        self.note("the faults end".to_owned());
        if let Some(node) = destroyed {
            self.start_and_wait(node)?;
        }
        Ok(())
    }

    fn set_fault(&mut self, node: usize, fault: Fault, is_on: bool) -> Result<(), String> {
        let jump = if is_on { CLOCK_JUMP } else { -CLOCK_JUMP };
        match fault {
            Fault::SlowLink => {
                for from in 0..MACHINES {
                    self.cluster.sim.link(from, node, |link| link.stream_rate = is_on.then_some(SLOW_LINK_RATE));
                }
            }
            Fault::FullDisk => drop(self.cluster.inspect_parts(node, |parts| parts.simulate_full_disk(is_on))),
            Fault::CorruptFile if is_on => self.corrupt(node)?,
            Fault::CorruptFile => {}
            Fault::ClockAhead => self.cluster.sim.move_clock(node, jump),
            Fault::ClockBehind => self.cluster.sim.move_clock(node, -jump),
        }
        Ok(())
    }

    /// Overwrites a part of the large value on a node's disk, and has the node read it.
    fn corrupt(&mut self, node: usize) -> Result<(), String> {
        let state = self.cluster.directory().join(format!("n{node}/state"));
        let current = std::fs::read_to_string(state.join("current")).unwrap();
        for entry in std::fs::read_dir(state.join(current.trim()).join("values")).unwrap() {
            let path = entry.unwrap().path();
            if let Some(at) = std::fs::read(&path).unwrap().windows(64).position(|bytes| bytes == [b'L'; 64]) {
                std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"rot", at as u64).unwrap();
            }
        }
        let get = Call::Get { key: LARGE_KEY.to_owned(), freshness: Freshness::Local };
        let read = ask(&self.cluster, node, get).try_wait(&mut self.cluster)?;
        require(matches!(read, Seen::Failed(_)), "the corruption has not struck")
    }

    fn write_large_value(&mut self) -> Result<(), String> {
        let value = "L".repeat(LARGE_VALUE_BYTES);
        let put = Call::Put { key: LARGE_KEY.to_owned(), value, condition: Condition::Always, again: None };
        require(ask(&self.cluster, 0, put).try_wait(&mut self.cluster)?.is_acked(), "the large value was refused")
    }

    fn destroy(&mut self, node: usize) -> Result<(), String> {
        let how = self.pick(&[Stop::Kill, Stop::PowerOff, Stop::Terminate]);
        self.stop(node, how)?;
        self.wipe(node);
        Ok(())
    }

    fn may_stop(&mut self, node: usize) -> Result<bool, String> {
        if self.signals == Signals::ResponsesOnly {
            return Ok(true);
        }
        let names_node = self.pick(&[true, false]);
        self.ask(names_node.then_some(node))
    }

    /// Runs `muster wait safe-to-stop` once, for one node or for all, through any node.
    fn ask(&mut self, about: Option<usize>) -> Result<bool, String> {
        let id = about.and_then(|node| self.cluster.identity(node));
        let asked = self.pick(&self.running());
        self.note(format!("n{asked} is asked for safe-to-stop"));
        let parts = self.cluster.inspect_parts(asked, Arc::clone).ok_or("the node is starting")?;
        let check = spawn_on(&self.cluster, asked, async move { parts.handover.check_safe_to_stop(id).await });
        Ok(check.try_wait(&mut self.cluster)?.ok)
    }

    /// Checks that each node tells of its fault. A slow link is left out, because a leader does not lag behind one.
    fn check_detection(&self, faults: &[(usize, Fault)]) -> Result<(), String> {
        for (node, fault) in faults {
            let status = self.cluster.inspect_parts(*node, |parts| parts.status()).ok_or("the node has stopped")?;
            let is_known = status.health_of(status.id).is_some_and(|health| !health.faults.is_empty());
            let has_healed = *fault == Fault::CorruptFile && !status.integrity.repairs.is_empty();
            require(
                is_known || has_healed || *fault == Fault::SlowLink,
                format!("n{node} does not report its fault: {fault:?}"),
            )?;
        }
        Ok(())
    }

    fn wait_until_green(&mut self) -> Result<(), String> {
        self.wait_within(RECOVERY_LIMIT, "green signals", |this| {
            for node in this.running() {
                let seen = this.cluster.inspect_parts(node, |parts| (parts.why_not_ready(), parts.status()));
                let (failed, status) = seen.ok_or("a node is starting")?;
                require(failed.is_empty(), format!("n{node} is not ready: {failed:?}"))?;
                let is_green =
                    status.failures_tolerated > 0 && status.health.iter().all(|member| member.faults.is_empty());
                require(is_green, format!("n{node} reports {:?}", status.health))?;
            }
            require(this.ask(None)?, "no node may stop")
        })
    }
}
