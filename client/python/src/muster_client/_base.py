"""What the blocking and the asyncio client share."""

import inspect
import os
from collections import deque
from collections.abc import Callable
from typing import Any, Generic, TypeVar, get_args

from . import _config, _grammar, _sources
from ._config import Addresses, FilePath
from ._core import arguments
from ._core.messages import Request
from ._core.paging import Chunk
from ._core.settings import Settings
from ._engine.credentials import Credentials
from ._engine.engine import Engine
from ._steps import Steps, call, clean_up
from .errors import InvalidArgumentError
from .types import Duration, ReadConsistency

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Any])


class EngineUser:
    """An object that sends its calls through a client's engine."""

    def __init__(self, engine: Engine) -> None:
        self._first_engine = engine

    @property
    def _engine(self) -> Engine:
        return self._first_engine.in_this_process()


class BaseClient(EngineUser):
    """The settings and the state of a client."""

    def __init__(
        self,
        endpoints: Addresses | None = None,
        *,
        registries: Addresses | None = None,
        cluster: str | None = None,
        context: str | None = None,
        discovery: bool | None = None,
        wait_for_ready: bool = False,
        consistency: ReadConsistency | None = None,
        timeout: Duration | None = None,
        attempt_timeout: Duration = 2,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        profile: FilePath | None = None,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        cert_key: FilePath | None = None,
        trust_env: bool = True,
    ) -> None:
        """Checks the settings, without connecting to anything.

        A setting that is left out comes from the variable in parentheses, or else from the file in `MUSTER_CONFIG`.
        Endpoints or registries in one of these sources discard all addresses of the later ones.
        Changed certificate files take effect within a second.

        Args:
            endpoints: The client addresses of any nodes, as `host:port` or URLs, in a list or separated by commas. One
                is enough to discover the others (`MUSTER_ENDPOINT`). Default: `127.0.0.1:8050`. A host alone
                means port 8050, or 8080 for a registry.
            registries: Registries to ask for nodes (`MUSTER_REGISTRY_ADDRESS`).
            cluster: The cluster's name (`MUSTER_CLUSTER`). If it is given, the client uses no node of a cluster with
                another name. Otherwise it asks the registries for `muster`, and accepts an endpoint of any name.
            context: A cluster and an identity that `muster login` has saved (`MUSTER_CONTEXT`). It is used as a whole,
                so no other argument may name an address or a credential.
            discovery: Whether to also use the nodes that the known nodes list (`MUSTER_NO_DISCOVERY`). Default: yes.
            wait_for_ready: Whether calls wait, within their timeout, for a cluster that is still starting. By default
                they fail at once while no node has ever been reached, because the address is probably wrong.
            consistency: The default for `get`, `list` and `history` (`MUSTER_CONSISTENCY`, or else the file
                `consistency` in the profile). Default: `"linearizable"`.
            timeout: The seconds for each call, including retries (`MUSTER_TIMEOUT`). Default: 10.
            attempt_timeout: How many seconds a node may take to begin its response. Connecting may take half of that.
            user: The user to log in as (`MUSTER_USER`).
            password: The user's password (`MUSTER_PASSWORD`, or the file in `MUSTER_PASSWORD_FILE`).
            token: A token from `muster user login` (`MUSTER_TOKEN`, or the file in `MUSTER_TOKEN_FILE`).
            profile: A directory written by `muster user profile` (`MUSTER_PROFILE_DIR`).
            ca: A PEM file with the CAs that verify the servers (`MUSTER_CA`). Default: the system's CAs. With
                `profile`, `ca` or `cert`, every connection to a node uses TLS, even to an `http://` address.
            cert: A PEM file with a client certificate (`MUSTER_CERT`).
            cert_key: A PEM file with the private key of `cert` (`MUSTER_CERT_KEY`).
            trust_env: Whether to read the `MUSTER_*` variables. Proxy variables are never used.

        Raises:
            InvalidArgumentError: A setting is invalid, a file is unusable, `MUSTER_SECRET` is set without a profile,
                or a login in the environment would replace the identity of `profile` or `cert`.
        """
        given = _config.collect_arguments(
            {
                "context": context,
                "endpoints": _config.join_addresses(endpoints),
                "registries": _config.join_addresses(registries),
                "cluster": cluster,
                "consistency": None if consistency is None else arguments.check_consistency(consistency),
                "user": user,
                "password": password,
                "token": token,
                "profile": _config.path_to_text(profile),
                "ca": _config.path_to_text(ca),
                "cert": _config.path_to_text(cert),
                "cert_key": _config.path_to_text(cert_key),
            }
        )
        chosen = _sources.resolve(given, os.environ if trust_env else {})
        if password is not None and "user" not in chosen:
            raise InvalidArgumentError("a password requires a user")
        ca_file, cert_file, key_file = _config.find_certificates(chosen)
        nodes, registry_urls, scheme = _config.parse_addresses(chosen, needs_tls=bool(ca_file or cert_file))
        if timeout is None:
            timeout = arguments.parse_duration(_config.get_text(chosen, "timeout") or "10s")
        if discovery is None:
            switch = chosen.get("no-discovery")
            discovery = not (switch and _grammar.parse_switch(switch.label, switch.value))
        cluster = _config.get_text(chosen, "cluster")
        settings = Settings(
            endpoints=nodes,
            registries=registry_urls,
            cluster=_config.check_cluster_name("muster" if cluster is None else cluster),
            checks_cluster_name=cluster is not None,
            token_context=_config.get_text(chosen, "context") if "token" in chosen else None,
            scheme=scheme,
            discovery=discovery,
            has_implicit_addresses=endpoints is None and registries is None,
            wait_for_ready=wait_for_ready,
            timeout=arguments.check_timeout(timeout),
            attempt_timeout=arguments.check_timeout(attempt_timeout, "attempt_timeout"),
            consistency=_config.find_consistency(chosen),
            ca=ca_file,
            cert=cert_file,
            cert_key=key_file,
        )
        authorization = _config.format_authorization(chosen)
        super().__init__(Engine(settings, Credentials(settings, authorization)))

    def __repr__(self) -> str:
        settings = self._engine.cluster.settings
        return f"<{type(self).__name__} of {', '.join(settings.endpoints + settings.registries)}>"

    @property
    def revision(self) -> int:
        """The highest revision that the client has seen. Another client sees as much with this `min_revision`."""
        return self._engine.cluster.revision

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster that the client uses, once a server has named it."""
        return self._engine.cluster.id

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The known addresses of nodes, beginning with the one that serves reads."""
        return tuple(self._engine.cluster.routes.endpoints)

    def set_token(self, token: str) -> None:
        """Replaces the client's token or password for all later requests, including the renewals of its locks.

        Call it before the old token expires. Watches and waits for locks then continue without a gap, and otherwise
        raise `AuthenticationError`.
        """
        self._first_engine.credentials.authorization = _config.format_bearer(token)

    def _close(self) -> Steps[None]:
        """Releases the client's locks, leases and registrations, ends its watches and caches, and disconnects."""
        yield from clean_up(self._engine, self._engine.close())


