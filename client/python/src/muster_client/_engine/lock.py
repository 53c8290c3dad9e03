"""Locks with fencing tokens."""

import asyncio
import contextlib
import logging
import sys
import threading
from collections.abc import Callable
from dataclasses import replace

from .._core import arguments, leases
from .._core.messages import Request, TemporaryProxyError
from .._core.retry import is_temporary
from .._core.txn import Condition, txn
from .._core.watch import watch_key
from ..errors import AuthenticationError, LockHeldError, LockLostError, MusterError, NotFoundError, ProtocolError
from ..types import Duration, Holder, Key, TxnResult, Value
from . import descriptors
from .engine import Engine
from .lease import RETRY_PAUSE, LeaseKeeper
from .resource import CLEANUP_TIMEOUT
from .tasks import acquire_permit, now, spawn
from .watch import EventStream

logger = logging.getLogger("muster_client")

POLL_PAUSE = 0.5
"""The pause between the requests of a lock that cannot keep a connection."""


class LockKeeper(LeaseKeeper):
    """Waits for a lock with a lease of its own. Revoking that lease leaves the queue or releases the lock."""

    holder: Holder
    gate: asyncio.Semaphore | None = None
    """Lets `limit` users of a `Lock` at a time wait for the lock. The `Lock` takes it back once the lock is held."""

    def __init__(
        self,
        engine: Engine,
        name: Key,
        *,
        ttl: Duration,
        wait: float,
        limit: int,
        value: bytes,
        on_lost: Callable[[], object] | None,
    ) -> None:
        super().__init__(engine, ttl, on_lost)
        leases.quote_lock_name(name)  # Raises for an invalid name, before a lease is granted.
        self.name = name
        self.limit = limit
        self.set_wait(wait)
        self._value = value
        self._has_passed_gate = False
        # A daemon thread is still working while the process exits.
        self.closes_at_exit = not threading.current_thread().daemon

    def set_wait(self, wait: float) -> None:
        """Sets how many seconds the start waits for other holders."""
        self._wait = wait
        # Even a lock that is free takes a few requests, so a short wait alone would be too short.
        self.start_timeout = wait + self.engine.cluster.settings.attempt_timeout

    def report_dropped(self) -> None:
        """Logs that the application has no way left to release the lock. Any thread may call it."""

        async def warn() -> None:
            # A release may be on its way, for example from a generator that is collected together with the lock.
            await asyncio.sleep(CLEANUP_TIMEOUT)
            if self.remaining > 0:
                logger.warning(
                    "lock %r is held, but nothing refers to it any more; it stays held until the client is closed",
                    self.name,
                )

        if not self.is_closed and not sys.is_finalizing():
            self.engine.thread.call_soon(lambda: spawn(warn()))

    async def _start(self) -> None:
        deadline = now() + self._wait
        self._start_deadline = now() + self.start_timeout
        if self.gate:
            self._has_passed_gate = await acquire_permit(self.gate, self._wait)
            if not self._has_passed_gate:
                raise self._held_error()
        await self._grant_lease()
        self.holder = await self._poll_until_acquired(deadline)
        self._spawn(self._report_loss())
        self._supervise(self._notice_deleted_key)

    async def _poll_until_acquired(self, deadline: float) -> Holder:
        while True:
            login = self.engine.credentials.current_login()
            try:
                if self.remaining == 0:
                    await self._replace_lease()
                holder = await self._request_lock(min(max(deadline - now(), 0), leases.LOCK_POLL))
                # The node's response has no revision. After this read, the client's reads on any node include the
                # writes of the previous holders.
                if (await self._call_during_start(_check_holder(holder))).succeeded and self.remaining > 0:
                    return holder
            except NotFoundError:
                self._mark_lost("its lease has ended")
            except AuthenticationError:
                # If only the old token or profile has expired in the poll, the lease keeps its position in the queue.
                if login == self.engine.credentials.current_login():
                    raise
            except LockHeldError:
                if now() >= deadline:
                    raise self._held_error() from None
                if not descriptors.has_room(descriptors.LOCK_SHARE):
                    await asyncio.sleep(min(POLL_PAUSE, deadline - now()))
            except MusterError as error:
                is_rejected = isinstance(error, ProtocolError) and not isinstance(error, TemporaryProxyError)
                if not is_temporary(error) or is_rejected or now() >= deadline:
                    raise
                await asyncio.sleep(RETRY_PAUSE)

    async def _request_lock(self, wait: float) -> Holder:
        if not descriptors.has_room(descriptors.LOCK_SHARE):
            async with self.engine.lock_polls:
                return await self._call_during_start(leases.acquire(self.name, self.grant, self._value, self.limit, 0))
        descriptors.waiting.add(self)
        try:
            return await self._call_during_start(leases.acquire(self.name, self.grant, self._value, self.limit, wait))
        finally:
            descriptors.waiting.discard(self)

    async def _replace_lease(self) -> None:
        # The old lease's key may still be in the queue, where it would block the new lease's key until it expires.
        with contextlib.suppress(MusterError):
            await self._revoke_lease(CLEANUP_TIMEOUT)
        await self._grant_lease()

    async def _notice_deleted_key(self) -> None:
        """Reports a loss if another client releases the lock, which leaves the lease alive."""
        while self.remaining > 0:
            # Pausing first spares a lock that is held only briefly the cost of a watch.
            await asyncio.sleep(RETRY_PAUSE)
            with contextlib.suppress(MusterError):
                await self._wait_until_key_is_deleted()
                self._mark_lost("its key was deleted")

    async def _wait_until_key_is_deleted(self) -> None:
        while not descriptors.has_room(descriptors.LOCK_SHARE):
            async with self.engine.lock_polls:
                if not await self.engine.call(_check_holder(self.holder)):
                    return
            await asyncio.sleep(POLL_PAUSE)
        with EventStream(self.engine, watch_key(self.holder.key)) as stream:
            # The watch must be running before the check, or a delete between the two would go unnoticed.
            await stream.receive()
            while (await self.engine.call(_check_holder(self.holder))).succeeded:
                await stream.wait_for_event()

    def _held_error(self) -> LockHeldError:
        return LockHeldError(f"lock {self.name!r} is still held after a wait of {self._wait:g} s", code="lock_held")

    def _loss_error(self, reason: str) -> LockLostError:
        return LockLostError(f"lock {self.name!r} was lost: {reason}")

    async def _clean_up(self, timeout: float | None) -> None:
        try:
            if await self._revoke_lease(timeout) == 0:
                self._mark_lost("its key was deleted")
        finally:
            if self.gate and self._has_passed_gate:
                self.gate.release()


