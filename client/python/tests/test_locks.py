"""Leases, locks and elections."""

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from harness import (
    TIMEOUT,
    Proxy,
    Server,
    Servers,
    find_leader,
    hold,
    python_process,
    replace_cluster,
    run_muster,
    wait_until,
)

from muster_client import (
    Client,
    ClosedError,
    InvalidArgumentError,
    LeaseLostError,
    LockHeldError,
    LockLostError,
    Operation,
)


def test_threads_exclude_each_other_with_rising_tokens(client: Client, key: str) -> None:
    tokens: list[int] = []

    def increment(_: int) -> None:
        with client.new_lock(key, ttl=60) as lock:
            tokens.append(lock.token)
            entry = client.get(key)
            client.put(key, str(int(entry.value) + 1 if entry else 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(12)))
    assert [entry.text for entry in client.list(key)] == ["12"]
    assert tokens == sorted(set(tokens))


def test_threads_share_a_lock_up_to_its_limit(client: Client, key: str) -> None:
    lock, together = client.new_lock(key, ttl=60, limit=3), threading.Barrier(3, timeout=TIMEOUT)

    def work(_: int) -> int:
        with lock as held:
            together.wait()
            assert lock.held is held
            assert not client.new_lock(key, limit=3).acquire(blocking=False)
            assert client.txn(when=[held.fencing_condition]).succeeded
            together.wait()
            return held.token

    with ThreadPoolExecutor(6) as pool:
        assert len(set(pool.map(work, range(6)))) == 6
    assert not lock.locked()
    for limit in (0, 101):
        with pytest.raises(InvalidArgumentError, match="limit"):
            client.new_lock(key, limit=limit)


def test_another_thread_releases_the_oldest_acquisition(client: Client, key: str) -> None:
    lock = client.new_lock(key, ttl=60, limit=2)
    with ThreadPoolExecutor(1) as pool:
        oldest, newest = (pool.submit(lambda: lock.acquire() and lock.held).result() for _ in range(2))
    assert oldest
    assert newest
    with pytest.raises(RuntimeError, match="several holders"):
        _ = lock.held
    lock.release()
    assert (oldest.remaining, lock.held) == (0, newest)
    assert not client.new_lock(key).acquire(blocking=False)
    lock.release()


def test_a_release_spares_the_block_of_another_thread(client: Client, key: str) -> None:
    lock = client.new_lock(key, ttl=60, limit=2)
    with lock as held, ThreadPoolExecutor(1) as acquirer, ThreadPoolExecutor(1) as releaser:
        assert acquirer.submit(lock.acquire).result()
        releaser.submit(lock.release).result()
        assert [entry.key for entry in client.list(held.key.rpartition("/")[0] + "/")] == [held.key]


def test_a_lock_that_was_not_acquired_fails_when_it_is_used(client: Client, key: str) -> None:
    lock: Any = client.new_lock(key)
    for name in ("token", "check", "lost", "fencing_condition"):
        assert not hasattr(lock, name)
    for use in (lock.release, lambda: lock.held):
        with pytest.raises(RuntimeError, match="not held"):
            use()
    with pytest.raises(TypeError):
        client.put(key, "a", lease=lock)


def test_a_campaign_cannot_be_entered_twice(client: Client, key: str) -> None:
    leadership = client.election(key).campaign("me", ttl=60)
    with leadership:
        with pytest.raises(RuntimeError, match="campaign again"), leadership:
            pass
        assert client.holder(key)
    with pytest.raises(ClosedError, match="campaign again"), leadership:
        pass


def test_threads_share_a_lock(client: Client, key: str) -> None:
    shared = client.new_lock(key, ttl=60)
    assert client.holder(key) is None

    def increment(_: int) -> None:
        with shared as lock:
            entry = client.get(key)
            count = str(int(entry.value) + 1 if entry else 1)
            assert client.txn(when=[lock.fencing_condition], then=[Operation.put(key, count)])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(12)))
    assert [entry.text for entry in client.list(key)] == ["12"]


def test_a_lock_is_acquired_like_a_threading_lock(client: Client, key: str) -> None:
    shared = client.new_lock(key, ttl=60, wait=0)
    with client.new_lock(key, ttl=60):
        assert not shared.acquire(blocking=False)
        with pytest.raises(LockHeldError), shared:
            pass
    with shared as lock:
        # Others stay out even without the lock, because this thread is still in its critical section.
        lock.release()
        assert not shared.acquire(wait=0.01)
    assert shared.acquire()
    assert client.holder(key)
    shared.release()
    with pytest.raises(RuntimeError, match="not held"):
        shared.release()


def test_a_timeout_leaves_the_queue(client: Client, key: str) -> None:
    with client.new_lock(key, ttl=60, value="me") as lock:
        with pytest.raises(LockHeldError), client.new_lock(key, wait=0.1):
            pass
        holder = client.holder(key)
        assert holder
        assert (holder.token, holder.value) == (lock.token, b"me")
    assert lock.lost.is_set()
    assert client.holder(key) is None


def test_a_deleted_key_is_a_lost_lock(client: Client, key: str) -> None:
    was_called = threading.Event()
    lock = hold(client, key, ttl=60, on_lost=was_called.set)
    assert client.txn(when=[lock.fencing_condition], then=[Operation.put(key, "a")]).succeeded
    client.delete(lock.key)
    assert lock.lost.wait(TIMEOUT)
    assert was_called.wait(TIMEOUT)
    assert not client.txn(when=[lock.fencing_condition], then=[Operation.put(key, "b")]).succeeded
    with pytest.raises(LockLostError):
        lock.check()
    with pytest.raises(LockLostError), lock:
        pytest.fail("the block was entered without the lock")


