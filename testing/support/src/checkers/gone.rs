//! The ring keyspace: a value that was deleted or replaced never returns.

use muster_ring_core::Version;

use crate::history::record::Record;
use crate::history::ring::RingOperation;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    record.ring_by_key().into_iter().filter_map(|(key, all)| of_key(key, &all)).collect()
}

/// The first response with a version that an earlier response knew as replaced.
fn of_key(key: &str, all: &[&RingOperation]) -> Option<String> {
    all.iter().find_map(|later| {
        let returned = |earlier: &&&RingOperation| {
            let known = earlier.found().filter(|_| earlier.ended < later.began)?;
            let was_replaced = |version: &&Version| {
                known.version_vector().covers(version.dot)
                    && known.versions().iter().all(|live| live.dot != version.dot)
            };
            later.found()?.versions().iter().find(was_replaced)
        };
        let (earlier, version) = all.iter().find_map(|earlier| Some((earlier, returned(&earlier)?)))?;
        Some(format!("{key}: {version:?} returned in {later:?}; it was replaced in {earlier:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::RingBuilder;

    #[test]
    fn a_deleted_value_must_not_return() {
        let deleted = || RingBuilder::default().put("a", 0..1).delete(2..3);
        assert_eq!(check(&deleted().read(&[], 4..5).put("b", 6..7).read(&["b"], 8..9).record), Vec::<String>::new());
        assert_eq!(check(&deleted().read(&["a"], 4..5).record).len(), 1);
        assert_eq!(
            check(&RingBuilder::default().put("a", 0..1).put("b", 2..3).read(&["b", "a"], 4..5).record).len(),
            1
        );
    }
}
