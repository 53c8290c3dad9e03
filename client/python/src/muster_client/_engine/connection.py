"""One HTTP/1.1 connection, with the parser of httptools.

It follows no redirects. It also ignores the web proxies in the environment, which usually cannot reach the nodes, and
would respond on behalf of a dead node.

A connection has one owner at a time:

    the I/O thread  ── detach ──>  the pool  <──>  a caller, which uses none of the coroutines
          ▲                           │               │
          └───────── attach ──────────┴───────────────┘

Only the I/O thread closes it, and never while a caller owns it, because another socket could get the same descriptor.
"""

import asyncio
import operator
import os
import ssl
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import httptools

from .._core.call import Attempt, Exchange
from .._core.messages import Request, Response
from .._version import __version__
from .channel import Channel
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

_HEADERS = f"user-agent: muster-client-python/{__version__}\r\naccept-encoding: identity\r\nsec-muster-client: 1"


class Step(Enum):
    """What a request is busy with, in the words of its error."""

    LOOKUP = "looking up the name"
    CONNECT = "connecting"
    HANDSHAKE = "in the TLS handshake"
    SEND = "sending the request"
    WAIT = "waiting for a response"
    READ = "reading the response"


class _UnusableResponseError(OSError):
    """The response is valid HTTP, but the client cannot use it."""


