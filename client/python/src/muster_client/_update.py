"""The compare-and-swap loop. It runs in the caller's thread, and so does the application's function."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TypeVar, cast

from ._base import EngineUser
from ._core import arguments, kv, leases
from ._core.messages import Request
from ._core.retry import max_backoff
from ._core.txn import Operation, txn
from ._engine.tasks import now
from ._steps import Job, Steps, call
from .errors import ConditionFailedError, ConflictError, NotFoundError, UnavailableError
from .types import Duration, Entry, Key, PutResult, Value

T = TypeVar("T")


def update(
    client: EngineUser, key: Key, function: Callable[[Entry | None], Value], *, timeout: Duration | None = None
) -> Steps[PutResult]:
    """Replaces a key's value with the result of `function`, atomically. The key keeps its lease and its content type.

    If another client writes the key first, the update starts over after a pause, and calls `function` again. A key with
    a `ttl` gets the rest of its TTL, and in its last second the update waits, and recreates it without one.

    Args:
        key: The key.
        function: Takes the current entry, or `None` if the key is absent. If it raises, nothing is written.
        timeout: The seconds for all rounds together. By default, the client's timeout.

    Raises:
        ConditionFailedError: Other clients kept changing the key until the timeout. Nothing was written.
    """
    engine = client._engine
    seconds = kv.optional_timeout(timeout) or engine.cluster.settings.timeout
    deadline = now() + seconds

    def send(request: Request[T], cluster_id: str | None = None) -> Steps[T]:
        if (time_left := deadline - now()) <= 0:
            raise UnavailableError(f"the update of {key!r} timed out after {seconds:g} s; nothing was written")
        return call(engine, replace(request, timeout=time_left, cluster_id=cluster_id))

    def write(entry: Entry | None, value: Value, cluster_id: str | None) -> Steps[PutResult]:
        if entry is None:
            return (yield from send(kv.put(key, value, if_absent=True), cluster_id))
        put = partial(kv.put, key, value, if_revision=entry.modify_revision, content_type=entry.content_type)
        if entry.lease is None:
            return (yield from send(put(), cluster_id))
        try:
            # Without an idempotency key, the conflict below would be mistaken for a rejected session.
            identity = engine.cluster.session.new_idempotency_key()
            return (yield from send(put(lease=entry.lease, idempotency_key=identity), cluster_id))
        except ConflictError as error:
            if error.maybe_applied:
                raise
        # The lease stands for the key's own TTL, and no put can name such a lease.
        ttl = yield from send(leases.time_left(entry.lease))
        if ttl < arguments.MIN_TTL:
            raise ConditionFailedError("the key is about to expire; nothing was written")
        return (yield from send(put(ttl=ttl), cluster_id))

    failures = 0
    while True:
        # Unlike `get`, a transaction tells a key without a content type from one with the default type.
        read = yield from send(txn(then=[Operation.get(key)]))
        entry = cast(Entry | None, read.results[0])
        cluster_id = engine.cluster.id
        value = function(entry)
        try:
            return (yield from write(entry, value, cluster_id))
        except (ConditionFailedError, NotFoundError) as error:
            pause = max_backoff(failures) * engine.cluster.random.random()
            # A round with too little time would turn this clean failure into an unknown outcome.
            if error.maybe_applied or now() + pause + min(seconds / 4, 1) >= deadline:
                raise
        yield Job(engine, asyncio.sleep(pause), pause)
        failures += 1


def increment(client: EngineUser, key: Key, by: int = 1, *, timeout: Duration | None = None) -> Steps[int]:
    """Adds `by` to the decimal integer in a key, like `update`, and returns the sum. An absent key counts as 0.

    Raises:
        ConflictError: The value or the sum is not a signed 64-bit integer.
    """
    arguments.check_integer("by", by, minimum=-(2**63))
    total = 0

    def add(entry: Entry | None) -> str:
        nonlocal total
        value = entry.value.strip() if entry else b"0"
        if not re.fullmatch(rb"[-+]?[0-9]{1,19}", value) or not -(2**63) <= int(value) + by < 2**63:
            raise ConflictError(f"cannot increment {key!r}: {value[:40]!r} plus {by} is not a 64-bit integer")
        total = int(value) + by
        return str(total)

    yield from update(client, key, add, timeout=timeout)
    return total