@pytest.mark.slow
def test_a_lost_lock_is_not_renewed(client: Client, proxied: Client, proxy: Proxy, key: str) -> None:
    lock = hold(proxied, key, ttl=15)
    client.delete(lock.key)
    assert lock.lost.wait(TIMEOUT)
    time.sleep(6)
    assert b"/renew" not in proxy.requests


def test_leaving_the_block_reports_a_loss_that_was_not_yet_noticed(client: Client, node: Server) -> None:
    with pytest.raises(LeaseLostError), client.lease(600) as lease:
        run_muster("-e", node.address, "lease", "revoke", lease.id)


def test_closing_the_client_releases_its_locks(client: Client, proxied: Client, key: str) -> None:
    hold(proxied, key, ttl=600)
    proxied.close()
    assert client.holder(key) is None


def test_an_observer_sees_each_leader(client: Client, key: str) -> None:
    election = client.election(key)
    leaders = election.observe()
    assert next(leaders) is None
    for name in (b"first", b"second"):
        with election.campaign(name, ttl=60):
            leader = next(leaders)
            assert leader == election.leader()
            assert leader
            assert leader.value == name
        assert next(leaders) is None


@pytest.mark.slow
def test_the_loss_is_reported_before_the_next_holder_although_renewals_hang(
    client: Client, proxied: Client, proxy: Proxy, key: str
) -> None:
    was_called = threading.Event()
    lock = hold(proxied, key, ttl=5, on_lost=was_called.set)
    proxy.is_dropping_requests = True
    with client.new_lock(key, ttl=60):
        assert was_called.is_set()
        assert lock.lost.is_set()
    proxy.is_dropping_requests = False
    with pytest.raises(LockLostError, match="no renewal"), lock:
        pass


@pytest.mark.slow
def test_renewals_continue_while_the_thread_is_busy(client: Client, key: str) -> None:
    with client.new_lock(key, ttl=3) as lock:
        until = time.monotonic() + 7
        while time.monotonic() < until:
            pass
        assert client.txn(when=[lock.fencing_condition]).succeeded


@pytest.mark.slow
def test_a_paused_holder_knows_at_once_that_it_has_lost_the_lock(client: Client, node: Server, key: str) -> None:
    program = f"""
from muster_client import Client
lock = Client().election({key!r}).campaign("", ttl=2)
print("held")
input()
lock.check()
"""
    with python_process(node.address, "-c", program) as process:
        assert process.stdout
        assert process.stdout.readline() == "held\n"
        process.send_signal(signal.SIGSTOP)
        with client.new_lock(key):
            process.send_signal(signal.SIGCONT)
            assert "LockLostError" in process.communicate("\n")[1]


@pytest.mark.slow
def test_a_waiter_whose_lease_is_revoked_queues_again(client: Client, node: Server) -> None:
    with ThreadPoolExecutor() as pool:
        with client.new_lock("requeue", ttl=60) as first:
            waiter = pool.submit(hold, client, "requeue")
            [queued] = wait_until(lambda: [entry for entry in client.list("_locks/requeue/") if entry.key != first.key])
            run_muster("-e", node.address, "lease", "revoke", str(queued.lease))
        with waiter.result(TIMEOUT) as second:
            assert second.id != queued.lease


@pytest.mark.slow
def test_a_lock_survives_a_frozen_leader(servers: Servers) -> None:
    nodes = servers.start_nodes(3)
    with Client([node.address for node in nodes], timeout=TIMEOUT) as client, client.new_lock("l", ttl=10) as lock:
        with find_leader(nodes).paused():
            assert not lock.lost.wait(12)
            assert client.txn(when=[lock.fencing_condition]).succeeded


def test_a_new_holder_sees_the_writes_of_the_previous_holder(client: Client, proxied: Client, key: str) -> None:
    with ThreadPoolExecutor() as pool:
        with client.new_lock(key, ttl=60):
            waiter = pool.submit(hold, proxied, key, ttl=60)
            wait_until(lambda: len(list(client.list(f"_locks/{key[:-1]}"))) == 2)
            written = client.put(key, "a")
        with waiter.result(TIMEOUT):
            # Its next read waits for this revision on any node.
            assert proxied.revision >= written.revision


@pytest.mark.slow
def test_an_observer_sees_that_a_restored_cluster_has_no_leader(servers: Servers, tmp_path: Path) -> None:
    node = servers.start_node()
    with Client(node.address, timeout=TIMEOUT) as client:
        client.put("k", "a")
        run_muster("-e", node.address, "backup", tmp_path / "backup")
        election = client.election("e")
        election.campaign("me", ttl=60)
        leaders = election.observe()
        assert next(leaders)
        replace_cluster(node, tmp_path / "backup")
        assert next(leaders) is None


@pytest.mark.slow
def test_a_dropped_lock_is_logged_and_stays_held(client: Client, key: str, caplog: pytest.LogCaptureFixture) -> None:
    hold(client, key + "released").release()
    hold(client, key, ttl=60)
    wait_until(lambda: f"lock {key!r} is held, but nothing refers to it" in caplog.text)
    assert client.holder(key)
    assert key + "released" not in caplog.text


def test_a_lock_stands_in_for_a_threading_lock(client: Client, key: str) -> None:
    shared = client.new_lock(key)
    assert shared.acquire(True, -1)
    assert shared.locked()
    shared.release()
    assert not shared.locked()
