//! Runs a simulation in steps of one millisecond.

use std::future::Future;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::RngExt;
use rand::distr::uniform::{SampleRange, SampleUniform};
use tokio::runtime::Runtime;

use crate::disk::{Moment, Sectors};
use crate::disturbances::Disturbances;
use crate::link::Link;
use crate::net::Sent;
use crate::world::{self, Millis, with};

const STEP: Duration = Duration::from_millis(1);

/// Allows one simulation per process at a time.
///
/// tokio numbers the tasks of all threads together. A runtime that ends drops its tasks in an order that depends on the
/// last bits of these numbers. For reproducible runs, the first task of each simulation has a multiple of
/// [`TASK_LISTS`].
static LOCK: Mutex<()> = Mutex::new(());
/// A multiple of the number of task lists in a runtime with one thread, which is 4.
const TASK_LISTS: u64 = 64;

/// A simulation with its machines. Only one runs per process; [`Simulation::new`] waits for the end of the previous
/// one.
#[derive(Debug)]
pub struct Simulation {
    _lock: MutexGuard<'static, ()>,
    programs: Vec<Option<Program>>,
    /// The trace after each step.
    traces: Vec<u64>,
}

/// A process.
#[derive(Debug)]
struct Program {
    runtime: Runtime,
    /// When it was paused.
    paused: Option<Millis>,
}

impl Simulation {
    /// Begins a simulation without machines.
    pub fn new(seed: u64) -> Self {
        // A simulation that panicked leaves no state behind.
        let lock = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        align_task_numbers();
        world::begin(seed);
        Self { _lock: lock, programs: Vec::new(), traces: Vec::new() }
    }

    /// Adds a machine and returns its number. It has power, but runs no process.
    pub fn add(&mut self, ip: IpAddr) -> usize {
        self.programs.push(None);
        with(|world| world.add(ip))
    }

