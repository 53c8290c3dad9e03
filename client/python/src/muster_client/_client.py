"""The blocking API. Each call runs on the I/O thread while the caller waits.

`_async_client.py` mirrors this module. The parameters and docstrings of the calls are in the functions that the tables
in `Client` and `Ring` name, so that both clients share them.
"""

from collections.abc import Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from . import _base
from ._base import EngineUser, document_as
from ._core import arguments, kv, leases, paging, ring
from ._core import watch as watches
from ._core.cache import Change, Snapshot
from ._core.messages import Request
from ._core.txn import txn as transaction
from ._engine.cache import CacheFeeder, open_cache
from ._engine.engine import Engine
from ._engine.lease import open_lease
from ._engine.lock import open_lock
from ._engine.registration import Registrar, open_registration
from ._engine.resource import Resource
from ._engine.tasks import now
from ._engine.watch import WatchBuffer
from .errors import ClosedError
from .types import Duration, Event, Holder, Key, Value

if TYPE_CHECKING:
    from typing_extensions import Self

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", bound=Resource)


class Listing(_base.BaseListing[T]):
    """An iterator that fetches its items page by page."""

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> T:
        while not self._items and self._next_request:
            self._add_page(self._engine.thread.run(self._engine.call(self._next_request)))
        if not self._items:
            raise StopIteration
        return self._items.popleft()


class Watch(_base.BaseWatch):
    """An iterator of events, which ends when the watch is closed. Leaving its `with` block closes it.

    The iteration raises `CompactedError` if the watch has fallen behind the history, `ClusterReplacedError` if the
    cluster was replaced, and `RefusedError` if the user may no longer read the keys.
    """

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> Event:
        if event := self.poll(None):
            return event
        raise StopIteration

    def poll(self, timeout: Duration | None) -> Event | None:
        """Returns the next event, or `None` if `timeout` seconds pass first or the watch is closed."""
        deadline = now() + arguments.check_wait(timeout)
        while not (event := self._resource.take_event()):
            if not _run(self._resource, self._resource.wait_for_message(deadline)):
                return None
        return event

    def close(self) -> None:
        """Ends the watch. Another thread may call it to end the iteration."""
        _close(self._resource)


class LossEvent(_base.BaseLossEvent):
    """Like a `threading.Event` that is set once a lease or a lock is no longer held."""

    def wait(self, timeout: Duration | None = None) -> bool:
        """Waits until the event is set, and returns false if `timeout` seconds pass first."""
        seconds = arguments.check_wait(timeout)
        return self.is_set() or _run(self._resource, self._resource.wait_until_lost(seconds))


class _Held(_base.BaseLease):
    def __enter__(self) -> "Self":
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        _close_quietly(self._resource)
        if error_type is None and not self._resource.engine.thread.is_inherited:
            self._resource.check_not_lost()

    @property
    def lost(self) -> LossEvent:
        """Set once it is no longer held. If renewals fail, that is a tenth of the TTL before it can expire."""
        return LossEvent(self._resource)


class Lease(_Held):
    """A lease that renews itself. Leaving its `with` block revokes it, and raises `LeaseLostError` if it was lost."""

    def revoke(self) -> None:
        """Ends the lease and deletes its keys. It is not an error if the lease has already ended.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The lease then expires after its TTL.
        """
        _close(self._resource)


class Lock(_Held, _base.BaseLock):
    """A held lock. Leaving its `with` block releases it, and raises `LockLostError` if it was lost meanwhile.

    A paused process can lose a lock between a `check` and its next step. So pass `token` to the resource that the lock
    protects, or add `fencing_condition` to transactions. `put(lease=lock)` writes a key that ends with the lock.
    """

    def release(self) -> None:
        """Frees the lock. It is not an error if the lock was lost.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The lock is then free after its TTL.
        """
        _close(self._resource)


class Cache(_base.BaseCache):
    """An in-memory copy of the keys with a prefix, which a watch keeps current. Leaving its `with` block closes it."""

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @document_as(CacheFeeder.ready, skip=1)
    def ready(self, timeout: Duration | None = None) -> Snapshot:
        return _run(self._resource, self._resource.ready(timeout))

    @document_as(CacheFeeder.wait_for, skip=1)
    def wait_for(self, revision: int, timeout: Duration | None = None) -> Snapshot:
        return _run(self._resource, self._resource.wait_for(revision, timeout))

    def changes(self) -> Iterator[Change]:
        """Yields the current contents and then each change, until the cache is closed.

        There is no queue: a slow consumer gets several revisions in one notification. To see every event, use a watch.

        Raises:
            MusterError: The cache has no contents, and cannot get any until someone intervenes.
        """
        change = None
        while change := _run(self._resource, self._resource.next_change(change)):
            yield change

    def close(self) -> None:
        """Stops the cache, and saves its file. The last contents stay available, marked as stale."""
        _close(self._resource)


