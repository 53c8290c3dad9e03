//! The ring keyspace: an acknowledged value stays until a write replaces it. A write replaces what its context covers,
//! or everything if it has none.

use crate::history::operation::Micros;
use crate::history::record::Record;
use crate::history::ring::{RingOperation, RingResponse, text};

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let keys = record.ring_by_key().into_iter();
    keys.flat_map(|(key, all)| all.iter().filter_map(|write| lost(key, write, &all)).collect::<Vec<_>>()).collect()
}

/// Looks for a read that began after the write, misses its value, and ended before any write that replaces the value
/// began.
fn lost(key: &str, write: &RingOperation, all: &[&RingOperation]) -> Option<String> {
    let value = write.write.as_ref()?.value.as_ref()?;
    let is_it = |version: &&muster_ring_core::Version| text(version).as_ref() == Some(value);
    let dot = match &write.response {
        RingResponse::Stored(dot) => *dot,
        _ => write.found()?.versions().iter().find(is_it)?.dot,
    };
    let replaces = |other: &&&RingOperation| {
        let context = other.applied().map(|other| &other.context);
        let covers = context.is_some_and(|context| context.as_ref().is_none_or(|context| context.covers(dot)));
        // Without a response, the other write may take effect at any time.
        covers && !std::ptr::eq(**other, write) && (!other.is_done() || other.ended >= write.began)
    };
    let replaced = all.iter().filter(replaces).map(|other| other.began).min().unwrap_or(Micros::MAX);
    let mut later = all.iter().filter(|later| later.began > write.ended && later.ended < replaced);
    let misses = later.find(|later| later.found().is_some_and(|found| !found.versions().iter().any(|v| is_it(&v))))?;
    Some(format!("{key}: {value}, acknowledged at {}, is lost at {}: {misses:?}", write.ended, misses.began))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::RingBuilder;

    #[test]
    fn only_writes_that_know_a_value_replace_it() {
        let two = || RingBuilder::default().put("a", 0..1).put_beside("b", 2..3);
        assert_eq!(check(&two().read(&["b", "a"], 4..5).record), Vec::<String>::new());
        assert_eq!(check(&two().read(&["b"], 4..5).record).len(), 1, "a is lost");
        assert_eq!(check(&two().read(&["a"], 4..5).record).len(), 1, "b is lost");
        assert_eq!(check(&two().put("c", 4..5).read(&["c"], 6..7).record), Vec::<String>::new());
        assert_eq!(check(&two().lost("c", 4..5).read(&["c"], 6..7).record), Vec::<String>::new());
        assert_eq!(check(&two().refused("c", 4..5).read(&["c"], 6..7).record).len(), 2, "c was refused");
        assert_eq!(check(&two().stored("c", 4..5).read(&["c"], 6..7).record), Vec::<String>::new());
        assert_eq!(check(&two().stored("c", 4..5).read(&[], 6..7).record).len(), 1, "c is lost");
    }
}
