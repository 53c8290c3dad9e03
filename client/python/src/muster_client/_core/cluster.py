"""What a client knows about its cluster.

A client is pinned to one cluster. It takes the id from a registry, from most of its endpoints or from the first
response, and sends it with every request, so that a node of another cluster rejects the request without acting on it.
It moves to another cluster only if a registry records that cluster and lists a node of it. Or else, if no node of its
own cluster is ready or knows of a quorum since the other cluster was created, and

- a node reports that its cluster has replaced this one (most addresses must, if the client has seen a leader since), or
- the client has no registry, all configured addresses belong to that cluster, no other known node responds, and that
  cluster did not exist yet when this one last responded.
"""

import math
from dataclasses import dataclass
from random import Random

from ..errors import ClusterReplacedError
from .messages import Response
from .routes import Routes
from .session import Session
from .settings import Settings

HEDGE_COST = 10
"""The tokens that a hedged request costs. Each unhedged response earns one, which limits the extra load to 10 %."""
MAX_HEDGE_TOKENS = 10 * HEDGE_COST
AGE_TOLERANCE = 2.0
"""The error of a cluster's reported age, which is computed from whole seconds."""


@dataclass(frozen=True, slots=True)
class BootstrapRecord:
    """Which cluster a registry records under the client's cluster name, and whether a node of it is registered."""

    cluster_id: str
    has_nodes: bool


class Cluster:
    """The state that all calls of one client share.

    Attributes:
        id: The cluster that the client is pinned to.
        revision: The highest revision that the client has seen. Later reads show at least this state.
        has_responded: Whether any node has ever responded. If none has, the addresses are probably wrong.
        leader_seen_at: When a response or a watch last showed that the cluster has a leader.
    """

    def __init__(self, settings: Settings, random: Random) -> None:
        self.settings = settings
        self.random = random
        self.routes = Routes(settings.endpoints, random)
        self.session = Session(random)
        self.id: str | None = None
        self.revision = 0
        self.has_responded = False
        self._responded_at = -math.inf
        self.leader_seen_at = -math.inf
        self._hedge_tokens = MAX_HEDGE_TOKENS
        self._unreported_old_id: str | None = None

    def inherit(self, parent: "Cluster") -> None:
        """Continues from what the parent process knew before `fork()`, but not in its session."""
        self.routes = parent.routes
        self.id = parent.id
        self.revision = parent.revision
        self.has_responded = parent.has_responded
        self._responded_at = parent._responded_at
        self.leader_seen_at = parent.leader_seen_at

    def observe_revision(self, revision: int | None) -> None:
        """Remembers a revision, so that later reads do not show an older state."""
        self.revision = max(self.revision, revision or 0)

    def record_response(self, response: Response, now: float, *, to_leader: bool) -> None:
        """Learns the leader and the revision from a response of the client's own cluster."""
        headers = response.headers
        self.id = self.id or headers.get("muster-cluster")
        if "muster-cluster" in headers:
            self._responded_at = now
        if "muster-leader" in headers:
            self.leader_seen_at = now
        self.has_responded |= response.is_from_node
        self.routes.record_response(
            response.endpoint, headers.get("muster-node"), headers.get("muster-leader"), to_leader=to_leader
        )
        self.observe_revision(response.header_number("muster-revision"))
        if response.status == 412 and response.is_from_node:
            # The ETag of a failed condition reveals a newer write.
            self.observe_revision(response.etag)

    def is_foreign(self, response: Response) -> bool:
        """Returns whether the response comes from a node of another cluster."""
        return self.id is not None and response.headers.get("muster-cluster", self.id) != self.id

    def may_be_successor(self, response: Response, now: float) -> bool:
        """Records the response of a foreign node, and returns whether its cluster may have replaced this one."""
        is_the_only_cluster = self.routes.record_foreign_cluster(response.endpoint, response.headers["muster-cluster"])
        age = response.header_number("muster-cluster-age")
        if response.to_error(writes=False).code == "cluster_replaced":
            # No node can refute a drill's claim while all restart. But a successor may have been restored in advance.
            has_worked_since = now - self.leader_seen_at + AGE_TOLERANCE < (age or 0)
            return not has_worked_since or self.routes.mostly_lead_to(response.headers["muster-cluster"])
        is_new = age is not None and age <= now - self._responded_at + AGE_TOLERANCE
        # A registry that is merely down may still record the current cluster.
        return is_the_only_cluster and is_new and not self.settings.registries

    def is_claim_refuted(self, claim: Response, readiness: Response) -> bool:
        """Returns whether a response to `/readyz` shows that this cluster has worked since the claimant was created."""
        if readiness.headers.get("muster-cluster") != self.id:
            return False
        # A leftover node without a quorum cannot hold the client against most of its endpoints.
        if self.routes.mostly_lead_to(claim.headers["muster-cluster"]):
            return readiness.is_success
        quorum_age = readiness.header_number("muster-quorum-age")
        claim_age = claim.header_number("muster-cluster-age") or 0
        return readiness.is_success or (quorum_age is not None and quorum_age + AGE_TOLERANCE < claim_age)

    def handle_record(self, record: BootstrapRecord) -> None:
        """Moves to the recorded cluster. A record without nodes may be outdated, so it only pins a new client."""
        if record.has_nodes or self.id is None:
            self.switch_to(record.cluster_id)

    def check_not_replaced(self, used_id: str | None, *, in_background: bool) -> None:
        """Raises `ClusterReplacedError` if an operation has so far used another cluster than the current one.

        The first call of the application after a replacement raises too, because the writes that it has seen may be
        gone. The client's background work does not use up that report.
        """
        if not in_background:
            used_id = self._unreported_old_id or used_id
            self.mark_replacement_reported()
        check_same_cluster(used_id, self.id)

    def mark_replacement_reported(self) -> None:
        """Records that the application knows about the latest replacement."""
        self._unreported_old_id = None

    def earn_hedge_token(self) -> None:
        """Records a response that needed no hedged request."""
        self._hedge_tokens = min(self._hedge_tokens + 1, MAX_HEDGE_TOKENS)

    def try_spend_on_hedge(self) -> bool:
        """Takes the tokens for one hedged request, and returns false if there are not enough."""
        if self._hedge_tokens < HEDGE_COST:
            return False
        self._hedge_tokens -= HEDGE_COST
        return True

    def switch_to(self, new_id: str) -> None:
        """Pins the client to this cluster."""
        if self.id not in (None, new_id):
            # Revisions, sessions and nodes of the old cluster mean nothing in the new one.
            self._unreported_old_id = self.id
            self.revision = 0
            self.session.restart()
            self.routes = Routes(self.settings.endpoints, self.random)
        self.id = new_id


def check_same_cluster(old_id: str | None, new_id: str | None) -> None:
    """Raises `ClusterReplacedError` if both ids are known and differ."""
    if old_id and new_id and old_id != new_id:
        message = f"cluster {old_id} was replaced by cluster {new_id}, so recent writes may be lost"
        raise ClusterReplacedError(message, old_id=old_id, new_id=new_id)
