"""Watches."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import TIMEOUT, Proxy, Server, Servers, restore_cluster, run_muster

from muster_client import Client, ClosedError, ClusterReplacedError, CompactedError, Operation


def test_a_watch_delivers_the_changes_of_its_keys(client: Client, key: str) -> None:
    with client.watch_range(key + "a", key + "c", previous=True) as events:
        assert events.poll(0) is None
        client.put(key + "c", "outside")
        client.put(key + "a", "1")
        deleted = client.delete(key + "a")
        put = next(events)
        delete = next(events)
        assert (put.type, put.value, put.previous) == ("put", b"1", None)
        assert (delete.type, delete.entry, delete.previous) == ("delete", None, put.entry)
        assert events.revision == deleted.revision
    assert list(events) == []
    with pytest.raises(ClosedError), events:
        pass


def test_each_event_arrives_once_although_connections_break_within_revisions(
    proxied: Client, client: Client, proxy: Proxy, key: str
) -> None:
    names = [f"{key}{revision}/{number}" for revision in range(8) for number in range(5)]
    results = [
        client.txn(then=[Operation.put(name, bytes(500)) for name in names[at : at + 5]]) for at in range(0, 40, 5)
    ]
    # A connection carries about one revision and a half.
    proxy.cut_after = 6500
    with proxied.watch_prefix(key, start_revision=results[0].revision) as events:
        assert [next(events).key for _ in names] == names
        client.put(key + "last", "a")
        assert next(events).key == key + "last"
    assert proxy.faults >= 4


def test_a_slow_consumer_loses_nothing(client: Client, key: str) -> None:
    names = [f"{key}{number:03}" for number in range(500)]
    with client.watch_prefix(key) as events:
        for at in range(0, 500, 100):
            client.txn(then=[Operation.put(name, bytes(1000)) for name in names[at : at + 100]])
        assert [next(events).key for _ in names] == names


def test_closing_the_client_ends_the_iteration_in_another_thread(client: Client, key: str) -> None:
    with ThreadPoolExecutor() as pool:
        consumer = pool.submit(list, client.watch_prefix(key))
        client.close()
        assert consumer.result(TIMEOUT) == []


def test_a_compacted_revision_is_an_error(client: Client, node: Server, key: str) -> None:
    first, _, last = [client.put(key, "a").revision for _ in range(3)]
    run_muster("-e", node.address, "cluster", "compact", str(last))
    with pytest.raises(CompactedError) as compacted:
        client.watch_prefix(key, start_revision=first)
    assert compacted.value.oldest_revision > first
    with pytest.raises(CompactedError):
        client.get(key, revision=first)


@pytest.mark.slow
def test_a_watch_survives_a_restart_but_not_a_replacement(servers: Servers) -> None:
    node = servers.start_node()
    with Client(node.address, timeout=TIMEOUT) as client, client.watch_prefix() as events:
        node.kill()
        node.start()
        client.put("k", "a")
        assert next(events).value == b"a"
        restore_cluster(node)
        with pytest.raises(ClusterReplacedError):
            next(events)
        assert client.get("k")


@pytest.mark.slow
def test_an_expiry_differs_from_a_delete(client: Client, key: str) -> None:
    with client.watch_prefix(key) as watch:
        client.put(key, "", ttl=600)
        client.delete(key)
        client.put(key, "", ttl=1)
        assert [next(watch).expired for _ in range(4)] == [False, False, False, True]
