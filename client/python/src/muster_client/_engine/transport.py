"""Sends one request to one endpoint, without retries, over a pool of connections."""

import ssl
import weakref

from .._core.call import Attempt
from .._core.messages import NoResponseError, Response
from .._core.settings import Settings
from .._version import __version__
from .connection import Connection
from .credentials import ANY_SERVER, Credentials
from .tasks import TimeLimitError, now

KEEP_ALIVE = 30.0
"""How long an idle connection is kept. A firewall may silently forget an older one."""
MAX_IDLE_CONNECTIONS = 64

_HEADERS = {"user-agent": f"muster-client-python/{__version__}", "accept-encoding": "identity"}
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
        headers = {**_HEADERS, **attempt.request.headers}
        if authorization := self._credentials.registry_authorization if to_registry else self._settings.authorization:
            headers["authorization"] = authorization
        if attempt.request.cluster_id:
            headers["muster-cluster"] = attempt.request.cluster_id

        if attempt.needs_new_connection:
            self._close_idle_connections(attempt.endpoint)
        connection = self._take_connection(attempt.endpoint)
        try:
            return await self._exchange(connection, attempt, headers)
        except (OSError, TimeLimitError) as error:
            connection.close()
            if not self._learn_unnamed_endpoint(connection, error):
                raise self._handle_failure(connection, error) from error
        except BaseException:
            connection.close()
            raise
        return await self.send(attempt, to_registry=to_registry)

    async def read_stream(self, connection: Connection, timeout: float) -> bytes:
        """Returns the next part of a streamed body.

        Raises:
            NoResponseError: The stream has ended, or was silent for `timeout` seconds.
        """
        try:
            return await connection.read_chunk(now() + timeout)
        except (OSError, TimeLimitError) as error:
            raise self._handle_failure(connection, error) from error

    def close(self) -> None:
        """Closes all connections, including those in use."""
        for connection in self._connections:
            connection.close()
        self._idle.clear()

    async def _exchange(
        self, connection: Connection, attempt: Attempt, headers: dict[str, str]
    ) -> tuple[Response, Connection | None]:
        started = now()
        request = attempt.request
        await connection.open(self._settings, started + attempt.head_timeout)
        await connection.send(request.method, request.target, headers, request.body, started + attempt.head_timeout)
        if request.streams and connection.status < 300:
            return Response(attempt.endpoint, connection.status, connection.headers, b""), connection
        body = await connection.read_body(started + attempt.timeout)
        self._return_connection(connection)
        return Response(attempt.endpoint, connection.status, connection.headers, body), None

    def _take_connection(self, endpoint: str) -> Connection:
        context = None
        server_name = None
        if endpoint in self._unnamed_endpoints and self._credentials.any_server_context:
            context = self._credentials.any_server_context
            server_name = ANY_SERVER
        elif endpoint.startswith("https:"):
            context = self._credentials.context

        for connection in reversed(self._idle):
            is_alive = not connection.is_closed and now() - connection.idle_since < KEEP_ALIVE
            if is_alive and connection.endpoint == endpoint and connection.context is context:
                self._idle.remove(connection)
                connection.has_sent = False
                return connection
        connection = Connection(endpoint, context, server_name)
        self._connections.add(connection)
        return connection

    def _return_connection(self, connection: Connection) -> None:
        connection.idle_since = now()
        self._idle.append(connection)
        while len(self._idle) > MAX_IDLE_CONNECTIONS or self._idle[0].idle_since < connection.idle_since - KEEP_ALIVE:
            self._idle.pop(0).close()

    def _close_idle_connections(self, endpoint: str) -> None:
        for connection in self._idle:
            if connection.endpoint == endpoint:
                connection.close()

    def _learn_unnamed_endpoint(self, connection: Connection, cause: BaseException) -> bool:
        """Returns whether the certificate lacked the endpoint's name, so that `ANY_SERVER` is worth a try."""
        fallback = self._credentials.any_server_context
        is_mismatch = isinstance(cause, ssl.SSLCertVerificationError) and cause.verify_code in _X509_NAME_MISMATCHES
        if not is_mismatch or fallback is None or connection.context is fallback:
            return False
        self._unnamed_endpoints.add(connection.endpoint)
        return True

    def _handle_failure(self, connection: Connection, cause: Exception) -> NoResponseError:
        reason = str(cause) or "the connection was closed"
        if isinstance(cause, TimeLimitError | TimeoutError):
            reason = "timed out waiting for a response" if connection.has_sent else "timed out connecting"
            # Behind a load balancer, the idle connections may all lead to the same silent node.
            self._close_idle_connections(connection.endpoint)
        elif isinstance(cause, ssl.SSLCertVerificationError):
            reason = f"the server's certificate is not trusted ({cause.verify_message}); check the profile or the CA"
        elif isinstance(cause, ConnectionRefusedError):
            reason = "connection refused"
        return NoResponseError(connection.endpoint, reason, was_sent=connection.has_sent)
