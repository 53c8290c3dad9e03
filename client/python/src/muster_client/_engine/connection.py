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
from enum import Enum
from typing import cast
from urllib.parse import urlsplit

import httptools

from .._core.call import Attempt, Exchange
from .tasks import Signal, TimeLimitError, now, race

MAX_RESPONSE = 64 << 20
"""Four times the largest value that a node can be configured to accept."""
MAX_UNREAD_STREAM = 64 << 10
"""With this many unread bytes of a stream, the connection stops reading from its socket."""
PIECE = 16 << 10
"""A body is sent in pieces of this size. The buffers are as small, so that a piece leaves only when the link moves."""
MAX_UPLOAD_TIME = 60.0
"""More than a node allows for a body. It keeps a retry from arriving after the cluster has forgotten the write."""
CHECK_INTERVAL = 0.1
"""How often a wait that depends on a moving upload checks whether that upload has stalled."""

# Builds of Python for an old C library, such as those of conda-forge, lack these constants of Linux.
_TCP_USER_TIMEOUT = 18
_TCP_NOTSENT_LOWAT = 25


class Step(Enum):
    """What a request is busy with, in the words of its error."""

    LOOKUP = "looking up the name"
    CONNECT = "connecting"
    HANDSHAKE = "in the TLS handshake"
    SEND = "sending the request"
    WAIT = "waiting for a response"
    READ = "reading the response"


class Connection(asyncio.Protocol):
    """A connection to one address, which serves one request at a time. Methods raise `OSError` or `TimeLimitError`.

    Attributes:
        has_sent: Whether the server may have received some of the current request.
        idle_since: When the last response ended.
        status: The status of the response, or 0 until its head is complete.
    """

    def __init__(self, endpoint: str, address: str, context: ssl.SSLContext | None, server_name: str | None) -> None:
        self.endpoint = endpoint
        self.address = address
        self.step = Step.CONNECT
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
        self._can_write = True
        self._is_reusable = False
        self._exchange = Exchange(endpoint, address)
        self._failure: Exception | None = None

    @property
    def is_closed(self) -> bool:
        """Whether either side has closed the connection."""
        return self._failure is not None

    async def open(self, attempt: Attempt, deadline: float) -> None:
        """Connects, and completes the TLS handshake."""
        loop = asyncio.get_running_loop()
        connecting = loop.create_connection(lambda: self, self.address, self._url.port or 0)
        transport, _ = await race(connecting, timeout=min(attempt.connect_timeout, deadline - now()))
        if self._failure:
            raise self._failure
        if sys.platform == "linux":
            raw = transport.get_extra_info("socket")
            # Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its
            # retry, when the ring no longer deduplicates the write.
            raw.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, round(min(2 * attempt.connect_timeout, 60) * 1000))
            # Some sandboxes lack this option.
            with contextlib.suppress(OSError):
                raw.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, PIECE)
        transport.set_write_buffer_limits(PIECE)
        if self.context:
            self.step = Step.HANDSHAKE
            name = self._server_name or self._url.hostname
            handshake = loop.start_tls(transport, self, self.context, server_hostname=name)
            secured = await race(handshake, timeout=min(attempt.step_timeout, deadline - now()))
            if self._failure or not secured:
                raise self._failure or OSError("the connection was closed")
            self._transport = secured
            secured.set_write_buffer_limits(PIECE)

    async def send(self, attempt: Attempt, exchange: Exchange, headers: dict[str, str], deadline: float) -> None:
        """Sends a request, and returns once the head of the response has arrived."""
        method, target, body = attempt.request.method, attempt.request.target(now()), attempt.request.body
        self.step = Step.SEND
        self._exchange = exchange
        lines = [f"{method} {target} HTTP/1.1", f"host: {self._url.netloc}", *map(": ".join, headers.items())]
        lines.append(f"muster-path: {target}")
        if method != "GET":
            lines.append(f"content-length: {len(body)}")
        # Ids of clusters and leases come from the network, and a line break in them could forge a request.
        if not "".join(lines).isprintable():
            raise OSError("the head of the request contains a control character")
        await self._upload("\r\n".join([*lines, "", ""]).encode(), attempt, deadline)
        await self._wait_for_progress(lambda: self.status, attempt.head_timeout, deadline)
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

    async def _upload(self, head: bytes, attempt: Attempt, deadline: float) -> None:
        """Sends a request for as long as it makes progress."""
        body = attempt.request.body
        deadline = min(deadline, now() + MAX_UPLOAD_TIME)
        # Another attempt of the call may have begun its upload while this attempt was connecting.
        while len(body) > PIECE and now() < attempt.activity.busy_until:
            await race(asyncio.sleep(CHECK_INTERVAL), timeout=deadline - now())
        if self._failure:
            raise self._failure
        assert self._transport
        self.status = 0
        self.has_sent = True
        self._is_complete = False
        self._transport.write(head + body[:PIECE])
        started = now()
        # The buffers on the way get a second per MiB to drain, and more if the link turns out to be slow.
        drain_time = len(body) / (1 << 20)
        if len(body) > PIECE:
            self._exchange.moves_until = started + drain_time
        for offset in range(PIECE, len(body), PIECE):
            await self._wait_for_progress(self._may_continue_upload, attempt.head_timeout, deadline)
            if self.status:
                return
            self._transport.write(body[offset : offset + PIECE])
            self._exchange.moves_until = now() + drain_time + min(now() - started, attempt.step_timeout)
        self.step = Step.WAIT

    async def _wait_for_progress(self, condition: Callable[[], object], timeout: float, deadline: float) -> None:
        """Waits for `timeout` seconds, which begin when the exchange stops moving."""
        started = now()
        while not (condition() or self._failure) and now() < min(self._exchange.moves_until, deadline):
            await self._changed.wait_until(lambda: condition() or self._failure, min(CHECK_INTERVAL, deadline - now()))
        await self._wait_until(condition, min(max(started, self._exchange.moves_until) + timeout, deadline))

    def _may_continue_upload(self) -> bool:
        assert self._transport
        return bool(self.status) or (self._can_write and not self._transport.is_closing())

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

    def pause_writing(self) -> None:
        self._can_write = False

    def resume_writing(self) -> None:
        self._can_write = True
        self._changed.notify()

    def data_received(self, data: bytes) -> None:
        assert self._transport
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.close(OSError(f"the response is not valid HTTP: {error}"))
        self._exchange.moves_until = now()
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
            # A server may refuse a request before it has read all of it.
            self._is_reusable = self.step is Step.WAIT
            self.step = Step.READ

    def on_body(self, data: bytes) -> None:
        self._body += data

    def on_message_complete(self) -> None:
        assert self._transport
        self._is_complete = bool(self.status)
        is_reusable = self._is_reusable and self._parser.should_keep_alive()
        if self._is_complete and (not is_reusable or self._transport.get_write_buffer_size()):
            self.close()
