"""What a client knows about its cluster.

A client is pinned to one cluster. It takes the id from a registry, from a vote of its endpoints or from the first
response, and sends it with every request, so that a node of another cluster rejects the request without acting on it.
It moves only to a successor of its cluster, or to a cluster that a registry records and lists a node of. It never
returns to a cluster that it knows to be replaced. `client/testdata/takeovers.txt` has the cases.
"""

import logging
from dataclasses import dataclass
from random import Random

from ..errors import ClusterReplacedError
from .messages import Request, Response
from .routes import Routes
from .session import Session
from .settings import Settings
from .votes import Vote

logger = logging.getLogger("muster_client")

HEDGE_COST = 10
"""The tokens that a hedged request costs. Each unhedged response earns one, which limits the extra load to 10 %."""
MAX_HEDGE_TOKENS = 10 * HEDGE_COST
MAX_REPLACED = 1024
"""The most replaced clusters that a client remembers. It keeps a faulty server from filling the client's memory."""


@dataclass(frozen=True, slots=True)
class Sighting:
    """What a node or a registry has said about a cluster.

    Attributes:
        replaces: The clusters that it has replaced.
        is_registered: Whether a registry records it and lists a node of it. A record without nodes may be outdated.
    """

    cluster_id: str
    replaces: tuple[str, ...] = ()
    is_registered: bool = False

    @staticmethod
    def from_response(response: Response) -> "Sighting | None":
        """Returns the cluster that a node speaks for: its own, or its successor if it refuses because it is fenced."""
        cluster_id = response.header(b"muster-successor") or response.header(b"muster-cluster")
        replaces = (response.header(b"muster-replaces") or "").replace(",", " ").split()
        return Sighting(cluster_id, tuple(replaces)) if cluster_id else None


