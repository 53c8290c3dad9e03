//! The writes and linearizable reads of every key must fit into one order that respects real time: Herlihy and Wing,
//! "Linearizability: a correctness condition for concurrent objects" (1990), section 2. Each key is checked separately
//! (locality, section 3.1 there).
//!
//! The state of a key consists of its last write and the revision. An unanswered write may have happened at any time
//! after it was sent, or never. If its value was read, it did happen, with the revision of that read. A refused write
//! has not happened, so no order can contain a read of its value.

use std::collections::HashMap;

use super::search::{Found as Search, Span, search};
use super::write::{Write, WriteOutcome, by_key};
use crate::history::operation::{Condition, Freshness, Operation};
use crate::history::record::Record;

/// 3,000,000 steps per key, which take some seconds. A correct history needs little more steps than it has operations.
const BUDGET: usize = 3_000_000;

/// State of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    /// The last write, if the key exists.
    by: Option<usize>,
    /// Revision of that write, if known.
    revision: Option<u64>,
    /// The next write must have a higher revision than this.
    above: u64,
}

enum Step<'a> {
    Write(Write<'a>),
    /// Reads the value of this write (`None` if no write had that value) at this revision.
    Finds(Option<usize>, u64),
    FindsNothing,
}

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let reads = record.by_key();
    let of_key = |(key, writes)| of_key(key, writes, reads.get(key).map_or(&[][..], Vec::as_slice));
    by_key(record).into_iter().filter_map(of_key).collect()
}

fn of_key(key: &str, writes: Vec<Write<'_>>, operations: &[&Operation]) -> Option<String> {
    let writer: HashMap<String, usize> =
        writes.iter().enumerate().filter_map(|(n, write)| Some((write.value?.to_owned(), n))).collect();
    let mut spans: Vec<Span> = writes.iter().map(|write| Span { began: write.began, ended: write.ended }).collect();
    let mut steps: Vec<Step<'_>> = writes.into_iter().map(Step::Write).collect();
    for read in operations.iter().filter(|done| done.call.freshness() == Some(Freshness::Linearizable)) {
        let Some(found) = read.saw(key) else { continue };
        steps.push(match found {
            Some(found) => Step::Finds(writer.get(&found.value).copied(), found.revision),
            None => Step::FindsNothing,
        });
        spans.push(Span { began: read.began, ended: Some(read.ended) });
    }
    let start = State { by: None, revision: None, above: 0 };
    match search(&spans, start, BUDGET, |step, state| apply(step, &steps[step], *state)) {
        Search::Order => None,
        Search::TooMuch => Some(format!("{key}: undecided after {BUDGET} steps, {} operations", steps.len())),
        Search::None { longest, stuck } => {
            let show = |steps_of: &[usize]| -> Vec<String> {
                steps_of.iter().map(|&step| format!("{} {}", shown(&spans[step]), describe(&steps[step]))).collect()
            };
            let last = &longest[longest.len().saturating_sub(8)..];
            Some(format!(
                "{key}: no order is possible; after {} steps ending with\n    {}\nnone of these can be next:\n    {}",
                longest.len(),
                show(last).join("\n    "),
                show(&stuck).join("\n    ")
            ))
        }
    }
}

fn shown(span: &Span) -> String {
    match span.ended {
        Some(ended) => format!("[{}..{ended}]", span.began),
        None => format!("[{}..?]", span.began),
    }
}

fn describe(step: &Step<'_>) -> String {
    match step {
        Step::Finds(None, revision) => format!("reads a value that was never written, at {revision}"),
        Step::Finds(Some(by), revision) => format!("reads the value of write {by} at {revision}"),
        Step::FindsNothing => "reads that it is absent".to_owned(),
        Step::Write(write) => {
            let what = write.value.map_or("deletes".to_owned(), |value| format!("puts {value}"));
            format!("{what} if {:?}: {:?}", write.condition, write.outcome)
        }
    }
}

fn apply(number: usize, step: &Step<'_>, state: State) -> Option<State> {
    match step {
        Step::Finds(by, revision) => (by.is_some() && *by == state.by).then(|| known_as(state, *revision)).flatten(),
        Step::FindsNothing => state.by.is_none().then_some(state),
        Step::Write(write) => {
            let by = write.value.map(|_| number);
            match write.outcome {
                WriteOutcome::Failed => Some(state),
                WriteOutcome::Refused(_) if holds(write.condition, &state) => None,
                WriteOutcome::Refused(None) => state.by.is_none().then_some(state),
                WriteOutcome::Refused(Some(current)) => state.by.and_then(|_| known_as(state, current)),
                WriteOutcome::Applied { revision, existed, .. } => {
                    let fits = existed.is_none_or(|existed| existed == state.by.is_some());
                    let goes = holds(write.condition, &state)
                        && fits
                        && revision >= state.above + u64::from(!write.changed_nothing());
                    goes.then_some(State { by, revision: Some(revision), above: revision })
                }
                WriteOutcome::Unknown => {
                    let above = state.above + u64::from(by.or(state.by).is_some());
                    holds(write.condition, &state).then_some(State { by, revision: None, above })
                }
            }
        }
    }
}

