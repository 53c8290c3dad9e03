"""The state of a cache, as immutable values that any thread may read.

Invariants:

- A snapshot equals the store of its cluster at its revision, so it never shows half of a transaction.
- Within one cluster, the revision never falls.
- There is no snapshot while nothing is known, and a snapshot is replaced only by a complete one.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from ..errors import DataLossError, MusterError
from ..types import Entry, Event
from .retry import needs_intervention

STALE_AFTER = 10.0
"""The age beyond which snapshots are stale. A healthy cache stays below half of it."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Snapshot(Mapping[str, Entry]):
    """An immutable mapping from keys to entries, in byte order, that shows one whole revision of the store.

    Attributes:
        revision: The revision of the store that the snapshot equals.
        cluster_id: The cluster that the revision belongs to.
        is_stale: Whether the cache was out of touch with the cluster when it returned this snapshot. That is so while
            the contents come from the file, while the cache lists again, and when its `age` exceeds ten seconds.
    """

    _entries: Mapping[str, Entry]
    revision: int
    cluster_id: str | None
    is_stale: bool = False

    def __getitem__(self, key: str | bytes) -> Entry:
        return self._entries[key.decode(errors="surrogateescape") if isinstance(key, bytes) else key]

    def __iter__(self) -> Iterator[str]:
        return iter(_in_byte_order(self._entries))

    def __len__(self) -> int:
        return len(self._entries)

    def __repr__(self) -> str:
        return f"<Snapshot of {len(self)} keys at revision {self.revision}{', stale' if self.is_stale else ''}>"


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The difference between a cache's contents and those of the previous notification.

    Attributes:
        snapshot: The current contents.
        previous: The contents of the previous notification, or `None` in the first one.
        keys: The keys that were created, written or deleted, in order. Those that `snapshot` lacks were deleted.
        is_cluster_replaced: Whether the contents now come from another cluster, for example after a restore. The keys
            that have disappeared were then lost rather than deleted, and the two revisions are unrelated.
        error: Why the cache cannot follow its cluster until someone intervenes, if that is so.
    """

    snapshot: Snapshot
    previous: Snapshot | None
    keys: tuple[str, ...]
    is_cluster_replaced: bool
    error: MusterError | None


@dataclass(frozen=True, slots=True)
class CacheState:
    """What a cache knows.

    Attributes:
        snapshot: The contents. They are marked as stale while no watch feeds them, regardless of their age.
        confirmed_at: The cache has every write that was acknowledged before this time.
        has_listed: Whether this process has completed a listing.
        error: The failure that needs someone to intervene.
    """

    snapshot: Snapshot | None = None
    confirmed_at: float = -math.inf
    has_listed: bool = False
    error: MusterError | None = None

    def snapshot_at(self, now: float) -> Snapshot | None:
        """Returns the contents as the application sees them, which is stale if they are too old."""
        if self.snapshot is not None and now - self.confirmed_at > STALE_AFTER:
            return replace(self.snapshot, is_stale=True)
        return self.snapshot

    def with_listing(self, listed: Snapshot, started_at: float, *, may_be_emptied: bool = False) -> "CacheState":
        """Returns the state after a linearizable listing, or raises `DataLossError` if the listing would lose data."""
        cached = self.snapshot
        if cached is not None and _is_from_replacement(listed, cached):
            # An application could not tell this from a delete of all keys, and the file may be their last copy.
            if len(listed) == 0 and len(cached) > 0 and not may_be_emptied:
                raise DataLossError(
                    "the cluster was replaced by one that has no keys with this prefix; the cache keeps its old "
                    "contents until such a key is written or restored"
                )
        elif cached is not None and listed.revision < cached.revision:
            raise DataLossError(
                f"the cluster is at revision {listed.revision}, but the cache has seen revision {cached.revision}; to "
                "accept the loss of those writes, start the cache again without its file"
            )
        return CacheState(listed, started_at, has_listed=True)

    def with_failure(self, error: MusterError | None) -> "CacheState":
        """Returns the state once no watch feeds the cache."""
        stale = None if self.snapshot is None else replace(self.snapshot, is_stale=True)
        return replace(self, snapshot=stale, error=error if error and needs_intervention(error) else self.error)

    def change_since(self, last: Change | None, now: float) -> Change | None:
        """Returns the notification that follows `last`, or `None` if there is no news."""
        snapshot = self.snapshot_at(now)
        if snapshot is None:
            return None
        previous = None if last is None else last.snapshot
        change = Change(
            snapshot=snapshot,
            previous=previous,
            keys=tuple(snapshot) if previous is None else changed_keys(previous, snapshot),
            is_cluster_replaced=previous is not None and _is_from_replacement(snapshot, previous),
            error=self.error,
        )
        is_news = last is None or change.keys or change.is_cluster_replaced or str(change.error) != str(last.error)
        return change if is_news else None


def apply_events(snapshot: Snapshot, events: Sequence[Event], revision: int) -> Snapshot:
    """Returns the snapshot at `revision`, given all events since `snapshot` up to that revision."""
    if not events:
        return replace(snapshot, revision=revision)
    entries = dict(snapshot._entries)
    for event in events:
        if event.entry is None:
            entries.pop(event.key, None)
        else:
            entries[event.key] = event.entry
    return replace(snapshot, _entries=entries, revision=revision)


def changed_keys(earlier: Snapshot, later: Snapshot) -> tuple[str, ...]:
    """Returns the keys whose entries differ between two snapshots."""
    old = earlier._entries
    new = later._entries
    if old is new:
        return ()
    written = {key for key, entry in new.items() if old.get(key) is not entry and old.get(key) != entry}
    return tuple(_in_byte_order(written | (old.keys() - new.keys())))


def _is_from_replacement(later: Snapshot, earlier: Snapshot) -> bool:
    return bool(later.cluster_id and earlier.cluster_id) and later.cluster_id != earlier.cluster_id


def _in_byte_order(keys: Iterable[str]) -> list[str]:
    return sorted(keys, key=lambda key: key.encode(errors="surrogateescape"))
