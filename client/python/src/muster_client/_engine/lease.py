"""Leases that renew themselves, and report their loss before they can expire."""

import asyncio
import inspect
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from .._core import arguments, leases
from .._core.leases import Grant, Validity
from .._core.messages import Request
from ..errors import ClusterReplacedError, LeaseLostError, MusterError, NotFoundError
from ..types import Duration
from .engine import Engine
from .host import check_has_thread
from .resource import Resource
from .tasks import now

T = TypeVar("T")

logger = logging.getLogger("muster_client")

RETRY_PAUSE = 0.1


class LeaseKeeper(Resource):
    """Grants a lease and keeps renewing it.

    A loss follows from the clock and the last successful renewal alone. So it is noticed even while a renewal hangs,
    and by any thread, even if the process was paused and the I/O thread has not run since.
    """

    def __init__(self, engine: Engine, ttl: Duration, on_lost: Callable[[], object] | None) -> None:
        super().__init__(engine)
        if on_lost is not None and not callable(on_lost):
            raise TypeError(f"on_lost must be callable, not {type(on_lost).__name__}")
        if inspect.iscoroutinefunction(on_lost):
            raise TypeError("on_lost cannot be an async function; pass a plain function, or await lost.wait()")
        self._ttl = arguments.check_ttl(ttl)
        self._on_lost = on_lost
        self._grant: Grant | None = None
        self._validity = Validity(self._ttl, -math.inf)
        self._renewing: asyncio.Task[None] | None = None
        self._loss_reason: str | None = None
        self._closed_at = math.inf
        self._start_deadline = math.inf

    @property
    def grant(self) -> Grant:
        """The lease, once it is granted."""
        assert self._grant is not None
        return self._grant

    @property
    def remaining(self) -> float:
        """The seconds until the lease counts as lost, unless it is renewed."""
        if self._loss_reason or self.is_closed:
            return 0.0
        return max(self._validity.lost_at - now(), 0.0)

    def check(self) -> None:
        """Raises unless the lease can be relied on. Any thread may call it."""
        if self.engine.thread.is_inherited:
            raise self._loss_error("it belongs to the parent of this forked process")
        self.check_not_lost()
        if self.is_closed:
            raise self._loss_error("it was released")

    def check_not_lost(self) -> None:
        """Raises if the lease was lost before it was closed. Any thread may call it."""
        if self._loss_reason:
            raise self._loss_error(self._loss_reason)
        if min(now(), self._closed_at) >= self._validity.lost_at:
            raise self._loss_error("no renewal succeeded in time")

    async def wait_until_lost(self, timeout: float = math.inf) -> bool:
        """Waits until the lease is lost or closed, and returns false if `timeout` seconds pass first."""
        return await self.changed.wait_until(lambda: self.remaining == 0, timeout)

    async def close(self, timeout: float | None = None) -> None:
        """Stops the renewals and revokes the lease."""
        self._closed_at = min(self._closed_at, now())
        await super().close(timeout)

    async def _start(self) -> None:
        await self._grant_lease()
        self._spawn(self._report_loss())

    async def _grant_lease(self) -> None:
        check_has_thread("a lease or a lock")
        requested_at = now()
        self._grant = await self._call_during_start(leases.grant(self._ttl))
        if now() >= Validity(self._grant.ttl, requested_at).renew_at:
            # The grant was slow, perhaps because of an election, so the lease would start with little time left.
            renewal_requested_at = now()
            if await self._call_during_start(leases.renew(self._grant)):
                requested_at = renewal_requested_at
        self._validity = Validity(self._grant.ttl, requested_at)
        self._loss_reason = None
        self._renewing = self._supervise(self._keep_renewing)

    async def _call_during_start(self, request: Request[T]) -> T:
        """Ends a request before the caller stops waiting, because the request's own error names the cause."""
        timeout = min(request.timeout or self.engine.cluster.settings.timeout, self._start_deadline - now())
        return await self.engine.call(replace(request, timeout=max(timeout, 0.001)))

    async def _keep_renewing(self) -> None:
        while not await self.wait_until_lost(self._validity.renew_at - now()):
            requested_at = now()
            try:
                exists = await self.engine.call(leases.renew(self.grant))
            except ClusterReplacedError as error:
                # A restored cluster may still have the lease, but lacks what was attached to it after the backup.
                self._mark_lost(str(error))
            except MusterError as error:
                logger.warning("failed to renew lease %s: %s", self.grant.id, error)
                await asyncio.sleep(RETRY_PAUSE)
            else:
                if not exists:
                    self._mark_lost("it was revoked or has expired")
                # A late success does not count, because the application may already know about the loss.
                elif self.remaining > 0:
                    self._validity = Validity(self.grant.ttl, requested_at)

    async def _report_loss(self) -> None:
        while self.remaining > 0:
            await self.wait_until_lost(self.remaining)
        self._mark_lost("no renewal succeeded in time")
        # The callback comes first, because a log handler may block.
        if self._on_lost is not None:
            self.run_callback(self._on_lost)
        logger.warning("%s", self._loss_error(str(self._loss_reason)))

    def _mark_lost(self, reason: str) -> None:
        self._loss_reason = self._loss_reason or reason
        self.changed.notify()

    def _loss_error(self, reason: str) -> LeaseLostError:
        return LeaseLostError(f"lease {self.grant.id} was lost: {reason}")

    async def _clean_up(self, timeout: float | None) -> None:
        await self._revoke_lease(timeout)

    async def _revoke_lease(self, timeout: float | None) -> int | None:
        """Returns how many keys were deleted, or `None` if there is no lease to revoke."""
        if self._renewing:
            self._renewing.cancel()
        if self._grant is None:
            return None
        try:
            return await self.engine.call(leases.revoke(self._grant, timeout))
        except (NotFoundError, ClusterReplacedError) as error:
            if not error.maybe_applied:
                self._mark_lost("it had already ended when it was released")
            return None


def open_lease(engine: Engine, ttl: Duration = 10, *, on_lost: Callable[[], object] | None = None) -> LeaseKeeper:
    """Grants a lease, and renews it three times per TTL until it is revoked. Attach keys with `put(lease=...)`.

    Args:
        ttl: The seconds for which the lease outlives a process that has died, at least 1.
        on_lost: Called once if the lease is lost: in a new thread, or in the event loop of an `AsyncClient`.

    Raises:
        UnavailableError: The lease was not granted within the client's timeout.
    """
    return LeaseKeeper(engine, ttl, on_lost)
