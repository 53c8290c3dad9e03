"""The first attempt of a call, in the caller's own thread or event loop.

Crossing to the I/O thread and back costs several times as much as a request. So the caller sends the request itself if
there is an idle connection, and most calls end there:

    prepare ──> wait ──> finish ──> the result, or a final error
       │                   └──> a failure, or a hedge is due: `Engine.resume` continues the same `Call` and connection
       └──> no idle connection: `Engine.call` starts from the beginning

The caller takes no lock, because a signal handler or a finalizer can stop it anywhere for any time, and renewals must
go on. `Call.is_routine` says what it may do to the client's shared state instead.
"""

import asyncio
import sys
import time
import weakref
from functools import partial
from types import BuiltinFunctionType
from typing import Any

from .._core.call import Attempt, Call, Exchange
from .._core.messages import Request, Response
from ..errors import ClosedError, UnavailableError
from .connection import Connection
from .engine import Engine
from .tasks import now
from .thread import CLOCK_CHECK_INTERVAL


class DirectCall:
    """A call that begins in the caller's thread. `close` must follow, however it ends.

    Attributes:
        deadline: When the call ends at the latest, or `None` unless `prepare` has succeeded.
    """

    __slots__ = ("__weakref__", "_attempt", "_call", "_connection", "_engine", "_request", "deadline")

    _attempt: Attempt

    def __init__(self, engine: Engine, request: Request[Any]) -> None:
        self._engine = engine
        self._request = request
        self.deadline: float | None = None
        self._call: Call | None = None
        self._connection: Connection | None = None

    def prepare(self) -> bool:
        """Prepares the first attempt, and returns false if that needs the I/O thread.

        The engine must belong to this process.
        """
        engine, request = self._engine, self._request
        if not engine.admit_direct_call(self):
            return False
        started = now()
        endpoint = engine.cluster.routes.pick_usable(started, to_leader=request.to_leader)
        authorization = engine.credentials.authorization
        if endpoint:
            self._connection = engine.transport.lend_connection(endpoint, request, has_login=bool(authorization))
        if (connection := self._connection) is None:
            self.close()
            return False
        call = self._call = Call(request, engine.cluster, started, engine.transport.count_addresses)
        attempt = call.poll_attempt(started)
        # The I/O thread may have changed the routes or the cluster meanwhile.
        if not attempt or attempt.endpoint != endpoint or engine.cluster.needs_name_check(attempt.request.cluster_id):
            self.close()
            return False
        self._attempt = attempt
        self.deadline = call.deadline
        connection.exchange = Exchange(connection.endpoint, connection.address)
        attempt.activity.exchanges.append(connection.exchange)
        connection.prepare(attempt.request, authorization)
        return True

    def wait(self) -> None:
        """Sends the request, and blocks until the response is complete or the I/O thread is needed."""
        connection = self._connection
        assert connection
        connection.begin()
        while not connection.is_complete and (timeout := self._time_to_wait(connection)):
            connection.channel.wait_until_readable(timeout)
            self.check_not_forked()
            connection.receive()

    async def wait_async(self) -> None:
        """Like `wait`, but in the caller's event loop."""
        connection = self._connection
        assert connection
        if len(self._engine.direct_calls) > 1:
            await self._send_in_batch(connection)
        else:
            connection.begin()
        # Under freezegun, the loop's timers never fire.
        if type(time.monotonic) is not BuiltinFunctionType:
            return
        while not connection.is_complete and (timeout := self._time_to_wait(connection)):
            loop = asyncio.get_running_loop()
            descriptor = connection.channel.descriptor
            woken = loop.create_future()
            timer = loop.call_later(timeout, _wake, woken)
            try:
                loop.add_reader(descriptor, _wake, woken)
                await woken
            finally:
                loop.remove_reader(descriptor)
                timer.cancel()
            self.check_not_forked()
            connection.receive()

    def cancel(self) -> None:
        """Does nothing, because an interrupted wait leads to `close`."""

    def finish(self) -> Response | None:
        """Returns the call's result or raises its error. Returns `None` if the I/O thread must `resume` the call."""
        engine, call, connection = self._engine, self._call, self._connection
        assert call
        assert connection
        if not connection.is_complete or not call.is_routine(connection.status, connection.headers):
            return None
        response = connection.take_response()
        call.activity.exchanges.clear()
        # In this order, an interrupt cannot make `close` end a connection that another call already uses.
        self._connection = None
        engine.transport.pool.put(connection)
        ended = now()
        if engine.discovery.is_refresh_due(ended):
            engine.thread.call_soon(partial(engine.discovery.refresh_members_when_due, response.endpoint))
        return response if call.handle_own_response(self._attempt, response, ended) else None

    async def resume(self) -> Any:
        """Continues the call on the I/O thread, and returns its result."""
        assert self._call
        in_flight = self._attempt if self._connection else None
        response = await self._engine.resume(self._call, in_flight, self._take_connection)
        return response.decode(self._request)

    def close(self) -> None:
        """Ends the call, and abandons a request that is still in flight. It may be repeated."""
        engine = self._engine
        if self._call:
            self._call.close()
        if self._connection and not sys.is_finalizing() and not engine.thread.is_inherited:
            engine.thread.call_soon(self._close_connection)
        engine.direct_calls.discard(weakref.ref(self))

    async def _send_in_batch(self, connection: Connection) -> None:
        """Sends the request together with those of other tasks, and takes the response if it comes soon."""
        # Sending wakes a server on this machine, which may take over the core and evict our code from its caches.
        # That costs least if the sends follow each other directly.
        await asyncio.sleep(0)
        self.check_not_forked()
        assert self._call
        self._attempt.timeout = self._call.deadline - now()
        if self._attempt.timeout <= 0:
            raise UnavailableError("timed out before sending the request, because the event loop was blocked")
        connection.begin()
        # The response often arrives while the other tasks run, which saves registering the socket and a timer.
        await asyncio.sleep(0)
        if connection.channel.may_be_readable():
            self.check_not_forked()
            connection.receive()

    def check_not_forked(self) -> None:
        """Keeps a greenlet or a task that continues in a forked child away from the parent's connections."""
        if self._engine.thread.is_inherited:
            writes = self._request.writes
            raise ClosedError("the call belongs to the parent of this forked process", maybe_applied=writes)

    def _time_to_wait(self, connection: Connection) -> float:
        """Returns how long to wait for the socket, or 0 if the caller has done its part."""
        if connection.failure or connection.channel.unsent:
            return 0
        call = self._call
        assert call
        due = min(call.next_attempt_at, connection.sent_at + self._attempt.head_timeout, call.deadline)
        if connection.status:
            due = min(max(due, self._attempt.activity.busy_until), call.deadline)
        left = due - now()
        return min(left, CLOCK_CHECK_INTERVAL) if left > 0 else 0

    def _close_connection(self) -> None:
        if connection := self._take_connection():
            connection.close()

    def _take_connection(self) -> Connection | None:
        connection, self._connection = self._connection, None
        return connection


def _wake(woken: "asyncio.Future[None]") -> None:
    if not woken.done():
        woken.set_result(None)
