"""The engine of one client in one process, which carries out its calls."""

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from dataclasses import replace
from random import SystemRandom
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

from .._core.call import Attempt, Call
from .._core.cluster import Cluster, Sighting
from .._core.messages import Kind, Request, Response
from .._core.settings import Settings
from ..errors import ClosedError, MusterError, UnavailableError
from .comparison import Comparison
from .connection import PIECE, Connection
from .credentials import Credentials
from .discovery import Discovery
from .heartbeat import Heartbeats
from .host import check_threads_can_run
from .name import add_cluster_id, check_cluster_name
from .probe import detect_stall
from .tasks import Signal, TimeLimitError, abandon, acquire_permit, now, race, spawn
from .thread import current_thread
from .transport import Transport

if TYPE_CHECKING:
    from .resource import Resource

T = TypeVar("T")

MAX_CONCURRENT_CALLS = 64
"""How many of the application's calls the I/O thread begins. Others wait, within their timeout. Renewals never wait."""
MAX_LOCK_POLLS = 4
"""How many locks poll at the same time, when there are too few file descriptors for each to keep a connection."""


class Engine:
    """Carries out calls, and owns the watches, leases, caches and registrations of a client.

    Attributes:
        direct_calls: The calls that have begun in their callers' threads, and have not ended. The references are weak,
            because an interrupt can keep a call from removing itself.
        heartbeats: The streams that check a node for all quiet watches on it.
        is_closed: Whether the client accepts no new work.
        find_stand_in: Set by the pytest fixtures. Returns the engine that replaces a given engine during the test.
    """

    find_stand_in: ClassVar["Callable[[Engine], Engine | None] | None"] = None

    def __init__(self, settings: Settings, credentials: Credentials) -> None:
        check_threads_can_run()
        self.thread = current_thread()
        self.cluster = Cluster(settings, SystemRandom())
        self.transport = Transport(settings, credentials, self.thread)
        self.discovery = Discovery(self.cluster, self.transport)
        self.comparison = Comparison(self.cluster, self.transport)
        self.resources: set[Resource] = set()
        self.direct_calls: set[weakref.ref[Any]] = set()
        self.heartbeats = Heartbeats(self.cluster, self.transport)
        self.update_gates: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()
        self.lock_polls = asyncio.Semaphore(MAX_LOCK_POLLS)
        self.is_closed = False
        self.credentials = credentials
        self._permits = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._closing: asyncio.Task[None] | None = None
        self._is_disconnected = False
        self._successors: dict[object, Engine] = {}

    @property
    def stand_in(self) -> "Engine | None":
        """The engine that replaces this engine during the current test, if there is one."""
        find = Engine.find_stand_in
        return find(self) if find else None

    def in_this_process(self) -> "Engine":
        """Returns this engine, or after `fork()` its successor, which has a new session. Any thread may call it."""
        if stand_in := self.stand_in:
            return stand_in.in_this_process()
        if not self.thread.is_inherited:
            return self
        if current_thread() not in self._successors:
            latest = [self, *self._successors.values()][-1]
            successor = Engine(self.cluster.settings, self.credentials)
            successor.cluster.inherit(latest.cluster)
            successor.is_closed = latest.is_closed
            self._successors.setdefault(current_thread(), successor)
        return self._successors[current_thread()]

    async def call(self, request: Request[T]) -> T:
        """Sends a request, with all retries that are safe, and returns its result."""
        response, _ = await self._execute(request)
        return response.decode(request)

    def admit_direct_call(self, call: object) -> bool:
        """Adds a call to `direct_calls` if it may begin in the caller's thread. Any thread may call it."""
        cluster = self.cluster
        # Discovery and the checks of the cluster's id and name come first.
        is_pinned = cluster.has_responded and cluster.id and not cluster.needs_name_check(cluster.id)
        if not is_pinned or self.is_closed or self.stand_in or not self.thread.can_share_work:
            return False
        # The I/O thread replaces the connections that callers take, so there would otherwise be one for each caller.
        if len(self.direct_calls) >= self.transport.pool.capacity:
            return False
        self.direct_calls.add(weakref.ref(call, self.direct_calls.discard))
        return True

    async def resume(
        self, call: Call, in_flight: Attempt | None, take_connection: Callable[[], Connection | None]
    ) -> Response:
        """Continues a call whose first attempt was sent by its caller.

        The connection is taken only once a task is certain to close it. Until then, the caller must do that.
        """
        response, _ = await self._run_attempts(call, in_flight, take_connection)
        return response

    async def call_in_background(self, request: Request[T]) -> T:
        """Sends a request that the client makes by itself."""
        return await self.call(replace(request, in_background=True))

    async def open_stream(self, request: Request[None]) -> Connection:
        """Sends a request whose response is streamed, and returns the connection, which the caller must close."""
        response, connection = await self._execute(request)
        response.decode(request)
        assert connection is not None
        return connection

    async def close(self) -> None:
        """Releases everything that the client holds."""
        self.is_closed = True
        self._closing = self._closing or spawn(self._shut_down())
        await self._closing

    def check_open(self) -> None:
        """Raises `ClosedError` if the client is closed."""
        if self.is_closed:
            raise ClosedError("the client is closed")

    async def _shut_down(self) -> None:
        await asyncio.gather(*[resource.close_quietly() for resource in self.resources])
        self._is_disconnected = True
        self.discovery.close()
        self.transport.close()

    async def _execute(self, request: Request[Any]) -> tuple[Response, Connection | None]:
        started = now()
        if not request.in_background:
            self.check_open()
        needs_permit = not request.in_background and request.kind is not Kind.LONG_POLL
        if needs_permit and not await acquire_permit(self._permits, request.timeout or self.cluster.settings.timeout):
            raise UnavailableError(f"timed out waiting for one of {MAX_CONCURRENT_CALLS} concurrent calls to end")
        try:
            with Call(request, self.cluster, started, self.transport.count_addresses) as call:
                return await self._run_attempts(call)
        finally:
            if needs_permit:
                self._permits.release()

    async def _run_attempts(
        self, call: Call, begun: Attempt | None = None, take_connection: Callable[[], Connection | None] = lambda: None
    ) -> tuple[Response, Connection | None]:
        running: dict[asyncio.Task[tuple[Response, Connection | None]], Attempt] = {}
        changed = Signal()
        watcher: asyncio.Task[None] | None = None

        async def send(attempt: Attempt) -> tuple[Response, Connection | None]:
            try:
                return await self._send_attempt(attempt, take_connection() if attempt is begun else None)
            finally:
                changed.notify()

        async def watch_uploads() -> None:
            while True:
                await detect_stall(self.transport, call.activity, self.cluster.routes.endpoints)
                call.handle_stall(now())
                changed.notify()

        def has_work() -> bool:
            return bool(find_ended()) or now() >= call.next_attempt_at

        def find_ended() -> asyncio.Task[tuple[Response, Connection | None]] | None:
            return next(filter(asyncio.Task.done, running), None)

        try:
            if begun:
                running[spawn(send(begun))] = begun
            else:
                await self.discovery.prepare_call(call.deadline - now())
                await self.comparison.compare(call.deadline)
            while True:
                if self._is_disconnected:
                    raise ClosedError("the client was closed during the call", maybe_applied=call.maybe_applied)
                if self.stand_in:
                    message = "this object belongs to a real cluster, which a test with Muster's fixtures cannot reach"
                    raise UnavailableError(message, maybe_applied=call.maybe_applied)
                if attempt := call.poll_attempt(now()):
                    running[spawn(send(attempt))] = attempt
                    if len(attempt.request.body) > PIECE and not watcher:
                        watcher = spawn(watch_uploads())
                if not running or call.is_overdue(now()):
                    self.discovery.search_registries_when_due()

                await changed.wait_until(has_work, call.next_attempt_at - now())
                task = find_ended()
                # Closing the client breaks the attempts in arbitrary ways, which say nothing about the nodes.
                if task is None or self._is_disconnected:
                    continue
                attempt = running.pop(task)
                error = task.exception()
                if isinstance(error, MusterError):
                    call.handle_failure(attempt, error, now())
                elif self._handle_response(call, attempt, *task.result()):
                    response, stream = task.result()
                    if attempt.request.is_local_read and b"muster-leader" not in response.headers:
                        response = await self.discovery.read_elsewhere_when_due(attempt, call.deadline) or response
                    return response, stream
        finally:
            if watcher:
                abandon(watcher)
            for task in running:
                abandon(task)
                task.add_done_callback(_close_unused_stream)

    def _handle_response(self, call: Call, attempt: Attempt, response: Response, stream: Connection | None) -> bool:
        is_result = False
        try:
            is_result = call.handle_response(attempt, response, now())
        finally:
            self.discovery.check_rollback_when_due(response.endpoint)
            if stream and not is_result:
                stream.close()
        if response.is_from_node and not self.cluster.is_foreign(response):
            self.discovery.refresh_members_when_due(response.endpoint)
        return is_result

    async def _send_attempt(self, attempt: Attempt, begun: Connection | None) -> tuple[Response, Connection | None]:
        deadline = (begun.sent_at if begun else now()) + attempt.timeout
        if not begun and self.cluster.needs_name_check(attempt.request.cluster_id):
            attempt = await check_cluster_name(self.cluster, self.transport, self.comparison, attempt)
        elif not begun and self.cluster.needs_id_check(attempt.request):
            attempt = await add_cluster_id(self.cluster, self.transport, self.comparison, attempt)
        response, connection = await self.transport.send(attempt, begun)
        if sighting := Sighting.from_response(response):
            self.cluster.follow(sighting)
        if self.cluster.is_foreign(response) and b"muster-successor" not in response.headers:
            with contextlib.suppress(TimeLimitError):
                await race(self.discovery.follow_registries(), timeout=deadline - now())
        return response, connection


def _close_unused_stream(task: asyncio.Task[tuple[Response, Connection | None]]) -> None:
    if not task.cancelled() and not task.exception() and (connection := task.result()[1]):
        connection.close()
