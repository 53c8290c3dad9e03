"""The values that calls accept and return."""

import json
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypeAlias

Key: TypeAlias = str | bytes
"""A key or a prefix. Results have `str` keys, in which non-UTF-8 bytes are surrogate escapes, as in file names."""

Value: TypeAlias = str | bytes | bytearray | memoryview
"""A value to write. Text is stored as UTF-8."""

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a `timedelta`."""

Consistency: TypeAlias = Literal["one", "quorum", "all", 1, 2, 3]
"""How many owners of a ring key must take part in a read or a write."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A key with its value and its revisions.

    Attributes:
        key: The key.
        value: The value. It is empty in a listing with `keys_only`.
        content_type: The media type of the value.
        create_revision: The revision that created the key.
        modify_revision: The revision that last wrote the key. Pass it as `if_revision` for a compare-and-swap.
        version: The number of writes since the key was created, starting at 1.
        lease: The id of the lease that the key is attached to.
        is_prefix: Whether this is a common prefix in a listing with `delimiter`. It has no value, and 0 as revisions.
    """

    key: str
    value: bytes
    content_type: str | None
    create_revision: int
    modify_revision: int
    version: int
    lease: str | None
    is_prefix: bool = False

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parses the value as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A change of one key.

    Attributes:
        type: Whether the key was written or deleted. The end of a lease deletes its keys.
        key: The key.
        revision: The revision of the change. The changes of one transaction share a revision.
        entry: The key after a put, or `None` after a delete.
        previous: The key before the change, if it existed and the watch has `previous=True`.
        time: When the leader accepted the write. Only `history` fills it in, and only if it is known.
        author: Who made the change: a user's name, `(anonymous)` or `(lease expired)`. It is filled in like `time`.
        expired: Whether the key was deleted because its lease or TTL expired. A revoked lease does not count.
    """

    type: Literal["put", "delete"]
    key: str
    revision: int
    entry: Entry | None
    previous: Entry | None
    time: datetime | None
    author: str | None = None
    expired: bool = False

    @property
    def value(self) -> bytes | None:
        """The new value, or `None` after a delete."""
        return self.entry.value if self.entry else None


@dataclass(frozen=True, slots=True, kw_only=True)
class PutResult:
    """The result of a put.

    Attributes:
        revision: The revision of the write.
        created: Whether the key was absent before.
    """

    revision: int
    created: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteResult:
    """The result of deleting a key or a prefix. It is false if nothing was deleted.

    Attributes:
        revision: The revision of the write, or the store's current revision if there was nothing to delete.
        deleted: How many keys were deleted.
    """

    revision: int
    deleted: int

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of a listing.

    Attributes:
        revision: The revision that the page shows.
        entries: The entries, in byte order of their keys.
        next: The `start_after` of the next page, or `None` on the last page.
    """

    revision: int
    entries: tuple[Entry, ...]
    next: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class TxnResult:
    """The result of a transaction. It is false if a condition did not hold.

    Attributes:
        succeeded: Whether all conditions held, so that `then` ran instead of `otherwise`.
        revision: The revision that all writes share. Without writes, the revision at which the transaction read.
        results: One result for each operation that ran. A get of an absent key gives `None`.
    """

    succeeded: bool
    revision: int
    results: tuple[PutResult | DeleteResult | Entry | Page | int | None, ...]

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """The holder of a lock, or the leader of an election.

    Attributes:
        token: The fencing token, which is higher than the tokens of all earlier holders.
        key: The holder's key. Its create revision is the token.
        value: The value that the holder has published, such as its address.
        lease: The id of the holder's lease.
    """

    token: int
    key: str
    value: bytes
    lease: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RingEntry:
    """A value of a ring key. It is false if `value` is `None`.

    Attributes:
        key: The key.
        value: The value, or `None` if the key is absent or this sibling is a delete.
        content_type: The media type of the value.
        ttl: The seconds until the value expires. Only `siblings` fills it in.
        siblings: How many values the key has, including deletes. It is above 1 only after concurrent writes.
        context: Identifies the values that the read returned. A write with this context replaces them and no others.
    """

    key: str
    value: bytes | None
    content_type: str | None
    ttl: float | None
    siblings: int
    context: str

    def __bool__(self) -> bool:
        return self.value is not None

    @property
    def text(self) -> str | None:
        """The value, if there is one, decoded as UTF-8."""
        return None if self.value is None else self.value.decode()

    def json(self) -> Any:
        """Parses the value, if there is one, as JSON."""
        return None if self.value is None else json.loads(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class RingWriteResult:
    """The result of a write to the ring.

    Attributes:
        context: Identifies the written value, for the next write.
        siblings: How many values the key has now. If it is above 1, there are values that the writer has not seen.
        copies: How many owners have the write on disk. The others receive it a little later.
        owners: How many owners the key has.
    """

    context: str
    siblings: int
    copies: int
    owners: int
