"""Watches that share a heartbeat, because their client has many."""

import itertools
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from harness import TIMEOUT, Proxy, Server, Servers, find_leader, http_get, run_muster, wait_until

from muster_client import Client, Watch
from muster_client._engine.connection import Connection
from muster_client._engine.heartbeat import MAX_INDEPENDENT, Heartbeats

WATCHES = 8
FOLLOWERS = WATCHES - MAX_INDEPENDENT


@contextmanager
def watching(key: str, *addresses: str, **options: str) -> Iterator[tuple[Client, list[Watch]]]:
    """Returns a client and its watches. All but the first few are followers."""
    with Client(addresses, discovery=False, timeout=TIMEOUT, attempt_timeout=TIMEOUT, **options) as client:
        object.__setattr__(client._engine.cluster.settings, "hedge_after", 3)
        yield client, [client.watch_prefix(f"{key}{number}/") for number in range(WATCHES)]


def count_watches(proxy: Proxy, progress: str = r"\w+") -> int:
    return len(re.findall(rf"GET /watch\S*progress={progress}".encode(), proxy.requests))


def wait_for_heartbeats(client: Client, count: int = 1) -> None:
    running = client._engine.heartbeats._running
    wait_until(lambda: sum(it.last_report_at > 0 for it in running.copy().values()) == count)


def check_each_delivers_once(writer: Client, watches: list[Watch], key: str) -> None:
    for value in (b"a", b"b"):
        for number in range(len(watches)):
            writer.put(f"{key}{number}/k", value)
        assert [next(watch).value for watch in watches] == [value] * len(watches)


def test_one_stream_reports_for_all_and_ends_with_them(client: Client, proxy: Proxy, key: str) -> None:
    with watching(key, proxy.address) as (watcher, watches):
        wait_for_heartbeats(watcher)
        assert (count_watches(proxy, "1000ms"), count_watches(proxy, "4000ms")) == (MAX_INDEPENDENT + 1, FOLLOWERS)
        check_each_delivers_once(client, watches, key)
        for watch in watches:
            watch.close()
        wait_until(lambda: proxy.open_connections == 0)


