"""Chooses the node for each attempt, from the known addresses, the leader and recent failures.

Reads stay with one node while it responds, which keeps connections open and spares later reads from waiting for earlier
revisions. Each client starts at a random node. Writes go to the leader if it is known.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from random import Random

MAX_ENDPOINTS = 1024
FIRST_PAUSE = 0.25
"""How long a node is avoided after its first failure: about the duration of an election."""
MAX_PAUSE = 30.0


@dataclass(slots=True, eq=False)
class _Node:
    endpoint: str
    is_configured: bool
    id: str | None = None
    is_listed: bool = False
    """Whether discovery has shown that the address is a node's own."""
    failures: int = 0
    avoid_until: float = -math.inf


class Routes:
    """The known addresses, in the order in which they are tried."""

    def __init__(self, endpoints: Iterable[str], random: Random) -> None:
        self._random = random
        self._nodes = [_Node(endpoint, is_configured=True) for endpoint in dict.fromkeys(endpoints)]
        random.shuffle(self._nodes)
        self._leader_id: str | None = None
        self._unreachable_leader_id: str | None = None

    @property
    def endpoints(self) -> list[str]:
        """All addresses, beginning with the one that is tried first."""
        return [node.endpoint for node in self._nodes]

    @property
    def has_nodes(self) -> bool:
        """Whether any address is known."""
        return bool(self._nodes)

    @property
    def needs_leader_address(self) -> bool:
        """Whether the leader's id is known, but its address has not been searched for yet."""
        return self._leader_id not in (None, self._unreachable_leader_id) and self._find_leader() is None

    @property
    def may_be_balancer(self) -> bool:
        """Whether there is only one address, and it is not known to be a node's own."""
        return len(self._nodes) == 1 and not self._nodes[0].is_listed

    def pick_usable(self, now: float, *, to_leader: bool = False, excluded: Collection[str] = ()) -> str | None:
        """Returns the best address that is neither in backoff nor excluded."""
        leader = self._find_leader() if to_leader else None
        for node in [leader, *self._nodes] if leader else self._nodes:
            if node.avoid_until <= now and node.endpoint not in excluded:
                return node.endpoint
        return None

    def pick(self, now: float, *, to_leader: bool) -> str:
        """Returns the best address. If all are in backoff, returns the one whose backoff ends first."""
        usable = self.pick_usable(now, to_leader=to_leader)
        return usable or min(self._nodes, key=lambda node: node.avoid_until).endpoint

    def is_healthy(self, endpoint: str) -> bool:
        """Returns whether the address is known, and has not failed since its last response."""
        node = self._find(endpoint)
        return node is not None and node.failures == 0

    def record_response(self, endpoint: str, node_id: str | None, leader_id: str | None, *, keeps_reads: bool) -> None:
        """Records a response, which ends the node's backoff. With `keeps_reads`, later reads stay with this node."""
        self._leader_id = leader_id or self._leader_id
        if node := self._find(endpoint):
            node.id = node_id or node.id
            node.failures = 0
            node.avoid_until = -math.inf
            if keeps_reads and self._nodes[:1] != [node]:
                self._nodes = [node, *self._all_except(node)]

    def record_failure(self, endpoint: str, now: float) -> None:
        """Records that a node did not respond, and avoids it with exponential backoff."""
        if node := self._find(endpoint):
            pause = min(FIRST_PAUSE * 2 ** min(node.failures, 16), MAX_PAUSE)
            node.avoid_until = now + self._random.uniform(pause / 2, pause)
            node.failures += 1
            self.deprioritize(endpoint, forget_leader=node.id == self._leader_id)

    def deprioritize(self, endpoint: str, *, forget_leader: bool) -> None:
        """Makes the next attempt go to another node."""
        if forget_leader:
            self._leader_id = None
        if node := self._find(endpoint):
            self._nodes = [*self._all_except(node), node]

    def merge(self, listed: Mapping[str, str], leader_id: str | None = None, *, is_complete: bool) -> None:
        """Adds listed addresses with their node ids. A complete list also removes the other discovered addresses."""
        if is_complete:
            self._nodes = [node for node in self._nodes if node.is_configured or node.endpoint in listed]
        for endpoint, node_id in listed.items():
            if node := self._find(endpoint):
                node.id = node_id
                node.is_listed = True
            elif len(self._nodes) < MAX_ENDPOINTS:
                self._nodes.append(_Node(endpoint, is_configured=False, id=node_id, is_listed=True))
        self._leader_id = leader_id or self._leader_id
        self._unreachable_leader_id = None if self._find_leader() else self._leader_id

    def _all_except(self, excluded: _Node) -> list[_Node]:
        return [node for node in self._nodes if node is not excluded]

    def _find(self, endpoint: str) -> _Node | None:
        for node in self._nodes:
            if node.endpoint == endpoint:
                return node
        return None

    def _find_leader(self) -> _Node | None:
        for node in self._nodes:
            if node.id and node.id == self._leader_id:
                return node
        return None
