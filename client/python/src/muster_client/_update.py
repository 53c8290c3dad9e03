"""Increments and the compare-and-swap loop. They run in the caller's thread, and so does the application's function."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from ._base import EngineUser
from ._core import arguments, kv
from ._core.messages import Kind, Request
from ._core.retry import max_backoff
from ._core.txn import Operation, txn
from ._engine.engine import Engine
from ._engine.resource import Resource
from ._engine.tasks import acquire_permit, now
from ._steps import Job, Steps, call, start
from .errors import ConditionFailedError, UnavailableError
from .types import Duration, Entry, Key, PutResult, Value

T = TypeVar("T")


def update(
    client: EngineUser,
    key: Key,
    function: Callable[[Entry | None], Value],
    *,
    ttl: Duration | None = None,
    message: str | None = None,
    timeout: Duration | None = None,
) -> Steps[PutResult]:
    """Replaces a key's value with the result of `function`, atomically. The key keeps its expiry and its content type.

    If another client writes the key first, the update starts over after a pause, and calls `function` again. This
    client's own updates of a key run one at a time.

    Args:
        key: The key.
        function: Takes the current entry, or `None` if the key is absent. If it raises, nothing is written.
        ttl: The TTL of the key if this call creates it.
        message: As for `put`.
        timeout: The seconds for all rounds together. By default, the client's timeout.

    Raises:
        ConditionFailedError: Other clients kept changing the key until the timeout. Or the key had a TTL or a lease
            and vanished during the call, and there is no `ttl`. Nothing was written.
    """
    engine = client._engine
    ttl = None if ttl is None else arguments.check_ttl(ttl)
    message = kv.check_message(message)
    seconds = kv.optional_timeout(timeout) or engine.cluster.settings.timeout
    deadline = now() + seconds
    # A round with too little time would turn a clean failure into an unknown outcome.
    last_start = deadline - min(seconds / 4, 1)

    def send(request: Request[T], cluster_id: str | None = None) -> Steps[T]:
        return call(engine, replace(request, timeout=_time_until(deadline, key), cluster_id=cluster_id))

    def compare_and_swap() -> Steps[PutResult]:
        failures = 0
        expires = False
        while True:
            # A transaction goes to the leader like the write, and is linearizable whatever the client's setting.
            read = Operation.get(key)
            entry = (yield from send(txn(then=[read])))[read]
            cluster_id = engine.cluster.id
            if entry:
                expires = entry.lease is not None
                write = kv.put(
                    key,
                    function(entry),
                    if_revision=entry.modify_revision,
                    content_type=entry.content_type,
                    keep_ttl=expires,
                    message=message,
                )
            elif expires and ttl is None:
                raise ConditionFailedError(
                    f"{key!r} has expired or was deleted during the update, and nothing was written; pass ttl to "
                    "create it again"
                )
            else:
                write = kv.put(key, function(None), if_absent=True, ttl=ttl, message=message)
            try:
                return (yield from send(write, cluster_id))
            except ConditionFailedError:
                pause = max_backoff(failures) * engine.cluster.random.random()
                if now() + pause >= last_start:
                    raise
            yield Job(engine, asyncio.sleep(pause), pause)
            failures += 1

    permit = _UpdatePermit(engine, key, last_start, deadline)
    try:
        yield from start(permit)
        return (yield from compare_and_swap())
    finally:
        permit.close_soon()


def increment(
    client: EngineUser,
    key: Key,
    by: int = 1,
    *,
    ttl: Duration | None = None,
    message: str | None = None,
    timeout: Duration | None = None,
) -> Steps[int]:
    """Adds `by` to the decimal integer in a key, and returns the sum.

    An absent key counts as 0. The key keeps its expiry and its content type, and gets `ttl` if it has no expiry.

    The cluster does the addition, so concurrent increments do not conflict. For an idempotency key of your own, use
    `Operation.increment`.

    Raises:
        ConflictError: The value or the sum is not a signed 64-bit integer.
    """
    arguments.check_integer("by", by, minimum=-(2**63))
    request = Request(
        method="POST",
        path=f"/increment/{arguments.quote_key(key)}",
        query={"by": by, **arguments.format_expiry(ttl, None), "message": kv.check_message(message)},
        kind=Kind.WRITE,
        to_leader=True,
        timeout=kv.optional_timeout(timeout),
        decode=lambda response: int(response.json()["sum"]),
    )
    return (yield from call(client._engine, request))


def _time_until(deadline: float, key: Key) -> float:
    if (time_left := deadline - now()) < 0.001:
        raise UnavailableError(f"the update of {key!r} timed out; nothing was written")
    return time_left


class _UpdatePermit(Resource):
    """Makes the client's other updates of a key wait, until it is closed or its own update has timed out."""

    def __init__(self, engine: Engine, key: Key, last_start: float, deadline: float) -> None:
        super().__init__(engine)
        self.start_timeout = last_start - now()
        self._key = arguments.normalize_key(key)
        self._deadline = deadline
        self._gate: asyncio.Semaphore | None = None

    async def _start(self) -> None:
        gate = self.engine.update_gates.setdefault(self._key, asyncio.Semaphore())
        if not await acquire_permit(gate, self.start_timeout):
            raise UnavailableError(f"timed out waiting for this client's other updates of {self._key!r}")
        self._gate = gate
        self._spawn(self._expire())

    async def _expire(self) -> None:
        await asyncio.sleep(self._deadline - now())
        self.close_soon()

    async def _clean_up(self, timeout: float | None) -> None:
        if self._gate:
            self._gate.release()