def test_a_heartbeat_that_connects_as_its_last_follower_leaves_is_closed(
    node: Server, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect_and_leave(heartbeats: Heartbeats, node: Any, cursor: Any) -> Connection:
        opened.append(await connect(heartbeats, node, cursor))
        for follower in list(heartbeats._running[node].followers):
            heartbeats.remove(follower)
        return opened[-1]

    opened: list[Connection] = []
    connect = Heartbeats._connect
    monkeypatch.setattr(Heartbeats, "_connect", connect_and_leave)
    with watching(key, node.address):
        wait_until(lambda: opened and opened[0].failure)


def test_broken_connections_are_replaced(client: Client, proxy: Proxy, key: str) -> None:
    with watching(key, proxy.address) as (watcher, watches):
        wait_for_heartbeats(watcher)
        proxy.lose_backend()
        proxy.has_backend = True
        check_each_delivers_once(client, watches, key)
        wait_for_heartbeats(watcher)


def test_watches_check_their_node_themselves_if_it_gets_no_heartbeat(
    client: Client, proxy: Proxy, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster_client._engine.heartbeat.MAX_CONNECTS", 0)
    with watching(key, proxy.address) as (_, watches):
        wait_until(lambda: count_watches(proxy, "1000ms") == WATCHES)
        check_each_delivers_once(client, watches, key)


def test_progress_advances_the_revision_without_waking_the_application(
    client: Client, node: Server, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster_client._core.watch.RELAXED_PROGRESS_INTERVAL", 0.1)
    with watching(key, node.address) as (_, watches):
        watch = watches[-1]
        elsewhere = client.put(key, "a").revision
        wait_until(lambda: watch.revision >= elsewhere)
        assert not watch._resource.has_news()

        unread = client.put(f"{key}{WATCHES - 1}/k", "a").revision
        wait_until(lambda: len(watch._resource._messages) > 1)
        assert watch.revision < unread
        assert next(watch).revision == watch.revision == unread


@pytest.mark.slow
def test_a_heartbeat_needs_no_other_permission(servers: Servers) -> None:
    node = servers.start_node()
    run_muster("-e", node.address, "user", "add", "root", stdin="secret\n")
    root = ("-e", node.address, "-u", "root:secret")
    run_muster(*root, "role", "add", "reader")
    run_muster(*root, "role", "allow", "reader", "read", "--prefix", "app/")
    run_muster(*root, "user", "add", "app", stdin="secret\n")
    run_muster(*root, "user", "grant", "app", "reader")
    with watching("app/", node.address, user="app", password="secret") as (client, _):
        wait_for_heartbeats(client)


@pytest.mark.slow
@pytest.mark.parametrize("dropped", ["one follower", "the heartbeat", "all"])
def test_silently_dropped_connections_are_replaced(dropped: str, client: Client, proxy: Proxy, key: str) -> None:
    with watching(key, proxy.address) as (watcher, watches):
        wait_for_heartbeats(watcher)
        marker = {"one follower": f"{WATCHES - 1}%2F&", "the heartbeat": "/watch?key=", "all": "/watch"}[dropped]
        count = proxy.drop_responses_to(marker.encode())
        began = time.monotonic()
        wait_until(lambda: count_watches(proxy) >= WATCHES + 1 + count)
        assert time.monotonic() - began < 7
        check_each_delivers_once(client, watches, key)
        assert count_watches(proxy) <= WATCHES + 1 + count + (dropped == "all")


@pytest.mark.slow
def test_a_short_pause_of_the_node_costs_no_connection(servers: Servers, key: str) -> None:
    node = servers.start_node()
    with closing(Proxy(node.address)) as proxy, watching(key, proxy.address) as (watcher, watches):
        # The pause lasts from 3 s to 7 s after the followers' last report.
        time.sleep(3)
        with node.paused():
            time.sleep(4)
        revision = watcher.put(key, "a").revision
        wait_until(lambda: all(watch.revision >= revision for watch in watches))
        assert count_watches(proxy) == WATCHES + 1


def find_nodes_of_followers(client: Client) -> set[str]:
    return {endpoint.removeprefix("http://") for endpoint, _, _ in client._engine.heartbeats._running.copy()}


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "limit"), [("dead", 1), ("frozen", 7)])
def test_watches_leave_a_failed_node(fault: str, limit: float, servers: Servers, key: str) -> None:
    nodes = servers.start_nodes(3)
    wait_until(lambda: http_get(nodes[0].address, "/cluster/members")[1].count(b'"voter"') == 2)
    leader = find_leader(nodes)
    followers = [node for node in nodes if node is not leader]
    with watching(key, *[node.address for node in followers]) as (watcher, watches), Client(leader.address) as writer:
        wait_for_heartbeats(watcher)
        failed = next(node for node in followers if node.address in find_nodes_of_followers(watcher))
        with failed.paused():
            if fault == "dead":
                failed.kill()
            began = time.monotonic()
            check_each_delivers_once(writer, watches, key)
            assert time.monotonic() - began < limit + 1


@pytest.mark.slow
def test_watches_leave_a_node_without_a_leader(servers: Servers, key: str, caplog: pytest.LogCaptureFixture) -> None:
    survivor, *others = servers.start_nodes(3)
    wait_until(lambda: http_get(survivor.address, "/cluster/members")[1].count(b'"voter"') == 2)
    with watching(key, survivor.address) as (watcher, _), caplog.at_level("INFO", "muster_client"):
        wait_for_heartbeats(watcher)
        for node in others:
            node.kill()
        wait_until(lambda: b'"leader":null' in http_get(survivor.address, "/cluster/members")[1])
        began = time.monotonic()
        wait_until(lambda: caplog.text.count("the node has no leader") >= WATCHES)
        assert time.monotonic() - began < 3
        assert len(re.findall("heartbeat has ended.*no leader", caplog.text)) >= FOLLOWERS


@pytest.mark.slow
def test_each_node_behind_a_load_balancer_gets_a_heartbeat(servers: Servers, key: str) -> None:
    nodes = servers.start_nodes(3)
    with closing(Proxy(nodes[0].address)) as balancer, Client(nodes[0].address, timeout=TIMEOUT) as writer:
        balancer.targets = itertools.cycle([node.address for node in nodes])
        with watching(key, balancer.address) as (watcher, watches):
            watches += [watcher.watch_prefix(f"{key}{number}/") for number in range(WATCHES, 2 * WATCHES)]
            wait_for_heartbeats(watcher, 3)
            check_each_delivers_once(writer, watches, key)
            assert count_watches(balancer, "4000ms") == len(watches) - MAX_INDEPENDENT
