//! Merges the latest responses from several registries.
//!
//! The first registry chooses the bootstrap node. A cluster exists if that registry knows it, or if any registry lists
//! one of its members. A bootstrap record in any other registry only prevents this node from bootstrapping a second
//! cluster.

use std::collections::BTreeSet;

use muster_api::escape::shell_quote;
use muster_api::registry::RegistrationResponse;
use uuid::Uuid;

/// The result of the latest request to one registry.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum LastResponse {
    /// The first request has not completed yet.
    #[default]
    Pending,
    /// The registry responded.
    Received(RegistrationResponse),
    /// The request failed for this reason.
    Failed(String),
}

/// A registry's URL and the result of the latest request to it.
pub(super) type RegistryResponse = (String, LastResponse);

/// Whether a cluster with this node's cluster name exists.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) enum ClusterStatus {
    /// The first request to some registry has not completed, so it is too early to bootstrap.
    #[default]
    Pending,
    /// The first registry is unreachable. Holds a description of the registry and the error.
    Unreachable(String),
    /// There is no cluster yet, and this node may not bootstrap it. Holds the reason.
    Waiting(String),
    /// There is no cluster yet, and this node may bootstrap it.
    MayBootstrap,
    /// Exactly one cluster exists.
    Cluster(Uuid),
    /// Several clusters exist, sorted by id. An operator must resolve the conflict.
    Conflict(Vec<Uuid>),
}

/// Returns the URL and the response of each registry whose latest request succeeded.
pub(super) fn successful_responses(registries: &[RegistryResponse]) -> Vec<(&str, &RegistrationResponse)> {
    let mut responses = Vec::new();
    for (url, last) in registries {
        if let LastResponse::Received(response) = last {
            responses.push((url.as_str(), response));
        }
    }
    responses
}

/// Returns the clusters that a registry knows, except those in `ignored`.
fn known_clusters(response: &RegistrationResponse, ignored: &[Uuid]) -> impl Iterator<Item = Uuid> {
    response.conflict.iter().copied().chain(response.cluster_id).filter(|id| !ignored.contains(id))
}

/// Combines the responses of all registries into one status. The first registry chooses the bootstrap node.
/// `predecessors` are the clusters that a restored node replaces: their bootstrap records are ignored once none of
/// their nodes is registered. A cluster that any registry knows to be replaced is always ignored.
pub(super) fn merge_registry_responses(registries: &[RegistryResponse], predecessors: &[Uuid]) -> ClusterStatus {
    let Some((decides, last)) = registries.first() else { return ClusterStatus::Pending };
    let responses = successful_responses(registries);
    let replaced = Vec::from_iter(responses.iter().flat_map(|(_, response)| &response.replaced).copied());
    let predecessors = &[predecessors, &replaced].concat();

    // A cluster exists if any registry lists one of its members, or if the first registry knows it.
    let mut clusters: BTreeSet<Uuid> =
        responses.iter().flat_map(|(_, response)| &response.seeds).filter_map(|seed| seed.cluster_id).collect();
    clusters.retain(|id| !replaced.contains(id));
    if let LastResponse::Received(response) = last {
        clusters.extend(known_clusters(response, predecessors));
    }
    match clusters.len() {
        0 => {}
        1 => return clusters.pop_first().map_or(ClusterStatus::Pending, ClusterStatus::Cluster),
        _ => return ClusterStatus::Conflict(clusters.into_iter().collect()),
    }

    // Any registry may know a cluster, so wait until each registry has been tried once.
    if registries.iter().any(|(_, last)| *last == LastResponse::Pending) {
        return ClusterStatus::Pending;
    }

    // A record in any other registry prevents a second bootstrap.
    if let Some((url, id)) =
        responses.iter().find_map(|(url, response)| Some((url, known_clusters(response, predecessors).next()?)))
    {
        return ClusterStatus::Waiting(format!(
            "registry {url} has a record of cluster {id}, but none of its nodes is up; if it is permanently lost, \
             delete the record there with `muster cluster release-name -r {} --cluster NAME {id}`",
            shell_quote(url)
        ));
    }

    // No cluster is known, so the first registry decides.
    match last {
        LastResponse::Received(response) if response.may_bootstrap => ClusterStatus::MayBootstrap,
        LastResponse::Received(response) => ClusterStatus::Waiting(match &response.waits_for {
            Some(reason) => format!("registry {decides} says: {reason}"),
            None => format!("registry {decides} has not chosen a bootstrap node yet"),
        }),
        LastResponse::Pending => ClusterStatus::Pending,
        LastResponse::Failed(error) if registries.len() == 1 => {
            ClusterStatus::Unreachable(format!("registry {decides} ({error})"))
        }
        LastResponse::Failed(error) => ClusterStatus::Unreachable(format!(
            "registry {decides} ({error}), which chooses the bootstrap node because it is the first in alphabetical \
             order"
        )),
    }
}

