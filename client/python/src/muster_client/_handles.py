"""What the blocking and the asyncio forms of watches, leases, locks, caches and registrations share.

All of it runs in the caller's thread. The subclasses turn the methods that return `Steps` into public methods.
"""

import asyncio
import contextlib
import itertools
import math
import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Generic, TypeVar

from ._core import arguments
from ._core.cache import CacheState, Change, Snapshot
from ._core.cluster import check_same_cluster
from ._core.txn import Condition
from ._engine.cache import CacheFeeder
from ._engine.engine import Engine
from ._engine.lease import LeaseKeeper
from ._engine.lock import LockKeeper
from ._engine.registration import Registrar, Status
from ._engine.resource import Resource
from ._engine.tasks import now
from ._engine.watch import WatchBuffer
from ._steps import Steps, clean_up, run, start, wait_until
from .errors import ClosedError, LockHeldError, MusterError, NotReadyError
from .types import Duration, Event

if TYPE_CHECKING:
    from typing_extensions import Self

R = TypeVar("R", bound=Resource)
Keeper = TypeVar("Keeper", bound=LeaseKeeper)
Held = TypeVar("Held", bound="BaseHeldLock")


class Handle(Generic[R]):
    """The application's reference to a resource."""

    _closes_when_dropped = False

    def __init__(self, resource: R) -> None:
        self._first_resource = resource
        if self._closes_when_dropped:
            weakref.finalize(self, resource.close_soon).atexit = False

    @classmethod
    def _open(cls, resource: R) -> "Steps[Self]":
        # The handle comes first, so that its finalizer also runs after an interrupt that follows the start.
        handle = cls(resource)
        yield from start(resource)
        return handle

    @property
    def _resource(self) -> R:
        return self._first_resource.in_this_process()

    def _check_can_enter(self) -> None:
        if self._resource.is_closed:
            raise ClosedError(f"this {type(self).__name__} is closed, or belongs to the parent of this forked process")

    def _exit(self, *, is_failing: bool) -> Steps[None]:
        if not self._resource.is_closed:
            yield from clean_up(self._resource.engine, self._resource.close_quietly())

    def _close(self) -> Steps[None]:
        """Closes the object, as leaving its `with` block does, but raises if that fails. Any thread may call it.

        Raises:
            UnavailableError: The cluster did not confirm the end of a lease, a lock or a registration in time. It then
                expires after its TTL. It is not an error if it has already ended.
        """
        if not self._resource.is_closed:
            job = yield from clean_up(self._resource.engine, self._resource.close())
            job.check()


class BaseWatch(Handle[WatchBuffer]):
    """The state of a watch."""

    _closes_when_dropped = True

    @property
    def revision(self) -> int:
        """The revision up to which the watch has delivered all events. A new watch can resume after it."""
        return self._resource.revision

    def _poll(self, timeout: Duration | None) -> Steps[Event | None]:
        """Returns the next event, or `None` if `timeout` seconds pass first or the watch is closed."""
        watch = self._resource
        deadline = now() + arguments.check_wait(timeout)
        while not (event := watch.take_event()):
            if watch.is_closed or not (yield from wait_until(watch, watch.has_news, deadline - now())):
                return None
        return event


class BaseLease(Handle[Keeper]):
    """The state of a lease."""

    _advice = "get a new lease for each `with` block"

    def __init__(self, resource: Keeper) -> None:
        super().__init__(resource)
        self._entries = itertools.count()

    @property
    def id(self) -> str:
        """The id of the lease."""
        return self._resource.grant.id

    @property
    def remaining(self) -> float:
        """The seconds until it counts as lost unless a renewal succeeds, or 0 once it is lost or released."""
        return self._resource.remaining

    def check(self) -> None:
        """Checks that it is still held, from the clock alone and without a request.

        Raises:
            LeaseLostError: It is lost or was released. A lock raises the subclass `LockLostError`.
        """
        self._resource.check()

    def _check_can_enter(self) -> None:
        name = type(self).__name__
        if self._resource.is_closed:
            raise ClosedError(f"this {name} was released, or belongs to the parent process; {self._advice}")
        if next(self._entries) > 0:
            raise RuntimeError(f"this {name} is already in use by a `with` block; {self._advice}")
        if self.remaining == 0:
            self._resource.close_soon()
            self._resource.check()

    def _exit(self, *, is_failing: bool) -> Steps[None]:
        yield from super()._exit(is_failing=is_failing)
        if not is_failing and not self._resource.engine.thread.is_inherited:
            self._resource.check_not_lost()


