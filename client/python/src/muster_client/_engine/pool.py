"""The idle connections of a client, which the I/O thread and the application's threads share."""

import asyncio
import ssl
from collections.abc import Callable

from . import descriptors
from .connection import Connection
from .tasks import now
from .thread import IoThread

KEEP_ALIVE = 30.0
"""How long an idle connection is kept. A firewall may silently forget an older one."""
MAX_IDLE_CONNECTIONS = 64


class Pool:
    """Idle connections, from the oldest to the newest. It needs no lock: whoever removes a connection owns it.

    Attributes:
        capacity: How many connections the pool keeps.
    """

    def __init__(self, thread: IoThread) -> None:
        self.capacity = 1
        self._thread = thread
        self._idle: list[Connection] = []
        self._next_trim: asyncio.TimerHandle | None = None

    def has(self, endpoint: str, address: str, context: ssl.SSLContext | None) -> bool:
        """Returns whether `take` would succeed."""
        if connection := self.take(endpoint, address, context):
            self._idle.append(connection)
        return connection is not None

    def take(
        self, endpoint: str, address: str, context: ssl.SSLContext | None, *, for_login: bool = False
    ) -> Connection | None:
        """Removes and returns the newest usable connection to an address. Any thread may call it."""
        for idle in reversed(self._idle):
            if for_login and not idle.takes_login:
                continue
            if idle.address == address and idle.endpoint == endpoint and idle.context is context and self._claim(idle):
                # Nothing reads an idle connection. If the server has closed it, a write would get an unknown outcome.
                if idle.channel.may_be_readable():
                    idle.receive()
                if not idle.failure and now() - idle.idle_since < KEEP_ALIVE:
                    idle.has_sent = False
                    return idle
                self._thread.call_soon(idle.close)
        return None

    def put(self, connection: Connection) -> None:
        """Takes back a detached connection that has no request in flight. Any thread may call it."""
        if connection.failure:
            self._thread.call_soon(connection.close)
        else:
            connection.idle_since = now()
            self._idle.append(connection)
            if self._next_trim is None and not self._thread.is_current:
                self._thread.call_soon(self.trim)

    def trim(self) -> None:
        """Closes the connections that are too old or too many, and does so again later."""
        self.capacity = min(MAX_IDLE_CONNECTIONS, int(descriptors.IDLE_SHARE * descriptors.limit()) + 1)
        expired = now() - KEEP_ALIVE
        self.close_if(lambda idle: len(self._idle) > self.capacity or idle.idle_since < expired)
        # The pool of a busy caller is empty most of the time. Without a timer, each `put` would wake the I/O thread.
        if self._next_trim is None:
            self._next_trim = asyncio.get_running_loop().call_later(KEEP_ALIVE, self._trim_on_timer)

    def close_if(self, condition: Callable[[Connection], bool]) -> None:
        """Closes the idle connections for which `condition` is true."""
        for idle in self._idle.copy():
            if condition(idle) and self._claim(idle):
                idle.close()

    def _trim_on_timer(self) -> None:
        self._next_trim = None
        if self._idle:
            self.trim()

    def _claim(self, connection: Connection) -> bool:
        try:
            self._idle.remove(connection)
        except ValueError:
            return False
        return True
