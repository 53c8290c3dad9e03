//! Every watch must deliver exactly the events of the history, in order, from its first revision on. It may report a
//! revision as completed only after all of its events. So a client that resumes there, on any node, misses nothing.
//!
//! The history is joined from the watches themselves. An event that all of them missed shows in the next event of its
//! key, which names the previous value, and in [`super::serializable`].

use std::collections::BTreeMap;

use crate::history::coordination::{History, Message, Watched};
use crate::history::operation::Found;
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let history = record.coordination.history();
    let count_violations = |watch: &Watched| {
        of_watch(watch, &history).map(|why| format!("the watch of {} from {} {why}", watch.prefix, watch.from))
    };
    let mut wrong: Vec<String> = record.coordination.watches.iter().filter_map(count_violations).collect();
    let mut keys = BTreeMap::new();
    for change in history.changes.values().flatten() {
        let before =
            keys.insert(&change.key, change.value.clone().map(|value| Found { value, revision: change.revision }));
        let before = before.flatten();
        if change.previous != before || change.previous.is_none() && change.value.is_none() {
            wrong.push(format!("{change:?} follows {before:?}"));
        }
    }
    wrong
}

fn of_watch(watch: &Watched, history: &History<'_>) -> Option<String> {
    let all = history.changes.range(watch.from..).flat_map(|(_, changes)| changes);
    let mut expected = all.filter(|change| change.key.starts_with(&watch.prefix)).peekable();
    let mut completed = watch.from - 1;
    for (_, message) in &watch.messages {
        match message {
            Message::Event(change) if change.revision <= completed => {
                return Some(format!("delivered {change:?} after it had completed {completed}"));
            }
            Message::Event(change)
                if change.revision <= history.until && expected.next_if(|next| **next == change).is_none() =>
            {
                return Some(format!("delivered {change:?} in place of {:?}", expected.peek()));
            }
            Message::Completed(revision) if *revision < completed => {
                return Some(format!("went back from {completed} to {revision}"));
            }
            Message::Completed(revision) => match expected.peek().filter(|next| next.revision <= *revision) {
                Some(missing) => return Some(format!("completed {revision} without {missing:?}")),
                None => completed = *revision,
            },
            Message::Compacted(oldest) if *oldest <= completed + 1 => {
                return Some(format!("was ended after {completed}, although the history begins at {oldest}"));
            }
            Message::Event(_) | Message::Compacted(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::CoordinationBuilder;

    fn builder() -> Record {
        let first = CoordinationBuilder::default().changed(1, 2, &[("_a", Some("1")), ("_b", Some("1"))]);
        first.changed(2, 3, &[("_a", Some("2"))]).changed(3, 5, &[("_a", None)]).record
    }

    /// A second watch delivers these messages of the first, which has events at 0, 1, 3 and 5.
    fn beside(from: u64, messages: &[usize]) -> usize {
        let mut record = builder();
        let messages = messages.iter().map(|at| record.coordination.watches[0].messages[*at].clone()).collect();
        record.coordination.watches.push(Watched { prefix: "_".into(), from, messages });
        check(&record).len()
    }

    #[test]
    fn whole_and_resumed_watches_pass() {
        assert_eq!([beside(1, &[0, 1, 2, 3, 4, 5, 6]), beside(1, &[0]), beside(3, &[3, 5, 6])], [0; 3]);
    }

    #[test]
    fn each_defect_is_found() {
        assert_eq!(beside(1, &[1, 0]), 1, "out of order");
        assert_eq!(beside(1, &[0, 0]), 1, "twice");
        assert_eq!(beside(1, &[0, 1, 2, 5]), 1, "a gap");
        assert_eq!(beside(1, &[0, 2]), 1, "half a revision");
        assert_eq!(beside(1, &[0, 1, 4, 3]), 1, "progress before its events");
        assert_eq!(beside(3, &[1, 2, 3]), 1, "resumed too early");
        assert_eq!(beside(3, &[5, 6]), 1, "resumed too late");
        let mut missed_by_all = builder();
        missed_by_all.coordination.watches[0].messages.remove(3);
        assert_eq!(check(&missed_by_all).len(), 1);
        let mut ended = builder();
        ended.coordination.watches[0].messages.push((0, Message::Compacted(6)));
        assert_eq!(check(&ended).len(), 1, "ended without need");
    }
}
