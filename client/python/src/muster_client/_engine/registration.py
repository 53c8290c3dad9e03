"""Service registration: keys that exist for as long as their process lives.

A task works in rounds. Each round renews or replaces the lease, reads the keys, and writes those that it should. The
task then only renews the lease, until a renewal fails or a watch reports a change of a key. It removes keys only by
revoking its own lease, so it never deletes a key that another process has taken over. A pause replaces
the task with one that revokes the lease.
"""

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from typing import Literal, TypeAlias

from .._core import arguments, leases
from .._core.leases import Grant
from .._core.registration import Claim, plan_writes
from .._core.retry import needs_intervention
from .._core.txn import Condition, Operation, txn
from .._core.watch import watch_key
from ..errors import ClusterReplacedError, InvalidArgumentError, MusterError, NotFoundError
from ..types import Duration, Entry, Key, Value
from .engine import Engine
from .host import check_has_thread
from .resource import Resource
from .tasks import TimeLimitError, abandon, now, race
from .watch import EventStream

logger = logging.getLogger("muster_client")

ROUND_INTERVAL = 0.5
"""The time between the starts of two rounds. It limits the load if something keeps deleting the keys."""

Status: TypeAlias = Literal["registered", "pending", "superseded", "failed", "paused", "closed"]


class Registrar(Resource):
    """Keeps keys registered.

    It is not a `LeaseKeeper`, which gives up after one TTL without a response. The cluster pauses leases during an
    outage, so the same lease usually continues afterwards, and the keys need no new write.
    """

    closes_at_exit = True
    _task: asyncio.Task[None] | None = None

    def __init__(self, engine: Engine, values: dict[str, bytes], ttl: float, *, paused: bool) -> None:
        super().__init__(engine)
        self.name = ", ".join(values)
        self._values = values
        self._ttl = ttl
        self._claims = dict.fromkeys(values, Claim.UNWRITTEN)
        self._grant: Grant | None = None
        # A revoked grant is kept for its cluster id, so that a replacement is noticed.
        self._is_revoked = False
        self._renewed_at = -math.inf
        self._is_paused = paused
        self._status: Status | None = None
        self.error: MusterError | None = None

    @property
    def status(self) -> Status:
        """The current state."""
        if self.is_closed:
            return "closed"
        if self._is_paused:
            return "paused"
        # The task cannot report an overdue renewal while it is blocked, or just after the process was paused.
        if self._status == "registered" and now() >= self._renewed_at + self._ttl:
            return "pending"
        return self._status or "pending"

    async def _start(self) -> None:
        check_has_thread("a registration")
        if self._is_paused:
            await self._check_cluster_accepts_keys()
            return
        self._switch_to(self._keep_registered)
        await self.changed.wait_until(lambda: self._status, self.start_timeout)
        if self.error:
            raise self.error

    async def _check_cluster_accepts_keys(self) -> None:
        """Sends the puts under contradictory conditions, so that the cluster checks them but writes nothing."""
        never = [check(key) for key in self._values for check in (Condition.absent, Condition.exists)]
        dry_run = txn(when=never, then=[Operation.put(key, value) for key, value in self._values.items()])
        try:
            await self.engine.call_in_background(dry_run)
        except MusterError as error:
            if needs_intervention(error):
                raise

    async def pause(self) -> None:
        """Stops registering, and waits until the keys are gone, an attempt has failed, or the pause has ended."""
        if not self._is_paused:
            self._is_paused = True
            self._switch_to(self._remove_keys)
        self._publish("pending")
        if task := self._task:
            await self.changed.wait_until(lambda: task.done() or self.error)
            if self.error and not task.done():
                raise self.error.with_traceback(None)

    async def resume(self) -> None:
        """Starts registering again after a pause."""
        if self._is_paused:
            self._is_paused = False
            self._publish("pending")
            self._switch_to(self._keep_registered)

    def _switch_to(self, work: Callable[[], Coroutine[object, object, None]]) -> None:
        if self._task:
            abandon(self._task)
        self._task = self._supervise(work)
        self._task.add_done_callback(lambda _: self.changed.notify())

    async def _remove_keys(self) -> None:
        """Revokes the lease. A write that is still in flight either precedes that, or fails for lack of its lease."""
        self._replace_claims({Claim.HELD}, Claim.RELEASED)
        for attempt in itertools.count():
            try:
                return await self._clean_up(None)
            except MusterError as error:
                if attempt == 0:
                    logger.warning("failed to remove %s, retrying: %s", self.name, error)
                self._publish("pending", error)
            await asyncio.sleep(ROUND_INTERVAL)

    def _handle_crash(self) -> None:
        self._publish("pending")

    async def _keep_registered(self) -> None:
        is_failing = False
        while True:
            next_round = now() + self.engine.cluster.random.uniform(ROUND_INTERVAL / 2, ROUND_INTERVAL)
            try:
                grant = await self._renew_or_grant_lease()
                revision = await self._register_keys(grant)
                is_failing = False
                # The watches also report this round's own write, which the next round then finds in order.
                changes = [self._wait_for_change(key, revision, grant) for key in self._values]
                await race(self._keep_renewing(grant), *changes)
            except MusterError as error:
                if not is_failing:
                    logger.warning("failed to register %s: %s", self.name, error)
                is_failing = True
                # `NotFoundError` means that the lease has just expired, and the next round replaces it.
                if needs_intervention(error) and not isinstance(error, NotFoundError):
                    self._publish("failed", error)
                else:
                    self._publish("pending")
            await asyncio.sleep(next_round - now())

    async def _renew_or_grant_lease(self) -> Grant:
        try:
            if self._grant is not None and await self._renew(self._grant):
                return self._grant
        except ClusterReplacedError:
            # A restore may have brought back outdated values, which must be overwritten.
            self._replace_claims({Claim.HELD, Claim.RELEASED}, Claim.UNWRITTEN)
        self._grant = None
        if self._status == "registered":
            self._publish("pending")
        self._renewed_at = now()
        self._grant = await self.engine.call_in_background(leases.grant(self._ttl))
        self._is_revoked = False
        return self._grant

    def _replace_claims(self, old: set[Claim], new: Claim) -> None:
        self._claims |= {key: new for key, claim in self._claims.items() if claim in old}

    async def _renew(self, grant: Grant) -> bool:
        requested_at = now()
        if exists := await self.engine.call(leases.renew(grant)):
            self._renewed_at = requested_at
            self.changed.notify()
        return exists

    async def _register_keys(self, grant: Grant) -> int:
        """Writes the keys that are absent or unwritten, and returns the revision at which it read them."""
        read_all = txn(then=[Operation.get(key) for key in self._values])
        read = await self.engine.call_in_background(replace(read_all, cluster_id=grant.cluster_id))
        found = {entry.key: entry for entry in read.results if isinstance(entry, Entry)}
        plan = plan_writes(self._values, self._claims, found, grant.id)
        write = replace(txn(when=plan.conditions, then=plan.puts), cluster_id=grant.cluster_id)
        if plan.puts and not (await self.engine.call_in_background(write)).succeeded:
            # Another process has created a key since the read. A watch reports that, which starts the next round.
            self._publish("pending")
            return read.revision

        for key, claim in plan.claims.items():
            if claim is Claim.SUPERSEDED and self._claims[key] is not claim:
                logger.warning("another client has overwritten %s; it is registered again once it is deleted", key)
            elif self._claims[key] is Claim.HELD and key not in found:
                logger.warning("%s was deleted or has expired, and is registered again", key)
        self._claims = plan.claims
        self._publish("superseded" if Claim.SUPERSEDED in plan.claims.values() else "registered")
        return read.revision

    async def _wait_for_change(self, key: str, revision: int, grant: Grant) -> None:
        cursor = watch_key(key, start_revision=revision + 1)
        cursor.cluster_id = grant.cluster_id
        with EventStream(self.engine, cursor) as stream:
            await stream.wait_for_event()

    async def _keep_renewing(self, grant: Grant) -> None:
        """Renews the lease three times per TTL, and returns once it has ended or a renewal is overdue."""
        interval = grant.ttl / 3
        # Giving up early changes the status before the lease can expire.
        with contextlib.suppress(TimeLimitError):
            exists = True
            while exists:
                await asyncio.sleep(interval)
                exists = await race(self._renew(grant), timeout=interval)
        self._publish("pending")

    def _publish(self, status: Status, error: MusterError | None = None) -> None:
        self.error = error
        self._status = status
        self.changed.notify()

    async def _clean_up(self, timeout: float | None) -> None:
        if self._grant and not self._is_revoked:
            with contextlib.suppress(NotFoundError, ClusterReplacedError):
                await self.engine.call(leases.revoke(self._grant, timeout))
            self._is_revoked = True


