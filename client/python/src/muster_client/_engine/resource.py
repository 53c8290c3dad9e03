"""The base class of everything that keeps running after its call: watches, leases, locks, caches, registrations."""

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ..errors import ClosedError, MusterError
from .engine import Engine
from .host import callback_runner
from .tasks import Signal, abandon, spawn

if TYPE_CHECKING:
    from typing_extensions import Self

logger = logging.getLogger("muster_client")

CLEANUP_TIMEOUT = 2.0
"""How long an implicit close tries to revoke a lease. If that fails, the lease expires by itself."""
RESTART_PAUSE = 1.0
"""The pause before a crashed task starts again. It limits the log if the cause persists."""

to_close_at_exit: "set[Resource]" = set()


class Resource:
    """An object with background tasks, which runs from `start` until it or its client is closed.

    Attributes:
        run_callback: Runs a callback of the application, away from the I/O thread.
        start_timeout: How long the caller waits for `start`.
        changed: Is notified whenever the object's state changes.
    """

    closes_at_exit = False

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.run_callback = callback_runner()
        self.start_timeout = engine.cluster.settings.timeout
        self.changed = Signal()
        self._tasks: list[asyncio.Task[None]] = []
        self._closing: asyncio.Task[None] | None = None

    @property
    def is_closed(self) -> bool:
        """Whether the object was closed, or belongs to the parent of this forked process."""
        return self._closing is not None or self.engine.thread.is_inherited

    def in_this_process(self) -> "Self":
        """Returns the object that serves this process after `fork()`. Any thread may call it."""
        return self

    async def start(self) -> None:
        """Does the part for which the caller waits. If it fails or is cancelled, the caller must close the object."""
        self.engine.check_open()
        self.engine.resources.add(self)
        if self.closes_at_exit:
            to_close_at_exit.add(self)
        starting = self._spawn(self._start())
        await asyncio.wait([starting])
        if starting.cancelled():
            raise ClosedError("the client was closed during the call")
        starting.result()

    async def close(self, timeout: float | None = None) -> None:
        """Stops the tasks and cleans up. Only the first call has an effect, and it must not be cancelled."""
        if self._closing is None:
            for task in self._tasks:
                abandon(task)
            self._closing = spawn(self._clean_up(timeout))
            self._closing.add_done_callback(lambda _: self.engine.resources.discard(self))
            self._closing.add_done_callback(lambda _: to_close_at_exit.discard(self))
            self.changed.notify()
        if not self._closing.done():
            await self._closing

    async def close_quietly(self) -> None:
        """Closes the object, and only logs a failure."""
        try:
            await self.close(CLEANUP_TIMEOUT)
        except MusterError as error:
            logger.warning("failed to revoke a lease, leaving it to expire: %s", error)

    def close_soon(self) -> None:
        """Closes the object without waiting. Any thread may call it."""
        if not self.is_closed and not sys.is_finalizing():
            self.engine.thread.call_soon(lambda: spawn(self.close_quietly()))

    async def _start(self) -> None:
        raise NotImplementedError

    async def _clean_up(self, timeout: float | None) -> None:
        """Gives back what the object holds in the cluster."""

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a task that ends when the object is closed."""
        task = spawn(coroutine)
        self._tasks = [*(running for running in self._tasks if not running.done()), task]
        if self.is_closed:
            task.cancel()
        return task

    def _supervise(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        """Like `_spawn`, but starts the work again after an unexpected exception."""
        return self._spawn(self._restart_after_crashes(work))

    async def _restart_after_crashes(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        while True:
            try:
                return await work()
            except Exception:
                self._handle_crash()
                # The exception may have come from a log handler.
                with contextlib.suppress(Exception):
                    logger.exception("a background task has crashed, restarting it")
            await asyncio.sleep(RESTART_PAUSE)

    def _handle_crash(self) -> None:
        """Makes the object's status show that its background work is interrupted."""
