//! Records the user and the key of a request, and where it spends its time.
//!
//! ```text
//! let _phase = trace::enter(Phase::DiskRead);    // until the guard is dropped, the time counts for this phase
//! ```
//!
//! The trace belongs to the future of the request, so no function has to pass it on. Outside of a request, the
//! functions of this module do nothing.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use muster_api::users::{Access, Space};

use crate::model::Keys;

tokio::task_local! {
    static CURRENT: Rc<RefCell<Trace>>;
}

/// A stage of handling a request, for which the elapsed time is recorded separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Processing,
    Receiving,
    Login,
    Leaderless,
    Commit,
    Confirmation,
    CatchUp,
    DiskRead,
    Owners,
}

/// The description of each phase in the log. Every phase needs a row.
const PHASES: [(Phase, &str); 9] = [
    (Phase::Processing, "using the processor, or waiting for it"),
    (Phase::Receiving, "receiving the request from the client"),
    (Phase::Login, "checking the credentials"),
    (Phase::Leaderless, "waiting for a leader with a quorum"),
    (Phase::Commit, "waiting for a quorum to store and apply the write"),
    (Phase::Confirmation, "waiting for a quorum to confirm the leader"),
    (Phase::CatchUp, "waiting for this node to catch up"),
    (Phase::DiskRead, "reading the keys on this node"),
    (Phase::Owners, "waiting for the owners in the ring"),
];

/// The trace of one request.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) user: Option<String>,
    /// The first keys that the request accessed.
    pub(crate) target: Option<(Access, Space, Keys)>,
    phase: Phase,
    since: Instant,
    spent: [Duration; PHASES.len()],
}

/// Restores the previous phase when dropped.
#[must_use]
pub(crate) struct PhaseGuard(Option<Phase>);

impl Trace {
    pub(crate) fn new(began: Instant) -> Self {
        Self { user: None, target: None, phase: Phase::Processing, since: began, spent: Default::default() }
    }

    /// Returns the duration and the description of the phase in which the request has spent the most time so far.
    pub(crate) fn longest_phase(&mut self) -> (Duration, &'static str) {
        self.switch(self.phase);
        PHASES.iter().map(|(phase, text)| (self.spent[*phase as usize], *text)).max().unwrap_or_default()
    }

    /// Switches to the `next` phase, and returns the previous phase.
    fn switch(&mut self, next: Phase) -> Phase {
        let now = Instant::now();
        self.spent[self.phase as usize] += now - self.since;
        self.since = now;
        std::mem::replace(&mut self.phase, next)
    }
}

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        if let Some(before) = self.0 {
            with_current_trace(|trace| trace.switch(before));
        }
    }
}

/// Runs the future `request` with `trace` as its task-local trace.
pub(crate) fn scope<F: Future>(trace: Rc<RefCell<Trace>>, request: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(trace, request)
}

/// Attributes the current request's time to `phase` until the returned guard is dropped.
pub(crate) fn enter(phase: Phase) -> PhaseGuard {
    PhaseGuard(with_current_trace(|trace| trace.switch(phase)))
}

/// Records the user of the request.
pub(crate) fn note_user(name: &str) {
    with_current_trace(|trace| {
        trace.user.get_or_insert_with(|| name.to_owned());
    });
}

/// Records the keys of the request, unless keys were already recorded.
pub(crate) fn note_target(target: impl FnOnce() -> Option<(Access, Space, Keys)>) {
    with_current_trace(|trace| {
        if trace.target.is_none() {
            trace.target = target();
        }
    });
}

fn with_current_trace<T>(change: impl FnOnce(&mut Trace) -> T) -> Option<T> {
    CURRENT.try_with(|trace| change(&mut trace.borrow_mut())).ok()
}