def open_registration(
    engine: Engine,
    key: Key | Mapping[str, Value] | Mapping[bytes, Value],
    value: Value | None = None,
    *,
    ttl: Duration = 10,
    paused: bool = False,
) -> Registrar:
    """Writes a key, and keeps it there until the registration is closed or the process dies.

    If the lease is lost, the key is deleted or the cluster is replaced, the key is written again. If several processes
    register the same key, the last one to start holds it, and the others take over when it is deleted.

    The call makes the first attempt. If the cluster is unavailable, it logs a warning and still succeeds, so that a
    service can start during an outage.

    Args:
        key: The key, or a mapping of a few keys to their values. They share one lease, and appear in one transaction.
        value: The value of a single key, such as this service's address.
        ttl: The seconds for which the keys outlive a process that has died, at least 1.
        paused: Writes no key before `resume`, for a service that is not ready yet.

    Raises:
        RefusedError: Repeating the attempt cannot help, for example because the user may not read and write the key.
    """
    pairs: list[tuple[Key, Value]]
    if isinstance(key, Mapping) and value is None:
        pairs = list(key.items())
    elif not isinstance(key, Mapping) and value is not None:
        pairs = [(key, value)]
    else:
        raise TypeError("pass either a key and a value, or a mapping of keys to values")
    values = {}
    for name, content in pairs:
        arguments.quote_key(name)
        values[arguments.normalize_key(name)] = arguments.encode_value(content)
    if not values:
        raise InvalidArgumentError("the mapping is empty; pass at least one key to register")
    return Registrar(engine, values, arguments.check_ttl(ttl), paused=paused)
