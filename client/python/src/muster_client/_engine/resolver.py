"""The addresses of one endpoint.

A lookup outlives the attempt that has started it, so a slow name server delays only the first connection. Later
connections start a new lookup, but use the last good addresses unless it succeeds promptly.
"""

import asyncio
import ipaddress
import math
import socket
from urllib.parse import urlsplit

from .tasks import TimeLimitError, now, spawn

REFRESH_WAIT = 0.1
"""How long a connection waits for fresh addresses if it has older ones. A nearby name server needs much less."""
LOOKUP_INTERVAL = 1.0
"""The least time between the starts of two lookups."""


class Resolver:
    """Looks up the host of an endpoint.

    Attributes:
        addresses: The last good IP addresses, in the order in which they are tried. Any thread may read the list,
            so it is replaced instead of changed.
        has_failed: Whether an address has failed since the last lookup began, so that the name may have moved.
    """

    def __init__(self, endpoint: str) -> None:
        self._name = urlsplit(endpoint).hostname or ""
        self._lookup: asyncio.Task[OSError | None] | None = None
        self._started_at = -math.inf
        self.has_failed = False
        try:
            self.addresses = [str(ipaddress.ip_address(self._name))]
        except ValueError:
            self.addresses = []
        self._is_literal = bool(self.addresses)

    async def refresh(self, deadline: float, *, allow_stale: bool = True) -> None:
        """Updates `addresses`. Raises `OSError` or `TimeLimitError` if there are none to use."""
        if self._is_literal:
            return
        if self._lookup is None or (self._lookup.done() and now() >= self._started_at + LOOKUP_INTERVAL):
            self.has_failed = False
            self._started_at = now()
            self._lookup = spawn(self._look_up())
        lookup = self._lookup
        has_fallback = allow_stale and bool(self.addresses)
        if has_fallback:
            deadline = min(deadline, self._started_at + REFRESH_WAIT)
        if not lookup.done():
            await asyncio.wait([lookup], timeout=deadline - now())
        error = lookup.result() if lookup.done() else TimeLimitError()
        if error and not has_fallback:
            raise error

    def prefer(self, address: str) -> None:
        """Makes later requests try this address first."""
        self.addresses = sorted(self.addresses, key=lambda other: other != address)

    def avoid(self, address: str) -> None:
        """Makes later requests try this address last, after a new lookup."""
        self.has_failed = not self._is_literal
        self.addresses = sorted(self.addresses, key=lambda other: other == address)

    async def _look_up(self) -> OSError | None:
        try:
            records = await asyncio.get_running_loop().getaddrinfo(self._name, 0, type=socket.SOCK_STREAM)
        except OSError as error:
            return error
        found = [str(record[4][0]) for record in records]
        kept = [address for address in self.addresses if address in found]
        self.addresses = list(dict.fromkeys(kept + found))
        return None
