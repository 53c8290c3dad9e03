"""Sends one request to one endpoint, without retries, over a pool of connections.

A login goes only to a server that is among the `Recipients`. Without TLS, the client first asks on each new connection
for `/version`, without the login. A node that wants TLS refuses that with 401, and any other serves it to everyone.
"""

import errno
import functools
import re
import ssl
import weakref
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any

from .._core.call import Attempt, Exchange
from .._core.messages import NO_CLUSTER, Cause, Kind, NoResponseError, Request, Response
from .._core.routes import MAX_ENDPOINTS
from .._core.settings import Settings
from . import descriptors
from .connection import PIECE, Connection, Step
from .credentials import ANY_SERVER, Credentials
from .pool import Pool
from .resolver import Resolver
from .tasks import TimeLimitError, first_success, now
from .thread import IoThread

NEXT_ADDRESS_DELAY = 0.25
"""How long connecting may take before the next address of a name is tried too, as in RFC 8305."""

_X509_NAME_MISMATCHES = (62, 64)
_CERTIFICATE_ALERT = re.compile(r"ALERT_\w*(CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)\w*")


class Transport:
    """The connections of one client."""

    def __init__(self, settings: Settings, credentials: Credentials, thread: IoThread) -> None:
        self.pool = Pool(thread)
        self.recipients = credentials.recipients
        self._settings = settings
        self._credentials = credentials
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._resolver = functools.lru_cache(MAX_ENDPOINTS)(Resolver)
        # The endpoints whose certificates lack the name or the address that this client uses.
        self._unnamed_endpoints: set[str] = set()

    def addresses(self, endpoint: str) -> list[str]:
        """Returns the last good IP addresses of the endpoint, beginning with the best."""
        return self._resolver(endpoint).addresses

    def count_addresses(self, endpoint: str) -> int:
        """Returns how many IP addresses the endpoint has, which is 0 until its first lookup has succeeded."""
        return len(self.addresses(endpoint))

    async def look_up(self, endpoint: str, timeout: float, *, allow_stale: bool = True) -> list[str]:
        """Returns the IP addresses of an endpoint, or raises `NoResponseError`."""
        resolver = self._resolver(endpoint)
        try:
            await resolver.refresh(now() + timeout, allow_stale=allow_stale)
        except (OSError, TimeLimitError) as error:
            raise _describe_failure(endpoint, Step.LOOKUP, error, was_sent=False) from error
        self.pool.close_if(lambda idle: idle.endpoint == endpoint and idle.address not in resolver.addresses)
        return list(resolver.addresses)

    def lend_connection(self, endpoint: str, request: Request[Any], *, has_login: bool) -> Connection | None:
        """Returns the idle connection that `send` would use, if the request needs only one piece and no checks.

        Any thread may call it. The caller must put the connection back into the pool, or pass it to the I/O thread.
        """
        resolver = self._resolver(endpoint)
        is_simple = len(request.body) <= PIECE and request.kind is not Kind.LONG_POLL and not _has_line_break(request)
        if not is_simple or request.streams or resolver.has_failed or not (addresses := resolver.addresses):
            return None
        return self.pool.take(endpoint, addresses[0], self._tls_settings(endpoint)[0], for_login=has_login)

    async def send(self, attempt: Attempt, begun: Connection | None = None) -> tuple[Response, Connection | None]:
        """Returns a node's response. If it is streamed, also returns the connection, which the caller must close.

        With `begun`, the request was already sent on that connection.

        Raises:
            NoResponseError: There was no complete response in time.
        """
        endpoint = attempt.endpoint
        deadline = (begun.sent_at if begun else now()) + attempt.timeout
        authorization = None if attempt.request.path == "/livez" else self._credentials.authorization
        if begun:
            begun.attach()
            response, connection = await self._complete(attempt, begun, deadline), begun
        else:
            addresses = self._rank_addresses(attempt)
            has_idle_connection = addresses and self.pool.has(endpoint, addresses[0], self._tls_settings(endpoint)[0])
            if not has_idle_connection or self._resolver(endpoint).has_failed:
                await self.look_up(endpoint, min(attempt.step_timeout, attempt.timeout))
                addresses = self._rank_addresses(attempt)
            response, connection = await self._exchange(attempt, addresses, authorization, deadline)
        if response.status == 421:
            # This node belongs to another cluster. It speaks for the name only if no current address is left to try.
            current = await self.look_up(endpoint, deadline - now(), allow_stale=False)
            for address in [address for address in current if address != connection.address]:
                try:
                    response, connection = await self._exchange(attempt, [address], authorization, deadline)
                except NoResponseError as error:
                    if error.was_sent or connection.address not in current:
                        raise
                if response.status != 421:
                    break
        return response, connection if attempt.request.streams and response.is_success else None

    async def send_to_registry(self, attempt: Attempt, delay: float) -> Response:
        """Like `send`, but also asks the next address of the name after `delay` seconds."""
        deadline = now() + attempt.timeout
        addresses = await self.look_up(attempt.endpoint, attempt.timeout)
        response, _ = await first_success(lambda it: self._exchange(attempt, [it], None, deadline), addresses, delay)
        return response

    async def send_to_address(self, attempt: Attempt, address: str) -> tuple[Response, Connection | None]:
        """Like `send`, but only to this address of the endpoint."""
        deadline = now() + attempt.timeout
        response, connection = await self._exchange(attempt, [address], self._credentials.authorization, deadline)
        return response, connection if attempt.request.streams and response.is_success else None

    async def probe(self, endpoint: str, address: str) -> float:
        """Returns how many seconds the server took to respond, with any status, or raises `NoResponseError`."""
        started, limit = now(), self._settings.attempt_timeout
        attempt = Attempt(endpoint, Request(path="/livez", decode=lambda _: None), limit, limit, limit, limit)
        await self._exchange(attempt, [address], None, started + limit)
        return now() - started

    def has_outdated_tls(self, connection: Connection) -> bool:
        """Returns whether the profile or the certificates have been replaced since the connection was opened."""
        return connection.context is not self._tls_settings(connection.endpoint)[0]

    def avoid(self, connection: Connection) -> None:
        """Makes later requests prefer the other addresses of the connection's endpoint."""
        self._resolver(connection.endpoint).avoid(connection.address)

    def rotate_addresses(self, endpoint: str) -> None:
        """Makes later requests prefer the next address of the endpoint."""
        self._resolver(endpoint).avoid(self.addresses(endpoint)[0])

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
        self.pool.close_if(lambda _: True)
        for connection in self._connections:
            connection.interrupt()

    def _rank_addresses(self, attempt: Attempt) -> list[str]:
        addresses = self.addresses(attempt.endpoint)
        return sorted(addresses, key=lambda address: attempt.activity.is_awaiting(attempt.endpoint, address))

    async def _exchange(
        self, attempt: Attempt, addresses: list[str], authorization: str | None, deadline: float
    ) -> tuple[Response, Connection]:
        """Sends the request to the first address that accepts a connection."""
        if authorization and attempt.endpoint not in self.recipients:
            reason = (
                "the password or token was not sent, because this is neither a given endpoint nor a member that one "
                "names, and anyone may be able to add a node to a registry; name a node as an endpoint, or give the "
                "cluster a secret and the client its CA or a profile"
            )
            raise NoResponseError(attempt.endpoint, reason, was_sent=False, cause=Cause.CREDENTIALS)
        if _has_line_break(attempt.request):
            response, connection = await self._check_proxy(attempt, addresses, authorization, deadline)
            if response.status != 421:
                return response, connection
            addresses = [connection.address]
        connection = await self._take_connection(attempt, addresses, deadline)
        if authorization and not connection.takes_login:
            if not connection.context:
                if refusal := await self._check_needs_no_tls(attempt, connection, deadline):
                    return refusal, connection
                # This is the same connection, unless the server has closed it or a caller's thread has taken it.
                connection = await self._take_connection(attempt, [connection.address], deadline)
            connection.takes_login = True
        return await self._send_on(connection, attempt, authorization, deadline), connection

    async def _check_needs_no_tls(self, attempt: Attempt, connection: Connection, deadline: float) -> Response | None:
        """Returns the refusal of a node that wants TLS, or raises `NoResponseError` if the server may want it."""
        question = replace(attempt, request=Request(path="/version", decode=lambda _: None))
        try:
            response = await self._send_on(connection, question, None, deadline)
        except NoResponseError as error:
            error.is_preliminary = True
            raise
        if response.is_success:
            return None
        if response.is_from_node or response.to_error(writes=False).code:
            return response if response.status == 401 else None
        # A proxy may want the login itself, or pass on only some paths.
        if response.status in (401, 404):
            return None
        if response.status in (408, 429) or response.status >= 500:
            outage = NoResponseError(attempt.endpoint, f"a proxy responded with {response.status}", was_sent=True)
            outage.is_preliminary = True
            raise outage
        # Web servers and proxies turn away plain HTTP with a redirect, 400, 403 or 426.
        reason = f"the server responds to plain HTTP with status {response.status}; use https://"
        raise NoResponseError(attempt.endpoint, reason, was_sent=False, cause=Cause.CREDENTIALS)

    async def _send_on(
        self, connection: Connection, attempt: Attempt, authorization: str | None, deadline: float
    ) -> Response:
        connection.exchange = Exchange(attempt.endpoint, connection.address)
        attempt.activity.exchanges.append(connection.exchange)
        upload = connection.send(attempt, authorization, deadline)
        return await self._complete(attempt, connection, deadline, upload)

    async def _complete(
        self, attempt: Attempt, connection: Connection, deadline: float, upload: Awaitable[None] | None = None
    ) -> Response:
        """Waits for the upload and the response, and gives up the connection unless the response is a stream."""
        exchange = connection.exchange
        try:
            if upload:
                await upload
            await connection.read_head(attempt.head_timeout, deadline)
            if attempt.request.streams and connection.status < 300:
                response = Response(attempt.endpoint, connection.status, connection.headers, b"")
            else:
                response = await connection.read_body(deadline)
                connection.detach()
                self.pool.put(connection)
                self.pool.trim()
        except (OSError, TimeLimitError) as error:
            raise self._handle_failure(connection, error) from error
        except BaseException:
            connection.close()
            raise
        finally:
            attempt.activity.exchanges.remove(exchange)
        if response.is_success or (response.is_from_node and response.status < 421):
            self._resolver(attempt.endpoint).prefer(connection.address)
        else:
            self.avoid(connection)
        return response

    async def _check_proxy(
        self, attempt: Attempt, addresses: list[str], authorization: str | None, deadline: float
    ) -> tuple[Response, Connection]:
        """Sends a trial request, which a node refuses with 421, or with 400 if a proxy has decoded its path.

        Behind such a proxy, a key with line breaks could end the real request before `Muster-Path`.
        """
        path = f"/{attempt.request.path.split('/')[1]}/%250A"
        trial = replace(attempt, request=Request(path=path, decode=lambda _: None, cluster_id=NO_CLUSTER))
        try:
            return await self._exchange(trial, addresses, authorization, deadline)
        except NoResponseError as error:
            error.was_sent = False
            raise

    async def _take_connection(self, attempt: Attempt, addresses: list[str], deadline: float) -> Connection:
        if attempt.activity.is_awaiting(attempt.endpoint, addresses[0]):
            # If this is a load balancer's address, only a new connection reaches another node.
            self._close_idle_connections(attempt.endpoint, addresses[0])
        if idle := self.pool.take(attempt.endpoint, addresses[0], self._tls_settings(attempt.endpoint)[0]):
            idle.attach()
            return idle
        self.pool.close_if(self.has_outdated_tls)
        unused: list[Connection] = []
        failures: list[NoResponseError] = []

        async def connect(address: str) -> Connection:
            connection = Connection(attempt.endpoint, address, *self._tls_settings(attempt.endpoint))
            self._connections.add(connection)
            unused.append(connection)
            try:
                await connection.open(attempt, deadline)
            except (OSError, TimeLimitError) as error:
                if self._learn_unnamed_endpoint(connection, error):
                    return await connect(address)
                failures.append(self._handle_failure(connection, error))
                # An address that refuses connections must not hide what is wrong with another address.
                raise min(failures, key=lambda it: it.cause in (Cause.OTHER, Cause.CONNECT_TIMEOUT)) from error
            return connection

        try:
            winner = await first_success(connect, addresses, NEXT_ADDRESS_DELAY)
            unused.remove(winner)
            return winner
        finally:
            for connection in unused:
                connection.close()

    def _tls_settings(self, endpoint: str) -> tuple[ssl.SSLContext | None, str | None]:
        """Returns the context, and the name to verify if that is not the endpoint's."""
        if endpoint in self._unnamed_endpoints and self._credentials.any_server_context:
            return self._credentials.any_server_context, ANY_SERVER
        return self._credentials.context if endpoint.startswith("https:") else None, None

    def _close_idle_connections(self, endpoint: str, address: str) -> None:
        self.pool.close_if(lambda idle: (idle.endpoint, idle.address) == (endpoint, address))

    def _learn_unnamed_endpoint(self, connection: Connection, cause: BaseException) -> bool:
        """Returns whether the certificate lacked the endpoint's name, so that `ANY_SERVER` is worth a try."""
        fallback = self._credentials.any_server_context
        is_mismatch = isinstance(cause, ssl.SSLCertVerificationError) and cause.verify_code in _X509_NAME_MISMATCHES
        if not is_mismatch or fallback is None or connection.context is fallback:
            return False
        self._unnamed_endpoints.add(connection.endpoint)
        return True

    def _handle_failure(self, connection: Connection, error: Exception) -> NoResponseError:
        connection.close()
        self.avoid(connection)
        if isinstance(error, TimeLimitError | TimeoutError):
            # Behind a load balancer, the idle connections may all lead to the same silent node.
            self._close_idle_connections(connection.endpoint, connection.address)
        return _describe_failure(connection.endpoint, connection.step, error, was_sent=connection.has_sent)


