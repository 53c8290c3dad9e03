"""Calls while responses are lost, nodes fail, or the cluster is replaced."""

import contextlib
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from harness import (
    TIMEOUT,
    Proxy,
    Servers,
    find_leader,
    replace_cluster,
    restore_cluster,
    wait_until,
)

from muster_client import Client, ClosedError, ClusterReplacedError, UnavailableError


def test_a_write_whose_responses_are_lost_is_applied_once(proxied: Client, proxy: Proxy, key: str) -> None:
    proxy.lose_responses = 3
    assert proxied.put(key, "a", if_absent=True).created
    assert proxy.faults == 3
    assert len(list(proxied.history(key))) == 1


def test_a_ring_write_whose_response_is_lost_leaves_no_sibling(proxied: Client, proxy: Proxy, key: str) -> None:
    [absent] = proxied.ring.siblings(key)
    proxy.lose_responses = 1
    proxied.ring.put(key, "a", context=absent.context)
    assert b"sent_before=" in proxy.requests
    assert len(proxied.ring.siblings(key)) == 1


def test_the_timeout_limits_a_response_that_keeps_trickling() -> None:
    def trickle(listener: socket.socket) -> None:
        with listener.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n")
            while not is_done.wait(0.05):
                with contextlib.suppress(OSError):
                    connection.sendall(b"x")

    is_done = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(trickle, listener)
        with Client(f"127.0.0.1:{listener.getsockname()[1]}") as client, pytest.raises(UnavailableError):
            client.get("k", timeout=1)
        is_done.set()


@pytest.mark.slow
def test_no_call_fails_and_no_event_is_lost_while_leaders_are_killed(servers: Servers) -> None:
    nodes = servers.start_nodes(3)
    is_done = threading.Event()

    def count(key: str) -> int:
        writes = revision = 0
        while not is_done.is_set():
            writes += 1
            revision = client.put(key, str(writes), if_revision=revision).revision
            entry = client.get(key)
            assert entry
            assert (entry.text, entry.version) == (str(writes), writes)
        return writes

    with (
        Client(nodes[0].address, timeout=TIMEOUT) as client,
        client.watch_prefix() as events,
        ThreadPoolExecutor() as pool,
    ):
        client.get("any")
        wait_until(lambda: client.get("any") is None and len(client.endpoints) == 3)
        counters = [pool.submit(count, key) for key in "abc"]
        try:
            for _ in range(3):
                leader = find_leader(nodes)
                leader.kill()
                target = client.revision + 20
                wait_until(lambda: client.revision > target)  # noqa: B023
                leader.start()
                leader.wait_until_ready()
        finally:
            is_done.set()
        total = sum(counter.result() for counter in counters)
        revisions = [next(events).revision for _ in range(total)]
        assert revisions == list(range(revisions[0], client.revision + 1))


@pytest.mark.slow
def test_a_node_that_is_behind_does_not_hide_the_clients_own_write(servers: Servers) -> None:
    nodes = servers.start_nodes(3)
    leader = find_leader(nodes)
    behind, other = [node for node in nodes if node is not leader]
    with Client([behind.address, leader.address], discovery=False, consistency="local", timeout=TIMEOUT) as client:
        client.put("k", "old")
        with behind.paused():
            # This is more than the paused node's sockets hold, so it never receives the last write.
            for _ in range(10):
                client.put("ballast", bytes(1 << 20))
            client.put("k", "new")
            leader.kill()
            other.kill()
        with pytest.raises(UnavailableError):
            client.get("k", timeout=5)
        with Client(behind.address, consistency="local") as stranger:
            assert "new" not in [entry.text for entry in stranger.list("k")], "the node was not behind"


def test_closing_the_client_ends_a_call_in_another_thread(proxied: Client, proxy: Proxy, key: str) -> None:
    proxy.is_dropping_requests = True
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(proxied.put, key, "a")
        wait_until(lambda: proxy.requests)
        proxied.close()
        error = writing.exception(TIMEOUT)
    assert isinstance(error, ClosedError)
    assert error.maybe_applied


@pytest.mark.slow
def test_a_watch_leaves_a_silent_node_within_seven_seconds(servers: Servers) -> None:
    node = servers.start_node()
    with closing(Proxy(node.address)) as first, closing(Proxy(node.address)) as second, Client(node.address) as writer:
        with Client([first.address, second.address], discovery=False) as client, client.watch_prefix() as events:
            silent = first if client.endpoints[0].endswith(first.address) else second
            silent.flowing.clear()
            began = time.monotonic()
            writer.put("k", "a")
            assert next(events).key == "k"
            assert 4 < time.monotonic() - began < 7


@pytest.mark.slow
def test_a_replaced_cluster_is_reported_once(servers: Servers) -> None:
    node = servers.start_node()
    with Client(node.address, timeout=TIMEOUT) as client:
        for _ in range(5):
            client.put("k", "old")
        old_id = client.cluster_id
        restore_cluster(node)
        with pytest.raises(ClusterReplacedError) as replaced:
            client.put("k", "new")
        assert (replaced.value.old_id, replaced.value.new_id) == (old_id, client.cluster_id)
        assert [entry.text for entry in client.list("k")] == ["old"]

        replace_cluster(node)
        with pytest.raises(UnavailableError, match="restart the client"):
            client.get("k", timeout=2)


@pytest.mark.slow
def test_a_node_of_another_cluster_gets_no_writes(servers: Servers) -> None:
    ours, theirs = servers.start_node(), servers.start_node()
    with Client([ours.address, theirs.address], timeout=TIMEOUT) as client:
        with theirs.paused():
            client.get("k")
        ours.kill()
        with pytest.raises(UnavailableError, match="belongs to cluster"):
            client.put("k", "a", timeout=2)
    with Client(theirs.address) as client:
        assert client.get("k") is None


@pytest.mark.slow
def test_most_endpoints_outvote_the_new_owner_of_an_address(servers: Servers) -> None:
    ours, theirs = servers.start_node(), servers.start_node()
    with Client(ours.address, timeout=TIMEOUT) as client, Client(theirs.address, timeout=TIMEOUT) as other:
        client.put("k", "ours")
        other.put("other", "theirs")
    with closing(Proxy(ours.address)) as second:
        for _ in range(20):
            with Client([theirs.address, ours.address, second.address], timeout=TIMEOUT) as client:
                assert client.get("k") is not None
