"""The values that calls accept and return."""

import json
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, cast

if TYPE_CHECKING:
    from ._core.txn import Operation

_T = TypeVar("_T")

Key: TypeAlias = str | bytes
"""A key or a prefix. Results have `str` keys, in which non-UTF-8 bytes are surrogate escapes, as in file names."""

Value: TypeAlias = str | bytes | bytearray | memoryview
"""A value to write. Text is stored as UTF-8."""

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a `timedelta`."""

Consistency: TypeAlias = Literal["one", "quorum", "all", 1, 2, 3]
"""How many owners of a ring key must take part in a read or a write."""

ReadConsistency: TypeAlias = Literal["linearizable", "local"]
"""Whether a quorum confirms that a read shows the latest state, or a node responds alone."""

EMPTY_CONTEXT = "none"
"""The context for writing a ring key that was read as absent. The write keeps all concurrent values."""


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
        ttl: The seconds until the key expires. Only a read with `with_ttl` fills it in.
        is_prefix: Whether this is a common prefix in a listing with `delimiter`. It has no value, and 0 as revisions.
        staleness: The most seconds by which the result of `get` may lag behind the leader, or `None` if that is
            unknown. For the entries of a listing, see the listing's `staleness`.
    """

    key: str
    value: bytes
    content_type: str | None
    create_revision: int
    modify_revision: int
    version: int
    lease: str | None
    ttl: float | None = field(default=None, compare=False)
    is_prefix: bool = False
    staleness: float | None = field(default=None, compare=False)

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parses the value as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Event:
    """A change of one key.

    Attributes:
        key: The key.
        revision: The revision of the change. The changes of one transaction share a revision.
        previous: The key before the change, if it existed, is not compacted, and the watch has `previous=True`.
        time: When the leader accepted the write. `history` and a watch with `authors=True` fill it in, if it is known.
        author: Who made the change: a user's name, `(anonymous)` or `(lease expired)`. It is filled in like `time`.
        message: Why the change was made. It is filled in like `time`, if a rule keeps the versions of the key.
        expired: Whether the key was deleted because its lease or TTL expired. A revoked lease does not count.
    """

    key: str
    revision: int
    previous: Entry | None
    time: datetime | None
    author: str | None = None
    message: str | None = None
    expired: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PutEvent(_Event):
    """A write of one key, whose new state is `entry`."""

    type: Literal["put"] = "put"
    entry: Entry

    @property
    def value(self) -> bytes:
        """The new value."""
        return self.entry.value


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteEvent(_Event):
    """A delete of one key. The end of a lease deletes its keys."""

    type: Literal["delete"] = "delete"
    entry: None = None
    value: None = None


Event: TypeAlias = PutEvent | DeleteEvent
"""A change of one key. A check of its `type` tells a type checker which kind it is."""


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

    `result[operation]` is the result of one operation, with the type of that operation.

    Attributes:
        succeeded: Whether all conditions held, so that `then` ran instead of `otherwise`.
        revision: The revision that all writes share. Without writes, the revision at which the transaction read.
        results: One result for each operation that ran. A get of an absent key gives `None`.
    """

    succeeded: bool
    revision: int
    results: tuple[PutResult | DeleteResult | Entry | Page | int | None, ...]
    _operations: "tuple[Operation, ...]" = field(default=(), repr=False, compare=False)

    def __bool__(self) -> bool:
        return self.succeeded

    def __getitem__(self, operation: "Operation[_T]") -> _T:
        """Returns the result of an operation, or raises `KeyError` unless that operation ran exactly once."""
        ran = list(enumerate(self._operations))
        # Equal operations can have different results, such as a get before and after a put.
        found = [at for at, it in ran if it is operation] or [at for at, it in ran if it == operation]
        if len(found) != 1:
            branch = "then" if self.succeeded else "otherwise"
            problem = f"the transaction ran `{branch}`, which has this operation {len(found)} times"
            raise KeyError(f"{problem}; `results` has all results by position")
        return cast(_T, self.results[found[0]])

    # Without this, Python would iterate by calling `__getitem__` with 0, 1 and so on.
    __iter__ = None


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
    """A value of a ring key.

    Attributes:
        key: The key.
        value: The value.
        content_type: The media type of the value.
        ttl: The seconds until the value expires. `get` fills it in only with `with_ttl`.
        siblings: How many values the key has, including deletes. It is above 1 only after concurrent writes.
        context: Identifies the values that the read returned. A write with this context replaces them and no others.
    """

    key: str
    value: bytes
    content_type: str | None
    ttl: float | None
    siblings: int
    context: str

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parses the value as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class RingTombstone:
    """A sibling that is a delete, or the only sibling of an absent key. It is false, unlike a `RingEntry`."""

    key: str
    context: str
    value: None = None

    def __bool__(self) -> Literal[False]:
        return False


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
