"""The asyncio API, which mirrors `_client.py`. A call begins in the caller's event loop."""

import asyncio
import warnings
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast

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
from ._steps import Steps, call_in_loop, run_async, run_call_async
from .types import Duration, Event, Holder, Key, PutResult, Value

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._overloads import Put

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", bound=Resource)
S = TypeVar("S")
Handle = TypeVar("Handle", bound="_Context[Any]")


def _awaitable(operation: Callable[Concatenate[S, P], Steps[T]]) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    @document_as(operation, skip=1)
    async def method(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run_async(operation(self, *args, **kwargs))

    return method


class _Context(_handles.Handle[R]):
    @classmethod
    def _open(cls, resource: R) -> "Steps[Self]":
        resource.run_callback = partial(call_in_loop, asyncio.get_running_loop())
        return super()._open(resource)

    async def __aenter__(self) -> "Self":
        self._check_can_enter()
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        await run_async(self._exit(is_failing=error_type is not None))


class Opening(Generic[Handle]):
    """A watch, lease, campaign, cache or registration that has not yet started. Use `async with`, or await it."""

    def __init__(self, resource: Resource, handle: type[Handle]) -> None:
        self._resource: Resource | None = resource
        self._handle_class = handle

    def __del__(self) -> None:
        if self._resource:
            warnings.warn(f"an {self._handle_class.__name__} was never awaited", RuntimeWarning, stacklevel=2)

    def __await__(self) -> Generator[Any, None, Handle]:
        resource, self._resource = self._resource, None
        if resource is None:
            raise RuntimeError("this object was already awaited or entered; call the client's method again")
        return (yield from run_async(self._handle_class._open(resource)).__await__())

    async def __aenter__(self) -> Handle:
        self._handle = await (await self).__aenter__()
        return self._handle

    async def __aexit__(self, *exception: Any) -> None:
        await self._handle.__aexit__(*exception)

    async def __aiter__(self: "Opening[AsyncWatch]") -> AsyncGenerator[Event, None]:
        async with self as watch:
            async for event in watch:
                yield event


class AsyncListing(_base.BaseListing[T]):
    """An async iterator that fetches its items page by page."""

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> T:
        if item := self._items.popleft() if self._items else await run_async(self._next_item()):
            return item
        raise StopAsyncIteration


class AsyncWatch(_handles.BaseWatch, _Context[WatchBuffer]):
    """An async iterator of events, which ends when the watch is closed. Leaving its `async with` block closes it.

    The iteration raises `CompactedError` if the watch has fallen behind the history, `ClusterReplacedError` if the
    cluster was replaced, and `RefusedError` if the user may no longer read the keys.
    """

    poll = _awaitable(_handles.BaseWatch._poll)
    close = _awaitable(_handles.BaseWatch._close)

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> Event:
        if event := await self.poll(None):
            return event
        raise StopAsyncIteration


class AsyncLossEvent(_handles.BaseLossEvent):
    """Like an `asyncio.Event` that is set once a lease or a lock is no longer held."""

    wait = _awaitable(_handles.BaseLossEvent._wait)


class _Held(_handles.BaseLease[_handles.Keeper], _Context[_handles.Keeper]):
    @property
    def lost(self) -> AsyncLossEvent:
        """Set once it is no longer held. If renewals fail, that is a tenth of the TTL before it can expire."""
        return AsyncLossEvent(self._resource)


class AsyncLease(_Held[LeaseKeeper]):
    """A lease that renews itself. Leaving its block revokes it, and raises `LeaseLostError` if it was lost."""

    revoke = _awaitable(_handles.BaseLease[LeaseKeeper]._close)


class AsyncHeldLock(_handles.BaseHeldLock, _Held[LockKeeper]):
    """A held lock. Leaving its `async with` block releases it, and raises `LockLostError` if it was lost meanwhile.

    A paused process can lose a lock between a `check` and its next step. So pass `token` to the resource that the lock
    protects, or add `fencing_condition` to transactions. `put(lease=lock)` writes a key that ends with the lock.
    """

    release = _awaitable(_handles.BaseHeldLock._close)


class AsyncLock(_handles.BaseLock[AsyncHeldLock]):
    """A lock that tasks can share and reuse, like `asyncio.Lock`. Each block gets a new `AsyncHeldLock`."""

    acquire = _awaitable(_handles.BaseLock[AsyncHeldLock]._acquire)
    release = _awaitable(_handles.BaseLock[AsyncHeldLock]._release)

    async def __aenter__(self) -> AsyncHeldLock:
        return await run_async(self._enter())

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        await run_async(self._leave(lambda held: held._exit(is_failing=error_type is not None)))


class AsyncCache(_handles.BaseCache, _Context[CacheFeeder]):
    """An in-memory copy of the keys with a prefix, which a watch keeps current.

    Closing it saves its file. The last contents stay available, marked as stale.
    """

    ready = _awaitable(_handles.BaseCache._ready)
    wait_for = _awaitable(_handles.BaseCache._wait_for)
    close = _awaitable(_handles.BaseCache._close)

    async def changes(self) -> AsyncGenerator[Change, None]:
        """Yields the current contents and then each change, until the cache is closed.

        There is no queue: a slow consumer gets several revisions in one notification. To see every event, use a watch.

        Raises:
            MusterError: The cache has no contents, and cannot get any until someone intervenes.
        """
        change = None
        while change := await run_async(self._next_change(change)):
            yield change


class AsyncRegistration(_handles.BaseRegistration, _Context[Registrar]):
    """Keeps keys registered. Closing it removes them, except those that another client has overwritten."""

    wait = _awaitable(_handles.BaseRegistration._wait)
    pause = _awaitable(_handles.BaseRegistration._pause)
    resume = _awaitable(_handles.BaseRegistration._resume)
    close = _awaitable(_handles.BaseRegistration._close)


class AsyncElection:
    """An election among the instances of a program: a lock whose holder tells the others who it is."""

    def __init__(self, client: "AsyncClient", name: Key) -> None:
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
    ) -> Opening[AsyncHeldLock]:
        """Waits until this instance leads, and publishes `value`. It leads until it releases or loses the lock.

        The arguments and errors are those of `AsyncClient.new_lock`.
        """
        keeper = open_lock(self._client._engine, self._name, value=value, ttl=ttl, wait=wait, on_lost=on_lost)
        return Opening(keeper, AsyncHeldLock)

    async def leader(self) -> Holder | None:
        """Returns the leader, if there is one."""
        return await self._client.holder(self._name)

    async def observe(self) -> AsyncGenerator[Holder | None, None]:
        """Yields the current leader and each later one, or `None` if there is none. It may skip a brief leader."""
        async with Opening(open_lock_queue(self._client._engine, self._name), AsyncCache) as queue:
            async for change in queue.changes():
                if leases.is_leader_change(change):
                    yield leases.first_in_queue(change.snapshot.values())