class BaseHeldLock(BaseLease[LockKeeper]):
    """The state of one acquisition of a lock."""

    _advice = "campaign again, or enter the result of client.new_lock(name)"

    def __init__(self, resource: LockKeeper) -> None:
        super().__init__(resource)
        weakref.finalize(self, resource.report_dropped).atexit = False

    @property
    def token(self) -> int:
        """The fencing token. It is higher than those of all earlier holders, so a resource can reject their writes.

        That does not work with a `limit` above 1, because several tokens are valid at once.
        """
        return self._resource.holder.token

    @property
    def key(self) -> str:
        """The holder's key. Its create revision is the token."""
        return self._resource.holder.key

    @property
    def fencing_condition(self) -> Condition:
        """A condition for transactions that is true only while this lock is held."""
        return Condition.create_revision(self.key, "==", self.token)


class BaseLock(Generic[Held]):
    """Gets a new lease for each use. A semaphore admits `limit` local users at a time, even after a lost lock."""

    def __init__(self, engine: Engine, new_keeper: Callable[[Engine], LockKeeper], handle: type[Held]) -> None:
        self._name = new_keeper(engine).name  # This also checks the arguments.
        self._engine = engine
        self._new_keeper = new_keeper
        self._handle = handle
        # Each forked process has its own engine, and its own gate.
        self._gates: dict[Engine, asyncio.Semaphore] = {}
        # Each acquisition with the task or thread that made it and whether a `with` block did, oldest first.
        self._owners: dict[Held, tuple[object, bool]] = {}

    def locked(self) -> bool:
        """Returns whether this process has acquired this object. To ask about other processes, call `holder`."""
        return any(not held._resource.engine.thread.is_inherited for held in self._owners.copy())

    @property
    def held(self) -> Held:
        """After `acquire`, what a `with` block would give: the fencing token, `check` and so on."""
        held, is_certain = self._find_held(by_block=False)
        if not is_certain:
            raise RuntimeError(f"lock {self._name!r} has several holders, but was not acquired by this thread or task")
        return held

    def _find_held(self, *, by_block: bool) -> tuple[Held, bool]:
        """Returns the caller's latest acquisition, and whether there was no doubt about it.

        A caller without one gets the oldest of its own kind, so that `release` spares the blocks of other callers.
        """
        owners, caller = self._owners.copy(), _current_task_or_thread()
        if not owners:
            raise RuntimeError(f"lock {self._name!r} is not held; use it in a `with` block, or call acquire()")
        if own := [held for held, (owner, _) in owners.items() if owner is caller]:
            return own[-1], True
        return min(owners, key=lambda held: owners[held][1] != by_block), len(owners) == 1

    def _enter(self, wait: float | None = None, *, by_block: bool = True) -> Steps[Held]:
        engine = self._engine.in_this_process()
        keeper = self._new_keeper(engine)
        if wait is not None:
            keeper.set_wait(wait)
        keeper.gate = self._gates.setdefault(engine, asyncio.Semaphore(keeper.limit))
        held = yield from self._handle._open(keeper)
        self._owners[held] = (_current_task_or_thread(), by_block)
        for inherited in [other for other in self._owners.copy() if other._resource.engine is not engine]:
            self._owners.pop(inherited, None)
        # Only this object opens the gate again, so an early `release` of the held lock admits no waiter.
        keeper.gate = None
        return held

    def _leave(self, release: Callable[[Held], Steps[None]], *, by_block: bool = True) -> Steps[None]:
        # Another thread may take the same acquisition first.
        while self._owners.pop(held := self._find_held(by_block=by_block)[0], None) is None:
            pass
        try:
            yield from release(held)
        finally:
            engine = held._resource.engine
            if not engine.thread.is_inherited:
                engine.thread.call_soon(self._gates[engine].release)

    def _acquire(self, blocking: bool = True, wait: Duration | None = None) -> Steps[bool]:
        """Acquires the lock. Returns false if it is not free within `wait`, or at once without `blocking`.

        By default, the wait is the lock's own. As for `threading.Lock`, -1 means no limit.
        """
        seconds = None if wait is None else arguments.check_wait(None if wait == -1 else wait, "wait")
        try:
            yield from self._enter(seconds if blocking else 0, by_block=False)
        except LockHeldError:
            return False
        return True

    def _release(self) -> Steps[None]:
        """Releases the lock, like `HeldLock.release`. Any thread may call it. Releasing a free lock is an error.

        With a `limit`, it releases the latest acquisition of the calling thread or task, or else the oldest `acquire`.
        """
        return self._leave(BaseHeldLock._close, by_block=False)


