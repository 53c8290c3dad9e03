//! Runs real threads one at a time, in an order that depends only on a seed.
//!
//! ```text
//! main    ──lock──lock─┐                 ┌─lock──lock──    a thread can be paused before any lock, and in any sleep
//! flush                └─lock─┐          │
//! merge                       └─lock──lock
//! ```
//!
//! - Time counts the points at which a thread can be paused. A pause lasts from one to thousands of them, so that other
//!   threads can finish whole jobs meanwhile.
//! - A place in the code that is reached rarely is more likely to pause. Otherwise nearly all pauses would be in reads.
//! - Only the threads that a scheduled thread starts are scheduled. All others use the locks as usual.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::panic::Location;
use std::sync::Arc;
use std::thread::Thread;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The longest pause is two to the power of this.
const MAX_PAUSE_BITS: u32 = 13;
/// After this many switches between threads that are all blocked, they count as deadlocked.
const MAX_BLOCKED_SWITCHES: u32 = 200_000;
/// The time of a thread that waits for a notification.
const NEVER: u64 = u64::MAX;

thread_local! {
    static CURRENT: RefCell<Option<Task>> = const { RefCell::new(None) };
}

/// A scheduled thread.
#[derive(Clone)]
pub(crate) struct Task {
    id: usize,
    schedule: Arc<Mutex<Schedule>>,
}

struct Schedule {
    dice: StdRng,
    now: u64,
    running: usize,
    next_id: usize,
    /// The time from which each thread that has not ended may run.
    ready_at: BTreeMap<usize, u64>,
    threads: HashMap<usize, Thread>,
    visits: HashMap<&'static Location<'static>, u32>,
    /// The threads that have ever had to wait for a lock.
    were_blocked: BTreeSet<usize>,
    blocked_switches: u32,
    /// What to do at the first point from this time on.
    alarm: Option<(u64, Box<dyn FnOnce() + Send>)>,
}

/// Schedules the calling thread, and those that it starts, until it is dropped. Those must have ended by then.
pub(crate) struct Scheduler(Task);

impl Scheduler {
    pub(crate) fn start(seed: u64) -> Self {
        let schedule = Schedule {
            dice: StdRng::seed_from_u64(seed),
            now: 0,
            running: 0,
            next_id: 1,
            ready_at: [(0, 0)].into(),
            threads: [(0, std::thread::current())].into(),
            visits: HashMap::new(),
            were_blocked: BTreeSet::new(),
            blocked_switches: 0,
            alarm: None,
        };
        let task = Task { id: 0, schedule: Arc::new(Mutex::new(schedule)) };
        CURRENT.set(Some(task.clone()));
        Self(task)
    }

    /// Calls `run` after a random time, on whichever thread runs then, while all others are paused.
    pub(crate) fn interrupt_later(&self, run: impl FnOnce() + Send + 'static) {
        let mut schedule = self.0.schedule.lock();
        schedule.alarm = Some((schedule.now + schedule.draw_pause(), Box::new(run)));
    }

    /// Cancels [`Self::interrupt_later`].
    pub(crate) fn cancel_interrupt(&self) {
        self.0.schedule.lock().alarm = None;
    }

    /// Waits until all other scheduled threads have ended.
    pub(crate) fn wait_for_other_threads(&self) {
        while self.0.schedule.lock().ready_at.len() > 1 {
            self.0.pause_while_blocked();
        }
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

impl Schedule {
    fn draw_pause(&mut self) -> u64 {
        let bits = self.dice.random_range(0..=MAX_PAUSE_BITS);
        self.dice.random_range(1..=1 << bits)
    }

    /// Lets the thread run that has been ready for the longest time. If none is ready, time jumps ahead.
    fn run_next_thread(&mut self) {
        let Some((at, id)) = self.ready_at.iter().map(|(id, at)| (*at, *id)).min() else { return };
        assert!(at != NEVER, "deadlock: all threads wait for a notification");
        self.now = self.now.max(at);
        self.running = id;
        if let Some(thread) = self.threads.get(&id) {
            thread.unpark();
        }
    }
}

impl Task {
    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(|task| task.borrow().clone()).ok().flatten()
    }

    /// Marks a point at which this thread may be paused.
    pub(super) fn reach_point(&self, place: &'static Location<'static>) {
        let mut schedule = self.schedule.lock();
        schedule.now += 1;
        schedule.blocked_switches = 0;
        let now = schedule.now;
        if let Some((_, run)) = schedule.alarm.take_if(|(at, _)| *at <= now) {
            run();
        }
        let visits = schedule.visits.entry(place).or_default();
        *visits += 1;
        let one_in = 2 + 2 * visits.isqrt();
        if schedule.dice.random_ratio(1, one_in) {
            let until = now + schedule.draw_pause();
            self.pause_until(schedule, until);
        } else if schedule.ready_at.iter().any(|(id, at)| *id != self.id && *at <= now)
            && schedule.dice.random_ratio(1, 32)
        {
            self.pause_until(schedule, now + 1);
        }
    }

    /// Lets other threads run, because this one cannot continue yet.
    pub(super) fn pause_while_blocked(&self) {
        let mut schedule = self.schedule.lock();
        schedule.were_blocked.insert(self.id);
        schedule.blocked_switches += 1;
        assert!(schedule.blocked_switches < MAX_BLOCKED_SWITCHES, "deadlock: all threads wait for locks");
        let until = schedule.now + schedule.dice.random_range(1..256);
        self.pause_until(schedule, until);
    }

    pub(super) fn pause_until_woken(&self) {
        self.pause_until(self.schedule.lock(), NEVER);
    }

    /// Ends [`Self::pause_until_woken`]. Any thread may call this.
    pub(super) fn wake(&self) {
        let mut schedule = self.schedule.lock();
        let now = schedule.now;
        schedule.ready_at.entry(self.id).and_modify(|at| *at = now);
    }

    fn pause_until(&self, mut schedule: MutexGuard<'_, Schedule>, time: u64) {
        schedule.ready_at.insert(self.id, time);
        schedule.run_next_thread();
        self.wait_for_turn(schedule);
    }

    fn wait_for_turn(&self, mut schedule: MutexGuard<'_, Schedule>) {
        while schedule.running != self.id {
            MutexGuard::unlocked(&mut schedule, std::thread::park);
        }
    }

    fn add_sibling(&self) -> Self {
        let mut schedule = self.schedule.lock();
        let (id, now) = (schedule.next_id, schedule.now);
        schedule.next_id += 1;
        schedule.ready_at.insert(id, now);
        Self { id, schedule: self.schedule.clone() }
    }

    fn has_ended(&self) -> bool {
        !self.schedule.lock().ready_at.contains_key(&self.id)
    }

    fn run(self, work: impl FnOnce()) {
        /// Passes the turn on, also after a panic.
        struct End(Task);
        impl Drop for End {
            fn drop(&mut self) {
                CURRENT.set(None);
                let mut schedule = self.0.schedule.lock();
                schedule.ready_at.remove(&self.0.id);
                schedule.run_next_thread();
            }
        }
        let mut schedule = self.schedule.lock();
        schedule.threads.insert(self.id, std::thread::current());
        self.wait_for_turn(schedule);
        CURRENT.set(Some(self.clone()));
        let _end = End(self);
        work();
    }
}

/// Like [`std::thread::Builder`].
pub(crate) struct Builder(std::thread::Builder);

/// Like [`std::thread::JoinHandle`].
pub(crate) struct JoinHandle<T>(std::thread::JoinHandle<T>, Option<Task>);

impl Builder {
    pub(crate) fn new() -> Self {
        Self(std::thread::Builder::new())
    }

