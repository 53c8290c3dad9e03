"""The I/O thread.

`fork()` copies only the calling thread, so the child starts a thread of its own when it first needs one. The child is
recognized by its process id, because uWSGI forks without running Python's hooks. Where the hooks do run, the I/O thread
pauses for the fork, at a point where it holds no lock and its state is consistent.
"""

import asyncio
import contextlib
import contextvars
import os
import selectors
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from .host import (
    check_has_thread,
    check_threads_can_run,
    forks_unsafely,
    new_lock,
    new_waiter,
    start_thread,
    thread_id,
    unpatched,
)
from .tasks import now, run_in_thread

FORK_PAUSE_TIMEOUT = 2.0
"""How long `fork()` waits for the I/O thread, which may itself be waiting for a lock that another fork hook holds."""
CLOCK_CHECK_INTERVAL = 0.5
"""How often the thread checks its timers, because the timeout of `poll()` stands still in a suspended machine."""

_HAS_POLL = sys.platform != "win32"

# eventlet removes `poll()`, which would make this import fail with an obscure error.
if not hasattr(selectors, "PollSelector"):
    check_threads_can_run()

if sys.platform == "win32":
    _Selector = selectors.SelectSelector
else:
    _Selector = selectors.PollSelector


class IoThread:
    """A daemon thread with an event loop, which starts on first use.

    Until uWSGI has forked, there is no thread. The loop then runs only while the main thread waits for a call.
    """

    def __init__(self) -> None:
        self._pid: int | None = os.getpid()
        self._is_threadless = forks_unsafely()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread_id: int | None = None
        self._starting = new_lock()
        self._busy = unpatched("_thread", "RLock")()

    @property
    def is_inherited(self) -> bool:
        """Whether the thread ran in an ancestor of this forked process, and so does not exist here."""
        # Without a master process, uWSGI turns the process that has forked into a worker too.
        if self._pid != os.getpid() or (self._is_threadless and not forks_unsafely()):
            # A descendant may get the same id, once the ancestor has ended.
            self._pid = None
        return self._pid is None

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return thread_id() == self._thread_id

    @property
    def can_share_work(self) -> bool:
        """Whether the caller may use connections itself, and count on this thread to take over."""
        return _HAS_POLL and not self._is_threadless and thread_id() != self._thread_id and not sys.is_finalizing()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedules a callback from any thread. It does not see the caller's context variables."""
        loop = self._loop or self._start()
        loop.call_soon_threadsafe(callback, context=contextvars.Context())

    def block(self, start: Callable[[Callable[[], object]], None], timeout: float) -> None:
        """Runs `start` on this thread, and blocks until it calls its argument or `timeout` seconds have passed."""
        if not self._is_threadless:
            wait, wake = new_waiter()
            self.call_soon(partial(start, wake))
            wait(timeout)
            return
        if threading.current_thread() is not threading.main_thread():
            check_has_thread("a call from another thread")
        loop = self._loop or self._start()
        is_done = loop.create_future()
        self.call_soon(partial(start, partial(is_done.set_result, None)))
        self._run_loop(lambda: loop.run_until_complete(asyncio.wait([is_done], timeout=timeout)))

    def pause(self) -> None:
        """Waits until the thread is idle, and blocks it until `resume`."""
        self._busy.acquire(timeout=FORK_PAUSE_TIMEOUT)

    def resume(self) -> None:
        """Ends a pause."""
        # The lock is not held if the pause timed out.
        with contextlib.suppress(RuntimeError):
            self._busy.release()

    def _start(self) -> asyncio.AbstractEventLoop:
        with self._starting:
            if self._loop is None:
                loop = _EventLoop(_PausingSelector(self._busy))
                if not self._is_threadless:
                    start_thread(partial(self._run_loop, loop.run_forever))
                self._loop = loop
            return self._loop

    def _run_loop(self, run: Callable[[], object]) -> None:
        self._thread_id = thread_id()
        try:
            with self._busy:
                run()
        finally:
            self._thread_id = None


def current_thread() -> IoThread:
    """Returns the I/O thread of this process."""
    generation = len(_threads) - 1
    if _threads[generation].is_inherited:
        return _threads.setdefault(generation + 1, IoThread())
    return _threads[generation]


class _Epoll:
    """epoll with the interface of `poll()`, whose every call would take longer with each quiet watch.

    Its state lives in the kernel, so a finalizer in a forked child would change it for the parent too.
    """

    def __init__(self) -> None:
        self._epoll = unpatched("select", "epoll")()
        self._pid = os.getpid()

    def register(self, descriptor: int, events: int) -> None:
        self._change(self._epoll.register, descriptor, events)

    def modify(self, descriptor: int, events: int) -> None:
        self._change(self._epoll.modify, descriptor, events)

    def unregister(self, descriptor: int) -> None:
        self._change(self._epoll.unregister, descriptor)

    def poll(self, milliseconds: int | None) -> Any:
        return self._epoll.poll(milliseconds and milliseconds / 1000)

    def _change(self, method: Callable[..., None], *arguments: int) -> None:
        if self._pid == os.getpid():
            method(*arguments)


class _PausingSelector(_Selector):
    """Releases a lock while the event loop waits for its sockets."""

    # gevent replaces this attribute of the base class. Windows has no `poll()`, and ignores it.
    if sys.platform == "linux":
        _selector_cls = _Epoll
    elif sys.platform != "win32":
        _selector_cls = unpatched("select", "poll")

    def __init__(self, busy: Any) -> None:
        super().__init__()
        self._busy = busy

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._busy.release()
        try:
            return super().select(timeout and min(timeout, CLOCK_CHECK_INTERVAL))
        finally:
            self._busy.acquire()


class _EventLoop(asyncio.SelectorEventLoop):
    def time(self) -> float:
        # The default clock stops while the machine is suspended, and while a test uses freezegun.
        return now()

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        return await run_in_thread(partial(unpatched("socket", "getaddrinfo"), host, port, **options))


# Inherited threads stay in this table, because the finalizers of their loops and tasks must not run in the child.
_threads = {0: IoThread()}

if sys.platform != "win32":
    os.register_at_fork(before=lambda: current_thread().pause(), after_in_parent=lambda: current_thread().resume())

# These releases start no threads during `atexit`, where a program may make its first call.
if (3, 12) <= sys.version_info < (3, 12, 3):
    current_thread().call_soon(lambda: None)
