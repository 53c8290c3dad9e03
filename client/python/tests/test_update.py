"""`update`, `increment` and JSON values."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import TIMEOUT, Proxy, Server, get_json, wait_until

from muster_client import AsyncClient, Client, ConditionFailedError, ConflictError, Entry, Operation, UnavailableError


def test_json_values(client: Client, key: str) -> None:
    client.put(key + "a", json={"a": ["ü", 1]})
    client.txn(then=[Operation.put(key + "b", json=None, content_type="a/b+json")])
    assert [(entry.json(), entry.content_type) for entry in client.list(key)] == [
        ({"a": ["ü", 1]}, "application/json"),
        (None, "a/b+json"),
    ]
    client.ring.put(key, json=[1])
    assert [entry and entry.json() for entry in client.ring.siblings(key)] == [[1]]


def test_concurrent_increments_are_all_counted(client: Client, node: Server, key: str) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(client.increment, [key] * 20)) == list(range(1, 21))
    assert asyncio.run(AsyncClient(node.address, timeout=TIMEOUT).increment(key, -25)) == -5
    assert [(entry.text, entry.content_type) for entry in client.list(key)] == [("-5", None)]


@pytest.mark.parametrize("value", ["", "1.5", "1_0", str(2**63 - 1), "7" + " " * 128])
def test_increment_leaves_other_values_alone(client: Client, key: str, value: str) -> None:
    client.put(key, value)
    with pytest.raises(ConflictError, match="64-bit integer"):
        client.increment(key)


def test_an_increment_is_a_step_of_a_transaction(client: Client, key: str) -> None:
    for _ in range(2):
        assert client.txn(then=[Operation.increment(key, -2, ttl=600)], idempotency_key=key[-100:]).results == (-2,)
    with pytest.raises(ConflictError, match="overflow"):
        client.txn(then=[Operation.increment(key, -(2**63))])


def test_a_retried_increment_counts_once(proxied: Client, proxy: Proxy, key: str) -> None:
    assert proxied.increment(key, 0) == 0
    proxy.lose_responses = 2
    assert [proxied.increment(key), proxied.increment(key)] == [1, 2]
    assert proxy.faults >= 2


def test_the_lease_and_the_content_type_are_kept(client: Client, key: str) -> None:
    with client.lease(60) as lease:
        client.put(key, "a", lease=lease, content_type="text/plain")
        written = client.update(key, lambda entry: entry.text + "b" if entry else "absent")
        [updated] = client.list(key)
        assert updated.modify_revision == written.revision
        assert (updated.text, updated.lease, updated.content_type) == ("ab", lease.id, "text/plain")


def test_a_key_that_ends_meanwhile_returns_only_with_a_ttl(client: Client, key: str) -> None:
    def end(entry: Entry | None) -> str:
        client.delete(key)
        return "present" if entry else "absent"

    client.put(key, "a", ttl=600)
    with pytest.raises(ConditionFailedError, match="has expired"):
        client.update(key, end)
    client.put(key, "a", ttl=600, if_absent=True)
    client.update(key, end, ttl=600)
    [updated] = client.list(key)
    assert (updated.text, bool(updated.lease), updated.version) == ("absent", True, 1)


def test_a_ttl_keeps_counting_down(client: Client, node: Server, key: str) -> None:
    client.increment(key, ttl=600)
    [created] = client.list(key)
    assert client.increment(key, ttl=6000) == 2
    [updated] = client.list(key)
    assert updated.lease == created.lease
    assert 0 < get_json(node.address, f"/leases/{updated.lease}")["remaining_ms"] <= 600_000


@pytest.mark.slow
def test_a_busy_counter_expires_in_every_window(client: Client, key: str) -> None:
    for _ in range(3):
        wait_until(lambda: client.increment(key, ttl=1) == 1)


def test_the_updates_of_one_client_never_start_over(client: Client, key: str) -> None:
    rounds = itertools.count()
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda _: client.update(key, lambda _: str(next(rounds))), range(16)))
    assert next(rounds) == 16


def test_a_failed_update_lets_the_next_one_run(client: Client, key: str) -> None:
    with pytest.raises(UnavailableError, match="other updates"):
        client.update(key, lambda _: str(client.update(key, str, timeout=0.05)), timeout=3600)
    assert client.update(key, str).created


def test_a_lost_response_is_not_counted_twice(proxied: Client, proxy: Proxy, key: str) -> None:
    def lose_the_response(entry: Entry | None) -> str:
        proxy.lose_responses = 2
        return "second" if entry else "first"

    proxied.update(key, lose_the_response)
    [updated] = proxied.list(key)
    assert (updated.text, updated.version) == ("first", 1)
    assert proxy.faults >= 2


@pytest.mark.slow
def test_endless_contention_ends_at_the_timeout(client: Client, key: str) -> None:
    with pytest.raises(ConditionFailedError):
        client.update(key, lambda _: str(client.put(key, "other")), timeout=3)