#[cfg(test)]
mod tests {
    use muster_api::registry::Seed;

    use super::*;

    fn merge_responses(registries: &[RegistryResponse]) -> ClusterStatus {
        merge_registry_responses(registries, &[])
    }

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn response() -> RegistrationResponse {
        RegistrationResponse {
            lease_ms: 5_000,
            renew_ms: 700,
            observed_ip: "10.0.0.1".parse().unwrap(),
            seeds: Vec::new(),
            cluster_id: None,
            may_bootstrap: false,
            conflict: Vec::new(),
            replaced: Vec::new(),
            forgotten: false,
            waits_for: Some("1 of 3 nodes has registered".to_owned()),
        }
    }

    fn nothing() -> LastResponse {
        LastResponse::Received(response())
    }

    fn offer() -> LastResponse {
        LastResponse::Received(RegistrationResponse { may_bootstrap: true, ..response() })
    }

    fn knows(n: u128) -> LastResponse {
        LastResponse::Received(RegistrationResponse { cluster_id: Some(id(n)), ..response() })
    }

    fn lists(n: u128) -> LastResponse {
        let seed = Seed {
            id: id(1),
            http: "h:1".into(),
            peer: "h:2".into(),
            observed_ip: [10, 0, 0, 1].into(),
            cluster_id: Some(id(n)),
        };
        LastResponse::Received(RegistrationResponse { seeds: vec![seed], ..response() })
    }

    fn silent() -> LastResponse {
        LastResponse::Failed("connection refused".to_owned())
    }

    fn weighed<const N: usize>(words: [LastResponse; N]) -> ClusterStatus {
        let urls = ["http://a:1", "http://b:1", "http://c:1"];
        merge_responses(&urls.iter().map(ToString::to_string).zip(words).collect::<Vec<_>>())
    }

    fn waits(status: &ClusterStatus, reason: &str) -> bool {
        matches!(status, ClusterStatus::Waiting(why) | ClusterStatus::Unreachable(why) if why.contains(reason))
    }

    #[test]
    fn one_registry_decides_alone() {
        assert_eq!(weighed([LastResponse::Pending]), ClusterStatus::Pending);
        assert!(waits(&weighed([silent()]), "registry http://a:1 (connection refused)"));
        assert!(waits(&weighed([nothing()]), "1 of 3 nodes"));
        assert_eq!(weighed([offer()]), ClusterStatus::MayBootstrap);
        assert_eq!(weighed([knows(7)]), ClusterStatus::Cluster(id(7)));
    }

    #[test]
    fn of_several_the_first_decides() {
        assert_eq!(weighed([offer(), silent()]), ClusterStatus::MayBootstrap);
        assert!(waits(&weighed([nothing(), offer()]), "http://a:1"));
        assert!(waits(&weighed([silent(), offer()]), "registry http://a:1 (connection refused), which chooses"));
        assert_eq!(weighed([knows(7), nothing(), silent()]), ClusterStatus::Cluster(id(7)));
    }

    #[test]
    fn nothing_is_bootstrapped_before_every_registry_was_asked() {
        assert_eq!(weighed([offer(), LastResponse::Pending]), ClusterStatus::Pending);
    }

    #[test]
    fn a_listed_member_proves_its_cluster() {
        assert_eq!(weighed([silent(), lists(7), silent()]), ClusterStatus::Cluster(id(7)));
        assert_eq!(weighed([LastResponse::Pending, lists(7)]), ClusterStatus::Cluster(id(7)));
        assert_eq!(weighed([offer(), lists(7)]), ClusterStatus::Cluster(id(7)));
    }

    #[test]
    fn a_record_of_any_registry_prevents_a_second_bootstrap() {
        let status = weighed([offer(), nothing(), knows(7)]);
        assert!(waits(&status, "registry http://c:1 has a record"), "{status:?}");
    }

    #[test]
    fn a_takeover_outranks_the_record_of_any_registry() {
        let LastResponse::Received(successor) = lists(8) else { unreachable!() };
        let successor = LastResponse::Received(RegistrationResponse { replaced: vec![id(7)], ..successor });
        for first in [knows(7), lists(7)] {
            assert_eq!(weighed([first, successor.clone()]), ClusterStatus::Cluster(id(8)));
        }
    }

    #[test]
    fn two_clusters_are_a_conflict_and_a_leftover_record_is_none() {
        let both = |a, b| LastResponse::Received(RegistrationResponse { conflict: vec![id(a), id(b)], ..response() });
        assert_eq!(weighed([both(7, 8)]), ClusterStatus::Conflict(vec![id(7), id(8)]));
        assert_eq!(weighed([lists(8), lists(7), nothing()]), ClusterStatus::Conflict(vec![id(7), id(8)]));
        assert_eq!(weighed([knows(7), both(7, 8)]), ClusterStatus::Cluster(id(7)));
    }
}
