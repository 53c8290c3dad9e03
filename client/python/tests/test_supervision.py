"""Background work recovers from unexpected exceptions, and is out of reach of an application's test tools."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from harness import TIMEOUT, Server, blocked_io_thread, run_program, wait_until

from muster_client import Client


@contextmanager
def broken_transport(client: Client) -> Iterator[None]:
    async def crash(*_: Any, **__: Any) -> None:
        raise ZeroDivisionError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client._engine.transport, "send", crash)
        patch.setattr(client._engine.transport, "read_stream", crash)
        yield


def test_a_cache_and_a_registration_recover(
    client: Client, node: Server, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(node.address, timeout=TIMEOUT) as broken, broken.cache(key) as cache:
        registration = broken.register(key, "a", ttl=600)
        cache.ready(TIMEOUT)
        with broken_transport(broken):
            client.delete(key)
            wait_until(lambda: cache.snapshot().is_stale and registration.status == "pending")
        registration.wait(TIMEOUT)
        assert cache.wait_for(broken.revision, TIMEOUT)[key].text == "a"
    assert "ZeroDivisionError" in caplog.text
    caplog.clear()


@pytest.mark.slow
def test_renewals_recover(client: Client, key: str, caplog: pytest.LogCaptureFixture) -> None:
    with client.lease(6) as lease:
        with broken_transport(client):
            wait_until(lambda: "ZeroDivisionError" in caplog.text)
        assert not lease.lost.wait(6)
    caplog.clear()


@pytest.mark.slow
def test_a_registration_that_cannot_renew_does_not_claim_to_be_registered(client: Client, key: str) -> None:
    with client.register(key, "a", ttl=1) as registration:
        with blocked_io_thread():
            wait_until(lambda: registration.status == "pending")
        registration.wait(TIMEOUT)


@pytest.mark.slow
def test_mocks_and_a_frozen_clock_do_not_affect_the_client(node: Server, key: str) -> None:
    program = f"""
import time, freezegun, responses, respx
from muster_client import Client

key = {key!r}
with Client() as client, client.cache(key) as cache, client.register(key, "a", ttl=3), client.new_lock(key, ttl=3):
    with respx.mock, responses.RequestsMock(), freezegun.freeze_time("2024-01-01"):
        time.sleep(4)
        print(list(cache.wait_for(client.put(key + "b", "b").revision, 60)) == [key, key + "b"])
"""
    assert run_program(node, program) == "True\n"
