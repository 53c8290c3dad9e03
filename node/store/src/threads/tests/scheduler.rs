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
//! - A place in the code that a thread reaches rarely is more likely to pause. Otherwise nearly all pauses would be in reads.
//! - Some runs of a job are slow: before a lock, and most often before a rarely used or contended one, they wait until
//!   other threads have taken it a few times. A job that has looked first and locks later then finds that things have changed.
//! - Only the threads that a scheduled thread starts are scheduled. All others use the locks as usual.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::RangeInclusive;
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Thread;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The length of a sleep, and of a pause before a lock, has this many bits. A write with its checks takes about a thousand
/// points.
const SLEEP_BITS: RangeInclusive<u32> = 8..=14;
const PAUSE_BITS: RangeInclusive<u32> = 3..=10;
/// A thread lets others take a lock before it this many times at most, and waits this long for each of them.
const MAX_OVERTAKES: usize = 12;
const OVERTAKE_TIMEOUT: u64 = 1 << 13;
/// After this many switches between threads that are all blocked, they count as deadlocked.
const MAX_BLOCKED_SWITCHES: u32 = 200_000;
/// The time of a thread that waits for a notification.
const NEVER: u64 = u64::MAX;

thread_local! {
    static CURRENT: RefCell<Option<Task>> = const { RefCell::new(None) };
    /// Whether this thread lets others overtake it in its current piece of work.
    static IS_SLOW: Cell<bool> = const { Cell::new(false) };
    /// How often this thread has reached each place in the code.
    static VISITS: RefCell<BTreeMap<*const Location<'static>, u32>> = const { RefCell::new(BTreeMap::new()) };
}

/// A scheduled thread.
#[derive(Clone)]
pub(crate) struct Task {
    id: usize,
    schedule: Arc<Mutex<Schedule>>,
}

/// Who has asked for a lock.
#[derive(Debug, Default)]
pub(super) struct LockUsage {
    requests: AtomicUsize,
    /// How often a thread has found it locked.
    conflicts: AtomicUsize,
    last_task: AtomicUsize,
}

struct Schedule {
    dice: StdRng,
    now: u64,
    running: usize,
    next_id: usize,
    /// The time from which each thread that has not ended may run.
    ready_at: BTreeMap<usize, u64>,
    threads: HashMap<usize, Thread>,
    /// Whether the test has ended, perhaps with a panic. The remaining threads then run freely, so that they can end too.
    is_over: bool,
    /// The threads that are waiting for a lock or for another thread.
    blocked: BTreeSet<usize>,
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
            is_over: false,
            blocked: BTreeSet::new(),
            blocked_switches: 0,
            alarm: None,
        };
        let task = Task { id: 0, schedule: Arc::new(Mutex::new(schedule)) };
        CURRENT.set(Some(task.clone()));
        VISITS.take();
        IS_SLOW.take();
        Self(task)
    }

    /// Calls `run` after a random time, on whichever thread runs then, while all others are paused.
    pub(crate) fn interrupt_later(&self, run: impl FnOnce() + Send + 'static) {
        let mut schedule = self.0.schedule.lock();
        schedule.alarm = Some((schedule.draw_time(SLEEP_BITS), Box::new(run)));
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
        let mut schedule = self.0.schedule.lock();
        schedule.is_over = true;
        schedule.threads.values().for_each(Thread::unpark);
    }
}

impl Schedule {
    /// Returns a time in the future. Its distance has a number of `bits` from this range.
    fn draw_time(&mut self, bits: RangeInclusive<u32>) -> u64 {
        let bits = self.dice.random_range(bits);
        self.now + self.dice.random_range(1..=1 << bits)
    }

    /// Lets the thread run that has been ready for the longest time. If none is ready, time jumps ahead.
    fn run_next_thread(&mut self) {
        let Some((at, id)) = self.ready_at.iter().map(|(id, at)| (*at, *id)).min() else { return };
        if self.is_over {
            return;
        }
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
        CURRENT.try_with(|task| task.borrow().clone()).ok().flatten().filter(|task| !task.schedule.lock().is_over)
    }

