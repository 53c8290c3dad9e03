//! Notes the user and the key of a request, and where its time goes.
//!
//! ```text
//! let _phase = trace::enter(Phase::DiskRead);    // until the guard is dropped, the time counts for this phase
//! ```
//!
//! The trace belongs to the future of the request, so no function has to pass it on. Outside of a request, the functions
//! of this module do nothing.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use muster_api::users::{Access, Space};

use crate::model::Keys;

tokio::task_local! {
    static CURRENT: Rc<RefCell<Trace>>;
}

/// A part of the work for a request.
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
    (Phase::Leaderless, "waiting for a leader with a majority"),
    (Phase::Commit, "waiting for a majority to store and apply the write"),
    (Phase::Confirmation, "waiting for a majority to confirm the leader"),
    (Phase::CatchUp, "waiting for this node to catch up"),
    (Phase::DiskRead, "reading the keys on this node"),
    (Phase::Owners, "waiting for the owners in the ring"),
];

/// The facts about one request.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) user: Option<String>,
    /// The first keys that it has named.
    pub(crate) target: Option<(Access, Space, Keys)>,
    phase: Phase,
    since: Instant,
    spent: [Duration; PHASES.len()],
}

/// Returns to the phase before when it is dropped.
#[must_use]
pub(crate) struct PhaseGuard(Option<Phase>);

impl Trace {
    pub(crate) fn new(began: Instant) -> Self {
        Self { user: None, target: None, phase: Phase::Processing, since: began, spent: Default::default() }
    }

    /// The time of the longest phase so far, and its description.
    pub(crate) fn longest_phase(&mut self) -> (Duration, &'static str) {
        self.switch(self.phase);
        PHASES.iter().map(|(phase, text)| (self.spent[*phase as usize], *text)).max().unwrap_or_default()
    }

    /// Returns the phase that has ended.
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
            with(|trace| trace.switch(before));
        }
    }
}

/// Runs a request with its trace.
pub(crate) fn scope<F: Future>(trace: Rc<RefCell<Trace>>, request: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(trace, request)
}

/// Begins a phase.
pub(crate) fn enter(phase: Phase) -> PhaseGuard {
    PhaseGuard(with(|trace| trace.switch(phase)))
}

/// Notes the user of the request.
pub(crate) fn note_user(name: &str) {
    with(|trace| {
        trace.user.get_or_insert_with(|| name.to_owned());
    });
}

/// Notes the keys of the request, unless it has named others before.
pub(crate) fn note_target(target: impl FnOnce() -> Option<(Access, Space, Keys)>) {
    with(|trace| {
        if trace.target.is_none() {
            trace.target = target();
        }
    });
}

fn with<T>(change: impl FnOnce(&mut Trace) -> T) -> Option<T> {
    CURRENT.try_with(|trace| change(&mut trace.borrow_mut())).ok()
}