class Connection:
    """A connection to one address, which serves one request at a time. Coroutines raise `OSError` or `TimeLimitError`.

    Attributes:
        absorb: Is offered the unread part of a stream first. If it returns true, that part counts as read.
        exchange: The progress of the current request. The owner replaces it before each request.
        failure: Why the connection is of no more use.
        has_sent: Whether the server may have received some of the current request.
        idle_since: When the last response ended.
        is_complete: Whether the whole response has arrived.
        sent_at: When the last piece of the request was passed to the socket.
        status: The status of the response, or 0 until its head is complete.
        takes_login: Whether the server may get the login on this connection.
    """

    channel: Channel

    def __init__(self, endpoint: str, address: str, context: ssl.SSLContext | None, server_name: str | None) -> None:
        self.endpoint = endpoint
        self.address = address
        self.step = Step.CONNECT
        self.context = context
        self.absorb: Callable[[bytearray], bool] | None = None
        self.exchange = Exchange(endpoint, address)
        self.failure: Exception | None = None
        self.has_sent = False
        self.idle_since = 0.0
        self.is_complete = True
        self.sent_at = 0.0
        self.status = 0
        self.takes_login = False
        self.headers: dict[bytes, bytes] = {}
        self._server_name = server_name
        self._url = urlsplit(endpoint)
        self._fixed_headers = f"host: {self._url.netloc}\r\n{_HEADERS}"
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_open = False
        self._is_reading = False
        self._is_writing = False
        # As methods, these callbacks of the parser would each cost a call of Python.
        self._raw_headers: dict[bytes, bytes] = {}
        self.on_header = partial(operator.setitem, self._raw_headers)
        self._body = bytearray()
        self.on_body = self._body.extend
        self._parser = httptools.HttpResponseParser(self)
        self._changed = Signal()
        self._unread = 0
        self._max_unread = MAX_RESPONSE
        self._is_reusable = False
        self._first_piece = b""
        self._is_only_piece = True

    async def open(self, attempt: Attempt, deadline: float) -> None:
        """Connects, and completes the TLS handshake. The connection is then attached."""
        self.channel = Channel(self.address, self._url.port or 0)
        self._is_open = True
        self.attach()
        await self._wait_until(lambda: self.step is not Step.CONNECT, min(now() + attempt.connect_timeout, deadline))
        if self.failure:
            raise self.failure
        # Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its
        # retry, when the ring no longer deduplicates the write.
        self.channel.limit_sending(min(2 * attempt.connect_timeout, 60), PIECE)
        if self.context:
            self.channel.start_tls(self.context, self._server_name or self._url.hostname)
            self._update_interest()
            deadline = min(now() + attempt.step_timeout, deadline)
            await self._wait_until(lambda: not self.channel.is_in_handshake, deadline)

    def attach(self) -> None:
        """Lets the I/O thread's event loop drive the connection."""
        self._loop = asyncio.get_running_loop()
        self._update_interest()

    def detach(self) -> None:
        """Takes the connection out of the event loop."""
        self._set_interest(reads=False, writes=False)
        self._loop = None

    def prepare(self, request: Request[Any], authorization: str | None) -> None:
        """Encodes the head of a request and the first piece of its body, or sets `failure`."""
        self.step = Step.SEND
        self.status = 0
        self.is_complete = False
        target, body = request.target(now()), request.body
        lines = f"muster-path: {target}\r\n"
        to_check = f"{target}{authorization}{request.cluster_id}"
        for name, value in request.headers.items():
            lines += f"{name}: {value}\r\n"
            to_check += name + value
        if authorization:
            lines += f"authorization: {authorization}\r\n"
        if request.cluster_id:
            lines += f"muster-cluster: {request.cluster_id}\r\n"
        if request.method != "GET":
            lines += f"content-length: {len(body)}\r\n"
        # Ids of clusters and leases come from the network, and a line break in them could forge a request.
        if not to_check.isprintable():
            self.failure = OSError("the head of the request contains a control character")
            return
        head = f"{request.method} {target} HTTP/1.1\r\n{self._fixed_headers}\r\n{lines}\r\n"
        self._first_piece = head.encode() + body[:PIECE]
        self._is_only_piece = len(body) <= PIECE

    def begin(self) -> None:
        """Sends what `prepare` has encoded, or sets `failure`."""
        self.sent_at = now()
        if not self.failure:
            self.has_sent = True
            self._write(self._first_piece)
        if self._is_only_piece and not self.failure:
            self.step = Step.WAIT

    def receive(self) -> None:
        """Parses what has arrived, without waiting, or sets `failure`."""
        try:
            is_open = self.channel.receive(self._parse)
        except OSError as error:
            self._record_failure(error)
            return
        if not is_open and not self.failure:
            # httptools cannot be told about the end of the input, which ends a body that has no declared length.
            has_length = b"content-length" in self.headers or b"transfer-encoding" in self.headers
            self.is_complete |= bool(self.status) and not has_length
            self.failure = OSError("the connection was closed")

    def take_response(self) -> Response:
        """Returns the complete response."""
        return Response(self.endpoint, self.status, self.headers, self._take_body())

    async def send(self, attempt: Attempt, authorization: str | None, deadline: float) -> None:
        """Sends a request for as long as it makes progress."""
        body, exchange = attempt.request.body, self.exchange
        deadline = min(deadline, now() + MAX_UPLOAD_TIME)
        # Another attempt of the call may have begun its upload while this attempt was connecting.
        while len(body) > PIECE and now() < attempt.activity.busy_until:
            await race(asyncio.sleep(CHECK_INTERVAL), timeout=deadline - now())
        self.prepare(attempt.request, authorization)
        self.begin()
        self._update_interest()
        if len(body) <= PIECE:
            return
        started = now()
        # The buffers on the way get a second per MiB to drain, and more if the link turns out to be slow.
        drain_time = len(body) / (1 << 20)
        exchange.moves_until = started + drain_time
        for offset in range(PIECE, len(body), PIECE):
            await self._wait_for_progress(self._may_continue_upload, now(), attempt.head_timeout, deadline)
            if self.status:
                return
            self._write(body[offset : offset + PIECE])
            self._update_interest()
            self.sent_at = now()
            exchange.moves_until = self.sent_at + drain_time + min(self.sent_at - started, attempt.step_timeout)
        if not self.status:
            self.step = Step.WAIT

    async def read_head(self, timeout: float, deadline: float) -> None:
        """Waits until the head of the response has arrived, for `timeout` seconds after the upload."""
        await self._wait_for_progress(lambda: self.status, self.sent_at, timeout, deadline)

    async def read_body(self, deadline: float) -> Response:
        """Waits for the rest of the response."""
        await self._wait_until(lambda: self.is_complete, deadline)
        return self.take_response()

    async def read_chunk(self, deadline: float) -> bytes:
        """Returns the next part of a body that should never end."""
        self._max_unread = MAX_UNREAD_STREAM
        self._update_interest()
        await self._wait_until(lambda: self._body or self.is_complete, deadline)
        if not self._body:
            raise OSError("the stream has ended")
        return self._take_body()

    def interrupt(self, reason: Exception | None = None) -> None:
        """Makes the current request fail at once, even if a caller owns the connection."""
        self.failure = self.failure or reason or OSError("the connection was closed")
        if self._loop:
            self.close()
        elif self._is_open:
            self.channel.shut_down()

    def close(self) -> None:
        """Closes the connection at once. A request that is still unsent stays unsent."""
        # A finalizer in a forked child must leave the parent's connection alone.
        if self._pid != os.getpid():
            return
        self.failure = self.failure or OSError("the connection was closed")
        self._changed.notify()
        if self._is_open:
            self._is_open = False
            self.detach()
            self.channel.shut_down()
            self.channel.close()

    async def _wait_for_progress(
        self, condition: Callable[[], object], since: float, timeout: float, deadline: float
    ) -> None:
        """Waits for `timeout` seconds, which begin at `since`, or when the exchange stops moving."""
        while not (condition() or self.failure) and now() < min(self.exchange.moves_until, deadline):
            await self._changed.wait_until(lambda: condition() or self.failure, min(CHECK_INTERVAL, deadline - now()))
        await self._wait_until(condition, min(max(since, self.exchange.moves_until) + timeout, deadline))

    def _may_continue_upload(self) -> bool:
        return bool(self.status) or not (self.channel.unsent or self.failure)

    async def _wait_until(self, condition: Callable[[], object], deadline: float) -> None:
        await self._changed.wait_until(lambda: condition() or self.failure, deadline - now())
        if not condition():
            raise self.failure or TimeLimitError()

    def _take_body(self) -> bytes:
        body = bytes(self._body)
        self._body.clear()
        self._unread = 0
        return body

    def _write(self, data: bytes = b"") -> None:
        try:
            self.channel.send(data)
        except OSError as error:
            # The server may have said why it closed the connection.
            self.receive()
            self._record_failure(error)

    def _record_failure(self, error: OSError) -> None:
        # In a caller's thread, this may be the `TimeoutError` of a signal handler, which is meant for the application.
        if error.errno is None:
            raise error
        self.failure = self.failure or error

    def _update_interest(self) -> None:
        """Makes the event loop wait for what the connection needs next, and closes a connection that has failed."""
        if self.failure:
            self.close()
        elif self.step is Step.CONNECT:
            self._set_interest(reads=False, writes=True)
        else:
            self._set_interest(reads=len(self._body) <= self._max_unread, writes=bool(self.channel.unsent))

    def _set_interest(self, *, reads: bool, writes: bool) -> None:
        if not self._loop:
            return
        if reads and not self._is_reading:
            self._loop.add_reader(self.channel.descriptor, self._handle_readable)
        elif self._is_reading and not reads:
            self._loop.remove_reader(self.channel.descriptor)
        if writes and not self._is_writing:
            self._loop.add_writer(self.channel.descriptor, self._handle_writable)
        elif self._is_writing and not writes:
            self._loop.remove_writer(self.channel.descriptor)
        self._is_reading, self._is_writing = reads, writes

    def _handle_readable(self) -> None:
        self.receive()
        if self.absorb and not (self.failure or self.is_complete) and self.absorb(self._body):
            self._take_body()
            return
        self._update_interest()
        self._changed.notify()

    def _handle_writable(self) -> None:
        if self.step is Step.CONNECT:
            try:
                self.channel.check_connected()
                self.step = Step.HANDSHAKE if self.context else Step.SEND
            except OSError as error:
                self.failure = error
        else:
            self._write()
        self._update_interest()
        self._changed.notify()

    def _parse(self, data: bytes) -> None:
        if self.failure:
            return
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserCallbackError as error:
            # The parser wraps any exception of a callback, even the `KeyboardInterrupt` of Ctrl-C.
            if not isinstance(error.__context__, _UnusableResponseError):
                raise (error.__context__ or error) from None
            self.failure = error.__context__
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.failure = OSError(f"the response is not valid HTTP: {error}")
        self.exchange.moves_until = now()
        self._unread += len(data)
        if self._unread > MAX_RESPONSE:
            self.failure = OSError(f"the response is longer than {MAX_RESPONSE >> 20} MiB")

    # The parser calls the remaining methods.

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise _UnusableResponseError("there is no request for this response")
        self._raw_headers.clear()

    def on_headers_complete(self) -> None:
        # A node sends the names in lower case, but a proxy may not.
        if b"".join(self._raw_headers).islower():
            self.headers = self._raw_headers.copy()
        else:
            self.headers = {name.lower(): value for name, value in self._raw_headers.items()}
        # A 1xx response is followed by the real one.
        if (status := self._parser.get_status_code()) >= 200:
            # A server may refuse a request before it has read all of it.
            self._is_reusable = self.step is Step.WAIT
            self.step = Step.READ
            if self.headers.get(b"content-encoding", b"identity") != b"identity":
                raise _UnusableResponseError("the response is compressed, although the request did not allow that")
            self.status = status

    def on_message_complete(self) -> None:
        self.is_complete = bool(self.status)
        if self.is_complete and (not self._is_reusable or not self._parser.should_keep_alive() or self.channel.unsent):
            self.failure = OSError("the connection was closed")
