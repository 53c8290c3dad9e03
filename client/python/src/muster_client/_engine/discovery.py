"""Discovery of nodes: first through registries, then through the nodes themselves.

A call waits for discovery only at the client's start. After that discovery runs in the background, one search at a
time, and a failed search changes nothing.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar
from urllib.parse import urlsplit

from .._core.call import Attempt
from .._core.cluster import BootstrapRecord, Cluster
from .._core.codec import MALFORMED, Json
from .._core.messages import Request, Response
from .._core.settings import parse_discovered_endpoint
from ..errors import MusterError, UnavailableError
from .tasks import now, spawn
from .transport import Transport

T = TypeVar("T")

logger = logging.getLogger("muster_client")

REFRESH_INTERVAL = 30.0
URGENT_REFRESH_INTERVAL = 1.0
"""The interval between searches while the leader's address is unknown or requests keep failing."""
TIMEOUT = 1.0
"""The timeout of each request. Registries and nodes respond to these requests from memory."""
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
        self._search: asyncio.Task[None] | None = None
        self._searched_at = -math.inf
        self._first_lookup: asyncio.Task[None] | None = None
        self._registry_failures = "the registries did not respond in time"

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
                self._first_lookup = spawn(self._search_registries())
            if not self._first_lookup.done():
                await asyncio.wait([self._first_lookup], timeout=timeout / 2 if has_nodes else deadline - now())
            if self._cluster.routes.endpoints or not self._settings.wait_for_ready or now() + START_PAUSE >= deadline:
                break
            await asyncio.sleep(START_PAUSE)
        if not self._cluster.routes.endpoints:
            raise UnavailableError(f"no node is known: {self._registry_failures}")

    def refresh_members_when_due(self, endpoint: str) -> None:
        """Asks a node that has just responded for the other members."""
        if self._settings.discovery:
            interval = URGENT_REFRESH_INTERVAL if self._cluster.routes.needs_leader_address else REFRESH_INTERVAL
            self._start_search_when_due(interval, lambda: self._refresh_members(endpoint))

    def search_registries_when_due(self) -> None:
        """Asks the registries for nodes again, because requests are failing."""
        if self._settings.registries:
            self._start_search_when_due(URGENT_REFRESH_INTERVAL, self._search_registries)

    async def find_bootstrap_record(self) -> BootstrapRecord | None:
        """Returns the record of the first registry that has one."""
        for registry in self._settings.registries:
            if record := _to_bootstrap_record(await self._fetch_cluster(registry)):
                return record
        return None

    def close(self) -> None:
        """Stops the searches."""
        for task in (self._search, self._first_lookup):
            if task:
                task.cancel()

    def _start_search_when_due(self, interval: float, search: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if now() - self._searched_at >= interval and (self._search is None or self._search.done()):
            self._searched_at = now()
            self._search = spawn(search())

    async def _search_registries(self) -> None:
        """Adds the nodes of the first registry that lists any."""
        failures = []
        for registry in self._settings.registries:
            try:
                listed = await self._list_registered_nodes(registry)
            except (MusterError, *MALFORMED) as error:
                failures.append(f"the registry failed ({error})")
                continue
            if listed:
                # With discovery, the nodes know better: the registry may be partitioned from some of them.
                self._cluster.routes.merge(listed, is_complete=not self._settings.discovery)
                return
            failures.append(f"the registry {registry} knows no node of the cluster {self._settings.cluster!r}")
        self._registry_failures = "; ".join(failures)
        logger.debug("the registries returned no nodes: %s", self._registry_failures)

    async def _list_registered_nodes(self, registry: str) -> dict[str, str]:
        request = Request(path="/nodes", query={"cluster": self._settings.cluster}, decode=Response.json)
        nodes = (await self._send(registry, request, to_registry=True))["nodes"]
        nodes = [node for node in nodes if not node.get("replica")]
        cluster = await self._fetch_cluster(registry)
        if record := _to_bootstrap_record(cluster):
            self._cluster.handle_record(record)
        if record or cluster.get("disputed"):
            if self._cluster.id is None:
                raise UnavailableError(f"several clusters are called {self._settings.cluster!r}; run `muster doctor`")
            nodes = [node for node in nodes if node["cluster_id"] in (None, self._cluster.id)]
        # Nodes that have not joined a cluster have no data, so they are tried last.
        self._cluster.random.shuffle(nodes)
        nodes.sort(key=lambda node: node["cluster_id"] is None)
        listed = {self._registered_endpoint(node): node["id"] for node in nodes}
        return await self._find_published_node(registry, listed) | listed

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

    async def _fetch_cluster(self, registry: str) -> Json:
        """Returns what a registry knows about the cluster's name, which is nothing if it does not respond."""
        with contextlib.suppress(MusterError, *MALFORMED):
            listed = await self._send(registry, Request(path="/clusters", decode=Response.json), to_registry=True)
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
        request = Request(path="/livez", decode=lambda response: response.headers.get("muster-node"))
        try:
            return await self._send(endpoint, request)
        except MusterError:
            return None

    async def _send(self, endpoint: str, request: Request[T], *, to_registry: bool = False) -> T:
        response, _ = await self._transport.send(Attempt(endpoint, request, TIMEOUT, TIMEOUT), to_registry=to_registry)
        if to_registry and response.is_from_node:
            raise UnavailableError(f"{endpoint} is a node, not a registry")
        return response.decode(request)


def _to_bootstrap_record(cluster: Json) -> BootstrapRecord | None:
    # A disputed record was made after the registry had lost its data, and may name an empty cluster.
    if "cluster_id" not in cluster or cluster.get("disputed"):
        return None
    return BootstrapRecord(cluster["cluster_id"], has_nodes=cluster["cluster_id"] in cluster.get("seen", ()))


def _is_unspecified(address: str) -> bool:
    return address.rpartition(":")[0] in ("", "0.0.0.0", "[::]")
