//! At the end, all nodes must have the same revision and the same keys, values, revisions and content types. They must
//! also agree on the cluster, its leader, its voters and its configuration, and must be ready.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::history::operation::type_of;
use crate::history::record::{FinalStatus, Record};

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut wrong = copies(record);
    for pair in record.final_statuses.windows(2) {
        wrong.extend(differences(&pair[0], &pair[1]));
    }
    let unready = |final_status: &FinalStatus| {
        Some(format!("node {} is not ready: {}", final_status.node, final_status.unready.as_ref()?))
    };
    wrong.extend(record.final_statuses.iter().filter_map(unready));
    wrong.extend(mixed(record));
    wrong
}

fn copies(record: &Record) -> Vec<String> {
    let Some(first) = record.copies.first() else { return Vec::new() };
    let mut wrong = Vec::new();
    for other in &record.copies[1..] {
        if other.revision != first.revision {
            wrong.push(format!(
                "node {} is at revision {}, node {} at {}",
                first.node, first.revision, other.node, other.revision
            ));
        }
        wrong.extend(difference((first.node, &first.found), (other.node, &other.found)));
    }
    wrong
}

/// The first difference between two lists.
fn difference<T: PartialEq + Debug>(one: (usize, &[T]), other: (usize, &[T])) -> Option<String> {
    let differs = one.1.iter().zip(other.1).find(|(one, other)| one != other);
    if let Some((this, that)) = differs {
        return Some(format!("node {} has {this:?} where node {} has {that:?}", one.0, other.0));
    }
    let counts = (one.1.len(), other.1.len());
    (counts.0 != counts.1).then(|| format!("node {} has {} keys, node {} has {}", one.0, counts.0, other.0, counts.1))
}

/// Differences between the status of two nodes.
fn differences(one: &FinalStatus, other: &FinalStatus) -> Vec<String> {
    // List all fields, so that a new one cannot be forgotten.
    let FinalStatus {
        node,
        cluster_id,
        term,
        leader,
        voters,
        learners,
        config,
        applied_index,
        created,
        types,
        unready: _,
    } = one;
    let said = |what: &str, this: &dyn Debug, that: &dyn Debug, same: bool| {
        (!same).then(|| format!("{what}: node {node} says {this:?}, node {} says {that:?}", other.node))
    };
    let all = [
        said("the cluster", cluster_id, &other.cluster_id, *cluster_id == other.cluster_id),
        said("the term", term, &other.term, *term == other.term),
        said("the leader", leader, &other.leader, *leader == other.leader),
        said("the voters", voters, &other.voters, *voters == other.voters),
        said("the learners", learners, &other.learners, *learners == other.learners),
        said("the configuration", config, &other.config, *config == other.config),
        said("the last entry applied", applied_index, &other.applied_index, *applied_index == other.applied_index),
        difference((*node, created), (other.node, &other.created)),
        difference((*node, types), (other.node, &other.types)),
    ];
    all.into_iter().flatten().collect()
}

/// Keys whose content type belongs to another value. The type identifies the value if a plain client set it.
fn mixed(record: &Record) -> Vec<String> {
    let mut wrong = Vec::new();
    for final_status in &record.final_statuses {
        let Some(copy) = record.copies.iter().find(|copy| copy.node == final_status.node) else { continue };
        let values: BTreeMap<&str, &str> =
            copy.found.iter().map(|(key, found)| (key.as_str(), found.value.as_str())).collect();
        let ours = type_of("");
        for (key, of) in final_status.types.iter().filter(|(_, of)| of.starts_with(&ours)) {
            let value = values.get(key.as_str());
            if value.is_none_or(|value| *of != type_of(value)) {
                wrong.push(format!("node {}: {key} has value {value:?} but type {of:?}", final_status.node));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::checkers::builder::found;
    use crate::history::record::Copy;

    fn copy(node: usize, revision: u64, value: &str) -> Copy {
        Copy { node, revision, found: vec![("k".to_owned(), found("a", 1)), ("l".to_owned(), found(value, 2))] }
    }

    #[test]
    fn different_data_is_found() {
        let count_violations = |copies: Vec<Copy>| check(&Record { copies, ..Record::default() }).len();
        assert_eq!(count_violations(vec![copy(0, 2, "b"), copy(1, 2, "b"), copy(2, 2, "b")]), 0);
        assert_eq!(count_violations(vec![copy(0, 2, "b"), copy(1, 2, "x"), copy(2, 2, "b")]), 1);
        assert_eq!(count_violations(vec![copy(0, 2, "b"), copy(1, 3, "b")]), 1);
        let mut short = copy(1, 2, "b");
        short.found.pop();
        assert_eq!(count_violations(vec![copy(0, 2, "b"), short]), 1);
    }

    #[test]
    fn every_difference_in_the_status_is_found() {
        let [x, y] = [1, 2].map(Uuid::from_u128);
        let final_status = || FinalStatus {
            node: 0,
            cluster_id: Some(x),
            term: 3,
            leader: Some(x),
            voters: vec![x, y],
            learners: Vec::new(),
            config: "5 voters".to_owned(),
            applied_index: 9,
            created: vec![("k".to_owned(), 1), ("l".to_owned(), 2)],
            types: vec![("k".to_owned(), type_of("a")), ("l".to_owned(), "text/plain".to_owned())],
            unready: None,
        };
        let count_violations = |change: fn(&mut FinalStatus)| {
            let mut other = FinalStatus { node: 1, ..final_status() };
            change(&mut other);
            let record = Record { final_statuses: vec![final_status(), other], ..Record::default() };
            check(&record).len()
        };
        assert_eq!(count_violations(|_| {}), 0);
        assert_eq!(count_violations(|other| other.cluster_id = None), 1);
        assert_eq!(count_violations(|other| other.term = 4), 1);
        assert_eq!(count_violations(|other| other.leader = None), 1);
        assert_eq!(count_violations(|other| other.voters.truncate(1)), 1);
        assert_eq!(count_violations(|other| other.learners = vec![Uuid::from_u128(3)]), 1);
        assert_eq!(count_violations(|other| other.config = "3 voters".to_owned()), 1);
        assert_eq!(count_violations(|other| other.applied_index = 8), 1);
        assert_eq!(count_violations(|other| other.created[1].1 = 3), 1, "a key created by another write");
        assert_eq!(count_violations(|other| other.created.truncate(1)), 1);
        assert_eq!(count_violations(|other| other.types[1].1 = "text/html".to_owned()), 1);
        assert_eq!(count_violations(|other| other.unready = Some("its disk is full".to_owned())), 1);
        // The type is the same on all nodes but belongs to another value.
        let of_types = |types: Vec<(String, String)>| FinalStatus { types, ..final_status() };
        let mixed = |types| {
            check(&Record { copies: vec![copy(0, 2, "b")], final_statuses: vec![of_types(types)], ..Record::default() })
                .len()
        };
        assert_eq!(mixed(final_status().types), 0);
        assert_eq!(mixed(vec![("k".to_owned(), type_of("b"))]), 1);
        assert_eq!(mixed(vec![("gone".to_owned(), type_of("a"))]), 1);
    }
}
