"""A TCP connection with optional TLS that never blocks.

Unlike asyncio's transports, it belongs to no event loop, so it can pass between the I/O thread and the application.
"""

import contextlib
import errno
import importlib
import os
import select
import socket
import ssl
import sys
import weakref
from collections.abc import Callable

from .host import active_gevent, unpatched

READ_SIZE = 64 << 10
"""Larger buffers would come from `mmap()`, which costs more than a small read."""

# Builds of Python for an old C library, such as those of conda-forge, lack these constants of Linux.
_TCP_USER_TIMEOUT = 18
_TCP_NOTSENT_LOWAT = 25

_new_socket = unpatched("socket", "socket")
_new_poll = None if sys.platform == "win32" else unpatched("select", "poll")


class Channel:
    """The bytes of one connection. One thread at a time may use it. Methods raise `OSError`.

    Attributes:
        unsent: What the socket has not yet accepted. The next `send` continues with it.
    """

    def __init__(self, address: str, port: int) -> None:
        """Begins to connect. The socket becomes writable once that has succeeded or failed."""
        self._socket: socket.socket = _new_socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        # An interrupt can make a caller lose the connection that it has just taken from the pool.
        self.close = weakref.finalize(self, self._socket.close)
        self.close.atexit = False
        self.descriptor = self._socket.fileno()
        self.unsent = b""
        self.is_in_handshake = False
        self._tls: ssl.SSLObject | None = None
        self._poll = _new_poll and _new_poll()
        if self._poll:
            self._poll.register(self.descriptor, select.POLLIN)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self._connect_error = self._socket.connect_ex((address, port))

    def check_connected(self) -> None:
        """Raises if connecting has failed."""
        code = self._connect_error
        if code in (0, errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR):
            code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, os.strerror(code))

    def limit_sending(self, seconds: float, unsent_bytes: int) -> None:
        """Limits how long the kernel retransmits, and how much it accepts ahead of the link, if it can."""
        if sys.platform == "linux":
            self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, round(seconds * 1000))
            # Some sandboxes lack this option.
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, unsent_bytes)

    def start_tls(self, context: ssl.SSLContext, server_name: str | None) -> None:
        """Begins the TLS handshake, which `receive` continues."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)
        self.is_in_handshake = True
        self._continue_handshake(self._tls)

    def send(self, data: bytes = b"") -> None:
        """Sends as much as the socket accepts, and keeps the rest."""
        if self._tls:
            if data:
                self._tls.write(data)
            data = self._outgoing.read()
        self.unsent += data
        try:
            self.unsent = self.unsent[self._socket.send(self.unsent) :]
        except BlockingIOError:
            return

    def may_be_readable(self) -> bool:
        """Returns false if `receive` would find nothing, at a fraction of its cost."""
        return not self._poll or bool(self._poll.poll(0))

    def wait_until_readable(self, timeout: float) -> None:
        """Blocks the caller's thread or greenlet for at most `timeout` seconds."""
        if gevent := active_gevent():
            with gevent.Timeout(timeout, exception=False):
                importlib.import_module("gevent.socket").wait_read(self.descriptor)
        elif self._poll:
            self._poll.poll(timeout * 1000)

    def receive(self, handle_data: Callable[[bytes], None]) -> bool:
        """Passes on the bytes that have arrived, if any. Returns false once the server has ended the connection."""
        try:
            data = self._socket.recv(READ_SIZE)
        except BlockingIOError:
            return True
        if not data:
            return False
        if not self._tls:
            handle_data(data)
            return True
        self._incoming.write(data)
        if self.is_in_handshake:
            self._continue_handshake(self._tls)
        while not self.is_in_handshake and (self._incoming.pending or self._tls.pending()):
            try:
                data = self._tls.read(READ_SIZE)
            except ssl.SSLWantReadError:
                break
            if not data:
                return False
            handle_data(data)
        return True

    def shut_down(self) -> None:
        """Ends the connection, even if a forked child has a copy of it, and wakes any thread that waits for it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _continue_handshake(self, tls: ssl.SSLObject) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            self.is_in_handshake = False
        if self._outgoing.pending:
            self.send()
