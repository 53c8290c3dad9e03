"""Discovery of nodes: first through registries, then through the nodes themselves.

A call waits for discovery only at the client's start. After that discovery runs in the background, and a failed
search changes nothing.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar
from urllib.parse import urlsplit

from .._core.call import Attempt
from .._core.cluster import Cluster, Sighting
from .._core.codec import MALFORMED, Json
from .._core.messages import Cause, NoResponseError, Request, Response
from .._core.settings import parse_discovered_endpoint
from ..errors import AuthenticationError, MusterError, PermissionDeniedError, UnavailableError
from .tasks import TimeLimitError, first_success, now, race, spawn
from .transport import Transport

T = TypeVar("T")

logger = logging.getLogger("muster_client")

REFRESH_INTERVAL = 30.0
URGENT_REFRESH_INTERVAL = 1.0
"""The interval between searches while the leader's address is unknown or requests keep failing."""
TIMEOUT = 1.0
"""How long a server may take while the client has an alternative. Servers respond to these requests from memory."""
LATE_REGISTRY_SHARE = 0.25
"""The part of `TIMEOUT` that the other registries get once one has sent its record."""
START_PAUSE = 0.25
"""The pause between searches while a call waits for the first node to register."""
CONCURRENT_PROBES = 32

_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


class Discovery:
    """Keeps the routes of one client up to date."""

    def __init__(self, cluster: Cluster, transport: Transport) -> None:
        self._cluster = cluster
        self._settings = cluster.settings
        self._transport = transport
        self._searches: dict[str, tuple[float, asyncio.Task[None]]] = {}
        self._first_lookup: asyncio.Task[None] | None = None
        self._pin_deadline = math.inf
        self._registry_failures: dict[str, MusterError] = {}

    async def prepare_call(self, timeout: float) -> None:
        """Asks the registries for the cluster's id before the first call, and for nodes whenever none is known.

        Raises:
            UnavailableError: No node is known.
        """
        if not self._settings.registries:
            return
        deadline = now() + timeout
        has_nodes = bool(self._cluster.routes.endpoints)
        if has_nodes and self._first_lookup and self._first_lookup.done() and not self._cluster.has_responded:
            # A node behind NAT corrects its registration soon after its start.
            self.search_registries_when_due()
        while True:
            if self._first_lookup is None or (self._first_lookup.done() and not self._cluster.routes.endpoints):
                # The search ends a little earlier than the call, which can then report the step that timed out.
                self._first_lookup = spawn(self._search_registries((deadline - now()) * 0.98))
            if has_nodes:
                # The call can do without the registries, so it soon stops waiting for them, and so do later calls.
                sources = len(self._settings.registries)
                self._pin_deadline = min(self._pin_deadline, now() + TIMEOUT * sources)
                deadline = min(now() + timeout / 2, self._pin_deadline)
            if not self._first_lookup.done():
                await asyncio.wait([self._first_lookup], timeout=deadline - now())
            if self._cluster.routes.endpoints:
                return
            failures = [self._registry_failures.get(registry) for registry in self._settings.registries]
            if not any(map(self._may_pass, failures)) or now() + START_PAUSE >= deadline:
                reasons = "; ".join(str(failure or "a registry did not respond in time") for failure in failures)
                raise UnavailableError(f"the registries named no node: {reasons}")
            await asyncio.sleep(START_PAUSE)

    def refresh_members_when_due(self, endpoint: str) -> None:
        """Asks a node that has just responded for the other members."""
        if self.is_refresh_due(now()):
            self._start_search_when_due("members", 0, lambda: self._refresh_members(endpoint))

    def is_refresh_due(self, at: float) -> bool:
        """Returns whether `refresh_members_when_due` has work. Any thread may call it."""
        if not self._settings.discovery or not self._is_due("members", URGENT_REFRESH_INTERVAL, at):
            return False
        return self._cluster.routes.needs_leader_address or self._is_due("members", REFRESH_INTERVAL, at)

    def check_rollback_when_due(self, endpoint: str) -> None:
        """Asks a node for the cluster's latest revision, if a node has failed to reach the client's."""

        async def check() -> None:
            with contextlib.suppress(MusterError):
                await self._send(endpoint, self._cluster.begin_rollback_check())

        if self._cluster.may_be_rolled_back:
            self._start_search_when_due("revision", 0, check)

    def search_registries_when_due(self) -> None:
        """Asks the registries for nodes again, because requests are failing."""
        if self._settings.registries:
            search = partial(self._search_registries, min(self._settings.timeout, REFRESH_INTERVAL))
            self._start_search_when_due("registries", URGENT_REFRESH_INTERVAL, search)

    async def read_elsewhere_when_due(self, attempt: Attempt, deadline: float) -> Response | None:
        """Repeats a local read at the other nodes, and moves later reads to the first one that has a leader.

        Returns that node's response if it comes soon. Otherwise the search continues in the background.
        """
        routes = self._cluster.routes
        found: list[Response] = []

        async def read(endpoint: str) -> Response:
            if endpoint == attempt.endpoint:
                self._transport.rotate_addresses(endpoint)
            response = await self._fetch(endpoint, attempt.request)
            is_served = response.is_success or response.status == 404
            if not is_served or b"muster-leader" not in response.headers or self._cluster.is_foreign(response):
                raise UnavailableError(f"{endpoint} has no leader either")
            return response

        async def search() -> None:
            with contextlib.suppress(MusterError):
                found.append(await first_success(read, others, self._settings.hedge_after / 6))
                if routes is self._cluster.routes:
                    self._cluster.record_response(found[0], keeps_reads=True)

        others = [it for it in routes.endpoints if it != attempt.endpoint or self._transport.count_addresses(it) > 1]
        if others and (task := self._start_search_when_due("leader", URGENT_REFRESH_INTERVAL, search)):
            await asyncio.wait([task], timeout=min(self._settings.hedge_after, deadline - now()))
        return found[0] if found else None

    async def follow_registries(self) -> None:
        """Asks all registries. Follows the first record that the rules allow, and any record that replaces it."""
        asked = [spawn(self._fetch_cluster(registry, TIMEOUT)) for registry in self._settings.registries]
        for response in asyncio.as_completed(asked):
            if _to_sighting(await response):
                await asyncio.wait(asked, timeout=TIMEOUT * LATE_REGISTRY_SHARE)
                break
        is_confirmed = False
        for record in [_to_sighting(task.result()) for task in asked if task.done()]:
            if record and (not is_confirmed or self._cluster.id in record.replaces):
                self._cluster.follow_named(record)
                is_confirmed |= self._cluster.id == record.cluster_id

    def close(self) -> None:
        """Stops the searches."""
        for _, task in self._searches.values():
            task.cancel()
        if self._first_lookup:
            self._first_lookup.cancel()

    def _may_pass(self, failure: MusterError | None) -> bool:
        """Returns whether a call should ask a registry again after this failure."""
        if isinstance(failure, NoResponseError) and failure.cause is not Cause.OTHER:
            return failure.cause is Cause.SLOW
        return self._settings.wait_for_ready and not isinstance(failure, AuthenticationError | PermissionDeniedError)

    def _start_search_when_due(
        self, kind: str, interval: float, search: Callable[[], Coroutine[Any, Any, None]]
    ) -> asyncio.Task[None] | None:
        if self._is_due(kind, interval, now()):
            self._searches[kind] = (now(), spawn(search()))
            return self._searches[kind][1]
        return None

    def _is_due(self, kind: str, interval: float, at: float) -> bool:
        started_at, task = self._searches.get(kind, (-math.inf, None))
        return at - started_at >= interval and (task is None or task.done())

    async def _search_registries(self, timeout: float) -> None:
        """Adds the nodes of the first registry that lists any. A slow registry does not hold up the next."""
        deadline = now() + timeout

        async def ask(registry: str) -> dict[str, str]:
            try:
                if listed := await self._list_registered_nodes(registry, deadline - now()):
                    return listed
                pinned = f" ({self._cluster.id})" if self._cluster.id else ""
                raise UnavailableError(f"{registry} knows no node of the cluster {self._settings.cluster!r}{pinned}")
            except MALFORMED as error:
                self._registry_failures[registry] = UnavailableError(f"{registry} sent an invalid list: {error}")
            except MusterError as error:
                self._registry_failures[registry] = error
            raise self._registry_failures[registry]

        async def ask_again() -> dict[str, str]:
            # While one registry is frozen, another may start, or get its first node.
            while True:
                await asyncio.sleep(URGENT_REFRESH_INTERVAL)
                for registry in list(self._registry_failures):
                    with contextlib.suppress(MusterError, TimeLimitError):
                        return await race(ask(registry), timeout=TIMEOUT)

        if len(self._settings.registries) > 1:
            # The first registry may have missed a takeover, and still list nodes of the old cluster.
            await self.follow_registries()
        try:
            listed = await race(first_success(ask, self._settings.registries, TIMEOUT), ask_again())
        except MusterError as error:
            logger.debug("the registries returned no nodes: %s", error)
        else:
            # With discovery, the nodes know better: the registry may be partitioned from some of them.
            self._cluster.routes.merge(listed, is_complete=not self._settings.discovery)

    async def _list_registered_nodes(self, registry: str, timeout: float) -> dict[str, str]:
        request = Request(path="/nodes", query={"cluster": self._settings.cluster}, decode=Response.json)
        listing, cluster = await asyncio.gather(
            self._ask_registry(registry, request, timeout), self._fetch_cluster(registry, timeout)
        )
        nodes = [node for node in listing["nodes"] if not node.get("replica")]
        if record := _to_sighting(cluster):
            self._cluster.follow_named(record)
        if record or cluster.get("disputed"):
            if self._cluster.id is None:
                raise UnavailableError(f"several clusters are called {self._settings.cluster!r}; run `muster doctor`")
            nodes = [node for node in nodes if node["cluster_id"] in (None, self._cluster.id)]
        # Nodes that have not joined a cluster have no data, so they are tried last.
        self._cluster.random.shuffle(nodes)
        nodes.sort(key=lambda node: node["cluster_id"] is None)
        listed = {self._registered_endpoint(node): node["id"] for node in nodes}
        listed = await self._find_published_node(registry, listed) | listed
        self._transport.recipients.add_registered(registry, listed)
        return listed

    def _registered_endpoint(self, node: Json) -> str:
        address = node["http"]
        if _is_unspecified(address):
            host = f"[{node['observed_ip']}]" if ":" in node["observed_ip"] else node["observed_ip"]
            address = f"{host}:{address.rpartition(':')[2]}"
        return parse_discovered_endpoint(address, self._settings.scheme)

    async def _find_published_node(self, registry: str, listed: dict[str, str]) -> dict[str, str]:
        """Looks for a listed node behind a published Docker port, which is all that Docker Desktop's host reaches."""
        registry_url = urlsplit(registry)
        node_url = urlsplit(next(iter(listed), registry))
        if registry_url.hostname not in _LOOPBACK_HOSTS or node_url.hostname in _LOOPBACK_HOSTS:
            return {}
        endpoint = f"{self._settings.scheme}://{registry_url.netloc.rpartition(':')[0]}:{node_url.port}"
        node_id = await self._probe_node_id(endpoint)
        return {endpoint: node_id} if node_id and node_id in listed.values() else {}

    async def _fetch_cluster(self, registry: str, timeout: float) -> Json:
        """Returns what a registry knows about the cluster's name, which is nothing if it does not respond."""
        with contextlib.suppress(MusterError, *MALFORMED):
            listed = await self._ask_registry(registry, Request(path="/clusters", decode=Response.json), timeout)
            return next((cluster for cluster in listed["clusters"] if cluster["name"] == self._settings.cluster), {})
        return {}

    async def _refresh_members(self, endpoint: str) -> None:
        routes = self._cluster.routes
        request = Request(path="/cluster/members", cluster_id=self._cluster.id, decode=Response.json)
        try:
            view = await self._send(endpoint, request)
            leader_id = view["leader"]
            members = [member for member in view["members"] if not member.get("replica")]
            # A client that was given a read replica stays with it, because the other nodes may be far away.
            if any(member.get("replica") and member["id"] == view["local"] for member in view["members"]):
                members = []
            # A node without a leader may be partitioned from members that this client can reach.
            listed = {
                parse_discovered_endpoint(member["http"], self._settings.scheme): member["id"]
                for member in members
                if (member["state"] in ("alive", "suspect") or not leader_id) and not _is_unspecified(member["http"])
            }
        except (MusterError, *MALFORMED) as error:
            logger.debug("failed to list the members: %s", error)
            return

        self._transport.recipients.add_members(endpoint, listed)
        # An address inside Docker may be unreachable, and calls would time out on it although another address works.
        unverified = [address for address in listed if not routes.is_healthy(address)]
        reachable = dict(listed)
        for start in range(0, len(unverified), CONCURRENT_PROBES):
            batch = unverified[start : start + CONCURRENT_PROBES]
            for address, node_id in zip(batch, await asyncio.gather(*map(self._probe_node_id, batch)), strict=True):
                if node_id != listed[address]:
                    del reachable[address]
        routes.merge(reachable, leader_id, is_complete=leader_id in listed.values())

    async def _probe_node_id(self, endpoint: str) -> str | None:
        request = Request(path="/livez", decode=lambda response: response.header(b"muster-node"))
        try:
            return await self._send(endpoint, request)
        except MusterError:
            return None

    async def _send(self, endpoint: str, request: Request[T]) -> T:
        return (await self._fetch(endpoint, request)).decode(request)

    async def _fetch(self, endpoint: str, request: Request[T]) -> Response:
        if not self._transport.count_addresses(endpoint):
            await self._transport.look_up(endpoint, REFRESH_INTERVAL)
        attempt = Attempt(endpoint, request, TIMEOUT, TIMEOUT, TIMEOUT, 3 * TIMEOUT)
        response, _ = await self._transport.send(attempt)
        return response

    async def _ask_registry(self, endpoint: str, request: Request[T], timeout: float) -> T:
        attempt = Attempt(endpoint, request, self._settings.attempt_timeout / 2, timeout, timeout, timeout)
        response = await self._transport.send_to_registry(attempt, TIMEOUT)
        if response.is_from_node:
            raise UnavailableError(f"{endpoint} is a node, not a registry")
        return response.decode(request)


def _to_sighting(cluster: Json) -> Sighting | None:
    # A disputed record was made after the registry had lost its data, and may name an empty cluster.
    if "cluster_id" not in cluster or cluster.get("disputed"):
        return None
    cluster_id = cluster["cluster_id"]
    return Sighting(cluster_id, tuple(cluster.get("replaces", ())), is_registered=cluster_id in cluster.get("seen", ()))


def _is_unspecified(address: str) -> bool:
    return address.rpartition(":")[0] in ("", "0.0.0.0", "[::]")
