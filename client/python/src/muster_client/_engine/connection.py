"""One HTTP/1.1 connection, on asyncio's transports and the parser of httptools.

It follows no redirects. It also ignores the web proxies in the environment, which usually cannot reach the nodes, and
would respond on behalf of a dead node.
"""

import asyncio
import contextlib
import os
import socket
import ssl
import sys
from collections.abc import Callable
from typing import cast
from urllib.parse import urlsplit

import httptools

from .._core.settings import Settings
from .tasks import Signal, TimeLimitError, now, race

MAX_RESPONSE = 64 << 20
"""Four times the largest value that a node can be configured to accept."""
MAX_UNREAD_STREAM = 64 << 10
"""With this many unread bytes of a stream, the connection stops reading from its socket."""


class Connection(asyncio.Protocol):
    """A connection to one endpoint, which serves one request at a time. Methods raise `OSError` or `TimeLimitError`.

    Attributes:
        has_sent: Whether the server may have received some of the current request.
        idle_since: When the last response ended.
        status: The status of the response, or 0 until its head is complete.
    """

    def __init__(self, endpoint: str, context: ssl.SSLContext | None, server_name: str | None) -> None:
        self.endpoint = endpoint
        self.context = context
        self.has_sent = False
        self.idle_since = 0.0
        self.status = 0
        self.headers: dict[str, str] = {}
        self._server_name = server_name
        self._url = urlsplit(endpoint)
        self._pid = os.getpid()
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._changed = Signal()
        self._body = bytearray()
        self._unread = 0
        self._max_unread = MAX_RESPONSE
        self._is_complete = True
        self._failure: Exception | None = None

    @property
    def is_closed(self) -> bool:
        """Whether either side has closed the connection."""
        return self._failure is not None

    async def open(self, settings: Settings, deadline: float) -> None:
        """Connects, unless the connection is already open."""
        if self._transport:
            return
        host = self._url.hostname or ""
        connecting = asyncio.get_running_loop().create_connection(
            lambda: self,
            host,
            self._url.port or 0,
            ssl=self.context,
            server_hostname=self._server_name,
            happy_eyeballs_delay=None if host.replace(".", "").isdigit() else 0.25,
        )
        # The TCP handshake and the TLS handshake get half of an attempt each.
        timeout = settings.attempt_timeout * (1 if self.context else 0.5)
        transport, _ = await race(connecting, timeout=min(timeout, deadline - now()))
        # Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its
        # retry, when the ring no longer deduplicates the write.
        if sys.platform == "linux" and not self._failure and (raw := transport.get_extra_info("socket")):
            limit = round(min(settings.attempt_timeout, 60) * 1000)
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit)

    async def send(self, method: str, target: str, headers: dict[str, str], body: bytes, deadline: float) -> None:
        """Sends a request, and returns once the head of the response has arrived."""
        lines = [f"{method} {target} HTTP/1.1", f"host: {self._url.netloc}", *map(": ".join, headers.items())]
        if method != "GET":
            lines.append(f"content-length: {len(body)}")
        # Ids of clusters and leases come from the network, and a line break in them could forge a request.
        if not "".join(lines).isprintable():
            raise OSError("the head of the request contains a control character")
        if self._failure:
            raise self._failure
        assert self._transport
        self.status = 0
        self.has_sent = True
        self._is_complete = False
        self._transport.write("\r\n".join([*lines, "", ""]).encode() + body)
        await self._wait_until(lambda: self.status, deadline)
        if self.headers.get("content-encoding", "identity") != "identity":
            raise OSError("the response is compressed, although the request did not allow that")

    async def read_body(self, deadline: float) -> bytes:
        """Returns the whole body of the response."""
        await self._wait_until(lambda: self._is_complete, deadline)
        return self._take_body()

    async def read_chunk(self, deadline: float) -> bytes:
        """Returns the next part of a body that should never end."""
        self._max_unread = MAX_UNREAD_STREAM
        if self._transport and not self._failure:
            self._transport.resume_reading()
        await self._wait_until(lambda: self._body or self._is_complete, deadline)
        if not self._body:
            raise OSError("the stream has ended")
        return self._take_body()

    def close(self, reason: Exception | None = None) -> None:
        """Closes the connection at once. A request that is still unsent stays unsent."""
        # A finalizer in a forked child must leave the parent's connection alone.
        if self._pid != os.getpid():
            return
        self._failure = self._failure or reason or OSError("the connection was closed")
        self._changed.notify()
        if self._transport and not self._transport.is_closing():
            # Closing the descriptor does not end the connection while a forked child has a copy of it.
            if tcp_socket := self._transport.get_extra_info("socket"):
                with contextlib.suppress(OSError):
                    tcp_socket.shutdown(socket.SHUT_RDWR)
            self._transport.abort()

    async def _wait_until(self, condition: Callable[[], object], deadline: float) -> None:
        await self._changed.wait_until(lambda: condition() or self._failure, deadline - now())
        if not condition():
            raise self._failure or TimeLimitError()

    def _take_body(self) -> bytes:
        body = bytes(self._body)
        self._body.clear()
        self._unread = 0
        return body

    # asyncio and the parser call the remaining methods.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._failure:
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        # httptools cannot be told about the end of the input, which ends a body that has no declared length.
        has_length = "content-length" in self.headers or "transfer-encoding" in self.headers
        self._is_complete |= bool(self.status) and not (has_length or error or self._failure)
        self.close(error)

    def data_received(self, data: bytes) -> None:
        assert self._transport
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.close(OSError(f"the response is not valid HTTP: {error}"))
        self._unread += len(data)
        if self._unread > MAX_RESPONSE:
            self.close(OSError(f"the response is longer than {MAX_RESPONSE >> 20} MiB"))
        elif len(self._body) > self._max_unread and not self._failure:
            self._transport.pause_reading()
        self._changed.notify()

    def on_message_begin(self) -> None:
        if self._is_complete:
            raise ValueError("there is no request for this response")
        self.headers = {}

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode().lower()] = value.decode(errors="replace")

    def on_headers_complete(self) -> None:
        # A 1xx response is followed by the real one.
        if (status := self._parser.get_status_code()) >= 200:
            self.status = status

    def on_body(self, data: bytes) -> None:
        self._body += data

    def on_message_complete(self) -> None:
        assert self._transport
        self._is_complete = bool(self.status)
        # A server may refuse a request before it has read all of it.
        if self._is_complete and (not self._parser.should_keep_alive() or self._transport.get_write_buffer_size()):
            self.close()