    /// Marks the point before a lock, at which this thread may be paused.
    pub(super) fn reach_lock(&self, place: &'static Location<'static>, lock: &LockUsage) {
        let requests = lock.requests.fetch_add(1, Relaxed) as u32;
        let is_shared = lock.last_task.swap(self.id, Relaxed) != self.id;
        let mut schedule = self.schedule.lock();
        schedule.now += 1;
        schedule.blocked_switches = 0;
        let now = schedule.now;
        if let Some((_, run)) = schedule.alarm.take_if(|(at, _)| *at <= now) {
            run();
        }
        let visits = VISITS.with_borrow_mut(|all| {
            let visits = all.entry(std::ptr::from_ref(place)).or_default();
            *visits += 1;
            *visits
        });
        let conflicts = lock.conflicts.load(Relaxed) as u32;
        if IS_SLOW.get() && is_shared && schedule.dice.random_ratio(1, 1 + requests / (30 + 30 * conflicts)) {
            let count = schedule.dice.random_range(1..=MAX_OVERTAKES);
            drop(schedule);
            self.let_others_overtake(lock, count);
        } else if schedule.dice.random_ratio(1, 2 + visits.isqrt()) {
            let until = schedule.draw_time(PAUSE_BITS);
            self.pause_until(schedule, until);
        } else if schedule.ready_at.iter().any(|(id, at)| *id != self.id && *at <= now)
            && schedule.dice.random_ratio(1, 32)
        {
            self.pause_until(schedule, now + 1);
        }
    }

    /// Pauses until other threads have asked for `lock` `count` times, or seem to have no use for it.
    fn let_others_overtake(&self, lock: &LockUsage, count: usize) {
        let mut seen = lock.requests.load(Relaxed);
        let last = seen + count;
        let mut pause = 16;
        while seen < last && pause <= OVERTAKE_TIMEOUT {
            let schedule = self.schedule.lock();
            let until = schedule.now + pause;
            self.pause_until(schedule, until);
            let before = std::mem::replace(&mut seen, lock.requests.load(Relaxed));
            pause = if seen == before { pause * 2 } else { pause / 2 + 1 };
        }
    }

    /// Like [`Self::pause_while_blocked`], because another thread holds `lock`.
    pub(super) fn wait_for_lock(&self, lock: &LockUsage) {
        lock.conflicts.fetch_add(1, Relaxed);
        self.pause_while_blocked();
    }

    /// Lets other threads run, because this one cannot continue yet.
    pub(super) fn pause_while_blocked(&self) {
        let mut schedule = self.schedule.lock();
        schedule.blocked.insert(self.id);
        schedule.blocked_switches += 1;
        assert!(
            schedule.blocked_switches < MAX_BLOCKED_SWITCHES || schedule.is_over,
            "deadlock: all threads wait for locks"
        );
        // Nothing changes before a thread runs that is not blocked.
        let others = schedule.ready_at.iter().filter(|(id, at)| !schedule.blocked.contains(id) && **at != NEVER);
        let next_change = others.map(|(_, at)| *at).min().unwrap_or(0).max(schedule.now);
        let until = next_change + schedule.dice.random_range(1..256);
        self.pause_until(schedule, until);
        self.schedule.lock().blocked.remove(&self.id);
    }

    fn pause_for(&self, bits: RangeInclusive<u32>) {
        let mut schedule = self.schedule.lock();
        let until = schedule.draw_time(bits);
        self.pause_until(schedule, until);
    }

    fn be_slow_one_in(&self, count: u32) {
        IS_SLOW.set(self.schedule.lock().dice.random_ratio(1, count));
    }

    pub(super) fn pause_until_woken(&self) {
        // Writes depend on the threads that wait like this, so nothing happens while they are slow.
        self.be_slow_one_in(24);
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
        while schedule.running != self.id && !schedule.is_over {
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
    /// Lets other threads run until this scheduled thread is waiting for a lock.
    pub(crate) fn wait_until_blocked(&self) {
        let task = self.1.as_ref().unwrap();
        while !task.schedule.lock().blocked.contains(&task.id) {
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
    match Task::current() {
        Some(task) => task.pause_for(SLEEP_BITS),
        None => std::thread::sleep(duration),
    }
}

/// Background jobs that repeat until this is dropped, like the maintenance threads of a node.
#[derive(Default)]
pub(crate) struct Jobs {
    is_stopped: Arc<Mutex<bool>>,
    threads: Vec<JoinHandle<()>>,
}

impl Jobs {
    pub(crate) fn repeat(&mut self, name: &str, mut job: impl FnMut() + Send + 'static) {
        self.spawn_loop(name, move || {
            Task::current().inspect(|task| task.be_slow_one_in(2));
            job();
            sleep(Duration::ZERO);
        });
    }

    /// Repeats a check so often that it sees states that last for only a part of a job.
    pub(crate) fn observe(&mut self, name: &str, mut check: impl FnMut() + Send + 'static) {
        self.spawn_loop(name, move || {
            check();
            Task::current().inspect(|task| task.pause_for(PAUSE_BITS));
        });
    }

    fn spawn_loop(&mut self, name: &str, mut turn: impl FnMut() + Send + 'static) {
        let is_stopped = self.is_stopped.clone();
        let repeat = move || {
            while !*is_stopped.lock() {
                turn();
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