def _current_task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


class BaseLossEvent:
    """The state of a loss event."""

    def __init__(self, resource: LeaseKeeper) -> None:
        self._resource = resource

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set(self) -> bool:
        """Returns whether the lease or lock is lost or was released."""
        return self._resource.remaining == 0

    def _wait(self, timeout: Duration | None = None) -> Steps[bool]:
        """Waits until the event is set, and returns false if `timeout` seconds pass first."""
        deadline = now() + arguments.check_wait(timeout)
        while not self.is_set() and now() < deadline:
            yield from wait_until(self._resource, self.is_set, min(deadline - now(), self._resource.remaining))
        return self.is_set()


class BaseCache(Handle[CacheFeeder]):
    """The state of a cache."""

    _closes_when_dropped = True

    def snapshot(self) -> Snapshot:
        """Returns the current contents, without waiting and without copying them.

        Only after `fork()` does it wait, for at most `attempt_timeout`, because the parent's contents may be very old.

        Raises:
            NotReadyError: Nothing is known yet, neither from the cluster nor from the file.
        """
        cache = self._resource
        if not cache.state.has_listed and now() < cache.catching_up_until:
            with contextlib.suppress(MusterError):
                run(self._ready(max(cache.catching_up_until - now(), 0)))
        return cache.snapshot()

    @property
    def age(self) -> float:
        """The cache has every write that was acknowledged more than this many seconds ago.

        It stays below 5 while all is well, and is infinite while nothing is known.
        """
        return now() - self._resource.state.confirmed_at

    @property
    def error(self) -> MusterError | None:
        """Why the cache cannot follow its cluster until someone intervenes, such as a `PermissionDeniedError`.

        The cache keeps its contents and keeps trying. An outage is not an error: it shows in `age` and `is_stale`.
        """
        return self._resource.state.error

    def _ready(self, timeout: Duration | None = None) -> Steps[Snapshot]:
        """Waits for the first complete listing, and returns the current contents. A file's contents do not count.

        Args:
            timeout: How many seconds to wait. By default, it waits through an outage of any length.

        Raises:
            NotReadyError: The timeout has passed.
            MusterError: The cache cannot list its keys until someone intervenes. See `error`.
        """
        return self._wait_for_state(lambda state: state.has_listed, timeout, "listed its keys")

    def _wait_for(self, revision: int, timeout: Duration | None = None) -> Steps[Snapshot]:
        """Waits until the cache has reached a revision, such as that of a write, and returns the contents.

        If that revision changed no key under the prefix, this can take a second. The timeout and the errors are those
        of `ready`. It raises `ClusterReplacedError` if the revision has lost its meaning meanwhile.
        """
        arguments.check_integer("revision", revision)
        cluster = self._resource.engine.cluster
        cluster_id = cluster.id

        def has_reached(state: CacheState) -> bool:
            check_same_cluster(cluster_id, cluster.id)
            snapshot = state.snapshot
            is_current = snapshot is not None and not snapshot.is_stale and snapshot.cluster_id == cluster.id
            return is_current and snapshot is not None and snapshot.revision >= revision

        return self._wait_for_state(has_reached, timeout, f"reached revision {revision}")

    def _wait_for_state(
        self, is_wanted: Callable[[CacheState], bool], timeout: Duration | None, goal: str
    ) -> Steps[Snapshot]:
        cache = self._resource

        def is_done() -> bool:
            state = cache.state
            if is_wanted(state):
                return True
            if cache.is_closed:
                raise ClosedError("the cache is closed")
            if state.error:
                raise state.error.with_traceback(None)
            return False

        if not (yield from wait_until(cache, is_done, arguments.check_wait(timeout))):
            raise NotReadyError(f"the cache of {cache.prefix!r} has not {goal} in time")
        return cache.snapshot()

    def _next_change(self, last: Change | None) -> Steps[Change | None]:
        """Waits for the notification that follows `last`, and returns `None` once the cache is closed."""
        cache = self._resource
        while not cache.is_closed:
            state = cache.state
            if change := state.change_since(last, now()):
                return change
            if state.snapshot is None and state.error:
                raise state.error.with_traceback(None)
            yield from wait_until(cache, partial(cache.has_moved_on_from, state), math.inf)
        return None