class Cluster:
    """The state that all calls of one client share. Any thread may use it, but only one may move it to another cluster.

    Attributes:
        id: The cluster that the client is pinned to.
        named_id: The last cluster that a registry or a node has confirmed to have the configured name.
        may_be_rolled_back: Whether a node has failed to reach `revision`, and no check of the cluster has begun.
        has_responded: Whether any node has ever responded. If none has, the addresses are probably wrong.
        votes: The latest vote of each endpoint, which counts until the client is pinned.
    """

    def __init__(self, settings: Settings, random: Random) -> None:
        self.settings = settings
        self.random = random
        self.routes = Routes(settings.endpoints, random)
        self.session = Session(random)
        self.id: str | None = None
        self.named_id: str | None = None
        self.revision = 0
        self.may_be_rolled_back = False
        self.has_responded = False
        self.votes: dict[str, Vote] = {}
        self._replaced: set[str] = set()
        self._was_served = False
        # The clusters that the client has left before any had served it. Nothing that it has seen can be lost.
        self._skipped: set[str] = set()
        self._hedge_tokens = MAX_HEDGE_TOKENS
        self._unreported_old_id: str | None = None

    @property
    def revision(self) -> int:
        """The highest revision that the client has seen. Later reads show at least this state."""
        return max(self._revisions.copy())

    @revision.setter
    def revision(self, revision: int) -> None:
        # With a single number, a thread could overwrite the higher revision that another thread has just stored.
        self._revisions = {revision}

    def inherit(self, parent: "Cluster") -> None:
        """Continues from what the parent process knew before `fork()`, but not in its session."""
        self.routes = parent.routes
        self.id = parent.id
        self.named_id = parent.named_id
        self.revision = parent.revision
        self.has_responded = parent.has_responded
        self.votes = parent.votes
        self._replaced = parent._replaced
        self._was_served = parent._was_served

    def observe_revision(self, revision: int | None, source: Response | None = None) -> None:
        """Remembers a revision, so that later reads do not show an older state."""
        revisions = self._revisions
        if not revision or revision in revisions:
            return
        known = revisions.copy()
        # Another thread may have followed a takeover since `source` was checked.
        if revision > max(known) and not (source and self.is_foreign(source)):
            revisions.add(revision)
            revisions -= known

    def begin_rollback_check(self) -> Request[None]:
        """Returns a read whose response lowers `revision` if all disks of the cluster have been rolled back.

        Otherwise every local read would wait for a revision that is lost.
        """
        self.may_be_rolled_back = False
        seen, cluster_id = self.revision, self.id

        def decode(response: Response) -> None:
            # A linearizable read includes every write that was acknowledged before it. But another call may have seen
            # a later write meanwhile, and then the next stale read checks again.
            latest = response.header_number(b"muster-revision") if response.is_success else None
            if latest is not None and latest < seen and (seen, cluster_id) == (self.revision, self.id):
                logger.info("the cluster was rolled back: it is at revision %d, but this client saw %d", latest, seen)
                self.revision = latest

        query: dict[str, str | int] = {"limit": 1, "keys_only": True, "consistency": "linearizable"}
        return Request(path="/kv", query=query, cluster_id=cluster_id, decode=decode)

    def record_response(self, response: Response, *, keeps_reads: bool) -> None:
        """Learns the leader and the revision from a response of the client's own cluster."""
        node_id, leader_id = response.header(b"muster-node"), response.header(b"muster-leader")
        self._was_served |= b"muster-cluster" in response.headers
        self.has_responded |= node_id is not None
        self.routes.record_response(response.endpoint, node_id, leader_id, keeps_reads=keeps_reads)
        self.observe_revision(response.header_number(b"muster-revision"), response)
        if response.status == 412 and response.is_from_node:
            # The ETag of a failed condition reveals a newer write.
            self.observe_revision(response.etag, response)

    def is_replaced(self, cluster_id: str) -> bool:
        """Returns whether the client has heard that a restore or a recovery has replaced this cluster."""
        return cluster_id in self._replaced

    def is_foreign(self, response: Response) -> bool:
        """Returns whether the response comes from a node of another cluster."""
        return self.id is not None and response.header(b"muster-cluster") not in (None, self.id)

    def describe_foreign_node(self, response: Response) -> str:
        """Explains why the client does not use a fenced node, or a node of another cluster."""
        node, theirs = response.endpoint, response.header(b"muster-cluster")
        if successor := response.header(b"muster-successor"):
            return f"{node} is fenced, because cluster {successor} has replaced its cluster {theirs}"
        if theirs == self.id:
            return f"cluster {theirs} has replaced the client's cluster"
        if theirs in self._replaced:
            return (
                f"{node} belongs to cluster {theirs}, which was replaced, and the client uses cluster {self.id}; "
                "restart the client only if that takeover was undone"
            )
        return (
            f"{node} has a new owner: it belongs to cluster {theirs}, which is no successor of the client's cluster "
            f"{self.id}; if that cluster is permanently lost, restart the client"
        )

    def follow(self, sighting: Sighting) -> None:
        """Pins the client to the sighted cluster, if the rules allow that."""
        is_heir = self.id in (None, sighting.cluster_id, *sighting.replaces)
        if sighting.cluster_id in self._replaced or not (is_heir or sighting.is_registered):
            return
        self._replaced.update(sighting.replaces[: MAX_REPLACED - len(self._replaced)])
        old_id = self.id
        if old_id is None or old_id == sighting.cluster_id:
            self.id = sighting.cluster_id
            return
        # The report comes first, so that no other thread's call reaches the new cluster without it.
        if self._was_served:
            self._unreported_old_id = old_id
        elif len(self._skipped) < MAX_REPLACED:
            self._skipped.add(old_id)
        self.id = sighting.cluster_id
        # Revisions, sessions and nodes of the old cluster mean nothing in the new one.
        self.revision = 0
        self.session.restart()
        self.routes = Routes(self.settings.endpoints, self.random)

    def follow_response(self, response: Response) -> None:
        """Like `follow`, for the cluster that a node speaks for. It skips the current cluster."""
        is_news = b"muster-successor" in response.headers or response.header(b"muster-cluster") != self.id
        if is_news and (sighting := Sighting.from_response(response)):
            self.follow(sighting)

    def follow_named(self, sighting: Sighting) -> None:
        """Like `follow`, for a cluster that is known to have the configured name."""
        self.follow(sighting)
        if self.id == sighting.cluster_id:
            self.named_id = self.id

    def needs_name_check(self, cluster_id: str | None) -> bool:
        """Returns whether a request for `cluster_id` must wait until a node has confirmed the cluster's name."""
        return self.settings.checks_cluster_name and (cluster_id is None or cluster_id != self.named_id)

    def needs_id_check(self, request: Request[object]) -> bool:
        """Returns whether a request must wait until a node has told its cluster's id.

        The endpoints may belong to different clusters, and each would apply a copy of a write that names none.
        """
        if request.cluster_id is not None:
            return False
        return len(set(self.settings.endpoints)) > 1 or (request.writes and len(self.routes.endpoints) > 1)

    def check_not_replaced(self, used_id: str | None, *, in_background: bool) -> None:
        """Raises `ClusterReplacedError` if an operation has so far used another cluster than the current one.

        The first call of the application after a replacement raises too, because the writes that it has seen may be
        gone. The client's background work does not use up that report.
        """
        if used_id in self._skipped:
            used_id = None
        current_id = self.id
        if not in_background and (unreported_id := self._unreported_old_id) not in (None, current_id):
            used_id = unreported_id
            self.mark_replacement_reported()
        if used_id:
            check_same_cluster(used_id, current_id)

    def mark_replacement_reported(self) -> None:
        """Records that the application knows about the latest replacement."""
        self._unreported_old_id = None

    def earn_hedge_token(self) -> None:
        """Records a response that needed no hedged request."""
        if (tokens := self._hedge_tokens) < MAX_HEDGE_TOKENS:
            self._hedge_tokens = tokens + 1

    def try_spend_on_hedge(self) -> bool:
        """Takes the tokens for one hedged request, and returns false if there are not enough."""
        if self._hedge_tokens < HEDGE_COST:
            return False
        self._hedge_tokens -= HEDGE_COST
        return True


def check_same_cluster(old_id: str | None, new_id: str | None) -> None:
    """Raises `ClusterReplacedError` if both ids are known and differ."""
    if old_id and new_id and old_id != new_id:
        message = f"cluster {old_id} was replaced by cluster {new_id}, so recent writes may be lost"
        raise ClusterReplacedError(message, old_id=old_id, new_id=new_id)
