//! The ring keyspace: the operations of each key must fit into one order that respects real time, as for a single
//! register would. Of several concurrent values, the latest counts.

use super::search::{Found, Span, search};
use crate::history::record::Record;
use crate::history::ring::{RingOperation, RingResponse, text};

/// 1,000,000 steps per key. A correct history needs little more steps than it has operations.
const BUDGET: usize = 1_000_000;

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Writes a value, or deletes the key.
    Writes(Option<String>),
    /// Reads the latest value.
    Reads(Option<String>),
}

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    record.ring_by_key().into_iter().filter_map(|(key, operations)| of_key(key, &operations)).collect()
}

fn of_key(key: &str, operations: &[&RingOperation]) -> Option<String> {
    let steps: Vec<(Span, Step)> = operations.iter().filter_map(|done| step(done)).collect();
    let spans: Vec<Span> = steps.iter().map(|(span, _)| *span).collect();
    let apply = |step: usize, state: &Option<String>| match &steps[step].1 {
        Step::Writes(value) => Some(value.clone()),
        Step::Reads(value) => (value == state).then(|| state.clone()),
    };
    let show = |some: &[usize]| some.iter().map(|&step| format!("\n    {:?}", steps[step])).collect::<String>();
    match search(&spans, None, BUDGET, apply) {
        Found::Order => None,
        Found::TooMuch => Some(format!("{key}: undecided after {BUDGET} steps, {} operations", steps.len())),
        Found::None { longest, stuck } => {
            let last = &longest[longest.len().saturating_sub(8)..];
            Some(format!(
                "{key}: no order is possible; after {} steps ending with{}\nnone of these can be next:{}",
                longest.len(),
                show(last),
                show(&stuck)
            ))
        }
    }
}

/// `None`: the operation says nothing about the key.
fn step(done: &RingOperation) -> Option<(Span, Step)> {
    let ended = match (&done.write, &done.response) {
        (_, RingResponse::Found(_) | RingResponse::Stored(_)) => Some(done.ended),
        (Some(_), RingResponse::Unknown(_)) => None,
        (_, RingResponse::Failed(_)) | (None, RingResponse::Unknown(_)) => return None,
    };
    let step = match &done.write {
        Some(write) => Step::Writes(write.value.clone()),
        None => Step::Reads(done.found()?.versions().first().and_then(text)),
    };
    Some((Span { began: done.began, ended }, step))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::RingBuilder;

    #[test]
    fn a_correct_history_has_an_order() {
        let builder = RingBuilder::default()
            .put("a", 0..10)
            .read(&["a"], 11..12)
            .lost("b", 20..30)
            .read(&["a"], 31..32)
            // The response was lost, but the value is read later.
            .read(&["b"], 33..34)
            .refused("c", 40..41)
            .read(&["b"], 42..43)
            .delete(50..60)
            .read(&[], 61..62)
            .stored("d", 70..80)
            .read(&["d"], 81..82);
        assert_eq!(check(&builder.record), Vec::<String>::new());
    }

    fn assert_rejected(builder: RingBuilder) {
        assert_eq!(check(&builder.record).len(), 1, "{:#?}", builder.record.ring);
    }

    #[test]
    fn old_and_invented_values_are_found() {
        assert_rejected(RingBuilder::default().put("a", 0..1).put("b", 2..3).read(&["a"], 4..5));
        assert_rejected(RingBuilder::default().put("a", 0..1).read(&[], 4..5));
        assert_rejected(RingBuilder::default().stored("a", 0..1).read(&[], 4..5));
        assert_rejected(RingBuilder::default().put("a", 0..1).delete(2..3).read(&["a"], 4..5));
        assert_rejected(RingBuilder::default().refused("a", 0..1).read(&["a"], 4..5));
        // The second read goes back.
        assert_rejected(RingBuilder::default().put("a", 0..1).put("b", 2..9).read(&["b"], 3..4).read(&["a"], 5..6));
    }
}
