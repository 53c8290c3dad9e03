//! Combines the latest words of several registries.
//!
//! The first registry decides who founds the cluster. A cluster exists when that registry knows it, or when any
//! registry lists a node that is part of it. A record that only another registry has keeps this node from founding a
//! second cluster.

use std::collections::BTreeSet;

use muster_api::registry::Registered;
use uuid::Uuid;

/// The latest word of one registry.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum Word {
    /// It has not been asked yet, or has not answered yet.
    #[default]
    Untried,
    /// It answered.
    Said(Registered),
    /// It did not, for this reason.
    Silent(String),
}

/// A registry's URL and its latest word.
pub(super) type Said = (String, Word);

/// Whether there is a cluster of this node's name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Standing {
    /// Some registry has not answered its first question yet, so it is too early to found anything.
    #[default]
    Unheard,
    /// The registry that decides does not answer. The text says which one that is, and why.
    Silent(String),
    /// There is no cluster yet, and this node may not found it. The text says what it waits for.
    Waiting(String),
    /// There is no cluster yet, and this node may found it.
    Offered,
    /// This cluster.
    Cluster(Uuid),
    /// More than one, in order. A person has to decide.
    Conflict(Vec<Uuid>),
}

/// The clusters that a registry knows, apart from the `ignored` ones.
fn known(answer: &Registered, ignored: &[Uuid]) -> impl Iterator<Item = Uuid> {
    answer.conflict.iter().copied().chain(answer.cluster_id).filter(|id| !ignored.contains(id))
}

/// Weighs the words of all registries, the one that decides first. A restored node passes its `predecessors`, whose
/// records it may take over once none of their nodes is registered.
pub(super) fn weigh(registries: &[Said], predecessors: &[Uuid]) -> Standing {
    let answers = || {
        registries.iter().filter_map(|(url, word)| match word {
            Word::Said(answer) => Some((url, answer)),
            Word::Untried | Word::Silent(_) => None,
        })
    };
    let Some((decides, word)) = registries.first() else { return Standing::Unheard };
    let mut clusters: BTreeSet<Uuid> =
        answers().flat_map(|(_, answer)| &answer.seeds).filter_map(|seed| seed.cluster_id).collect();
    if let Word::Said(answer) = word {
        clusters.extend(known(answer, predecessors));
    }
    match clusters.len() {
        0 => {}
        1 => return clusters.pop_first().map_or(Standing::Unheard, Standing::Cluster),
        _ => return Standing::Conflict(clusters.into_iter().collect()),
    }
    if registries.iter().any(|(_, word)| *word == Word::Untried) {
        return Standing::Unheard;
    }
    if let Some((url, id)) = answers().find_map(|(url, answer)| Some((url, known(answer, predecessors).next()?))) {
        return Standing::Waiting(format!(
            "registry {url} has a record of cluster {id}, of which no node is up; if that cluster is gone for good, \
             delete the record there with `muster registry -r {url} --cluster NAME --forget {id}`"
        ));
    }
    match word {
        Word::Said(answer) if answer.found => Standing::Offered,
        Word::Said(answer) => Standing::Waiting(match &answer.waits_for {
            Some(reason) => format!("registry {decides} says: {reason}"),
            // A later registry would have made an offer, or named a reason.
            None if known(answer, &[]).next().is_some() => format!(
                "registry {decides} still records the cluster that this node replaces; if the registry runs release 3.8, \
                 upgrade it or run `muster registry -r {decides} --forget`"
            ),
            None => format!("registry {decides} has not chosen a node to found it yet"),
        }),
        Word::Untried => Standing::Unheard,
        Word::Silent(error) if registries.len() == 1 => Standing::Silent(format!("registry {decides} ({error})")),
        Word::Silent(error) => Standing::Silent(format!(
            "registry {decides} ({error}), which decides who founds it: it is the first in alphabetical order"
        )),
    }
}

