"""Decides which cluster a list of endpoints stands for. `client/testdata/votes.txt` has the cases."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Vote:
    """What the node at one endpoint has said about its cluster.

    Attributes:
        cluster_id: The node's cluster, or its successor if the node is fenced.
        replaces: The predecessors of that cluster.
    """

    cluster_id: str
    replaces: tuple[str, ...] = ()
    name: str | None = None

    def for_successor(self, successor: str, replaces: tuple[str, ...] = ()) -> "Vote":
        """Returns the vote of a fenced node."""
        return Vote(successor, (*self.replaces, self.cluster_id, *replaces), self.name)

    def counts(self, wanted_name: str | None) -> bool:
        """Returns whether the node may have the cluster name that the application has given."""
        return wanted_name is None or self.name in (None, wanted_name)


def find_leaders(votes: Iterable[Vote], wanted_name: str | None) -> list[str]:
    """Returns the clusters that have the most votes, together with their predecessors. More than one is a tie."""
    counted = [vote for vote in votes if vote.counts(wanted_name)]
    clusters = sorted({vote.cluster_id for vote in counted})
    successions = {(old, vote.cluster_id) for vote in counted for old in vote.replaces if old != vote.cluster_id}
    replaced = {old for old, _ in successions}
    scores = {
        cluster: sum(vote.cluster_id == cluster or (vote.cluster_id, cluster) in successions for vote in counted)
        for cluster in clusters
        if cluster not in replaced
    }
    return [cluster for cluster, score in scores.items() if score == max(scores.values())] or clusters


def describe_tie(votes: Mapping[str, Vote], clusters: Iterable[str]) -> str:
    """Returns the error message for a tie. `votes` has the vote of each endpoint."""

    def describe(cluster: str) -> str:
        endpoints = sorted(endpoint for endpoint, vote in votes.items() if vote.cluster_id == cluster)
        name = next((f" ({votes[it].name!r})" for it in endpoints if votes[it].name), "")
        return f"cluster {cluster}{name} at {', '.join(endpoints)}"

    return (
        "the endpoints lead to unrelated clusters, so nothing was read or written: "
        f"{', and '.join(map(describe, clusters))}; list only the endpoints of one cluster, or give its name "
        "(cluster=) if the names differ"
    )