def _has_line_break(request: Request[Any]) -> bool:
    return "%0A" in request.path or "%0D" in request.path


def _describe_failure(endpoint: str, step: Step, error: Exception, *, was_sent: bool) -> NoResponseError:
    reason = f"failed {step.value}: {str(error) or 'the connection was closed'}"
    cause = Cause.OTHER
    if isinstance(error, TimeLimitError | TimeoutError):
        reason = f"timed out {step.value}"
        cause = Cause.CONNECT_TIMEOUT if step is Step.CONNECT else Cause.SLOW
    elif isinstance(error, ssl.SSLCertVerificationError):
        reason = (
            f"the server's certificate is not trusted ({error.verify_message}); check the profile or the CA, "
            "which must be replaced when the secret is rotated"
        )
        cause = Cause.CREDENTIALS
    elif isinstance(error, ssl.SSLError) and (alert := _CERTIFICATE_ALERT.search(str(error))):
        reason = f"the server rejects the client's certificate ({alert[0]}); check the profile or the certificate"
        cause = Cause.CREDENTIALS
        # In TLS 1.3, the alert arrives after the client has sent its request, but the server has not read that.
        was_sent = False
    elif isinstance(error, ConnectionRefusedError):
        reason = "connection refused"
    elif isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
        reason = f"this process has no file descriptor left for a connection; {descriptors.ADVICE}"
        cause = Cause.DESCRIPTORS
    return NoResponseError(endpoint, reason, was_sent=was_sent, cause=cause)