class Registration(_base.BaseRegistration):
    """Keeps keys registered until it is closed, which leaving its `with` block does."""

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        _close_quietly(self._resource)

    @document_as(Registrar.wait, skip=1)
    def wait(self, timeout: Duration | None = None) -> None:
        _run(self._resource, self._resource.wait(timeout))

    def close(self) -> None:
        """Removes the keys, except those that another client has overwritten.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The keys then expire after their TTL.
        """
        _close(self._resource)


class Election:
    """An election among the instances of a program: a lock whose holder tells the others who it is."""

    def __init__(self, client: "Client", name: Key) -> None:
        self._client = client
        self._name = name
        self._prefix = leases.lock_prefix(name)

    def campaign(
        self,
        value: Value,
        *,
        ttl: Duration = 10,
        timeout: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Waits until this instance leads, and publishes `value`. It leads until it releases or loses the lock.

        The arguments and errors are those of `Client.lock`.
        """
        return self._client.lock(self._name, value=value, ttl=ttl, timeout=timeout, on_lost=on_lost)

    def leader(self) -> Holder | None:
        """Returns the leader, if there is one."""
        return self._client.holder(self._name)

    def observe(self) -> Iterator[Holder | None]:
        """Yields the current leader and each later one, or `None` if there is none. It may skip a brief leader."""
        with self._client.cache(self._prefix) as queue:
            for change in queue.changes():
                if leases.is_leader_change(change):
                    yield leases.first_in_queue(change.snapshot.values())


def _run(resource: Resource, coroutine: Coroutine[Any, Any, T]) -> T:
    if resource.engine.thread.is_inherited:
        coroutine.close()
        raise ClosedError("the object belongs to the parent of this forked process")
    return resource.engine.thread.run(coroutine)


def _close(resource: Resource) -> None:
    if not resource.is_closed:
        resource.engine.thread.run_cleanup(resource.close())


def _close_quietly(resource: Resource) -> None:
    if not resource.is_closed:
        resource.engine.thread.run_cleanup(resource.close_quietly())


def _start(resource: R) -> R:
    try:
        resource.engine.thread.run(resource.start())
    except BaseException:
        # An interrupt may come just as the start succeeds, so only the caller's side knows when to clean up.
        _close_quietly(resource)
        raise
    return resource


def _calling(build: Callable[P, Request[T]]) -> Callable[Concatenate[EngineUser, P], T]:
    @document_as(build)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._engine.thread.run(self._engine.call(build(*args, **kwargs)))

    return method


def _listing(build: Callable[P, Request[paging.Chunk[T]]]) -> Callable[Concatenate[EngineUser, P], Listing[T]]:
    @document_as(build, Listing)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Listing[T]:
        return Listing(self._engine, build(*args, **kwargs))

    return method


def _watching(build: Callable[P, watches.WatchCursor]) -> Callable[Concatenate[EngineUser, P], Watch]:
    @document_as(build, Watch)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Watch:
        return Watch(_start(WatchBuffer(self._engine, build(*args, **kwargs))))

    return method


def _opening(
    build: Callable[Concatenate[Engine, P], R], handle: Callable[[R], T]
) -> Callable[Concatenate[EngineUser, P], T]:
    @document_as(build, handle, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return handle(_start(build(self._engine, *args, **kwargs)))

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

    Besides the errors that it lists, any call can raise `InvalidArgumentError` or `TypeError` before it sends anything,
    `AuthenticationError`, `PermissionDeniedError`, `ClusterReplacedError` and `ClosedError`. If Ctrl-C interrupts a
    write, the write may still be applied.
    """

    get = _calling(kv.get)
    put = _calling(kv.put)
    delete = _calling(kv.delete)
    delete_prefix = _calling(kv.delete_prefix)
    list = _listing(paging.list_prefix)
    history = _listing(paging.history)
    txn = _calling(transaction)
    watch = _watching(watches.watch_prefix)
    watch_key = _watching(watches.watch_key)
    watch_range = _watching(watches.watch_range)
    lease = _opening(open_lease, Lease)
    lock = _opening(open_lock, Lock)
    holder = _calling(leases.holder)
    cache = _opening(open_cache, Cache)
    register = _opening(open_registration, Registration)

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

    def close(self) -> None:
        """Releases the client's locks, leases and registrations, ends its watches and caches, and disconnects."""
        self._engine.thread.run_cleanup(self._engine.close())
