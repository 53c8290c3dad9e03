"""Watches, which survive the loss of their connection and of their node."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable

from .._core.messages import NoResponseError
from .._core.retry import is_temporary
from .._core.watch import IDLE_TIMEOUT, Message, WatchCursor
from ..errors import AuthenticationError, ClosedError, ClusterReplacedError, MusterError, UnavailableError
from ..types import Event
from . import descriptors
from .connection import Connection
from .engine import Engine
from .heartbeat import Follower
from .resource import Resource
from .tasks import now

logger = logging.getLogger("muster_client")

RECONNECT_PAUSE = 0.05
MAX_BUFFERED = 100
"""With this many unread messages, a watch stops reading from its node, and later catches up from the history."""


class EventStream:
    """The messages of a watch across any number of connections. Use it in a `with` block, which disconnects.

    With `needs_progress`, it gets a report of the node's revision every second, however many watches the client has.
    """

    def __init__(
        self, engine: Engine, cursor: WatchCursor, *, in_background: bool = True, needs_progress: bool = False
    ) -> None:
        self._engine = engine
        self._cursor = cursor
        self._in_background = in_background
        self._needs_progress = needs_progress
        self._follower: Follower | None = None
        self._lacks_heartbeat = False
        self._has_connected = False
        self._connection: Connection | None = None
        self._final_error: MusterError | None = None

    def __enter__(self) -> "EventStream":
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    async def receive(self, on_progress: Callable[[int], None] | None = None) -> list[Message]:
        """Waits for at least one message. After the first connection, it retries for as long as that can help.

        Mere progress may go to `on_progress` instead, which costs much less than waking the task.
        """
        messages: list[Message] = []
        while not messages:
            if self._final_error:
                raise self._final_error
            self._engine.cluster.check_not_replaced(self._cursor.cluster_id, in_background=True)
            connection = self._connection = self._connection or await self._connect()
            try:
                data = await self._read(connection, on_progress)
                self._engine.cluster.check_not_replaced(self._cursor.cluster_id, in_background=True)
                # The messages before an error count too, because the cursor has moved past them.
                for message in self._cursor.handle_data(data):
                    messages.append(message)
                    self._engine.cluster.observe_revision(message.event.revision if message.event else None)
                if self._engine.transport.has_outdated_tls(connection):
                    # Move to a new profile, so that a rotation of the secret need not wait for this watch.
                    self.disconnect()
            except NoResponseError as error:
                logger.info("watch disconnected from %s", error)
                self._lacks_heartbeat = bool(self._follower and self._follower.is_abandoned)
                self.disconnect()
                if self._lacks_heartbeat:
                    # The node may be healthy.
                    continue
                self._engine.transport.avoid(connection)
                self._engine.cluster.routes.record_failure(connection.endpoint, now())
                self._engine.discovery.search_registries_when_due()
            except AuthenticationError:
                # The node is healthy, and the client may have a new token or profile.
                self.disconnect()
            except MusterError as error:
                self._final_error = error
        return messages

    async def wait_for_event(self) -> None:
        """Waits until a watched key changes."""
        while not any(message.event for message in await self.receive(lambda _: None)):
            pass

    def disconnect(self) -> None:
        """Closes the current connection."""
        descriptors.waiting.discard(self)
        self._engine.heartbeats.independent.discard(self)
        if self._follower:
            self._engine.heartbeats.remove(self._follower)
            self._follower = None
        if self._connection:
            self._connection.close()
            self._connection = None

    async def _read(self, connection: Connection, on_progress: Callable[[int], None] | None) -> bytes:
        follower = self._follower
        if follower is None:
            return await self._engine.transport.read_stream(connection, IDLE_TIMEOUT)

        def absorb(data: bytearray) -> bool:
            if on_progress is None or self._engine.transport.has_outdated_tls(connection):
                return False
            if (completed := self._cursor.handle_plain_progress(data)) is None:
                return False
            follower.waiting_since = now()
            on_progress(completed)
            return True

        connection.absorb = absorb
        follower.waiting_since = now()
        try:
            return await self._engine.transport.read_stream(connection, math.inf)
        finally:
            connection.absorb = None
            follower.waiting_since = math.inf

    async def _open(self, *, in_background: bool) -> Connection:
        heartbeats = self._engine.heartbeats
        is_relaxed = not (self._needs_progress or self._lacks_heartbeat or heartbeats.admit_independent(self))
        request = self._cursor.connect_request(in_background=in_background, is_relaxed=is_relaxed)
        connection = await self._engine.open_stream(request)
        if is_relaxed:
            self._follower = heartbeats.add(connection, self._cursor)
        return connection

    async def _connect(self) -> Connection:
        if not self._has_connected and not descriptors.has_room(descriptors.WATCH_SHARE):
            limit = descriptors.limit()
            raise UnavailableError(
                f"too many watches for a process with {limit} file descriptors; {descriptors.ADVICE}"
            )
        descriptors.waiting.add(self)
        while self._has_connected:
            await asyncio.sleep(RECONNECT_PAUSE)
            try:
                return await self._open(in_background=True)
            except MusterError as error:
                if not is_temporary(error):
                    raise
                logger.warning("failed to reconnect the watch, retrying: %s", error)
        self._has_connected = True
        return await self._open(in_background=self._in_background)


class WatchBuffer(Resource):
    """Passes events to the application.

    The application takes events out of the buffer in its own thread, and comes to the I/O thread only to wait. So a
    cancelled or interrupted wait loses no event.
    """

    def __init__(self, engine: Engine, cursor: WatchCursor) -> None:
        super().__init__(engine)
        # Each thread has its own variable, so that neither can undo the other's update.
        self._taken_revision = 0
        self._quiet_revision = 0
        self._stream = EventStream(engine, cursor, in_background=False)
        self._messages: deque[Message] = deque()
        self._error: Exception | None = None

    @property
    def revision(self) -> int:
        """The revision up to which the application has taken all events."""
        return max(self._taken_revision, self._quiet_revision)

    def take_event(self) -> Event | None:
        """Returns the next buffered event, or else raises the error that has ended the watch."""
        if self.engine.thread.is_inherited:
            raise ClosedError("the watch belongs to the parent of this forked process; start a new watch")
        while not self.is_closed:
            # The error is read first, because it counts only once the messages before it are taken.
            error = self._error
            try:
                message = self._messages.popleft()
            except IndexError:
                if isinstance(error, ClusterReplacedError):
                    self.engine.cluster.mark_replacement_reported()
                if error:
                    raise error from error.__cause__
                # The task that fills the buffer may be waiting for room.
                self.engine.thread.call_soon(self.changed.notify)
                break
            self._taken_revision = max(self._taken_revision, message.completed or 0)
            if message.event:
                return message.event
        return None

    def has_news(self) -> bool:
        """Returns whether the application has a reason to stop waiting."""
        return bool(self._messages or self._error or self.is_closed)

    async def _start(self) -> None:
        # The node's first message fixes the revision at which the watch begins.
        messages = await self._stream.receive()
        if first := messages[0].event:
            self._quiet_revision = first.revision - 1
        self._add(messages)
        self._spawn(self._fill_buffer())

    async def _fill_buffer(self) -> None:
        try:
            while True:
                await self.changed.wait_until(lambda: len(self._messages) < MAX_BUFFERED)
                self._add(await self._stream.receive(self._add_progress))
        except Exception as error:
            self._error = error
            self._stream.disconnect()
            self.changed.notify()

    def _add(self, messages: list[Message]) -> None:
        for message in messages:
            if message.event:
                self._messages.append(message)
            else:
                self._add_progress(message.completed or 0)
        if self._messages:
            self.changed.notify()

    def _add_progress(self, revision: int) -> None:
        if not self._messages:
            # This is no reason to wake the application.
            self._quiet_revision = max(self._quiet_revision, revision)
        elif len(self._messages) < MAX_BUFFERED:
            self._messages.append(Message(None, revision))

    async def _clean_up(self, timeout: float | None) -> None:
        self._stream.disconnect()
