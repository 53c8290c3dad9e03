"""`AsyncClient`, above all when its calls are cancelled."""

import asyncio
import contextlib
import socket
import threading
import time
from typing import Any

import pytest
from harness import TIMEOUT, Proxy, Server, wait_until

from muster_client import AsyncClient, Client, ClosedError, LockLostError, Operation


def test_the_whole_api(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client, client.cache(key) as cache:
            assert await cache.ready() == {}
            async with client.watch_prefix(key) as events, client.register(key + "a", "1"), client.lease(60) as lease:
                written = await client.put(key + "b", "2", lease=lease)
                assert [entry.text async for entry in client.list(key, page_size=1)] == ["1", "2"]
                assert [(await anext(events)).value for _ in range(2)] == [b"1", b"2"]
                assert len(await cache.wait_for(written.revision)) == 2
            async for change in cache.changes():
                if not change.snapshot:
                    break
            election = client.election(key)
            async with election.campaign("me") as lock, contextlib.aclosing(election.observe()) as leaders:
                assert await anext(leaders) == await election.leader()
                assert (await client.txn(when=[lock.fencing_condition], then=[Operation.delete(key)])).succeeded
            await client.ring.put(key, "3")
            assert [entry.value for entry in await client.ring.siblings(key)] == [b"3"]

    asyncio.run(main())


def test_tasks_share_a_lock_although_some_are_cancelled(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client:
            lock = client.new_lock(key, ttl=600)

            async def increment() -> None:
                async with lock:
                    entry = await client.get(key)
                    await client.put(key, str(int(entry.value) + 1 if entry else 1))

            async with lock:
                tasks = [asyncio.create_task(increment()) for _ in range(6)]
                await client.get(key)
                tasks[1].cancel()
            await asyncio.wait(tasks)
            assert [entry.text async for entry in client.list(key)] == ["5"]

            with pytest.raises(TypeError):
                await client.new_lock(key)  # type: ignore[misc]

    asyncio.run(main())


def test_a_watch_can_be_iterated_directly(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client:
            written = await client.put(key, "a")
            async for event in client.watch_key(key, start_revision=written.revision):
                assert event.value == b"a"
                break
            while client._engine.resources:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    asyncio.run(main())


def test_a_missing_await_is_reported() -> None:
    with pytest.warns(RuntimeWarning, match="never awaited"):
        AsyncClient().register("k", "a")


def test_many_concurrent_writes_are_each_applied_once(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client:
            await asyncio.gather(*[client.put(key, "a") for _ in range(200)])
            assert [entry.version async for entry in client.list(key)] == [200]

    asyncio.run(main())


def test_a_cancelled_acquisition_leaves_no_lock_behind(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client:
            # Cancel a little later each time, until the cancellation comes after the acquisition.
            delay = 0.0001
            while True:
                acquiring = asyncio.ensure_future(client.election(key).campaign("", ttl=600))
                await asyncio.sleep(delay)
                if not acquiring.cancel():
                    break
                await asyncio.wait([acquiring])
                async with client.new_lock(key, wait=TIMEOUT):
                    delay *= 1.3
            await acquiring.result().release()

    asyncio.run(main())


def test_a_lock_that_was_granted_but_not_yet_reported_is_released(client: Client, node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as cancelled:
            acquiring = asyncio.ensure_future(cancelled.new_lock(key, ttl=600).acquire())
            await asyncio.sleep(0)
            # This blocks the event loop, so the task cannot learn that it has the lock.
            wait_until(lambda: client.holder(key))
            acquiring.cancel()
            await asyncio.wait([acquiring])
            assert acquiring.cancelled()
            wait_until(lambda: client.holder(key) is None)

    asyncio.run(main())


def test_cancelled_waits_lose_no_event(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client, client.watch_prefix(key) as events:
            writes = asyncio.gather(*[client.put(f"{key}{number}", "a") for number in range(50)])
            keys: set[str] = set()
            while len(keys) < 50:
                waiting = asyncio.ensure_future(anext(events))
                await asyncio.sleep(0.001)
                waiting.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    keys.add((await waiting).key)
            await writes

    asyncio.run(main())


def test_a_cancelled_write_leaves_the_client_usable(proxy: Proxy, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(proxy.address, discovery=False, timeout=TIMEOUT) as client:
            await client.put(key, "first")
            proxy.is_dropping_requests = True
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(client.put(key, "cancelled"), 0.2)
            proxy.is_dropping_requests = False
            await client.put(key, "third")

    asyncio.run(main())
    assert b"-3-3 HTTP" in proxy.requests, "the cancelled write is not settled"


def test_closing_the_client_does_not_look_like_a_cancellation(node: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    is_resolving = threading.Event()
    is_closed = threading.Event()
    resolve = socket.getaddrinfo

    def resolve_after_close(_: str, *arguments: Any, **options: Any) -> Any:
        is_resolving.set()
        is_closed.wait(TIMEOUT)
        return resolve("127.0.0.1", *arguments, **options)

    async def main() -> None:
        client = AsyncClient(node.address.replace("127.0.0.1", "slow"), timeout=TIMEOUT, attempt_timeout=TIMEOUT)
        reading = asyncio.ensure_future(client.get("k"))
        await asyncio.to_thread(is_resolving.wait, TIMEOUT)
        await client.close()
        is_closed.set()
        with pytest.raises(ClosedError):
            await reading

    monkeypatch.setattr(socket, "getaddrinfo", resolve_after_close)
    asyncio.run(main())


def test_an_async_loss_callback_is_rejected_because_it_would_never_run() -> None:
    with pytest.raises(TypeError, match="async function"):
        AsyncClient().new_lock("l", on_lost=asyncio.Event().wait)


def test_the_loss_callback_runs_in_the_event_loop(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client:
            work = asyncio.ensure_future(asyncio.Event().wait())
            lock = await client.election(key).campaign("", on_lost=work.cancel)
            await client.delete(lock.key)
            await asyncio.wait([work])
            assert await lock.lost.wait()
            with pytest.raises(LockLostError):
                await lock.__aexit__(None, None, None)

    asyncio.run(main())


@pytest.mark.slow
def test_renewals_continue_while_the_event_loop_is_blocked(node: Server, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client, client.new_lock(key, ttl=3) as lock:
            time.sleep(7)  # noqa: ASYNC251
            assert (await client.txn(when=[lock.fencing_condition])).succeeded

    asyncio.run(main())
