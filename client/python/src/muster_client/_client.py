"""The blocking API. A call begins in the caller's thread, which waits if the I/O thread has to take over.

`_async_client.py` mirrors this module. The parameters and docstrings of the calls are in the functions that the tables
in `Client` and `Ring` name, so that both clients share them.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast

from . import _base, _handles, _update
from ._base import EngineUser, document_as
from ._core import kv, leases, paging, ring
from ._core import watch as watches
from ._core.cache import Change
from ._core.messages import Request
from ._core.txn import txn as transaction
from ._engine.cache import CacheFeeder, open_cache, open_lock_queue
from ._engine.engine import Engine
from ._engine.lease import LeaseKeeper, open_lease
from ._engine.lock import LockKeeper, open_lock
from ._engine.registration import Registrar, open_registration
from ._engine.resource import Resource
from ._engine.watch import WatchBuffer
from ._steps import Steps, run, run_call
from .types import Duration, Event, Holder, Key, PutResult, Value

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._overloads import Put

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", bound=Resource)
S = TypeVar("S")
Handle = TypeVar("Handle", bound="_Context[Any]")


def _blocking(operation: Callable[Concatenate[S, P], Steps[T]]) -> Callable[Concatenate[S, P], T]:
    @document_as(operation, skip=1)
    def method(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(operation(self, *args, **kwargs))

    return method


class _Context(_handles.Handle[R]):
    def __enter__(self) -> "Self":
        self._check_can_enter()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        run(self._exit(is_failing=error_type is not None))


class Listing(_base.BaseListing[T]):
    """An iterator that fetches its items page by page."""

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> T:
        if item := self._items.popleft() if self._items else run(self._next_item()):
            return item
        raise StopIteration


class Watch(_handles.BaseWatch, _Context[WatchBuffer]):
    """An iterator of events, which ends when the watch is closed. Leaving its `with` block closes it.

    The iteration raises `CompactedError` if the watch has fallen behind the history, `ClusterReplacedError` if the
    cluster was replaced, and `RefusedError` if the user may no longer read the keys.
    """

    poll = _blocking(_handles.BaseWatch._poll)
    close = _blocking(_handles.BaseWatch._close)

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> Event:
        if event := self.poll(None):
            return event
        raise StopIteration


class LossEvent(_handles.BaseLossEvent):
    """Like a `threading.Event` that is set once a lease or a lock is no longer held."""

    wait = _blocking(_handles.BaseLossEvent._wait)


class _Held(_handles.BaseLease[_handles.Keeper], _Context[_handles.Keeper]):
    @property
    def lost(self) -> LossEvent:
        """Set once it is no longer held. If renewals fail, that is a tenth of the TTL before it can expire."""
        return LossEvent(self._resource)


class Lease(_Held[LeaseKeeper]):
    """A lease that renews itself. Leaving its `with` block revokes it, and raises `LeaseLostError` if it was lost."""

    revoke = _blocking(_handles.BaseLease[LeaseKeeper]._close)


class HeldLock(_handles.BaseHeldLock, _Held[LockKeeper]):
    """A held lock. Leaving its `with` block releases it, and raises `LockLostError` if it was lost meanwhile.

    A paused process can lose a lock between a `check` and its next step. So pass `token` to the resource that the lock
    protects, or add `fencing_condition` to transactions. `put(lease=lock)` writes a key that ends with the lock.
    """

    release = _blocking(_handles.BaseHeldLock._close)


class Lock(_handles.BaseLock[HeldLock]):
    """A lock that threads can share and reuse, like `threading.Lock`. Each `with` block gets a new `HeldLock`."""

    acquire = _blocking(_handles.BaseLock[HeldLock]._acquire)
    release = _blocking(_handles.BaseLock[HeldLock]._release)

    def __enter__(self) -> HeldLock:
        return run(self._enter())

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        run(self._leave(lambda held: held._exit(is_failing=error_type is not None)))


class Cache(_handles.BaseCache, _Context[CacheFeeder]):
    """An in-memory copy of the keys with a prefix, which a watch keeps current.

    Closing it saves its file. The last contents stay available, marked as stale.
    """

    ready = _blocking(_handles.BaseCache._ready)
    wait_for = _blocking(_handles.BaseCache._wait_for)
    close = _blocking(_handles.BaseCache._close)

    def changes(self) -> Iterator[Change]:
        """Yields the current contents and then each change, until the cache is closed.

        There is no queue: a slow consumer gets several revisions in one notification. To see every event, use a watch.

        Raises:
            MusterError: The cache has no contents, and cannot get any until someone intervenes.
        """
        change = None
        while change := run(self._next_change(change)):
            yield change


class Registration(_handles.BaseRegistration, _Context[Registrar]):
    """Keeps keys registered. Closing it removes them, except those that another client has overwritten."""

    wait = _blocking(_handles.BaseRegistration._wait)
    pause = _blocking(_handles.BaseRegistration._pause)
    resume = _blocking(_handles.BaseRegistration._resume)
    close = _blocking(_handles.BaseRegistration._close)


class Election:
    """An election among the instances of a program: a lock whose holder tells the others who it is."""

    def __init__(self, client: "Client", name: Key) -> None:
        self._client = client
        self._name = name
        leases.quote_lock_name(name)  # Raises for an invalid name.

    def campaign(
        self,
        value: Value,
        *,
        ttl: Duration = 10,
        wait: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> HeldLock:
        """Waits until this instance leads, and publishes `value`. It leads until it releases or loses the lock.

        The arguments and errors are those of `Client.new_lock`.
        """
        keeper = open_lock(self._client._engine, self._name, value=value, ttl=ttl, wait=wait, on_lost=on_lost)
        return run(HeldLock._open(keeper))

    def leader(self) -> Holder | None:
        """Returns the leader, if there is one."""
        return self._client.holder(self._name)

    def observe(self) -> Iterator[Holder | None]:
        """Yields the current leader and each later one, or `None` if there is none. It may skip a brief leader."""
        with run(Cache._open(open_lock_queue(self._client._engine, self._name))) as queue:
            for change in queue.changes():
                if leases.is_leader_change(change):
                    yield leases.first_in_queue(change.snapshot.values())


def _calling(build: Callable[P, Request[T]]) -> Callable[Concatenate[EngineUser, P], T]:
    @document_as(build)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> T:
        request = build(*args, **kwargs)
        return run_call(self._engine, request)

    return method


def _listing(build: Callable[P, Request[paging.Chunk[T]]]) -> Callable[Concatenate[EngineUser, P], Listing[T]]:
    @document_as(build, Listing)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Listing[T]:
        return Listing(self._engine, build(*args, **kwargs))

    return method


def _watching(build: Callable[P, watches.WatchCursor]) -> Callable[Concatenate[EngineUser, P], Watch]:
    @document_as(build, Watch)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Watch:
        return run(Watch._open(WatchBuffer(self._engine, build(*args, **kwargs))))

    return method


def _opening(
    build: Callable[Concatenate[Engine, P], Resource], handle: type[Handle]
) -> Callable[Concatenate[EngineUser, P], Handle]:
    @document_as(build, handle, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Handle:
        return run(handle._open(build(self._engine, *args, **kwargs)))

    return method


def _locking(build: Callable[Concatenate[Engine, P], LockKeeper]) -> Callable[Concatenate[EngineUser, P], Lock]:
    @document_as(build, Lock, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Lock:
        return Lock(self._engine, lambda engine: build(engine, *args, **kwargs), HeldLock)

    return method


class Ring(EngineUser):
    """The ring keyspace. Each key is on three nodes, which need no leader to read and write it."""

    get = _calling(ring.get)
    siblings = _calling(ring.siblings)
    put = _calling(ring.put)
    delete = _calling(ring.delete)


class Client(_base.BaseClient):
    """A client of one Muster cluster. Share it between threads, and keep using it after `fork()`.

        with Client("127.0.0.1:8050") as client:
            client.put("greeting", "hello")

    The `timeout` of a request is in seconds, includes its retries, and defaults to the client's timeout. When it ends,
    the call raises `UnavailableError`, whose `maybe_applied` says whether a write may have happened. Besides the errors
    that it lists, any call can also raise `InvalidArgumentError` or `TypeError` before it sends anything,
    `AuthenticationError`, `PermissionDeniedError`, `ClusterReplacedError` and `ClosedError`. If Ctrl-C interrupts a
    write, the write may still be applied.
    """

    get = _calling(kv.get)
    put = cast("Put[PutResult]", _calling(kv.put))
    delete = _calling(kv.delete)
    delete_prefix = _calling(kv.delete_prefix)
    list = _listing(paging.list_prefix)
    history = _listing(paging.history)
    update = _blocking(_update.update)
    increment = _blocking(_update.increment)
    txn = _calling(transaction)
    watch_prefix = _watching(watches.watch_prefix)
    watch_key = _watching(watches.watch_key)
    watch_range = _watching(watches.watch_range)
    lease = _opening(open_lease, Lease)
    new_lock = _locking(open_lock)
    holder = _calling(leases.holder)
    cache = _opening(open_cache, Cache)
    register = _opening(open_registration, Registration)
    close = _blocking(_base.BaseClient._close)

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def ring(self) -> Ring:
        """The ring keyspace, which suits large numbers of independent keys. All other calls use `/kv`."""
        return Ring(self._engine)

    def election(self, name: Key) -> Election:
        """Returns the election of this name, without sending anything."""
        return Election(self, name)