    pub(crate) fn name(self, name: String) -> Self {
        Self(self.0.name(name))
    }

    pub(crate) fn spawn(self, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
        let task = Task::current().map(|parent| parent.add_sibling());
        let thread = match task.clone() {
            Some(task) => self.0.spawn(move || task.run(work))?,
            None => self.0.spawn(work)?,
        };
        Ok(JoinHandle(thread, task))
    }
}

impl<T> JoinHandle<T> {
    /// Lets other threads run until this scheduled thread has had to wait for a lock.
    pub(crate) fn wait_until_blocked(&self) {
        let task = self.1.as_ref().unwrap();
        while !task.schedule.lock().were_blocked.contains(&task.id) {
            sleep(Duration::ZERO);
        }
    }

    pub(crate) fn join(self) -> std::thread::Result<T> {
        if let (Some(own), Some(other)) = (Task::current(), &self.1) {
            while !other.has_ended() {
                own.pause_while_blocked();
            }
        }
        self.0.join()
    }
}

/// Runs `work` on a thread that nothing waits for.
pub(crate) fn detach(work: impl FnOnce() + Send + 'static) {
    Builder::new().spawn(work).unwrap();
}

/// Like [`tokio::task::spawn_blocking`], but a scheduled thread does the work itself, because tokio's threads are not
/// scheduled.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    match Task::current() {
        Some(_) => tokio::spawn(async { work() }),
        None => tokio::task::spawn_blocking(work),
    }
}

/// Like [`std::thread::sleep`], but a scheduled thread pauses for a random time instead.
pub(crate) fn sleep(duration: Duration) {
    let Some(task) = Task::current() else { return std::thread::sleep(duration) };
    let mut schedule = task.schedule.lock();
    let until = schedule.now + schedule.draw_pause();
    task.pause_until(schedule, until);
}

/// Background jobs that repeat until this is dropped, like the maintenance threads of a node.
#[derive(Default)]
pub(crate) struct Jobs {
    is_stopped: Arc<Mutex<bool>>,
    threads: Vec<JoinHandle<()>>,
}

impl Jobs {
    pub(crate) fn repeat(&mut self, name: &str, mut job: impl FnMut() + Send + 'static) {
        let is_stopped = self.is_stopped.clone();
        let repeat = move || {
            while !*is_stopped.lock() {
                job();
                sleep(Duration::ZERO);
            }
        };
        self.threads.push(Builder::new().name(name.to_owned()).spawn(repeat).unwrap());
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        *self.is_stopped.lock() = true;
        let failures = self.threads.drain(..).filter_map(|thread| thread.join().err()).count();
        assert!(failures == 0 || std::thread::panicking(), "a background job has panicked");
    }
}

#[test]
fn the_seed_decides_the_order_of_the_threads() {
    let order = |seed| {
        let _scheduler = Scheduler::start(seed);
        let order = Arc::new(super::locks::Mutex::new(Vec::new()));
        let threads = [0, 1, 2].map(|number| {
            let order = order.clone();
            Builder::new().spawn(move || (0..50).for_each(|_| order.lock().push(number))).unwrap()
        });
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut *order.lock())
    };
    assert_eq!(order(1), order(1));
    assert_ne!(order(1), order(2));
}
