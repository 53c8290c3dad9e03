//! Decides which cluster a list of endpoints stands for. It does no I/O.
//!
//! `testdata/votes.txt` has the cases, for the Python client too.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::routes::Endpoint;

/// What the node at one endpoint has said about its cluster.
#[derive(Debug, Clone)]
pub(super) struct Vote {
    /// The node's cluster, or its successor if the node is fenced.
    pub(super) cluster: Uuid,
    /// The predecessors of `cluster`.
    pub(super) replaces: Vec<Uuid>,
    pub(super) name: Option<String>,
}

/// The result of [`Votes::count`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    NoVotes,
    Winner(Uuid),
    Tie(Vec<Uuid>),
}

/// The latest vote of each endpoint.
#[derive(Debug, Clone, Default)]
pub(super) struct Votes(pub(super) BTreeMap<Endpoint, Vote>);

impl Vote {
    /// Makes a fenced node speak for its successor.
    pub(super) fn pass_to_successor(&mut self, successor: Uuid, replaces: &[Uuid]) {
        self.replaces.push(std::mem::replace(&mut self.cluster, successor));
        self.replaces.extend(replaces);
    }

    /// Returns whether the node may have `wanted_name`, the cluster name that the application has given.
    pub(super) fn counts(&self, wanted_name: Option<&str>) -> bool {
        self.name.as_deref().zip(wanted_name).is_none_or(|(name, wanted)| name == wanted)
    }
}

impl Votes {
    /// Returns the cluster that has the most votes, together with its predecessors.
    pub(super) fn count(&self, wanted_name: Option<&str>) -> Verdict {
        let votes = Vec::from_iter(self.0.values().filter(|vote| vote.counts(wanted_name)));
        let clusters = BTreeSet::from_iter(votes.iter().map(|vote| vote.cluster));
        let successions =
            BTreeSet::from_iter(votes.iter().flat_map(|vote| vote.replaces.iter().map(|old| (*old, vote.cluster))));
        let is_replaced = |old: Uuid| clusters.iter().any(|new| *new != old && successions.contains(&(old, *new)));
        let score = |cluster: Uuid| {
            votes
                .iter()
                .filter(|vote| vote.cluster == cluster || successions.contains(&(vote.cluster, cluster)))
                .count()
        };
        let scores = Vec::from_iter(clusters.iter().filter(|it| !is_replaced(**it)).map(|it| (*it, score(*it))));
        let best = scores.iter().map(|(_, score)| *score).max();
        let leaders = Vec::from_iter(scores.iter().filter(|(_, score)| Some(*score) == best).map(|(id, _)| *id));
        match leaders[..] {
            [] if clusters.is_empty() => Verdict::NoVotes,
            [] => Verdict::Tie(Vec::from_iter(clusters)),
            [winner] => Verdict::Winner(winner),
            _ => Verdict::Tie(leaders),
        }
    }

    /// Returns the endpoints that speak for `cluster`, with their votes.
    pub(super) fn cast_for(&self, cluster: Uuid) -> impl Iterator<Item = (&Endpoint, &Vote)> {
        self.0.iter().filter(move |(_, vote)| vote.cluster == cluster)
    }

    /// Returns the error message for a tie between `clusters`.
    pub(super) fn describe_tie(&self, clusters: &[Uuid]) -> String {
        let describe = |cluster: &Uuid| {
            let name = self.cast_for(*cluster).find_map(|(_, vote)| vote.name.as_ref());
            let name = name.map(|name| format!(" ({name:?})")).unwrap_or_default();
            let endpoints = Vec::from_iter(self.cast_for(*cluster).map(|(endpoint, _)| &**endpoint));
            format!("cluster {cluster}{name} at {}", endpoints.join(", "))
        };
        format!(
            "the endpoints lead to unrelated clusters, so nothing was read or written: {}; list only the endpoints of one \
             cluster, or give its name (--cluster) if the names differ",
            Vec::from_iter(clusters.iter().map(describe)).join(", and ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(letter: &str) -> Uuid {
        Uuid::from_u128(letter.as_bytes()[0].into())
    }

    fn parse_vote(text: &str) -> Option<Vote> {
        let (text, replaces) = text.split_once("replaces").unwrap_or((text, ""));
        let (text, name) = text.split_once("named").map_or((text, None), |(text, name)| (text, Some(name.trim())));
        let words = Vec::from_iter(text.split_whitespace());
        let replaces = replaces.split_whitespace().map(id).collect();
        let mut vote = Vote { cluster: id(words.get(1)?), replaces, name: name.map(str::to_owned) };
        if words[0] == "fenced" {
            vote.pass_to_successor(id(words[2]), &[]);
        }
        Some(vote)
    }

    #[test]
    fn votes_follow_the_shared_table() {
        let table = include_str!("../../../testdata/votes.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (heard, expected) = line.split_once("->").unwrap();
            let (wanted, heard) = heard.split_once(':').map_or((None, heard), |(want, rest)| (want.get(5..), rest));
            let expected = match Vec::from_iter(expected.split_whitespace())[..] {
                ["none"] => Verdict::NoVotes,
                ["tie", ref clusters @ ..] => Verdict::Tie(clusters.iter().copied().map(id).collect()),
                ref winner => Verdict::Winner(id(winner[0])),
            };
            let mut votes = Vec::from_iter(heard.split(',').filter_map(parse_vote));
            for _ in 0..2 {
                let numbered = votes.iter().enumerate().map(|(at, vote)| (at.to_string().into(), vote.clone()));
                assert_eq!(Votes(numbered.collect()).count(wanted), expected, "{line}");
                votes.reverse();
            }
        }
    }
}