def _calling(build: Callable[P, Request[T]]) -> Callable[Concatenate[EngineUser, P], Coroutine[Any, Any, T]]:
    @document_as(build)
    async def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> T:
        request = build(*args, **kwargs)
        return await run_call_async(self._engine, request)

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
    build: Callable[Concatenate[Engine, P], Resource], handle: type[Handle]
) -> Callable[Concatenate[EngineUser, P], Opening[Handle]]:
    @document_as(build, Opening, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> Opening[Handle]:
        return Opening(build(self._engine, *args, **kwargs), handle)

    return method


def _locking(build: Callable[Concatenate[Engine, P], LockKeeper]) -> Callable[Concatenate[EngineUser, P], AsyncLock]:
    @document_as(build, AsyncLock, skip=1)
    def method(self: EngineUser, /, *args: P.args, **kwargs: P.kwargs) -> AsyncLock:
        return AsyncLock(self._engine, lambda engine: build(engine, *args, **kwargs), AsyncHeldLock)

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
    put = cast("Put[Coroutine[Any, Any, PutResult]]", _calling(kv.put))
    delete = _calling(kv.delete)
    delete_prefix = _calling(kv.delete_prefix)
    list = _listing(paging.list_prefix)
    history = _listing(paging.history)
    update = _awaitable(_update.update)
    increment = _awaitable(_update.increment)
    txn = _calling(transaction)
    watch_prefix = _watching(watches.watch_prefix)
    watch_key = _watching(watches.watch_key)
    watch_range = _watching(watches.watch_range)
    lease = _opening(open_lease, AsyncLease)
    new_lock = _locking(open_lock)
    holder = _calling(leases.holder)
    cache = _opening(open_cache, AsyncCache)
    register = _opening(open_registration, AsyncRegistration)
    close = _awaitable(_base.BaseClient._close)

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
