//! The ring keyspace: each value in a response was written, is there once, and was not replaced by an acknowledged
//! write. So a key has no more siblings than concurrent writes.
//!
//! [`atomic`](super::atomic) looks only at the latest value, and [`gone`](super::gone) only at values that an earlier
//! response lacked.
//!
//! This checker tolerates two dots for a repeated write, although votes rule that out for quorum writes.
//! A client that replaces the acknowledged dot replaces both.
//! A client that replaces the other dot may leave the acknowledged one.

use std::collections::{BTreeMap, BTreeSet};

use muster_ring_core::Dot;

use crate::history::record::Record;
use crate::history::ring::{RingOperation, RingResponse, text};

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    record.ring_by_key().into_iter().filter_map(|(key, all)| Some(format!("{key}: {}", of_key(&all)?))).collect()
}

fn of_key(all: &[&RingOperation]) -> Option<String> {
    let mut responses: BTreeMap<(String, Dot), Vec<&RingOperation>> = BTreeMap::new();
    for done in all {
        let mut distinct = BTreeSet::new();
        for (value, dot) in values(done) {
            if !distinct.insert(value.clone()) {
                return Some(format!("{value} is twice in {done:?}"));
            }
            responses.entry((value, dot)).or_default().push(done);
        }
    }
    responses.iter().find_map(|((value, dot), responses)| of_version(value, *dot, responses, all))
}

/// Checks the responses that show one version.
fn of_version(value: &str, dot: Dot, responses: &[&RingOperation], all: &[&RingOperation]) -> Option<String> {
    let first = responses.iter().min_by_key(|done| done.ended)?;
    let last = responses.iter().max_by_key(|done| done.began)?;
    let writes_it = |done: &RingOperation| done.applied().is_some_and(|write| write.value.as_deref() == Some(value));
    let Some(origin) = all.iter().find(|done| writes_it(done) && done.began <= first.ended) else {
        return Some(format!("{value} was refused or not written, but is in {first:?}"));
    };
    let acknowledged = match &origin.response {
        RingResponse::Stored(dot) => Some(*dot),
        _ => values(origin).find(|(own, _)| own == value).map(|(_, dot)| dot),
    };
    // From then on, a majority of the owners has the value.
    let stored = if origin.is_done() { origin.ended.min(first.ended) } else { first.ended };
    let replaces = |done: &RingOperation| match done.write.as_ref().map(|write| &write.context) {
        Some(Some(context)) => context.covers(dot) || acknowledged.is_some_and(|dot| context.covers(dot)),
        Some(None) => stored < done.began,
        None => false,
    };
    let write = all.iter().find(|done| done.is_done() && done.ended < last.began && replaces(done))?;
    Some(format!("{value} is in {last:?}; it was written by {origin:?}, and replaced by {write:?}"))
}

/// The values in a response, without deletes.
fn values(done: &RingOperation) -> impl Iterator<Item = (String, Dot)> {
    let versions = done.found().into_iter().flat_map(muster_ring_core::Record::versions);
    versions.filter_map(|version| Some((text(version)?, version.dot)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::RingBuilder;

    fn a() -> RingBuilder {
        RingBuilder::default().put("a", 0..1)
    }

    /// A client has read the value of a write that has no response.
    fn unanswered() -> RingBuilder {
        RingBuilder::default().lost("a", 0..1).read(&["a"], 2..3)
    }

    #[test]
    fn concurrent_values_may_stay() {
        for builder in [
            a().put_beside("b", 2..3),
            a().stored("b", 1..3),
            a().stored("b", 2..8),
            a().lost("b", 2..3),
            RingBuilder::default().lost("a", 0..1).stored("b", 2..3),
            unanswered().replace("a", Some("b"), 4..5).repeated("a"),
        ] {
            assert_eq!(check(&builder.read(&["b", "a"], 8..9).record), Vec::<String>::new());
        }
    }

    #[test]
    fn replaced_doubled_and_invented_siblings_are_found() {
        for (builder, expected) in [
            (a().stored("b", 2..3), "replaced"),
            (a().stored("b", 2..3).repeated("a"), "replaced"),
            (a().delete(2..3).put_beside("b", 4..5), "replaced"),
            (a().replace("a", Some("b"), 2..3), "replaced"),
            (a().replace("a", Some("b"), 2..3).repeated("a"), "replaced"),
            (a().put_beside("b", 2..3).replace("a", None, 4..5), "replaced"),
            (unanswered().stored("b", 4..5), "replaced"),
            (unanswered().replace("a", Some("b"), 4..5), "replaced"),
            (a().put_beside("b", 2..3).read(&["a", "a"], 4..5), "twice"),
            (a().refused("b", 2..3), "refused"),
            (a().put_beside("b", 10..11), "not written"),
            (a().repeated("b"), "not written"),
        ] {
            let found = check(&builder.read(&["b", "a"], 8..9).record);
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