def _check_holder(holder: Holder) -> Request[TxnResult]:
    """Checks the holder's key with a linearizable read."""
    return replace(txn(when=[Condition.create_revision(holder.key, "==", holder.token)]), in_background=True)


def open_lock(
    engine: Engine,
    name: Key,
    *,
    ttl: Duration = 10,
    wait: Duration | None = None,
    limit: int = 1,
    value: Value = b"",
    on_lost: Callable[[], object] | None = None,
) -> LockKeeper:
    """Returns a lock without sending anything. A `with` block or `acquire` waits for it, and holds it.

    Clients get the lock in the order in which they asked, and the holder's reads include the writes of all earlier
    holders. The lock is not reentrant. If the wait is cancelled or interrupted, the client leaves the lock's queue.

    Args:
        name: The name of the lock, 1 to 256 bytes.
        ttl: The seconds for which the lock outlives a holder that has died, at least 1.
        wait: How many seconds to wait for other holders. If the cluster is slow to respond, acquiring takes up to
            the client's `attempt_timeout` longer. By default there is no limit, and 0 tries once.
        limit: How many may hold the lock at once, 1 to 100. If clients disagree, the smallest limit among this client
            and those ahead of it applies. Several tokens are then valid at once, so a resource must not reject a token
            for being lower than another. `fencing_condition` still works.
        value: Up to 2 KiB that other clients can read with `holder`, such as this process's address.
        on_lost: Called once if the lock is lost: in a new thread, or in the event loop of an `AsyncClient`.

    Raises:
        LockHeldError: At the start of a `with` block, someone else still held the lock after `wait`.
        UnavailableError: The cluster was unavailable at the start of the wait, or at its end.
    """
    return LockKeeper(
        engine,
        name,
        ttl=ttl,
        wait=arguments.check_wait(wait, "wait"),
        limit=arguments.check_integer("limit", limit, 1, leases.MAX_LOCK_LIMIT),
        value=leases.check_lock_value(value),
        on_lost=on_lost,
    )
