"""The first attempt of a call, which runs in the caller's own thread or event loop."""

import asyncio
import gc
import itertools
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from harness import TIMEOUT, Proxy, Server, blocked_io_thread, python_process, run_program, wait_until

from muster_client import AsyncClient, Client, ClosedError, ConditionFailedError, Operation, UnavailableError
from muster_client._engine.thread import current_thread

either_client = pytest.mark.parametrize("kind", [Client, AsyncClient])


def finish(result: Any) -> Any:
    """Returns the result of a call of either client. Each call of an `AsyncClient` gets a new event loop."""
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


@contextmanager
def connected(kind: type[Client | AsyncClient], address: str, **options: Any) -> Iterator[Any]:
    """Returns a client with an idle connection. It does not hedge, so a busy machine causes no further attempts."""
    client = kind(address, discovery=False, timeout=TIMEOUT, attempt_timeout=TIMEOUT, **options)
    object.__setattr__(client._engine.cluster.settings, "hedge_after", TIMEOUT)
    try:
        finish(client.get("any"))
        yield client
    finally:
        finish(client.close())


def find_write_ids(proxy: Proxy) -> list[bytes]:
    return re.findall(rb"session=(\S+) HTTP", proxy.requests)


@either_client
@pytest.mark.parametrize("has_tls", [False, True])
def test_calls_need_no_other_thread(
    kind: type[Client], has_tls: bool, node: Server, secured: tuple[Server, Path], key: str
) -> None:
    server, options = (secured[0], {"profile": secured[1]}) if has_tls else (node, {})
    with connected(kind, server.address, **options) as client:
        large = bytes(range(256)) * 2000
        finish(client.put(key + "large", large))
        with blocked_io_thread():
            assert finish(client.get(key)) is None
            assert finish(client.put(key, "a")).created
            with pytest.raises(ConditionFailedError):
                finish(client.put(key, "b", if_absent=True))
            written = finish(client.txn(then=[Operation.put(key, "c")]))
            assert (finish(client.get(key)).text, client.revision) == ("c", written.revision)
            assert finish(client.get(key + "large")).value == large
            finish(client.ring.put(key, "d"))
            assert finish(client.ring.get(key)).text == "d"


@either_client
def test_a_retry_has_the_identity_of_the_first_attempt(kind: type[Client], proxy: Proxy, key: str) -> None:
    with connected(kind, proxy.address) as client:
        proxy.lose_responses = 1
        finish(client.put(key, "a"))
        assert finish(client.get(key)).version == 1
    first, retry = find_write_ids(proxy)
    assert first == retry


@either_client
def test_a_late_response_still_counts_after_a_hedge(kind: type[Client], proxy: Proxy, key: str) -> None:
    with connected(kind, proxy.address) as client, ThreadPoolExecutor() as pool:
        object.__setattr__(client._engine.cluster.settings, "hedge_after", 0.01)
        proxy.flowing.clear()
        # The hedge needs a new connection, and gets no response.
        proxy.is_dropping_new_connections = True
        writing = pool.submit(lambda: finish(client.put(key, "a")))
        wait_until(lambda: len(find_write_ids(proxy)) == 2)
        proxy.flowing.set()
        assert writing.result().created
    assert len(set(find_write_ids(proxy))) == 1


