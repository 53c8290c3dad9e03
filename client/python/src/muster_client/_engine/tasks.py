"""The clock, and helpers for tasks on the I/O thread."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from .host import forks_unsafely, start_thread

S = TypeVar("S")
T = TypeVar("T")

# Builds of Python for an old C library, such as some of conda-forge, lack this constant of Linux.
_CLOCK_BOOTTIME = 7

# asyncio holds its tasks only weakly.
_running: set[asyncio.Task[Any]] = set()


class TimeLimitError(Exception):
    """No coroutine of a race has finished in time."""


now: Callable[[], float]
"""Returns monotonic seconds that include any time during which the machine was suspended."""
if sys.platform == "linux":
    now = partial(time.clock_gettime, _CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    now = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    now = time.monotonic


def spawn(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that keeps running even if the caller drops its reference."""
    task = asyncio.create_task(coroutine)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


def abandon(task: asyncio.Task[Any]) -> None:
    """Cancels a task whose outcome no longer matters, without waiting for it."""
    task.cancel()
    task.add_done_callback(lambda _: task.cancelled() or task.exception())


async def race(*coroutines: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
    """Returns the outcome of the coroutine that finishes first, and cancels the others.

    Unlike `asyncio.wait_for`, it keeps the time limit even if a coroutine is slow to react to its cancellation.

    Raises:
        TimeLimitError: No coroutine has finished within `timeout` seconds.
    """
    tasks = [spawn(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            abandon(task)
    if not done:
        raise TimeLimitError
    return done.pop().result()


async def first_success(start: Callable[[S], Coroutine[Any, Any, T]], candidates: Sequence[S], delay: float) -> T:
    """Tries the candidates in order, and returns the first result. If all fail, raises the last error.

    The next candidate starts after a failure or after `delay` seconds, while the slow candidates keep running.
    """
    tasks: list[asyncio.Task[T]] = []
    ended: set[asyncio.Task[T]] = set()
    try:
        while True:
            if len(tasks) < len(candidates):
                tasks.append(spawn(start(candidates[len(tasks)])))
            if not (running := [task for task in tasks if not task.done()]):
                return ended.pop().result()
            ended, _ = await asyncio.wait(running, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done() and not task.exception():
                    return task.result()
    finally:
        for task in tasks:
            abandon(task)


async def run_in_thread(function: Callable[[], T]) -> T:
    """Runs a blocking function. Unlike asyncio's executor, this still works after the main thread has ended."""
    if forks_unsafely():
        return function()
    loop = asyncio.get_running_loop()
    outcomes: asyncio.Queue[tuple[T] | Exception] = asyncio.Queue()

    def run_and_report() -> None:
        try:
            loop.call_soon_threadsafe(outcomes.put_nowait, (function(),))
        except Exception as error:
            loop.call_soon_threadsafe(outcomes.put_nowait, error)

    try:
        start_thread(run_and_report)
    except RuntimeError:
        # Python 3.12.0 to 3.12.2 start no threads during `atexit`.
        return function()
    outcome = await outcomes.get()
    if isinstance(outcome, Exception):
        raise outcome
    return outcome[0]


async def acquire_permit(semaphore: asyncio.Semaphore, timeout: float) -> bool:
    """Acquires a semaphore, and returns false if `timeout` seconds pass first."""
    if not semaphore.locked():
        return await semaphore.acquire()
    acquiring = spawn(semaphore.acquire())
    try:
        await asyncio.wait([acquiring], timeout=timeout)
    except asyncio.CancelledError:
        if not acquiring.cancel():
            semaphore.release()
        raise
    return not acquiring.cancel()


class Signal:
    """Lets tasks wait for a condition on state that another task changes."""

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        """Makes all waiting tasks check their conditions."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait_until(self, condition: Callable[[], object], timeout: float = math.inf) -> bool:
        """Waits until `condition` is true, and returns false if `timeout` seconds pass first."""
        deadline = now() + timeout
        while not condition():
            if now() >= deadline:
                return False
            loop = asyncio.get_running_loop()
            waiter = loop.create_future()
            self._waiters.add(waiter)
            timer = loop.call_at(deadline, self.notify) if deadline < math.inf else None
            try:
                await waiter
            finally:
                if timer:
                    timer.cancel()
                self._waiters.discard(waiter)
        return True
