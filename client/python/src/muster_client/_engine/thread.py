"""The I/O thread.

`fork()` copies only the calling thread. So the I/O thread pauses for the fork, at a point where it holds no lock and
its state is consistent, and the child starts a thread of its own when it first needs one.
"""

import asyncio
import contextlib
import contextvars
import os
import selectors
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from .tasks import now, run_in_thread

FORK_PAUSE_TIMEOUT = 2.0
"""How long `fork()` waits for the I/O thread, which may itself be waiting for a lock that another fork hook holds."""
CLOCK_CHECK_INTERVAL = 0.5
"""How often the thread checks its timers, because the timeout of `poll()` stands still in a suspended machine."""

# The state of epoll and kqueue lives in the kernel, where a forked child would change it for its parent too.
if sys.platform == "win32":
    _StatelessSelector = selectors.SelectSelector
else:
    _StatelessSelector = selectors.PollSelector


class IoThread:
    """A daemon thread with an event loop, which starts on first use.

    Attributes:
        is_inherited: Whether the thread ran in the parent of this forked process, and so does not exist here.
    """

    def __init__(self) -> None:
        self.is_inherited = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread_id: int | None = None
        self._starting = threading.Lock()
        self._busy = threading.RLock()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return threading.get_ident() == self._thread_id

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedules a callback from any thread. It does not see the caller's context variables."""
        loop = self._loop or self._start()
        loop.call_soon_threadsafe(callback, context=contextvars.Context())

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
                threading.Thread(target=self._run_loop, args=[loop], name="muster-io", daemon=True).start()
                self._loop = loop
            return self._loop

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._thread_id = threading.get_ident()
        with self._busy:
            loop.run_forever()


def current_thread() -> IoThread:
    """Returns the I/O thread of this process."""
    return _threads[-1]


class _PausingSelector(_StatelessSelector):
    """Releases a lock while the event loop waits for its sockets."""

    def __init__(self, busy: "threading.RLock") -> None:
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
        return await run_in_thread(partial(socket.getaddrinfo, host, port, **options))


def _replace_thread_in_child() -> None:
    current_thread().is_inherited = True
    _threads.append(IoThread())


# Inherited threads stay in this list, because the finalizers of their loops and tasks must not run in the child.
_threads = [IoThread()]

if sys.platform != "win32":
    os.register_at_fork(
        before=lambda: current_thread().pause(),
        after_in_parent=lambda: current_thread().resume(),
        after_in_child=_replace_thread_in_child,
    )