def test_nothing_is_sent_on_a_connection_that_the_server_has_closed(
    proxy: Proxy, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    with connected(Client, proxy.address) as client, caplog.at_level("DEBUG", "muster_client"):
        proxy.lose_backend()
        proxy.has_backend = True
        assert client.put(key, "a").created
    assert "failed" not in caplog.text


@either_client
@pytest.mark.parametrize("obstacle", ["none", "blocked thread", "frozen clock"])
def test_a_call_ends_at_its_deadline(
    kind: type[Client], obstacle: str, proxy: Proxy, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connected(kind, proxy.address) as client:
        proxy.is_dropping_requests = True
        with monkeypatch.context() as patch, blocked_io_thread() if obstacle == "blocked thread" else nullcontext():
            if obstacle == "frozen clock":
                patch.setattr(time, "monotonic", lambda: 0.0)
            with pytest.raises(UnavailableError) as failure:
                finish(client.put(key, "a", timeout=0.05))
        assert failure.value.maybe_applied
        wait_until(lambda: proxy.open_connections == 0)
        assert not client._engine.direct_calls


def test_closing_the_client_ends_a_call_in_another_thread(proxy: Proxy, key: str) -> None:
    with connected(Client, proxy.address) as client, ThreadPoolExecutor() as pool:
        proxy.is_dropping_requests = True
        writing = pool.submit(client.put, key, "a", timeout=3600)
        wait_until(lambda: proxy.dropped)
        client.close()
        with pytest.raises(ClosedError) as failure:
            writing.result(TIMEOUT / 2)
        assert failure.value.maybe_applied


def test_a_cancelled_call_closes_its_connection(proxy: Proxy, key: str) -> None:
    async def cancel_a_read(client: AsyncClient) -> None:
        reading = asyncio.ensure_future(client.get("any"))
        await asyncio.sleep(0)
        assert client._engine.direct_calls
        reading.cancel()
        await asyncio.wait([reading])
        assert (await client.put(key, "a")).created
        assert (await client.get(key)).text == "a"

    with connected(AsyncClient, proxy.address) as client:
        asyncio.run(cancel_a_read(client))
        wait_until(lambda: proxy.open_connections == 2)


def test_a_blocked_event_loop_sends_no_write_after_its_deadline(proxy: Proxy, key: str) -> None:
    async def block() -> None:
        time.sleep(0.02)  # noqa: ASYNC251

    async def main(client: AsyncClient) -> None:
        await asyncio.gather(client.get("any"), client.get("any"))
        calls = [client.get("any"), client.put(key, "a", timeout=0.01), block()]
        _, failure, _ = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(failure, UnavailableError)
        assert not failure.maybe_applied

    with connected(AsyncClient, proxy.address) as client:
        asyncio.run(main(client))
    assert b"PUT" not in proxy.requests


def test_ctrl_c_ends_the_wait_for_a_response(proxy: Proxy, key: str) -> None:
    program = f"""
import signal
from muster_client import Client

signal.signal(signal.SIGINT, signal.default_int_handler)
client = Client(discovery=False, attempt_timeout=60)
client.get("any")
try:
    input("connected\\n")
    # A write to the ring is never hedged, so it stays in this thread.
    client.ring.put({key!r}, "a")
except KeyboardInterrupt:
    print(client.get("any"))
"""
    with python_process(proxy.address, "-c", program) as process:
        assert process.stdout
        assert process.stdin
        assert process.stdout.readline() == "connected\n"
        proxy.silence_open_connections()
        print(file=process.stdin, flush=True)
        wait_until(lambda: proxy.dropped)
        process.send_signal(signal.SIGINT)
        assert process.communicate() == ("None\n", "")


def test_an_update_that_continues_in_a_forked_child_leaves_the_connection_alone(proxy: Proxy, key: str) -> None:
    program = f"""
import os
from muster_client import Client, ClosedError

def fork(_):
    if os.fork():
        os.wait()
    return "a"

try:
    Client(discovery=False).update({key!r}, fork)
except ClosedError:
    print("refused")
    os._exit(0)
"""
    assert run_program(proxy, program) == "refused\n"


def run_with_signal_handler(line: int, handler: Callable[[], object], work: Callable[[], object]) -> bool:
    """Calls `handler` at the `line`-th line that the client runs, and returns false if it has fewer lines."""
    lines = itertools.count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and next(lines) == line:
            handler()
        return trace if "muster_client" in frame.f_code.co_filename else None

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(None)
    return next(lines) > line


@pytest.mark.slow
def test_an_interrupt_at_any_line_reaches_the_caller(proxy: Proxy, key: str) -> None:
    def handler() -> None:
        # This is an `OSError`, so it is swallowed more easily than a `KeyboardInterrupt`.
        raised.append(TimeoutError())
        raise raised[-1]

    with connected(Client, proxy.address) as client:
        for line in itertools.count():
            raised: list[BaseException] = []
            try:
                run_with_signal_handler(line, handler, lambda: client.put(f"{key}{line}", "a"))  # noqa: B023
            except TimeoutError:
                assert client.put(key, str(line))
                assert client.get(key).text == str(line)
            else:
                assert not raised, f"the interrupt at line {line} was swallowed"
                break
        assert line > 200
        assert {entry.version for entry in client.list(key) if entry.key != key} == {1}
        gc.collect()
        assert not client._engine.direct_calls
        client.put(key, "last")
    _, number, settled_below = find_write_ids(proxy)[-1].split(b"-")
    assert number == settled_below, "an interrupted write is not settled"


@pytest.mark.slow
def test_a_signal_handler_may_call_the_client_at_any_line(proxy: Proxy, key: str) -> None:
    def handler() -> None:
        client.put(key, "inner")
        # This needs the I/O thread, which the interrupted call must not block.
        if line % 10 == 0:
            client.watch_key(key).close()

    with connected(Client, proxy.address) as client:
        line = 0
        while run_with_signal_handler(line, handler, lambda: client.put(key, "outer")):
            line += 1
        assert line > 200
        assert client.get(key).version == 2 * line + 1
        assert client.revision == client.get(key).modify_revision
    assert b"idempotency-key" not in proxy.requests, "a node has rejected the session"


def test_threads_share_connections_and_the_session(proxy: Proxy, key: str) -> None:
    def work(name: str) -> None:
        start.wait()
        for number in range(1, 11):
            assert client.put(key + name, name).revision <= client.revision
            entry = client.get(key + name)
            assert (entry.text, entry.version) == (name, number)

    start = threading.Barrier(8)
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with connected(Client, proxy.address) as client, ThreadPoolExecutor(8) as pool:
            list(pool.map(work, "abcdefgh"))
    finally:
        sys.setswitchinterval(interval)
    assert len(set(find_write_ids(proxy))) == 80


def test_a_busy_caller_does_not_keep_waking_the_io_thread(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    with connected(Client, proxy.address) as client, monkeypatch.context() as patch:
        pool, thread = client._engine.transport.pool, current_thread()
        call_soon = thread.call_soon
        scheduled: list[Callable[[], object]] = []
        patch.setattr(thread, "call_soon", scheduled.append)

        def run_while_connection_is_in_use(*callbacks: Callable[[], object]) -> None:
            connection, is_done = pool._idle.pop(), threading.Event()
            for callback in (*callbacks, is_done.set):
                call_soon(callback)
            assert is_done.wait(TIMEOUT)
            pool.put(connection)

        run_while_connection_is_in_use(pool._trim_on_timer)
        run_while_connection_is_in_use(*scheduled)
        assert scheduled == [pool.trim]


def test_many_tasks_do_not_get_a_connection_each(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_often(client: AsyncClient) -> None:
        for _ in range(5):
            await client.get("any")
            direct_calls.append(len(client._engine.direct_calls))

    async def main(client: AsyncClient) -> None:
        await asyncio.gather(*[read_often(client) for _ in range(20)])

    direct_calls: list[int] = []
    monkeypatch.setattr("muster_client._engine.pool.MAX_IDLE_CONNECTIONS", 2)
    with connected(AsyncClient, proxy.address) as client:
        asyncio.run(main(client))
    assert 0 < max(direct_calls) <= 2
