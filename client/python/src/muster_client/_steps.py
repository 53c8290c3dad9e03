"""How the application's threads and tasks wait for the I/O thread.

An operation is written once for both clients, as a generator that runs in the caller's thread and yields jobs:

    def read_twice(engine, request) -> Steps[Entry]:
        yield from call(engine, request)
        return (yield from call(engine, request))

`run` blocks for each job, and `run_async` awaits it. Both enforce the job's timeout themselves, so a call ends even if
the I/O thread cannot run. They wait in the same way for the socket of a `DirectCall`.
"""

import asyncio
import atexit
import contextlib
import sys
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, TypeAlias, TypeVar, cast

from ._core.messages import Request
from ._engine.direct import DirectCall
from ._engine.engine import Engine
from ._engine.host import check_has_thread
from ._engine.resource import CLEANUP_TIMEOUT, Resource, to_close_at_exit
from ._engine.tasks import abandon, now, spawn
from .errors import UnavailableError

T = TypeVar("T")

GRACE = 0.5
"""How long the caller waits beyond a timeout, because the I/O thread's own error says more about the cause."""
MAX_WAIT = 1e9
"""The longest timeout that locks and timers accept everywhere. It is over 30 years."""


class Job:
    """A coroutine on its way to the I/O thread. An interrupt or a timeout cancels it, unless it is a cleanup."""

    def __init__(
        self, engine: Engine, coroutine: Coroutine[Any, Any, Any], timeout: float, *, is_cleanup: bool = False
    ) -> None:
        self._thread = engine.thread
        self._coroutine = coroutine
        self._timeout = min(max(timeout, 0) + GRACE, MAX_WAIT)
        self._is_cleanup = is_cleanup
        self._task: asyncio.Task[Any] | None = None

    def wait(self) -> None:
        """Starts the job, and blocks until it has ended or timed out."""
        # Finalizers close things too, such as that of a generator that is suspended in a `with` block. They can run on
        # the I/O thread, or during interpreter shutdown, when that thread has already stopped.
        if self._is_cleanup and self._thread.is_current:
            self._thread.call_soon(partial(self._start, lambda: None))
        elif self._thread.is_current or sys.is_finalizing():
            self._coroutine.close()
            if not self._is_cleanup:
                raise RuntimeError("cannot call the client from its own I/O thread or during interpreter shutdown")
        else:
            self._thread.block(self._start, self._timeout)

    async def wait_async(self) -> None:
        """Like `wait`, but in the caller's event loop."""
        check_has_thread("AsyncClient")
        loop = asyncio.get_running_loop()
        finished = asyncio.Event()
        self._thread.call_soon(partial(self._start, partial(call_in_loop, loop, finished.set)))
        timer = loop.call_later(self._timeout, finished.set)
        try:
            await finished.wait()
        finally:
            timer.cancel()

    def result(self, *, writes: bool = False) -> Any:
        """Returns the result after the wait, or raises `UnavailableError` if there is none."""
        if self._task and self._task.done():
            return self._task.result()
        self.cancel()
        raise UnavailableError(
            f"timed out after {self._timeout:g} s: the cluster does not respond, or the client's background thread "
            "is blocked, for example in a log handler",
            maybe_applied=writes,
        )

    def check(self) -> None:
        """Raises if a cleanup has failed, unless it was impossible to wait for it."""
        if not self._thread.is_current and not sys.is_finalizing():
            self.result(writes=True)

    def cancel(self) -> None:
        """Cancels the job without waiting, unless it is a cleanup."""
        if not self._is_cleanup and not sys.is_finalizing() and not self._thread.is_inherited:
            self._thread.call_soon(lambda: abandon(self._task) if self._task else self._coroutine.close())

    def _start(self, on_done: Callable[[], object]) -> None:
        self._task = spawn(self._coroutine)
        self._task.add_done_callback(lambda _: on_done())
        if self._is_cleanup:
            # Its error must not be logged as unexpected if the caller has stopped waiting.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())


Steps: TypeAlias = Generator[Job | DirectCall, None, T]


