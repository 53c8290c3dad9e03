"""How a client finds the successor of its cluster. The servers are fakes, so that each can stay outdated."""

import json
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from harness import TIMEOUT, FakeServer, Proxy, http_response, wait_until

from muster_client import Client, ClusterReplacedError, UnavailableError

Fake = Callable[[bytes], FakeServer]

OLD_NODE = http_response(404, "", "muster-node: a", "muster-cluster: A")
NEW_NODE = http_response(404, "", "muster-node: b", "muster-cluster: B", "muster-replaces: A")
FENCED_NODE = http_response(421, "", "muster-node: a", "muster-cluster: A", "muster-successor: B", "muster-replaces: A")


@pytest.fixture
def fake() -> Iterator[Fake]:
    with ExitStack() as stack:
        yield lambda response: stack.enter_context(closing(FakeServer(response)))


def record(cluster_id: str, node: FakeServer, *replaces: str) -> bytes:
    """Returns a registry's response to both `/nodes` and `/clusters`."""
    nodes = [{"id": cluster_id.lower(), "http": node.address, "cluster_id": cluster_id}]
    clusters = [{"name": "muster", "cluster_id": cluster_id, "replaces": replaces, "seen": [cluster_id]}]
    return http_response(200, json.dumps({"nodes": nodes, "clusters": clusters}))


def test_a_new_client_searches_for_the_successor_of_a_fenced_node(fake: Fake) -> None:
    fenced = fake(FENCED_NODE)
    registry = fake(record("A", fenced))
    with Client(registries=registry.address, timeout=TIMEOUT) as client, ThreadPoolExecutor() as pool:
        reading = pool.submit(client.get, "k")
        wait_until(lambda: len(registry.requests) > 2 or reading.done())
        registry.response = record("B", fake(NEW_NODE), "A")
        assert (reading.result(), client.cluster_id) == (None, "B")


def test_the_search_for_a_successor_ends_at_the_timeout(fake: Fake) -> None:
    with Client(registries=fake(record("A", fake(FENCED_NODE))).address) as client:
        with pytest.raises(UnavailableError, match="is fenced") as failure:
            client.put("k", "a", timeout=2)
        assert not failure.value.maybe_applied


def test_a_takeover_in_any_registry_outranks_a_stale_record(fake: Fake) -> None:
    stale, current = fake(record("A", fake(OLD_NODE))), fake(record("B", fake(NEW_NODE), "A"))
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        registries = [stale.address, f"127.0.0.1:{frozen.getsockname()[1]}", current.address]
        with Client(registries=registries, timeout=TIMEOUT) as client:
            assert (client.get("k"), client.cluster_id) == (None, "B")


@pytest.mark.usefixtures("slow_registry")
def test_a_successors_response_is_followed_without_waiting_for_the_registries(fake: Fake) -> None:
    node = fake(OLD_NODE)
    with closing(Proxy(fake(record("A", node)).address)) as registry:
        with Client(registries=registry.address, discovery=False, timeout=TIMEOUT) as client:
            client.get("k")
            registry.is_dropping_requests = True
            node.response = NEW_NODE.replace(b"404", b"421")
            with pytest.raises(ClusterReplacedError):
                client.get("k", timeout=10)