/// The same state with a known revision; `None` if the revision contradicts the state.
fn known_as(state: State, revision: u64) -> Option<State> {
    match state.revision {
        Some(known) => (known == revision).then_some(state),
        None => (revision >= state.above).then_some(State { revision: Some(revision), above: revision, ..state }),
    }
}

fn holds(condition: Condition, state: &State) -> bool {
    match condition {
        Condition::Always => true,
        Condition::Absent => state.by.is_none(),
        // The client has seen this revision in a response, so the revision of that write is known.
        Condition::At(revision) => state.by.is_some() && state.revision == Some(revision),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;
    use crate::history::operation::Freshness::{Linearizable, Local};
    use crate::history::operation::Seen;

    #[test]
    fn a_correct_history_has_an_order() {
        let builder = HistoryBuilder::default()
            .put("k", "a", 0..10, Some(1))
            .get("k", Some(("a", 1)), 11..12, Linearizable)
            // The response was lost, but the value is read later.
            .put("k", "b", 20..30, None)
            .get("k", Some(("a", 1)), 31..32, Linearizable)
            .get("k", Some(("b", 2)), 33..34, Linearizable)
            .put_if("k", "c", Condition::At(1), 40..41, Seen::Refused { current: Some(2) })
            .put_if("k", "d", Condition::At(2), 42..43, Seen::Wrote { revision: 3, existed: true })
            .delete("k", 50..60, Some(4))
            .get("k", None, 61..62, Linearizable)
            .put_if("k", "e", Condition::Absent, 63..64, Seen::Wrote { revision: 5, existed: false });
        assert_eq!(check(&builder.record), Vec::<String>::new());
    }

    fn assert_rejected(builder: HistoryBuilder) {
        assert_eq!(check(&builder.record).len(), 1, "{:#?}", builder.record.operations);
    }

    #[test]
    fn lost_writes_and_stale_reads_are_found() {
        let written = || HistoryBuilder::default().put("k", "a", 0..10, Some(1)).put("k", "b", 20..30, Some(2));
        assert_rejected(written().get("k", Some(("a", 1)), 31..32, Linearizable));
        assert_rejected(written().get("k", None, 31..32, Linearizable));
        // Local reads may be outdated.
        assert_eq!(check(&written().get("k", Some(("a", 1)), 31..32, Local).record), Vec::<String>::new());
        let seen = HistoryBuilder::default().put("k", "a", 0..1, Some(1)).put("k", "b", 20..90, Some(2));
        assert_rejected(seen.get("k", Some(("b", 2)), 31..32, Linearizable).get(
            "k",
            Some(("a", 1)),
            33..34,
            Linearizable,
        ));
    }

    #[test]
    fn refused_and_invented_values_are_found() {
        let failed = HistoryBuilder::default().put_as("k", "a", 0..10, Seen::Failed(String::new()));
        assert_rejected(failed.get("k", Some(("a", 1)), 11..12, Linearizable));
        assert_rejected(HistoryBuilder::default().put("k", "a", 0..1, Some(1)).get(
            "k",
            Some(("x", 1)),
            2..3,
            Linearizable,
        ));
    }

    #[test]
    fn wrong_results_of_conditions_are_found() {
        let won = |revision| Seen::Wrote { revision, existed: false };
        assert_rejected(HistoryBuilder::default().put_if("k", "a", Condition::Absent, 0..10, won(1)).put_if(
            "k",
            "b",
            Condition::Absent,
            0..10,
            won(2),
        ));
        let start = || HistoryBuilder::default().put("k", "a", 0..1, Some(1));
        assert_rejected(start().put_if("k", "b", Condition::At(1), 2..3, Seen::Refused { current: Some(1) }));
        assert_rejected(start().put_if("k", "b", Condition::At(9), 2..3, Seen::Wrote { revision: 10, existed: true }));
        // The revisions contradict the order in real time.
        assert_rejected(HistoryBuilder::default().put("k", "a", 0..1, Some(2)).put("k", "b", 2..3, Some(1)));
    }

    #[test]
    fn deleting_a_prefix_deletes_each_of_its_keys() {
        let removed = |done| HistoryBuilder::default().put("p/1", "a", 0..1, Some(1)).clear("p/", 2..3, done);
        assert_rejected(removed(Some((2, 1))).get("p/1", Some(("a", 1)), 4..5, Linearizable));
        let unknown = removed(None).get("p/1", Some(("a", 1)), 4..5, Linearizable).get("p/1", None, 6..7, Linearizable);
        assert_eq!(check(&unknown.record), Vec::<String>::new());
    }

    #[test]
    fn an_unanswered_write_happens_at_most_once() {
        let lost = || HistoryBuilder::default().put("k", "a", 0..1, Some(1)).put("k", "b", 2..3, None);
        let late = lost().put("k", "c", 4..5, Some(2)).get("k", Some(("b", 3)), 6..7, Linearizable);
        assert_eq!(check(&late.record), Vec::<String>::new());
        assert_rejected(lost().get("k", Some(("b", 2)), 4..5, Linearizable).put("k", "c", 6..7, Some(3)).get(
            "k",
            Some(("b", 4)),
            8..9,
            Linearizable,
        ));
    }
}