#[cfg(test)]
mod tests {
    use muster_api::registry::Seed;

    use super::*;

    fn weigh(registries: &[Said]) -> Standing {
        super::weigh(registries, &[])
    }

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn answer() -> Registered {
        Registered {
            lease_ms: 5_000,
            renew_ms: 700,
            observed_ip: "10.0.0.1".parse().unwrap(),
            seeds: Vec::new(),
            cluster_id: None,
            found: false,
            conflict: Vec::new(),
            forgotten: false,
            waits_for: Some("1 of 3 nodes has registered".to_owned()),
        }
    }

    fn nothing() -> Word {
        Word::Said(answer())
    }

    fn offer() -> Word {
        Word::Said(Registered { found: true, ..answer() })
    }

    fn knows(n: u128) -> Word {
        Word::Said(Registered { cluster_id: Some(id(n)), ..answer() })
    }

    fn lists(n: u128) -> Word {
        let seed = Seed { id: id(1), http: "h:1".into(), peer: "h:2".into(), cluster_id: Some(id(n)) };
        Word::Said(Registered { seeds: vec![seed], ..answer() })
    }

    fn silent() -> Word {
        Word::Silent("connection refused".to_owned())
    }

    fn weighed<const N: usize>(words: [Word; N]) -> Standing {
        let urls = ["http://a:1", "http://b:1", "http://c:1"];
        weigh(&urls.iter().map(ToString::to_string).zip(words).collect::<Vec<_>>())
    }

    fn waits(standing: &Standing, reason: &str) -> bool {
        matches!(standing, Standing::Waiting(why) | Standing::Silent(why) if why.contains(reason))
    }

    #[test]
    fn one_registry_decides_alone() {
        assert_eq!(weighed([Word::Untried]), Standing::Unheard);
        assert!(waits(&weighed([silent()]), "registry http://a:1 (connection refused)"));
        assert!(waits(&weighed([nothing()]), "1 of 3 nodes"));
        assert_eq!(weighed([offer()]), Standing::Offered);
        assert_eq!(weighed([knows(7)]), Standing::Cluster(id(7)));
    }

    #[test]
    fn of_several_the_first_decides() {
        assert_eq!(weighed([offer(), silent()]), Standing::Offered);
        assert!(waits(&weighed([nothing(), offer()]), "http://a:1"));
        assert!(waits(&weighed([silent(), offer()]), "registry http://a:1 (connection refused), which decides"));
        assert_eq!(weighed([knows(7), nothing(), silent()]), Standing::Cluster(id(7)));
    }

    #[test]
    fn nothing_is_founded_before_every_registry_was_asked() {
        assert_eq!(weighed([offer(), Word::Untried]), Standing::Unheard);
    }

    #[test]
    fn a_listed_member_proves_its_cluster() {
        assert_eq!(weighed([silent(), lists(7), silent()]), Standing::Cluster(id(7)));
        assert_eq!(weighed([Word::Untried, lists(7)]), Standing::Cluster(id(7)));
        assert_eq!(weighed([offer(), lists(7)]), Standing::Cluster(id(7)));
    }

    #[test]
    fn a_record_of_any_registry_prevents_a_second_founding() {
        let standing = weighed([offer(), nothing(), knows(7)]);
        assert!(waits(&standing, "registry http://c:1 has a record"), "{standing:?}");
    }

    #[test]
    fn two_clusters_are_a_conflict_and_a_leftover_record_is_none() {
        let both = |a, b| Word::Said(Registered { conflict: vec![id(a), id(b)], ..answer() });
        assert_eq!(weighed([both(7, 8)]), Standing::Conflict(vec![id(7), id(8)]));
        assert_eq!(weighed([lists(8), lists(7), nothing()]), Standing::Conflict(vec![id(7), id(8)]));
        assert_eq!(weighed([knows(7), both(7, 8)]), Standing::Cluster(id(7)));
    }
}
