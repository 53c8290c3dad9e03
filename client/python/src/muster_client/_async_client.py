"""The asyncio API, which mirrors `_client.py`. Each call runs on the I/O thread while the caller's task waits."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar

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
from ._engine.thread import call_in_loop
from ._engine.watch import WatchBuffer
from .errors import ClosedError
from .types import Duration, Event, Holder, Key, Value

if TYPE_CHECKING:
    from typing_extensions import Self

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", bound=Resource)
Handle = TypeVar("Handle", bound=AbstractAsyncContextManager[Any, None])


class Opening(Generic[Handle]):
    """A watch, lease, lock, cache or registration that has not yet started. Use it with `async with`, or await it."""

    def __init__(self, resource: R, wrap: Callable[[R], Handle]) -> None:
        self._resource: Resource | None = resource
        self._wrap = partial(wrap, resource)

    def __await__(self) -> Generator[Any, None, Handle]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Handle:
        resource = self._resource
        if resource is None:
            raise RuntimeError("this object was already awaited or entered; call the client's method again")
        self._resource = None
        resource.run_callback = partial(call_in_loop, asyncio.get_running_loop())
        try:
            await _run(resource, resource.start())
        except BaseException:
            # A cancellation may come just as the start succeeds, so only the caller's side knows when to clean up.
            await _close_quietly(resource)
            raise
        self._handle = self._wrap()
        return self._handle

    async def __aexit__(self, *exception: Any) -> None:
        await self._handle.__aexit__(*exception)


class AsyncListing(_base.BaseListing[T]):
    """An async iterator that fetches its items page by page."""

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> T:
        while not self._items and self._next_request:
            self._add_page(await self._engine.thread.run_async(self._engine.call(self._next_request)))
        if not self._items:
            raise StopAsyncIteration
        return self._items.popleft()


class AsyncWatch(_base.BaseWatch):
    """An async iterator of events, which ends when the watch is closed. Leaving its `async with` block closes it.

    The iteration raises `CompactedError` if the watch has fallen behind the history, `ClusterReplacedError` if the
    cluster was replaced, and `RefusedError` if the user may no longer read the keys.
    """

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> Event:
        if event := await self.poll(None):
            return event
        raise StopAsyncIteration

    async def poll(self, timeout: Duration | None) -> Event | None:
        """Returns the next event, or `None` if `timeout` seconds pass first or the watch is closed."""
        deadline = now() + arguments.check_wait(timeout)
        while not (event := self._resource.take_event()):
            if not await _run(self._resource, self._resource.wait_for_message(deadline)):
                return None
        return event

    async def close(self) -> None:
        """Ends the watch. Another task may call it to end the iteration."""
        await _close(self._resource)


class AsyncLossEvent(_base.BaseLossEvent):
    """Like an `asyncio.Event` that is set once a lease or a lock is no longer held."""

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Waits until the event is set, and returns false if `timeout` seconds pass first."""
        seconds = arguments.check_wait(timeout)
        return self.is_set() or await _run(self._resource, self._resource.wait_until_lost(seconds))


class _AsyncHeld(_base.BaseLease):
    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        await _close_quietly(self._resource)
        if error_type is None and not self._resource.engine.thread.is_inherited:
            self._resource.check_not_lost()

    @property
    def lost(self) -> AsyncLossEvent:
        """Set once it is no longer held. If renewals fail, that is a tenth of the TTL before it can expire."""
        return AsyncLossEvent(self._resource)


class AsyncLease(_AsyncHeld):
    """A lease that renews itself. Leaving its block revokes it, and raises `LeaseLostError` if it was lost."""

    async def revoke(self) -> None:
        """Ends the lease and deletes its keys. It is not an error if the lease has already ended.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The lease then expires after its TTL.
        """
        await _close(self._resource)


class AsyncLock(_AsyncHeld, _base.BaseLock):
    """A held lock. Leaving its `async with` block releases it, and raises `LockLostError` if it was lost meanwhile.

    A paused process can lose a lock between a `check` and its next step. So pass `token` to the resource that the lock
    protects, or add `fencing_condition` to transactions. `put(lease=lock)` writes a key that ends with the lock.
    """

    async def release(self) -> None:
        """Frees the lock. It is not an error if the lock was lost.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The lock is then free after its TTL.
        """
        await _close(self._resource)


class AsyncCache(_base.BaseCache):
    """An in-memory copy of the keys with a prefix, which a watch keeps current. Leaving its block closes it."""

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @document_as(CacheFeeder.ready, skip=1)
    async def ready(self, timeout: Duration | None = None) -> Snapshot:
        return await _run(self._resource, self._resource.ready(timeout))

    @document_as(CacheFeeder.wait_for, skip=1)
    async def wait_for(self, revision: int, timeout: Duration | None = None) -> Snapshot:
        return await _run(self._resource, self._resource.wait_for(revision, timeout))

    async def changes(self) -> AsyncGenerator[Change, None]:
        """Yields the current contents and then each change, until the cache is closed.

        There is no queue: a slow consumer gets several revisions in one notification. To see every event, use a watch.

        Raises:
            MusterError: The cache has no contents, and cannot get any until someone intervenes.
        """
        change = None
        while change := await _run(self._resource, self._resource.next_change(change)):
            yield change

    async def close(self) -> None:
        """Stops the cache, and saves its file. The last contents stay available, marked as stale."""
        await _close(self._resource)