class BaseRegistration(Handle[Registrar]):
    """The state of a registration."""

    @property
    def status(self) -> Status:
        """The current state. Unless it is `paused` or `closed`, the registration keeps trying.

        - `registered`: all keys are attached to this registration's lease.
        - `pending`: the cluster is unavailable, or the keys are about to be registered again.
        - `superseded`: another client has overwritten a key, which is registered again once it is deleted.
        - `failed`: the cluster refuses the registration until someone intervenes. `wait` raises the reason.
        - `paused`: the application has called `pause`.
        """
        return self._resource.status

    @property
    def is_registered(self) -> bool:
        """Whether the status is `registered`."""
        return self.status == "registered"

    def _pause(self) -> Steps[None]:
        """Removes the keys until `resume`, for example while the service is sick or drains. Waits until they are gone.

        Raises:
            UnavailableError: The cluster did not confirm the removal in time. The registration is paused nevertheless.
                It keeps trying to remove the keys, and no longer renews their lease.
        """
        return self._switch(Registrar.pause)

    def _resume(self) -> Steps[None]:
        """Ends a pause, and does nothing otherwise. The keys are written in the background, and `wait` waits for them.

        A key that another process has registered meanwhile stays with that process.
        """
        return self._switch(Registrar.resume)

    def _switch(self, change: Callable[[Registrar], Coroutine[object, object, None]]) -> Steps[None]:
        registrar = self._resource
        if registrar.is_closed:
            raise ClosedError("the registration is closed")
        job = yield from clean_up(registrar.engine, change(registrar))
        job.check()

    def _wait(self, timeout: Duration | None = None) -> Steps[None]:
        """Waits until this registration holds all its keys. A pause does not end the wait.

        Args:
            timeout: How many seconds to wait. By default, it waits through an outage of any length.

        Raises:
            NotReadyError: The timeout has passed.
            RefusedError: The cluster refuses the registration, for example for lack of a permission.
        """
        registrar = self._resource
        seconds = arguments.check_wait(timeout)
        final = ("registered", "failed", "closed")
        if not (yield from wait_until(registrar, lambda: registrar.status in final, seconds)):
            raise NotReadyError(f"the registration of {registrar.name} is still {registrar.status}")
        if registrar.is_closed:
            raise ClosedError("the registration is closed")
        if error := registrar.error:
            raise error
