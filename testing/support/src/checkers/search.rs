//! Searches for a valid order of operations: Wing and Gong, "Testing and verifying concurrent objects" (1993), with the
//! cache of Lowe, "Testing for linearizability" (2017). A state that was already reached with the same operations is
//! not explored again.
//!
//! The search is independent of the store. Its input is a list of steps with a start and an end, and a function that
//! applies a step to a state.

use std::collections::HashSet;
use std::hash::Hash;

use crate::history::operation::Micros;

/// The time in which a step took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    /// Earliest time.
    pub(super) began: Micros,
    /// Latest time; `None` if the step may take effect at any later time, or never.
    pub(super) ended: Option<Micros>,
}

/// Result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Found {
    /// A valid order exists.
    Order,
    /// No valid order exists. Contains the longest valid beginning and the steps that could follow it.
    None {
        /// The longest valid beginning.
        longest: Vec<usize>,
        /// The candidates for the next step, none of which is valid.
        stuck: Vec<usize>,
    },
    /// The search exceeded its budget.
    TooMuch,
}

struct Frame<S> {
    state: S,
    next: Vec<usize>,
    tried: usize,
    /// The step that led to this state.
    by: Option<usize>,
}

/// Searches for an order in which `apply` accepts every step, and no step comes before one that had ended when it
/// began. All steps with an end must be included, the others may be. Tries at most `budget` steps.
pub(super) fn search<S: Clone + Eq + Hash>(
    spans: &[Span],
    start: S,
    budget: usize,
    apply: impl Fn(usize, &S) -> Option<S>,
) -> Found {
    let mut by_begin: Vec<usize> = (0..spans.len()).collect();
    by_begin.sort_by_key(|&step| spans[step].began);
    let mut done = vec![0_u64; spans.len().div_ceil(64)];
    let is_done = |done: &[u64], step: usize| done[step / 64] >> (step % 64) & 1 == 1;
    let candidates = |done: &[u64]| {
        // A step that began after another one had ended must come later.
        let mut first_end = Micros::MAX;
        let mut next = Vec::new();
        for &step in by_begin.iter().filter(|&&step| !is_done(done, step)) {
            if spans[step].began > first_end {
                break;
            }
            first_end = first_end.min(spans[step].ended.unwrap_or(Micros::MAX));
            next.push(step);
        }
        next.retain(|&step| spans[step].began <= first_end);
        // Try unanswered steps last.
        next.sort_by_key(|&step| spans[step].ended.unwrap_or(Micros::MAX));
        next
    };
    let mut left = spans.iter().filter(|span| span.ended.is_some()).count();
    if left == 0 {
        return Found::Order;
    }
    let mut seen = HashSet::new();
    let mut stack = vec![Frame { state: start, next: candidates(&done), tried: 0, by: None }];
    let mut longest = Vec::new();
    let mut stuck = stack[0].next.clone();
    let mut spent = 0;
    while let Some(frame) = stack.last_mut() {
        let Some(&step) = frame.next.get(frame.tried) else {
            if let Some(by) = stack.pop().and_then(|frame| frame.by) {
                done[by / 64] &= !(1 << (by % 64));
                left += usize::from(spans[by].ended.is_some());
            }
            continue;
        };
        frame.tried += 1;
        spent += 1;
        if spent > budget {
            return Found::TooMuch;
        }
        let Some(state) = apply(step, &frame.state) else { continue };
        done[step / 64] |= 1 << (step % 64);
        if !seen.insert((done.clone(), state.clone())) {
            done[step / 64] &= !(1 << (step % 64));
            continue;
        }
        left -= usize::from(spans[step].ended.is_some());
        if left == 0 {
            return Found::Order;
        }
        let next = candidates(&done);
        if stack.len() > longest.len() {
            longest = stack.iter().filter_map(|frame| frame.by).chain([step]).collect();
            stuck.clone_from(&next);
        }
        stack.push(Frame { state, next, tried: 0, by: Some(step) });
    }
    Found::None { longest, stuck }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// A register with the steps "write a number" and "read a number".
    #[derive(Debug, Clone, Copy)]
    enum Step {
        Write(u8),
        Read(u8),
    }

    fn apply(step: Step, state: u8) -> Option<u8> {
        match step {
            Step::Write(value) => Some(value),
            Step::Read(value) => (value == state).then_some(state),
        }
    }

    /// Tries all orders.
    fn brute_force(spans: &[Span], steps: &[Step], done: &mut Vec<usize>, state: u8) -> bool {
        let open = |step: &usize| !done.contains(step);
        if (0..steps.len()).filter(open).all(|step| spans[step].ended.is_none()) {
            return true;
        }
        let open: Vec<usize> = (0..steps.len()).filter(open).collect();
        open.iter().any(|&step| {
            let late = |&&other: &&usize| spans[other].ended.is_some_and(|ended| ended < spans[step].began);
            if open.iter().any(|other| late(&other)) {
                return false;
            }
            let Some(state) = apply(steps[step], state) else { return false };
            done.push(step);
            let found = brute_force(spans, steps, done, state);
            done.pop();
            found
        })
    }

    #[test]
    fn the_search_agrees_with_trying_all_orders() {
        let mut rng = StdRng::seed_from_u64(crate::seeds::first(1));
        let mut found = [0, 0];
        for _ in 0..3_000 {
            let count = rng.random_range(1..7);
            let steps: Vec<Step> = (0..count)
                .map(|_| match rng.random_bool(0.5) {
                    true => Step::Write(rng.random_range(0..3)),
                    false => Step::Read(rng.random_range(0..3)),
                })
                .collect();
            let spans: Vec<Span> = steps
                .iter()
                .map(|step| {
                    let began = rng.random_range(0..10);
                    let lost = matches!(step, Step::Write(_)) && rng.random_bool(0.3);
                    Span { began, ended: (!lost).then(|| began + rng.random_range(0..5)) }
                })
                .collect();
            let clever = search(&spans, 0, 1_000_000, |step, &state| apply(steps[step], state)) == Found::Order;
            assert_eq!(clever, brute_force(&spans, &steps, &mut Vec::new(), 0), "{spans:?} {steps:?}");
            found[usize::from(clever)] += 1;
        }
        assert!(found[0] > 300 && found[1] > 300, "both results occurred: {found:?}");
    }
}
