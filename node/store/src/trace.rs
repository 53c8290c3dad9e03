//! Records the user and the key of a request, and where it spends its time.
//!
//! ```text
//! let _phase = trace::enter_phase(Phase::DiskRead);    // time is attributed to this phase until the guard drops
//! ```
//!
//! The trace is task-local to the request's future, so it doesn't have to be passed as an argument. Outside of a
//! request, the functions of this module do nothing.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use muster_api::users::{Access, KeyspaceKind};

use crate::model::Keys;

tokio::task_local! {
    static CURRENT: Rc<RefCell<Trace>>;
}

/// A stage of handling a request, for which the elapsed time is recorded separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Anything that the other phases leave out.
    Processing,
    /// Receiving the request's body.
    Receiving,
    /// Checking the credentials.
    Login,
    /// Waiting for a leader with a quorum.
    WaitingForLeader,
    /// Waiting for a quorum to store and apply a write.
    Commit,
    /// Waiting for a quorum to confirm the leader.
    ReadIndex,
    /// Waiting for this node to apply the log.
    CatchUp,
    /// Reading keys on a blocking thread.
    DiskRead,
    /// Waiting for the owners of a key in the ring.
    RingOwners,
}

impl Phase {
    const ALL: [Self; 9] = [
        Self::Processing,
        Self::Receiving,
        Self::Login,
        Self::WaitingForLeader,
        Self::Commit,
        Self::ReadIndex,
        Self::CatchUp,
        Self::DiskRead,
        Self::RingOwners,
    ];

    /// Returns the value of the log field `phase`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Processing => "processing",
            Self::Receiving => "receiving",
            Self::Login => "login",
            Self::WaitingForLeader => "no_leader",
            Self::Commit => "commit",
            Self::ReadIndex => "read_index",
            Self::CatchUp => "catch_up",
            Self::DiskRead => "disk_read",
            Self::RingOwners => "ring_owners",
        }
    }

    /// Returns the description for a log message.
    pub fn description(self) -> &'static str {
        match self {
            Self::Processing => "using the processor, or waiting for it",
            Self::Receiving => "receiving the request from the client",
            Self::Login => "checking the credentials",
            Self::WaitingForLeader => "waiting for a leader with a quorum",
            Self::Commit => "waiting for a quorum to store and apply the write",
            Self::ReadIndex => "waiting for a quorum to confirm the leader",
            Self::CatchUp => "waiting for this node to catch up",
            Self::DiskRead => "reading the keys on this node",
            Self::RingOwners => "waiting for the owners in the ring",
        }
    }
}

/// The trace of one request.
#[derive(Debug)]
pub struct Trace {
    /// The user whose credentials were accepted.
    pub user: Option<String>,
    /// The first key or key range that the request accessed, with the kind of access and the keyspace.
    pub target: Option<(Access, KeyspaceKind, Keys)>,
    /// Why the request was denied, for the audit log.
    pub denial: Option<String>,
    phase: Phase,
    since: Instant,
    spent: [Duration; Phase::ALL.len()],
}

/// Restores the previous phase when dropped.
#[must_use]
pub struct PhaseGuard(Option<Phase>);

impl Trace {
    /// Creates the trace of a request that arrived at `began`.
    pub fn new(began: Instant) -> Self {
        Self {
            user: None,
            target: None,
            denial: None,
            phase: Phase::Processing,
            since: began,
            spent: Default::default(),
        }
    }

    /// Returns the phase in which the request has spent the most time so far, and that time.
    pub fn longest_phase(&mut self) -> (Phase, Duration) {
        self.switch_phase(self.phase);
        let phases = Phase::ALL.into_iter().map(|phase| (phase, self.spent[phase as usize]));
        phases.max_by_key(|(_, spent)| *spent).unwrap_or((self.phase, Duration::ZERO))
    }

    /// Switches to the `next` phase, and returns the previous phase.
    fn switch_phase(&mut self, next: Phase) -> Phase {
        let now = Instant::now();
        self.spent[self.phase as usize] += now - self.since;
        self.since = now;
        std::mem::replace(&mut self.phase, next)
    }
}

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        if let Some(before) = self.0 {
            with_current_trace(|trace| trace.switch_phase(before));
        }
    }
}

/// Runs the future `request` with `trace` as its task-local trace.
pub fn run_with_trace<F: Future>(trace: Rc<RefCell<Trace>>, request: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(trace, request)
}

/// Attributes the current request's time to `phase` until the returned guard is dropped.
pub fn enter_phase(phase: Phase) -> PhaseGuard {
    PhaseGuard(with_current_trace(|trace| trace.switch_phase(phase)))
}

/// Records the user of the request.
pub fn record_user(name: &str) {
    with_current_trace(|trace| {
        trace.user.get_or_insert_with(|| name.to_owned());
    });
}

/// Records the keys of the request, unless keys were already recorded.
pub fn record_accessed_keys(target: impl FnOnce() -> Option<(Access, KeyspaceKind, Keys)>) {
    with_current_trace(|trace| {
        if trace.target.is_none() {
            trace.target = target();
        }
    });
}

/// Records why the request is denied.
pub fn record_denial(reason: impl ToString) {
    with_current_trace(|trace| trace.denial = Some(reason.to_string()));
}

fn with_current_trace<T>(change: impl FnOnce(&mut Trace) -> T) -> Option<T> {
    CURRENT.try_with(|trace| change(&mut trace.borrow_mut())).ok()
}