class AsyncRegistration(_base.BaseRegistration):
    """Keeps keys registered until it is closed, which leaving its `async with` block does."""

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *_: object) -> None:
        await _close_quietly(self._resource)

    @document_as(Registrar.wait, skip=1)
    async def wait(self, timeout: Duration | None = None) -> None:
        await _run(self._resource, self._resource.wait(timeout))

    async def close(self) -> None:
        """Removes the keys, except those that another client has overwritten.

        Raises:
            UnavailableError: The cluster did not confirm it in time. The keys then expire after their TTL.
        """
        await _close(self._resource)


class AsyncElection:
    """An election among the instances of a program: a lock whose holder tells the others who it is."""

    def __init__(self, client: "AsyncClient", name: Key) -> None:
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
    ) -> Opening[AsyncLock]:
        """Waits until this instance leads, and publishes `value`. It leads until it releases or loses the lock.

        The arguments and errors are those of `AsyncClient.lock`.
        """
        return self._client.lock(self._name, value=value, ttl=ttl, timeout=timeout, on_lost=on_lost)

    async def leader(self) -> Holder | None:
        """Returns the leader, if there is one."""
        return await self._client.holder(self._name)

    async def observe(self) -> AsyncGenerator[Holder | None, None]:
        """Yields the current leader and each later one, or `None` if there is none. It may skip a brief leader."""
        async with self._client.cache(self._prefix) as queue:
            async for change in queue.changes():
                if leases.is_leader_change(change):
                    yield leases.first_in_queue(change.snapshot.values())


async def _run(resource: Resource, coroutine: Coroutine[Any, Any, T]) -> T:
    if resource.engine.thread.is_inherited:
        coroutine.close()
        raise ClosedError("the object belongs to the parent of this forked process")
    return await resource.engine.thread.run_async(coroutine)


async def _close(resource: Resource) -> None:
    if not resource.is_closed:
        await resource.engine.thread.run_async(resource.close(), is_cancellable=False)


async def _close_quietly(resource: Resource) -> None:
    if not resource.is_closed:
        await resource.engine.thread.run_async(resource.close_quietly(), is_cancellable=False)


def _calling(build: Callable[P, Request[T]]) -> Callable[Concatenate[EngineUser, P], Coroutine[Any, Any, T]]:
    @document_as(build)
    async def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._engine.thread.run_async(self._engine.call(build(*args, **kwargs)))

    return method


def _listing(build: Callable[P, Request[paging.Chunk[T]]]) -> Callable[Concatenate[EngineUser, P], AsyncListing[T]]:
    @document_as(build, AsyncListing)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> AsyncListing[T]:
        return AsyncListing(self._engine, build(*args, **kwargs))

    return method


def _watching(build: Callable[P, watches.WatchCursor]) -> Callable[Concatenate[EngineUser, P], Opening[AsyncWatch]]:
    @document_as(build, Opening)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Opening[AsyncWatch]:
        return Opening(WatchBuffer(self._engine, build(*args, **kwargs)), AsyncWatch)

    return method


def _opening(
    build: Callable[Concatenate[Engine, P], R], handle: Callable[[R], Handle]
) -> Callable[Concatenate[EngineUser, P], Opening[Handle]]:
    @document_as(build, Opening, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Opening[Handle]:
        return Opening(build(self._engine, *args, **kwargs), handle)

    return method


class AsyncRing(EngineUser):
    """The ring keyspace. Each key is on three nodes, which need no leader to read and write it."""

    get = _calling(ring.get)
    siblings = _calling(ring.siblings)
    put = _calling(ring.put)
    delete = _calling(ring.delete)


class AsyncClient(_base.BaseClient):
    """Like `Client`, for asyncio. It is not tied to one event loop, and a blocked loop does not stop its renewals.

        async with AsyncClient("127.0.0.1:8050") as client:
            await client.put("greeting", "hello")

    Every call can be cancelled. A cancelled write may still be applied, a cancelled wait for an event loses no event,
    and a cancelled wait for a lock leaves the lock's queue.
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
    lease = _opening(open_lease, AsyncLease)
    lock = _opening(open_lock, AsyncLock)
    holder = _calling(leases.holder)
    cache = _opening(open_cache, AsyncCache)
    register = _opening(open_registration, AsyncRegistration)

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def ring(self) -> AsyncRing:
        """The ring keyspace, which suits large numbers of independent keys. All other calls use `/kv`."""
        return AsyncRing(self._engine)

    def election(self, name: Key) -> AsyncElection:
        """Returns the election of this name, without sending anything."""
        return AsyncElection(self, name)

    async def close(self) -> None:
        """Releases the client's locks, leases and registrations, ends its watches and caches, and disconnects."""
        await self._engine.thread.run_async(self._engine.close(), is_cancellable=False)
