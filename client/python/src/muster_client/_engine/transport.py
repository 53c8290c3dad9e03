"""Sends one request to one endpoint, without retries, over a pool of connections."""

import asyncio
import ssl
import weakref

import httpx

from .._core.call import Attempt
from .._core.messages import NoResponseError, Response
from .._core.settings import Settings
from .._version import __version__
from .connection import KEEP_ALIVE, Connection
from .credentials import ANY_SERVER, Credentials
from .tasks import TimeLimitError, now, race

MAX_RESPONSE = 64 << 20
"""Four times the largest value that a node can be configured to accept."""
MAX_IDLE_CONNECTIONS = 64

_NETWORK_ERRORS = (httpx.HTTPError, OSError, TimeLimitError)
_X509_NAME_MISMATCHES = (62, 64)


class Transport:
    """The connections of one client."""

    def __init__(self, settings: Settings, credentials: Credentials) -> None:
        self._settings = settings
        self._credentials = credentials
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._idle: list[Connection] = []
        # The endpoints whose certificates lack the name or the address that this client uses.
        self._unnamed_endpoints: set[str] = set()

    async def send(self, attempt: Attempt, *, to_registry: bool = False) -> tuple[Response, Connection | None]:
        """Returns the response. If its body is streamed, also returns the connection, which the caller must close.

        Raises:
            NoResponseError: There was no complete response in time.
        """
        headers = {"user-agent": f"muster-client-python/{__version__}", **attempt.request.headers}
        if authorization := self._credentials.registry_authorization if to_registry else self._settings.authorization:
            headers["authorization"] = authorization
        if attempt.request.cluster_id:
            headers["muster-cluster"] = attempt.request.cluster_id

        connection = self._take_connection(attempt.endpoint)
        try:
            return await self._exchange(connection, attempt, headers)
        except _NETWORK_ERRORS as error:
            connection.close()
            cause = _find_root_cause(error)
            if not self._learn_unnamed_endpoint(connection, cause):
                reason = _describe_failure(cause, was_sent=connection.has_sent)
                raise NoResponseError(attempt.endpoint, reason, was_sent=connection.has_sent) from error
        except (asyncio.CancelledError, Exception):
            connection.close()
            raise
        return await self.send(attempt, to_registry=to_registry)

    async def read_stream(self, connection: Connection, timeout: float) -> bytes:
        """Returns the next part of a streamed body.

        Raises:
            NoResponseError: The stream has ended, or was silent for `timeout` seconds.
        """
        try:
            if data := await race(connection.read_chunk(), timeout=timeout):
                return data
            reason = "the connection was closed"
        except _NETWORK_ERRORS as error:
            reason = _describe_failure(_find_root_cause(error), was_sent=True)
        raise NoResponseError(connection.endpoint, reason, was_sent=True)

    async def close(self) -> None:
        """Closes all connections, including those in use."""
        await asyncio.gather(*[connection.close() for connection in self._connections])
        self._idle.clear()

    async def _exchange(
        self, connection: Connection, attempt: Attempt, headers: dict[str, str]
    ) -> tuple[Response, Connection | None]:
        # The timeouts of httpx apply to each read, so a server that sends slowly could exceed any deadline.
        deadline = now() + attempt.timeout
        request = attempt.request
        sending = connection.send(request.method, request.target, headers, request.body)
        head = await race(sending, timeout=attempt.head_timeout)
        if request.streams and head.is_success:
            return Response(attempt.endpoint, head.status_code, dict(head.headers), b""), connection
        body = await race(_read_body(connection), timeout=deadline - now())
        self._return_connection(connection)
        return Response(attempt.endpoint, head.status_code, dict(head.headers), body), None

    def _take_connection(self, endpoint: str) -> Connection:
        context = None
        server_name = None
        if endpoint in self._unnamed_endpoints and self._credentials.any_server_context:
            context = self._credentials.any_server_context
            server_name = ANY_SERVER
        elif endpoint.startswith("https:"):
            context = self._credentials.context

        for connection in reversed(self._idle):
            if connection.endpoint == endpoint and connection.context is context:
                self._idle.remove(connection)
                connection.has_sent = False
                return connection
        connection = Connection(endpoint, context, server_name, self._settings)
        self._connections.add(connection)
        return connection

    def _return_connection(self, connection: Connection) -> None:
        connection.idle_since = now()
        self._idle.append(connection)
        while len(self._idle) > MAX_IDLE_CONNECTIONS or self._idle[0].idle_since < connection.idle_since - KEEP_ALIVE:
            self._idle.pop(0).close()

    def _learn_unnamed_endpoint(self, connection: Connection, cause: BaseException) -> bool:
        """Returns whether the certificate lacked the endpoint's name, so that `ANY_SERVER` is worth a try."""
        fallback = self._credentials.any_server_context
        is_mismatch = isinstance(cause, ssl.SSLCertVerificationError) and cause.verify_code in _X509_NAME_MISMATCHES
        if not is_mismatch or fallback is None or connection.context is fallback:
            return False
        self._unnamed_endpoints.add(connection.endpoint)
        return True


async def _read_body(connection: Connection) -> bytes:
    body = bytearray()
    while chunk := await connection.read_chunk():
        body += chunk
        if len(body) > MAX_RESPONSE:
            raise httpx.ReadError(f"the response is longer than {MAX_RESPONSE >> 20} MiB")
    return bytes(body)


def _find_root_cause(error: BaseException) -> BaseException:
    """Returns the innermost network error, which has the useful message, such as "connection refused"."""
    root = error
    link: BaseException | None = error
    while link:
        if isinstance(link, OSError) and not isinstance(link, ssl.SSLWantReadError):
            root = link
        link = link.__cause__ or link.__context__
    return root


def _describe_failure(cause: BaseException, *, was_sent: bool) -> str:
    if isinstance(cause, TimeLimitError | TimeoutError | httpx.TimeoutException):
        return "timed out waiting for a response" if was_sent else "timed out connecting"
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"the server's certificate is not trusted ({cause.verify_message}); check the profile or the CA"
    if isinstance(cause, ConnectionRefusedError):
        return "connection refused"
    return str(cause) or "the connection was closed"
