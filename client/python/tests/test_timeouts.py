"""A timeout bounds the whole call, whatever the cluster or the client's own thread does."""

import asyncio

import pytest
from harness import TIMEOUT, Proxy, Server, blocked_io_thread, hold

from muster_client import AsyncClient, Client, NotReadyError, UnavailableError


def test_calls_end_although_the_io_thread_is_blocked(client: Client, node: Server, key: str) -> None:
    with client.cache(key) as cache, client.watch_prefix(key) as events, blocked_io_thread():
        # A new client has no idle connection, so it depends on that thread.
        with pytest.raises(UnavailableError, match="background thread") as write:
            Client(node.address).put(key, "a", timeout=0.01)
        assert write.value.maybe_applied
        with pytest.raises(UnavailableError, match="background thread") as read:
            asyncio.run(AsyncClient(node.address).get(key, timeout=0.01))
        assert not read.value.maybe_applied
        with pytest.raises(NotReadyError):
            cache.wait_for(2**60, timeout=0)
        assert events.poll(0) is None
    assert client.get(key, consistency="linearizable") is None, "the write was sent after its call had ended"


def test_the_timeout_of_a_lock_includes_the_grant_of_its_lease(proxy: Proxy, key: str) -> None:
    proxy.is_dropping_requests = True
    with Client(proxy.address, timeout=3600, attempt_timeout=0.1) as client, pytest.raises(UnavailableError):
        client.new_lock(key, wait=0.1).acquire()


@pytest.mark.slow
def test_a_loss_is_reported_although_the_io_thread_is_blocked(client: Client, key: str) -> None:
    lock = hold(client, key, ttl=2)
    with blocked_io_thread():
        assert lock.lost.wait(TIMEOUT * 100)
