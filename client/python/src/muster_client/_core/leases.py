"""The requests for leases and locks, and the rule for how long a lease can be relied on."""

import json
from collections.abc import Iterable
from dataclasses import dataclass

from ..errors import InvalidArgumentError
from ..types import Duration, Entry, Holder, Key, Value
from . import arguments, codec
from .cache import Change
from .kv import optional_timeout
from .messages import Kind, Request, Response

MAX_LOCK_NAME = 256
MAX_LOCK_VALUE = 2048
MAX_LOCK_LIMIT = 100
LOCK_POLL = 5.0
"""The longest single wait for a lock. It is short so that the client soon leaves a hung node."""
SAFETY_MARGIN = 0.1
"""The part of the TTL by which a loss is reported ahead of the earliest possible expiry."""


@dataclass(frozen=True, slots=True)
class Grant:
    """A lease in one cluster."""

    id: str
    ttl: float
    cluster_id: str | None


@dataclass(frozen=True, slots=True)
class Validity:
    """How long a lease can be relied on. The cluster counts the TTL from no earlier than the request was sent."""

    ttl: float
    requested_at: float
    """When the client began the last successful grant or renewal."""

    @property
    def renew_at(self) -> float:
        """When the next renewal is due."""
        return self.requested_at + self.ttl / 3

    @property
    def lost_at(self) -> float:
        """When the lease counts as lost, unless a renewal has succeeded by then."""
        return self.requested_at + self.ttl * (1 - SAFETY_MARGIN)


def grant(ttl: float) -> Request[Grant]:
    """Grants a lease."""
    return Request(
        method="POST",
        path="/leases",
        headers={"content-type": "application/json"},
        body=json.dumps({"ttl": arguments.format_duration(ttl)}).encode(),
        kind=Kind.WRITE,
        to_leader=True,
        decode=_decode_grant,
    )


def renew(lease: Grant) -> Request[bool]:
    """Renews a lease, and returns whether it still exists."""
    return Request(
        method="POST",
        path=f"/leases/{lease.id}/renew",
        to_leader=True,
        in_background=True,
        cluster_id=lease.cluster_id,
        decode=lambda response: response.is_success,
    )


def revoke(lease: Grant, timeout: float | None) -> Request[int]:
    """Ends a lease, and returns how many keys that deleted."""
    return Request(
        method="DELETE",
        path=f"/leases/{lease.id}",
        kind=Kind.WRITE,
        to_leader=True,
        in_background=True,
        cluster_id=lease.cluster_id,
        timeout=timeout,
        decode=lambda response: int(response.json()["deleted"]),
    )


def acquire(name: Key, lease: Grant, value: bytes, limit: int, wait: float) -> Request[Holder]:
    """Joins the queue of a lock, or keeps the lease's position in it, and waits for `wait` seconds."""
    body = {"lease": lease.id, "wait": arguments.format_duration(wait), **codec.value_to_json(value)}
    options = {"limit": limit} if limit > 1 else {}
    return Request(
        method="POST",
        path=f"/locks/{quote_lock_name(name)}",
        headers={"content-type": "application/json"},
        body=json.dumps({**body, **options}).encode(),
        kind=Kind.LONG_POLL,
        to_leader=True,
        cluster_id=lease.cluster_id,
        timeout=wait + LOCK_POLL,
        decode=lambda response: codec.holder_from_json(response.json()),
    )


def holder(name: Key, *, timeout: Duration | None = None) -> Request[Holder | None]:
    """Returns the oldest holder of the lock `name`, or `None` if the lock is free."""
    return Request(
        path=f"/locks/{quote_lock_name(name)}",
        to_leader=True,
        timeout=optional_timeout(timeout),
        decode=lambda response: None if response.status == 404 else codec.holder_from_json(response.json()),
    )


def lock_prefix(name: Key) -> str:
    """Returns the prefix under which the holder of a lock and each waiting client have a key."""
    return f"_locks/{quote_lock_name(name)}/"


def first_in_queue(queue: Iterable[Entry]) -> Holder | None:
    """Returns the holder of a lock, given the keys under its prefix."""
    first = min(queue, key=lambda entry: entry.create_revision, default=None)
    if first is None:
        return None
    return Holder(token=first.create_revision, key=first.key, value=first.value, lease=first.lease)


def is_leader_change(change: Change) -> bool:
    """Returns whether a change in the cache of a lock's prefix brings another holder, or raises the cache's error."""
    if change.error:
        raise change.error
    if change.previous is None:
        return True
    return first_in_queue(change.snapshot.values()) != first_in_queue(change.previous.values())


def quote_lock_name(name: Key) -> str:
    """Returns the name of a lock as one segment of a URL path."""
    length = len(arguments.encode_prefix(name))
    if not 0 < length <= MAX_LOCK_NAME:
        raise InvalidArgumentError(f"the lock name is {length} bytes long, but must be 1 to {MAX_LOCK_NAME} bytes")
    return arguments.quote_key(name)


def check_lock_value(value: Value) -> bytes:
    """Returns the bytes that the holder of a lock publishes."""
    encoded = arguments.encode_value(value)
    if len(encoded) > MAX_LOCK_VALUE:
        raise InvalidArgumentError(f"the lock value is {len(encoded)} bytes long; the limit is {MAX_LOCK_VALUE} bytes")
    return encoded


def _decode_grant(response: Response) -> Grant:
    granted = response.json()
    return Grant(granted["id"], arguments.parse_duration(granted["ttl"]), response.header(b"muster-cluster"))
