//! Decides which clusters a restore replaces.
//!
//! | flag | replaces |
//! |---|---|
//! | `--replace`, or `--restore-if-empty` | the *origins*: the cluster that made the backup, and the others of its archive |
//! | `--replace=ID` | that cluster, and the origins only if it is one of them |
//!
//! The new cluster also inherits the claims that are in the backup. A clone or an isolated copy replaces nothing.

use uuid::Uuid;

/// Returns the clusters to replace, given the ids that the operator has `named`. The order is kept.
pub(super) fn choose_predecessors(origins: &[Uuid], named: &[Uuid]) -> Vec<Uuid> {
    // Whoever moves the data of staging into production must not fence staging.
    let has_origins = named.is_empty() || named.iter().any(|id| origins.contains(id));
    let mut chosen = Vec::new();
    for id in named.iter().chain(if has_origins { origins } else { &[] }) {
        if !chosen.contains(id) {
            chosen.push(*id);
        }
    }
    chosen
}

/// Tells the operator which clusters are replaced. `origin` is the cluster that made the backup.
pub(super) fn describe_predecessors(replaced: &[Uuid], origin: Option<Uuid>) -> String {
    let ids = Vec::from_iter(replaced.iter().map(Uuid::to_string)).join(", ");
    let clusters = match replaced {
        [] => "no Muster cluster".to_owned(),
        [_] => format!("cluster {ids}"),
        _ => format!("the clusters {ids}"),
    };
    match origin.filter(|origin| !replaced.contains(origin)) {
        Some(origin) => format!("It replaces {clusters}, but not cluster {origin}, which made the backup."),
        None => format!("It replaces {clusters}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_cluster_spares_the_origins_unless_it_is_one() {
        let [a, b, c] = [1, 2, 3].map(Uuid::from_u128);
        for (origins, named, expected) in [
            (vec![a, b, b], vec![], vec![a, b]),
            (vec![a, b], vec![b], vec![b, a]),
            (vec![a, b], vec![c], vec![c]),
            (vec![a, b], vec![c, a], vec![c, a, b]),
            (vec![], vec![c], vec![c]),
            (vec![], vec![], vec![]),
        ] {
            assert_eq!(choose_predecessors(&origins, &named), expected, "{origins:?}, {named:?}");
        }
    }
}
