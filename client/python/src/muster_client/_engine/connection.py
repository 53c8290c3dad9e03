"""One HTTP connection.

It uses a transport of httpx directly, without `httpx.AsyncClient`. So web proxies from the environment do not apply:
they usually cannot reach the nodes, and would respond on behalf of a dead node. And because each connection has its own
transport, an abandoned request can be ended for certain, by closing that transport.
"""

import asyncio
import os
import socket
import ssl
import sys
import weakref
from collections.abc import AsyncIterator
from typing import Any

import httpx

from .._core.settings import Settings
from .tasks import spawn

KEEP_ALIVE = 30.0
"""How long an idle connection is kept."""

# httpx would load CAs for each transport that has no context, even if it never uses TLS.
_UNUSED_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

_connections: "weakref.WeakSet[Connection]" = weakref.WeakSet()


class Connection:
    """A connection to one endpoint, which opens on first use and serves one request at a time.

    Attributes:
        has_sent: Whether the server may have received some of the current request.
        idle_since: When the last response ended.
    """

    def __init__(
        self, endpoint: str, context: ssl.SSLContext | None, server_name: str | None, settings: Settings
    ) -> None:
        self.endpoint = endpoint
        self.context = context
        self.has_sent = False
        self.idle_since = 0.0
        self._extensions = {"timeout": {"connect": settings.connect_timeout}, "sni_hostname": server_name}
        self._transport = httpx.AsyncHTTPTransport(
            verify=context or _UNUSED_CONTEXT,
            limits=httpx.Limits(max_connections=1, keepalive_expiry=KEEP_ALIVE),
            socket_options=_socket_options(settings),
        )
        self._tcp_stream: Any = None
        self._socket: socket.socket | None = None
        self._body: AsyncIterator[bytes] | None = None
        self._closing: asyncio.Task[None] | None = None
        _connections.add(self)

    async def send(self, method: str, target: str, headers: dict[str, str], body: bytes) -> httpx.Response:
        """Sends a request, and returns once the head of the response has arrived."""
        extensions = {**self._extensions, "trace": self._handle_trace_event}
        request = httpx.Request(method, self.endpoint + target, headers=headers, content=body, extensions=extensions)
        response = await self._transport.handle_async_request(request)
        self._body = response.aiter_bytes()
        return response

    async def read_chunk(self) -> bytes:
        """Returns the next part of the response's body, or nothing at its end."""
        assert self._body is not None
        return await anext(self._body, b"")

    def close(self) -> asyncio.Task[None]:
        """Closes the connection, and returns the task that does so. A request that is still unsent stays unsent."""
        self._closing = self._closing or spawn(self._close_transport())
        return self._closing

    def detach_socket(self) -> None:
        """Drops a forked child's copy of the socket. The descriptor stays valid for the objects that refer to it."""
        if self._socket and self._socket.fileno() >= 0:
            with socket.socket() as placeholder:
                os.dup2(placeholder.fileno(), self._socket.fileno(), inheritable=False)

    async def _close_transport(self) -> None:
        await self._transport.aclose()
        # The transport does not know about the socket until the TLS handshake has ended.
        if self._tcp_stream:
            await self._tcp_stream.aclose()

    async def _handle_trace_event(self, name: str, info: dict[str, Any]) -> None:
        if name == "connection.connect_tcp.complete":
            self._tcp_stream = info["return_value"]
            self._socket = self._tcp_stream.get_extra_info("socket")
        elif name == "http11.send_request_headers.started":
            if self._closing:
                raise asyncio.CancelledError
            self.has_sent = True


def _socket_options(settings: Settings) -> list[tuple[int, int, int]]:
    # Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its retry,
    # when the ring no longer deduplicates the write.
    if sys.platform == "linux":
        return [(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(min(settings.attempt_timeout, 60) * 1000))]
    else:
        return []


def _detach_sockets_in_child() -> None:
    for connection in _connections:
        connection.detach_socket()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_detach_sockets_in_child)