def run(steps: Steps[T]) -> T:
    """Carries out an operation in a thread. An interrupt such as Ctrl-C is raised inside the operation."""
    try:
        job = next(steps)
        while True:
            try:
                job.wait()
            except BaseException as error:
                job.cancel()
                job = steps.throw(error)
            else:
                job = next(steps)
    except StopIteration as end:
        return cast(T, end.value)


async def run_async(steps: Steps[T]) -> T:
    """Carries out an operation in a task. A cancellation is raised inside the operation."""
    try:
        job = next(steps)
        while True:
            try:
                await job.wait_async()
            except BaseException as error:
                job.cancel()
                job = steps.throw(error)
            else:
                job = next(steps)
    except StopIteration as end:
        return cast(T, end.value)


def call(engine: Engine, request: Request[T]) -> Steps[T]:
    """Sends a request, and returns its result."""
    direct = DirectCall(engine, request)
    # The process may have forked since an earlier step of the operation.
    direct.check_not_forked()
    try:
        if direct.prepare():
            yield direct
            if response := direct.finish():
                return response.decode(request)
        return (yield from _hand_over(engine, request, direct))
    finally:
        direct.close()


def run_call(engine: Engine, request: Request[T]) -> T:
    """Like `run(call(...))` for an engine of this process, without the cost of a generator."""
    direct = DirectCall(engine, request)
    try:
        if direct.prepare():
            direct.wait()
            if response := direct.finish():
                return response.decode(request)
        return run(_hand_over(engine, request, direct))
    finally:
        direct.close()


async def run_call_async(engine: Engine, request: Request[T]) -> T:
    """Like `run_call`, but in a task."""
    direct = DirectCall(engine, request)
    try:
        if direct.prepare():
            await direct.wait_async()
            if response := direct.finish():
                return response.decode(request)
        return await run_async(_hand_over(engine, request, direct))
    finally:
        direct.close()


def _hand_over(engine: Engine, request: Request[T], direct: DirectCall) -> Steps[T]:
    """Lets the I/O thread continue a call, or make all of it if the caller could not begin."""
    if direct.deadline is None:
        job = Job(engine, engine.call(request), request.timeout or engine.cluster.settings.timeout)
    else:
        job = Job(engine, direct.resume(), direct.deadline - now())
    yield job
    return cast(T, job.result(writes=request.writes))


def start(resource: Resource) -> Steps[None]:
    """Starts a watch, a lease, a lock, a cache or a registration."""
    deadline = now() + resource.start_timeout
    job = Job(resource.engine, resource.start(), resource.start_timeout)
    try:
        yield job
        job.result()
    except GeneratorExit:
        resource.close_soon()
        raise
    except BaseException:
        # An interrupt may come just as the start succeeds, so only the caller's side knows when to clean up.
        resource.close_soon()
        if now() + GRACE < deadline:
            yield Job(resource.engine, resource.close_quietly(), deadline - now() - GRACE, is_cleanup=True)
        raise


def wait_until(resource: Resource, condition: Callable[[], object], timeout: float) -> Steps[bool]:
    """Waits for a condition on a resource, and returns false after `timeout`. Both threads evaluate the condition."""
    if not condition():
        job = Job(resource.engine, resource.changed.wait_until(condition, timeout), timeout)
        yield job
        with contextlib.suppress(UnavailableError):
            return cast(bool, job.result())
    return bool(condition())


def clean_up(engine: Engine, coroutine: Coroutine[Any, Any, None]) -> Steps[Job]:
    """Waits for a coroutine that closes something. The coroutine continues after an interrupt or a timeout."""
    job = Job(engine, coroutine, max(engine.cluster.settings.timeout, CLEANUP_TIMEOUT), is_cleanup=True)
    yield job
    return job


def call_in_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedules a callback in an event loop of the application, unless that loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)


@atexit.register
def _close_at_exit() -> None:
    """Frees this process's locks and registrations, so that others need not wait for their TTL."""
    deadline = now() + CLEANUP_TIMEOUT
    resources = [resource for resource in to_close_at_exit.copy() if not resource.is_closed]
    for resource in resources:
        resource.close_soon()
    for resource in resources:
        if now() < deadline:
            Job(resource.engine, resource.close_quietly(), deadline - now(), is_cleanup=True).wait()
