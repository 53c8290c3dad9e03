"""Checks each node once for all watches on it, so that quiet watches cost little.

A watch normally gets a progress report every second, and checks its node with those. A client's first few watches do
just that. All others, the *followers*, get a report only every few seconds, and share one more stream from their node,
the *heartbeat*, which gets one every second:

    the fault                       who notices it                                     after at most
    the node dies                   each follower, whose connection ends               at once
    the node loses its leader       the heartbeat, by two reports without a leader     2 s
    the node freezes                the heartbeat, by its silence                      6 s
    one connection is dropped       the heartbeat, by the follower's missing report    6 s

A follower's report counts as missing only once the heartbeat has shown that the node ran after it was due. So a node
that pauses for a few seconds loses no watches. If there can be no heartbeat, the followers reconnect and do without.
"""

import asyncio
import contextlib
import math
from dataclasses import dataclass, field

from .._core.call import Attempt
from .._core.cluster import Cluster
from .._core.messages import NoResponseError
from .._core.watch import IDLE_TIMEOUT, PROGRESS_INTERVAL, RELAXED_PROGRESS_INTERVAL, WatchCursor
from ..errors import MusterError
from . import descriptors
from .connection import Connection
from .tasks import TimeLimitError, abandon, now, spawn
from .transport import Transport

MAX_INDEPENDENT = 2
"""How many watches check their nodes by themselves. For so few, a heartbeat would cost more than it saves."""
MAX_CONNECTS = 20
"""How many connections a heartbeat tries, because a load balancer may lead them to other nodes."""
CONNECT_TIMEOUT = 2.0
"""How long all of those connections may take together."""
RECONNECT_PAUSE = 0.05

_Node = tuple[str, str, bytes | None]
"""An endpoint, its IP address, and the id of the node behind it."""


@dataclass(slots=True, eq=False)
class Follower:
    """A connection of a watch that relies on a heartbeat.

    Attributes:
        waiting_since: Since when the watch has waited for data. It is infinite while the watch does not read.
        is_abandoned: Whether the connection was closed only because its node has no heartbeat.
    """

    node: _Node
    connection: Connection
    cursor: WatchCursor
    waiting_since: float = math.inf
    is_abandoned: bool = False


@dataclass(slots=True)
class _Heartbeat:
    task: asyncio.Task[None] = field(init=False)
    followers: set[Follower] = field(default_factory=set)
    last_report_at: float = -math.inf


class Heartbeats:
    """The heartbeats of one client. Each runs for as long as it has followers.

    Attributes:
        independent: The watches that `admit_independent` has admitted. They remove themselves when they disconnect.
    """

    def __init__(self, cluster: Cluster, transport: Transport) -> None:
        self.independent: set[object] = set()
        self._cluster = cluster
        self._transport = transport
        self._running: dict[_Node, _Heartbeat] = {}

    def admit_independent(self, watch: object) -> bool:
        """Returns whether a watch should check its node by itself."""
        if len(self.independent) < MAX_INDEPENDENT:
            self.independent.add(watch)
        return watch in self.independent

    def add(self, connection: Connection, cursor: WatchCursor) -> Follower:
        """Interrupts the connection if it or its node fails, until `remove`."""
        follower = Follower(_find_node(connection), connection, cursor)
        heartbeat = self._running.get(follower.node)
        if heartbeat is None or heartbeat.task.done():
            heartbeat = self._running[follower.node] = _Heartbeat()
            heartbeat.task = spawn(self._run(follower.node, heartbeat))
        heartbeat.followers.add(follower)
        return follower

    def remove(self, follower: Follower) -> None:
        """Stops checking a connection."""
        if heartbeat := self._running.get(follower.node):
            heartbeat.followers.discard(follower)
            if not heartbeat.followers:
                abandon(self._running.pop(follower.node).task)

    async def _run(self, node: _Node, heartbeat: _Heartbeat) -> None:
        followers = heartbeat.followers
        descriptors.waiting.add(task := asyncio.current_task())
        try:
            while not (fault := await self._follow_node(node, heartbeat)):  # noqa: ASYNC110
                await asyncio.sleep(RECONNECT_PAUSE)
            for follower in followers:
                follower.connection.interrupt(OSError(fault))
        except MusterError:
            # There is no heartbeat, or the cluster was replaced. The followers find out for themselves.
            pass
        finally:
            descriptors.waiting.discard(task)
            for follower in followers:
                follower.is_abandoned = not follower.connection.failure
                follower.connection.interrupt(OSError("its node has no heartbeat"))

    async def _follow_node(self, node: _Node, heartbeat: _Heartbeat) -> str | None:
        """Reads one connection's reports. Returns the node's fault, or `None` if only that connection has failed."""
        followers = heartbeat.followers
        cursor = next(iter(followers)).cursor.new_heartbeat()
        connection = await self._connect(node, cursor)
        with contextlib.closing(connection):
            while True:
                try:
                    data = await connection.read_chunk(now() + IDLE_TIMEOUT)
                except TimeLimitError:
                    _interrupt_overdue(followers, now() - PROGRESS_INTERVAL / 2)
                    return None
                except OSError:
                    return None
                self._cluster.check_not_replaced(cursor.cluster_id, in_background=True)
                try:
                    messages = list(cursor.handle_data(data))
                except NoResponseError as error:
                    return f"its heartbeat has ended: {error}"
                except MusterError:
                    # The client may have a new token, or another follower's keys may still be readable.
                    return None
                if any(message.event is None for message in messages):
                    _interrupt_overdue(followers, heartbeat.last_report_at)
                    heartbeat.last_report_at = now()

    async def _connect(self, node: _Node, cursor: WatchCursor) -> Connection:
        endpoint, address, _ = node
        request = cursor.connect_request(in_background=True)
        # `race` would lose a connection that opens just as the last follower leaves, and nothing would close it.
        deadline = now() + CONNECT_TIMEOUT
        for _ in range(MAX_CONNECTS):
            left = deadline - now()
            attempt = Attempt(endpoint, request, left, left, left, left)
            response, connection = await self._transport.send_to_address(attempt, address)
            if connection and _find_node(connection) == node:
                response.decode(request)
                return connection
            if connection:
                connection.close()
            elif response.headers.get(b"muster-node") == node[2]:
                raise response.to_error(writes=False)
        raise NoResponseError(endpoint, "its connections lead to other nodes", was_sent=True)


def _find_node(connection: Connection) -> _Node:
    return connection.endpoint, connection.address, connection.headers.get(b"muster-node")


def _interrupt_overdue(followers: set[Follower], due_before: float) -> None:
    for follower in followers:
        if follower.waiting_since + RELAXED_PROGRESS_INTERVAL < due_before:
            follower.connection.interrupt(TimeLimitError())
