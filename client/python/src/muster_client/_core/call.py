"""One call with all its attempts: retries, hedged requests, the deadline, and whether a write may have been applied.

    with Call(request, cluster, now) as call:
        while True:
            call.poll_attempt(now)     # an attempt to start, if one is due
            ...                        # wait for an attempt to end, or until call.next_attempt_at
            call.handle_response(...)  # true once the call has succeeded
            call.handle_failure(...)   # these three raise once the call has failed

Invariants:

- All attempts of a write carry the same identity, and none starts after the cluster may have forgotten that identity.
- An error has `maybe_applied` unless no attempt can have been applied.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from ..errors import (
    ClusterReplacedError,
    CompactedError,
    ConditionFailedError,
    MusterError,
    ProtocolError,
    UnavailableError,
)
from .arguments import format_duration
from .cluster import Cluster
from .messages import Cause, Kind, NoResponseError, Request, Response, TemporaryProxyError, WrongNameError
from .retry import Next, max_backoff, next_step
from .session import DEDUP_WINDOW, WriteId

logger = logging.getLogger("muster_client")

MAX_IN_FLIGHT = 3
"""The most concurrent attempts of one call. Three reach a live node when two out of five are down."""
MAX_NODE_WAIT = 60.0
"""The longest `timeout` that a node accepts."""
MAX_TIMEOUT_FACTOR = 5
"""How far the limits of an attempt grow while no node responds."""
SEARCH_PAUSE = 0.05
"""How often a call without any address checks whether a registry has named one."""

_HEDGED_KINDS = (Kind.READ, Kind.WRITE)


@dataclass(slots=True, eq=False)
class Exchange:
    """A request to one IP address, and its response.

    Attributes:
        moves_until: Until when a large request or a response is known or assumed to move.
    """

    endpoint: str
    address: str
    moves_until: float = -math.inf


@dataclass(slots=True)
class Activity:
    """The unfinished exchanges of a call. The transport keeps them current.

    Attributes:
        hedge_delay: How long a transfer may pause before it counts as stalled.
    """

    hedge_delay: float = 0
    exchanges: list[Exchange] = field(default_factory=list)

    @property
    def moves_until(self) -> float:
        """Until when some exchange counts as moving."""
        return max([exchange.moves_until for exchange in self.exchanges]) if self.exchanges else -math.inf

    @property
    def busy_until(self) -> float:
        """Until when another copy of the request would only take the bandwidth of a transfer."""
        return self.moves_until + self.hedge_delay

    def is_awaiting(self, endpoint: str, address: str) -> bool:
        """Returns whether this address has not yet responded."""
        return any((it.endpoint, it.address) == (endpoint, address) for it in self.exchanges)


@dataclass(slots=True, eq=False)
class Attempt:
    """A request to one node, whose response must end within `timeout` seconds.

    Attributes:
        connect_timeout: The limit for the TCP handshake.
        step_timeout: The limit for the name lookup, and for the TLS handshake.
        head_timeout: How soon after the last progress of the upload the response must begin.
    """

    endpoint: str
    request: Request[Any]
    connect_timeout: float
    step_timeout: float
    head_timeout: float
    timeout: float
    activity: Activity = field(default_factory=Activity)


class Call:
    """The state of one call.

    Attributes:
        deadline: When the call ends at the latest.
        next_attempt_at: When `poll_attempt` is due. It is infinite while the call only waits for responses.
    """

    def __init__(
        self, request: Request[Any], cluster: Cluster, now: float, count_addresses: Callable[[str], int] = lambda _: 1
    ) -> None:
        self._query = request.query
        if self._query.get("consistency", "") is None:
            self._query = {**self._query, "consistency": cluster.settings.consistency}
        self._is_local_read = self._query.get("consistency") == "local"
        self._writes = request.writes
        self._count_addresses = count_addresses
        self._request = request
        self._cluster = cluster
        self._timeout = request.timeout or cluster.settings.timeout
        self.deadline = now + self._timeout
        self.next_attempt_at = now
        self._cluster_id = request.cluster_id
        self._in_flight: list[Attempt] = []
        # One attempt may wait until the deadline, because a slow response would be as slow again. Once it is overdue,
        # the call retries next to it.
        self._open_ended: Attempt | None = None
        self._open_ended_since = now
        self.activity = Activity(min(cluster.settings.hedge_after, cluster.settings.attempt_timeout), [])
        self._timeouts: dict[str, int] = {}
        self._rejections: dict[str, int] = {}
        self._may_be_hedged = request.kind in _HEDGED_KINDS
        self._was_hedged = False
        self._was_slow = False
        self._failures = 0
        self._maybe_applied = False
        # When the first attempt started that may have been applied or is still in flight.
        self._first_sent_at = now
        self._last_refusal: MusterError | None = None
        self._silent_nodes: dict[str, str] = {}
        self._write_id: WriteId | None = None
        self._idempotency_key = request.headers.get("idempotency-key")
        if self._writes and not self._idempotency_key:
            if request.kind is Kind.WRITE:
                self._write_id = cluster.session.begin_write(now)
            if not self._write_id and request.kind is not Kind.LONG_POLL:
                self._idempotency_key = cluster.session.new_idempotency_key()

    def __enter__(self) -> "Call":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Records that the call has ended. Any thread may call it, also repeatedly."""
        if self._write_id:
            self._cluster.session.settle(self._write_id)

    @property
    def maybe_applied(self) -> bool:
        """Whether the write may be applied if the call ends now."""
        return self._maybe_applied or (self._writes and bool(self._in_flight))

    def is_overdue(self, now: float) -> bool:
        """Returns whether the call is still waiting for an attempt that has exceeded the usual limit."""
        return self._overdue_at() <= now < self.deadline

    def poll_attempt(self, now: float) -> Attempt | None:
        """Returns the attempt to start now, if there is one."""
        if now < self.next_attempt_at:
            return None
        if self._in_flight and now < self.activity.busy_until:
            self.next_attempt_at = self.activity.busy_until
            return None
        self.next_attempt_at = math.inf
        is_retry = len(self._in_flight) == 1 and self.is_overdue(now) and now < self._latest_start()
        is_hedge = bool(self._in_flight) and not is_retry
        endpoint = self._pick_hedge_endpoint(now) if is_hedge else self._pick_endpoint(now)
        if endpoint is None:
            if now < self._overdue_at():
                self.next_attempt_at = min(self.next_attempt_at, self._overdue_at())
            return None

        settings = self._cluster.settings
        # Each whole MiB of the body gets a second to be replicated.
        extra_time: float = len(self._request.body) >> 20
        # While no node responds, the network may just be slow, and the same limits would fail again.
        factor = min(1 + self._timeouts.get(endpoint, 0), MAX_TIMEOUT_FACTOR) if self._timeouts else 1
        step_timeout = settings.attempt_timeout * factor
        time_left = self.deadline - now
        if self._request.kind is Kind.LONG_POLL:
            extra_time = math.inf
        request = self._prepare_request(min(time_left, settings.attempt_timeout + extra_time))
        attempt = Attempt(
            endpoint, request, step_timeout / 2, step_timeout, step_timeout + extra_time, time_left, self.activity
        )
        if self._may_be_hedged and self._open_ended not in self._in_flight:
            self._open_ended_since = now
            self._open_ended = attempt
            attempt.head_timeout = time_left
        self._in_flight.append(attempt)
        if self._may_be_hedged and len(self._in_flight) < MAX_IN_FLIGHT:
            # The open-ended attempt may become overdue before `hedge_after`.
            delay = self.activity.hedge_delay if attempt is self._open_ended else settings.hedge_after
            self.next_attempt_at = now + delay
        return attempt

    def handle_stall(self, now: float) -> None:
        """Brings the next hedge forward, because a large request has gone to a silent node."""
        if self._may_be_hedged and 0 < len(self._in_flight) < MAX_IN_FLIGHT:
            self.next_attempt_at = now

    def is_routine(self, status: int, headers: Mapping[bytes, bytes]) -> bool:
        """Returns whether a response comes from a healthy node of the client's cluster, so any thread may handle it.

        That changes only state that concurrent threads cannot corrupt: the session, the highest revision, and hints
        such as the order of the routes, where a lost update is harmless.
        """
        # Without a leader, a local read looks for a better node.
        lacks_leader = self._is_local_read and b"muster-leader" not in headers
        is_healthy = b"muster-node" in headers and b"muster-successor" not in headers and not lacks_leader
        cluster_id = headers.get(b"muster-cluster", b"").decode("utf-8", "replace")
        return status < 421 and is_healthy and cluster_id == self._cluster.id

    def handle_response(self, attempt: Attempt, response: Response, now: float) -> bool:
        """Returns whether the response is the result of the call. For a read, that includes a node's 404."""
        self._cluster.follow_response(response)
        if self._cluster.is_foreign(response) or response.status == 421:
            self.handle_failure(attempt, self._foreign_node_error(response), now)
            return False
        return self.handle_own_response(attempt, response, now)

    def handle_own_response(self, attempt: Attempt, response: Response, now: float) -> bool:
        """Like `handle_response`, but skips the checks for another cluster, which `is_routine` has already made."""
        writes, status = self._writes, response.status
        # A late response of a node without a leader must not bring later reads back to that node.
        lacks_leader = self._is_local_read and b"muster-leader" not in response.headers
        self._cluster.record_response(response, keeps_reads=not (self._request.to_leader or lacks_leader))
        if b"muster-node" in response.headers and (200 <= status < 300 or (status == 404 and not writes)):
            # Avoid the nodes that were asked earlier. Those asked later had less time to respond.
            for slower in self._in_flight:
                if slower is attempt:
                    break
                if slower.endpoint != attempt.endpoint:
                    self._cluster.routes.record_failure(slower.endpoint, now)
            if not self._was_hedged:
                self._cluster.earn_hedge_token()
            return True

        error = response.to_error(writes=writes)
        self._cluster.may_be_rolled_back |= error.code == "too_stale" and self._cluster.revision > 0
        if isinstance(error, ProtocolError) and self._is_final_status(response.status):
            _increment(self._rejections, attempt.endpoint)
        elif isinstance(error, ProtocolError) and not response.is_success:
            error = TemporaryProxyError(str(error), maybe_applied=error.maybe_applied)
        # `Retry-After` counts whole seconds, which is too long to wait for an election.
        retry_after = response.header_number(b"retry-after") if error.code == "overloaded" else None
        was_applied = writes and error.code == "internal" and b"muster-revision" in response.headers
        self.handle_failure(attempt, error, now, retry_after or 0, is_final=was_applied)
        return False

    def handle_failure(
        self, attempt: Attempt, error: MusterError, now: float, retry_after: float = 0, *, is_final: bool = False
    ) -> None:
        """Schedules the next attempt, or raises the error of the call."""
        logger.debug("%s %s failed: %s", self._request.method, self._request.path, error)
        self._in_flight.remove(attempt)
        if isinstance(error, NoResponseError) and error.cause is Cause.DESCRIPTORS:
            error = UnavailableError(str(error))
        step = Next.GIVE_UP if is_final else next_step(error, self._failures)
        if self._write_id and error.code == "conflict":
            if not self.maybe_applied and not error.maybe_applied:
                self._fall_back_to_idempotency_key(now)
                return
            # A rejected session does not reveal the outcome of the other attempts, but another node may know it.
            step = Next.ELSEWHERE

        is_unreachable = False
        if isinstance(error, NoResponseError):
            self._maybe_applied |= self._writes and error.was_sent and not error.is_preliminary
            self._silent_nodes[attempt.endpoint] = str(error)
            is_unreachable = not error.was_sent and error.cause is not Cause.SLOW
            self._was_slow |= error.cause is Cause.SLOW
            if error.cause in (Cause.SLOW, Cause.CONNECT_TIMEOUT):
                _increment(self._timeouts, attempt.endpoint)
            # Certificates that have worked before may be in the middle of a rotation.
            elif error.cause is Cause.CREDENTIALS and not self._cluster.has_responded:
                _increment(self._rejections, attempt.endpoint)
        else:
            self._maybe_applied |= error.maybe_applied
            self._last_refusal = error
            self._timeouts.clear()
            if isinstance(error, WrongNameError):
                _increment(self._rejections, attempt.endpoint)
            if error.code == "wrong_cluster" and not isinstance(error, WrongNameError):
                # Only a registry could still name a node of the client's cluster.
                is_unreachable = not self._cluster.settings.registries
        if step is Next.GIVE_UP:
            raise self._final_error(error)

        pause = self._avoid_node(attempt.endpoint, step, now)
        self._failures += 1
        self.next_attempt_at = now + max(pause, min(retry_after, self._cluster.settings.attempt_timeout))
        if self._in_flight:
            return
        # With less time than this, the next attempt would time out, and the timeout would hide the real error.
        least_time = min(self._timeout / 10, 0.5)
        may_reach_node = self._expects_nodes() or self._maybe_applied or self._was_slow
        is_wrong_address = is_unreachable and pause > 0 and not may_reach_node
        if (
            is_wrong_address
            or self._is_rejected_everywhere()
            or self.next_attempt_at + least_time >= self._latest_start()
        ):
            raise self._final_error(self._last_refusal)

    def _overdue_at(self) -> float:
        if self._open_ended not in self._in_flight:
            return math.inf
        return max(self._open_ended_since, self.activity.moves_until) + self._cluster.settings.attempt_timeout

    def _expects_nodes(self) -> bool:
        return self._cluster.has_responded or self._cluster.settings.wait_for_ready

    def _is_final_status(self, status: int) -> bool:
        """Returns whether a server that is not a node would send the same status again."""
        if status == 404 or 200 <= status < 300:
            # Some proxies have no route while no node is ready, or show a page of their own.
            return not self._expects_nodes()
        return 300 <= status < 500 and status not in (408, 425, 429)

    def _is_rejected_everywhere(self) -> bool:
        endpoints = self._cluster.routes.endpoints
        rejected = [self._rejections.get(it, 0) >= max(self._count_addresses(it), 1) for it in endpoints]
        return bool(rejected) and all(rejected)

    def _pick_endpoint(self, now: float) -> str | None:
        if not self.maybe_applied:
            self._first_sent_at = now
        # These come first, because another thread may follow a takeover just after the check.
        current_id, routes = self._cluster.id, self._cluster.routes
        try:
            self._cluster.check_not_replaced(self._cluster_id, in_background=self._request.in_background)
        except ClusterReplacedError as replaced:
            raise self._final_error(replaced) from None
        has_nodes = routes.has_nodes
        if not has_nodes and now + SEARCH_PAUSE < self._latest_start():
            # The client has followed a takeover, and the registries have not yet named a node of the successor.
            self.next_attempt_at = now + SEARCH_PAUSE
            return None
        if now >= self.deadline or not self._is_deduplicated(now) or not has_nodes:
            raise self._final_error(self._last_refusal)
        self._cluster_id = current_id or self._cluster_id
        to_leader = self._request.to_leader
        # An overdue attempt counts as timed out. As a last resort, its node is asked again on a new connection.
        overdue = []
        for attempt in self._in_flight:
            overdue.append(attempt.endpoint)
            if routes.is_healthy(attempt.endpoint):
                routes.record_failure(attempt.endpoint, now)
        return routes.pick_usable(now, to_leader=to_leader, excluded=overdue) or routes.pick(now, to_leader=to_leader)

    def _pick_hedge_endpoint(self, now: float) -> str | None:
        routes = self._cluster.routes
        asked = Counter(attempt.endpoint for attempt in self._in_flight)
        endpoint = routes.pick_usable(now, to_leader=self._request.to_leader, excluded=asked)
        if endpoint is None and not any(map(self._count_addresses, asked)):
            # Another attempt would wait for the same name lookup.
            self.next_attempt_at = now + self.activity.hedge_delay
            return None
        # Each address of a name is a node. The only address may be a load balancer's, with several nodes behind it.
        least_nodes = 2 if routes.may_be_balancer else 1
        untried = (name for name in asked if asked[name] < max(self._count_addresses(name), least_nodes))
        endpoint = endpoint or next(untried, None)
        is_in_time = now < self._latest_start() and self._is_deduplicated(now)
        if endpoint is None or not is_in_time or not self._cluster.try_spend_on_hedge():
            return None
        self._was_hedged = True
        return endpoint

    def _prepare_request(self, head_timeout: float) -> Request[Any]:
        """Adds the parameters and headers that depend on the client's state or on the attempt."""
        request = self._request.copy()
        query = request.query = {**self._query}
        # The node must give up before the client does, so that the client still learns the outcome.
        query["timeout"] = _format_node_timeout(head_timeout)
        if self._request.reads_own_writes or self._is_local_read:
            query["min_revision"] = max(int(query.get("min_revision") or 0), self._cluster.revision) or None
        if self._maybe_applied and request.kind is Kind.RING_WRITE:
            request.first_sent_at = self._first_sent_at
        if self._write_id:
            query["session"] = str(self._write_id)
        if self._idempotency_key:
            request.headers = {**request.headers, "idempotency-key": self._idempotency_key}
        request.cluster_id = self._cluster_id
        return request

    def _avoid_node(self, endpoint: str, step: Next, now: float) -> float:
        """Steers the next attempt away from a node, and returns the pause before that attempt."""
        routes = self._cluster.routes
        if step is Next.ELSEWHERE:
            routes.record_failure(endpoint, now)
            if routes.pick_usable(now):
                return 0
        else:
            # The node may be on the minority side of a partition.
            routes.deprioritize(endpoint, forget_leader=self._request.to_leader)
        return max_backoff(self._failures) * self._cluster.random.uniform(0.5, 1)

    def _fall_back_to_idempotency_key(self, now: float) -> None:
        self._cluster.session.record_rejection(now)
        self._write_id = None
        self._idempotency_key = self._cluster.session.new_idempotency_key()
        self.next_attempt_at = now

    def _is_deduplicated(self, now: float) -> bool:
        return not self._writes or now - self._first_sent_at < DEDUP_WINDOW

    def _latest_start(self) -> float:
        """Returns when the last attempt may start. A later write would turn a clean failure into an unknown outcome."""
        if self._writes and not self._maybe_applied:
            return self.deadline - _response_margin(self._timeout)
        return self.deadline

    def _foreign_node_error(self, response: Response) -> MusterError:
        message = self._cluster.describe_foreign_node(response)
        # A node rejects a request that names another cluster, but a client's first requests name none.
        maybe_applied = self._writes and response.status != 421
        return UnavailableError(message, code="wrong_cluster", maybe_applied=maybe_applied)

    def _final_error(self, error: MusterError | None) -> MusterError:
        """Returns the error of the whole call. A node's refusal is preferred, because it says more than a timeout."""
        if error is None:
            reasons = "; ".join(self._silent_nodes.values()) or "the timeout left no time for an attempt"
            error = UnavailableError(f"no node responded: {reasons}")
        if error.code == "unauthenticated" and (context := self._cluster.settings.token_context):
            error.args = (f"{error}; `muster login {context}` renews the context's login",)
        # A background task, such as a cache, cannot follow the advice.
        if error.can_read_locally and not self._request.in_background:
            error.args = (f'{error}; to read the node\'s own copy, which may be stale, pass consistency="local"',)
        # These are definite, because the cluster responds to a retry with the outcome of the first attempt.
        if isinstance(error, ConditionFailedError | CompactedError) or error.code == "invalid_value":
            return error
        if self.maybe_applied and not error.maybe_applied:
            # The node's message may say that nothing was written, which is true only of that attempt.
            error.args = (f'one attempt may have applied the write, although another attempt failed with "{error}"',)
            error.maybe_applied = True
        return error


def _increment(counts: dict[str, int], endpoint: str) -> None:
    """Counts in a plain `dict`, because most calls would create a `Counter` and never use it."""
    counts[endpoint] = counts.get(endpoint, 0) + 1


@lru_cache(16)
def _format_node_timeout(head_timeout: float) -> str:
    return format_duration(min(max(head_timeout - _response_margin(head_timeout), 0.001), MAX_NODE_WAIT))


def _response_margin(timeout: float) -> float:
    """Returns the part of a timeout that is reserved for the response to arrive."""
    return max(timeout / 10, min(0.1, timeout / 2))