class BaseListing(EngineUser, Generic[T]):
    """The position in a result that comes in pages. After an error, the iteration can continue."""

    def __init__(self, engine: Engine, first: Request[Chunk[T]]) -> None:
        super().__init__(engine)
        self._next_request: Request[Chunk[T]] | None = first
        self._items: deque[T] = deque()
        self._revision: int | None = None
        self._staleness: float | None = None

    @property
    def revision(self) -> int:
        """The revision that the listing shows. It is known once the iteration has begun, even if there are no keys."""
        if self._revision is None:
            raise RuntimeError("a listing has no revision until its iteration has begun")
        return self._revision

    @property
    def staleness(self) -> float | None:
        """The most seconds by which the listing lagged behind the leader when its iteration began, if that is known."""
        return self._staleness

    def _next_item(self) -> Steps[T | None]:
        while not self._items and self._next_request:
            page = yield from call(self._engine, self._next_request)
            self._items.extend(page.items)
            self._next_request = page.next
            if not self._revision:
                self._revision, self._staleness = page.revision, page.staleness
        return self._items.popleft() if self._items else None


def document_as(source: Callable[..., Any], returns: object = None, *, skip: int = 0) -> Callable[[Method], Method]:
    """Gives a method the docstring and the parameters of `source`, except the first `skip`, for `help()`.

    By default, the method is shown to return the result of the request or the steps that `source` returns.
    """

    def decorate(method: Method) -> Method:
        signature = inspect.signature(source)
        parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY), *signature.parameters.values()]
        del parameters[1 : 1 + skip]
        result = returns or get_args(signature.return_annotation)[-1]
        method.__dict__["__signature__"] = signature.replace(parameters=parameters, return_annotation=result)
        method.__doc__ = source.__doc__
        method.__name__ = method.__qualname__ = source.__name__.lstrip("_")
        return method

    return decorate