    /// Turns a machine on and starts a process. A process that runs there is killed first.
    ///
    /// # Panics
    /// If no tokio runtime can be created.
    pub fn start<F: Future<Output = ()> + Send + 'static>(&mut self, machine: usize, program: impl FnOnce() -> F) {
        self.end(machine);
        let runtime = runtime(with(|world| world.machines[machine].rng.random()));
        with(|world| world.machines[machine].powered = true);
        within(machine, || drop(runtime.spawn(program())));
        self.programs[machine] = Some(Program { runtime, paused: None });
    }

    /// Kills the process. The machine refuses connections to it.
    pub fn kill(&mut self, machine: usize) {
        self.end(machine);
    }

    /// Turns a machine off. It sends nothing more, and its disk may lose writes that were not synced.
    pub fn power_off(&mut self, machine: usize) {
        with(|world| world.machines[machine].powered = false);
        self.end(machine);
    }

    /// Pauses the process. The machine still answers connection requests.
    pub fn pause(&mut self, machine: usize) {
        if let Some(program) = &mut self.programs[machine] {
            program.paused.get_or_insert(world::now());
        }
    }

    /// Continues a paused process. Its clocks show that time has passed.
    pub fn resume(&mut self, machine: usize) {
        let missed = Duration::from_millis(self.wake(machine));
        if let Some(program) = &self.programs[machine] {
            within(machine, || program.runtime.block_on(async { tokio::time::advance(missed).await }));
        }
    }

    /// Continues a process after its whole machine was suspended. Timers and [`tokio::time::Instant`] did not advance.
    /// Returns the duration.
    pub fn wake(&mut self, machine: usize) -> Millis {
        let paused = self.programs[machine].as_mut().and_then(|program| program.paused.take());
        let missed = paused.map_or(0, |since| world::now() - since);
        with(|world| world.machines[machine].slept += missed);
        missed
    }

    /// How long the processes of a machine were paused in total.
    pub fn slept(&self, machine: usize) -> Millis {
        with(|world| world.machines[machine].slept)
    }

    /// Whether a process runs or is paused.
    pub fn runs(&self, machine: usize) -> bool {
        self.programs[machine].is_some()
    }

    /// Whether a process runs.
    pub fn is_awake(&self, machine: usize) -> bool {
        self.programs[machine].as_ref().is_some_and(|program| program.paused.is_none())
    }

    /// Changes the wall clock of a machine by this number of milliseconds. The monotonic clock does not change.
    pub fn move_clock(&mut self, machine: usize, by: i64) {
        with(|world| {
            let clock = &mut world.machines[machine].clock;
            let by_much = Duration::from_millis(by.unsigned_abs());
            *clock = if by < 0 { clock.saturating_sub(by_much) } else { *clock + by_much };
        });
    }

    /// Installs the [next release](crate::runs_next_release) on a machine, or the current one again. Stop its program
    /// first.
    pub fn install_release(&mut self, machine: usize, is_next: bool) {
        with(|world| world.machines[machine].runs_next_release = is_next);
    }

    /// The wall clock of a machine, without the time that has passed since the beginning of the run.
    pub fn clock(&self, machine: usize) -> Duration {
        with(|world| world.machines[machine].clock)
    }

    /// The number of syncs of a machine's disk.
    pub fn syncs(&self, machine: usize) -> u64 {
        with(|world| world.machines[machine].disk.syncs)
    }

    /// Makes each sync of a machine's disk take this much longer.
    pub fn delay_syncs(&mut self, machine: usize, by: Millis) {
        with(|world| world.machines[machine].disk.sync_delay = Duration::from_millis(by));
    }

    /// Makes a block of a machine's disk unreadable.
    pub fn break_block(&mut self, machine: usize, block: crate::disk::BadBlock) {
        with(|world| world.machines[machine].disk.bad_blocks.push(block));
    }

    /// Makes all blocks of a machine's disk readable again.
    pub fn repair_blocks(&mut self, machine: usize) {
        with(|world| world.machines[machine].disk.bad_blocks.clear());
    }

    /// The number of reads that have hit a bad block of a machine.
    pub fn failed_reads(&self, machine: usize) -> u64 {
        with(|world| world.machines[machine].disk.failed_reads)
    }

    /// The fate of unsynced sectors in all power failures of a machine.
    pub fn sectors(&self, machine: usize) -> Sectors {
        with(|world| world.machines[machine].disk.sectors)
    }

    /// Lets the power of a machine fail at its n-th sync since the beginning of the run. The process remains, but
    /// cannot send or write anything. End it with [`Self::power_off`].
    pub fn fail_power_at_sync(&mut self, machine: usize, number: u64, moment: Moment) {
        with(|world| world.machines[machine].disk.fails = Some((number, moment)));
    }

    /// Whether a machine has power.
    pub fn is_powered(&self, machine: usize) -> bool {
        with(|world| world.machines[machine].powered)
    }

    /// Changes one direction between two machines.
    pub fn link(&mut self, from: usize, to: usize, change: impl FnOnce(&mut Link)) {
        with(|world| change(world.link(from, to)));
    }

    /// The disturbances of packets from one machine to another.
    pub fn disturbances(&self, from: usize, to: usize) -> Disturbances {
        with(|world| world.disturbances(from, to))
    }

    /// Calls a function in the context of a machine, for example to inspect its process.
    pub fn within<T>(&self, machine: usize, run: impl FnOnce() -> T) -> T {
        // Outside of a runtime, tokio shows the real time.
        let _clock = self.programs[machine].as_ref().map(|program| program.runtime.enter());
        within(machine, run)
    }

    /// Spawns a task in the process of a machine.
    pub fn spawn(&self, machine: usize, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(program) = &self.programs[machine] {
            within(machine, || drop(program.runtime.spawn(task)));
        }
    }

    /// Draws a random number from the seed of the simulation.
    pub fn draw<T: SampleUniform, R: SampleRange<T>>(&mut self, range: R) -> T {
        with(|world| world.rng.random_range(range))
    }

    /// Lets one millisecond pass.
    pub fn step(&mut self) {
        with(|world| world.now += 1);
        crate::net::deliver();
        let count = self.programs.len();
        // The first machine is random, so that none has an advantage.
        let first = self.draw(0..count.max(1));
        for machine in (first..count).chain(0..first) {
            if let Some(Program { runtime, paused: None }) = &self.programs[machine] {
                within(machine, || runtime.block_on(async { tokio::time::sleep(STEP).await }));
            }
        }
        self.traces.push(self.trace());
    }

    /// The bytes that programs have sent over connections since the last call. The first call begins to collect them.
    pub fn sent(&mut self) -> Vec<Sent> {
        with(|world| world.sent.replace(Vec::new())).unwrap_or_default()
    }

    /// Adds something to the trace.
    pub fn note(&mut self, what: impl Hash) {
        with(|world| world.note(what));
    }

    /// A hash of all notes, datagrams and sizes of stream segments. It is the same for identical runs.
    pub fn trace(&self) -> u64 {
        with(|world| world.trace())
    }

    /// The trace after each step. It shows where two runs begin to differ.
    pub fn traces(&self) -> &[u64] {
        &self.traces
    }

    fn end(&mut self, machine: usize) {
        let program = self.programs[machine].take();
        if let Some(since) = program.as_ref().and_then(|program| program.paused) {
            with(|world| world.machines[machine].slept += world.now - since);
        }
        // The sockets need their machine when they are dropped.
        within(machine, || drop(program));
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        for machine in 0..self.programs.len() {
            self.end(machine);
        }
        world::end();
    }
}

/// Creates a runtime whose clock is paused. The seed has an effect only with `--cfg tokio_unstable`.
#[expect(clippy::expect_used, reason = "without a runtime there is no run")]
#[cfg_attr(not(tokio_unstable), expect(unused_variables, reason = "only tokio_unstable takes a seed"))]
fn runtime(seed: [u8; 32]) -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed));
    builder.build().expect("a runtime")
}

/// Creates tasks until the number of the next one is a multiple of [`TASK_LISTS`].
fn align_task_numbers() {
    let runtime = runtime([0; 32]);
    let number = |task: tokio::task::JoinHandle<()>| task.id().to_string().parse().unwrap_or(0_u64);
    while !(number(runtime.spawn(async {})) + 1).is_multiple_of(TASK_LISTS) {}
}

/// Calls a function while `machine` is the current machine.
fn within<T>(machine: usize, run: impl FnOnce() -> T) -> T {
    let before = with(|world| world.current.replace(machine));
    let ran = run();
    with(|world| world.current = before);
    ran
}
