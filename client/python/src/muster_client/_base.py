"""What the blocking and the asyncio classes share, which is everything that does not wait."""

import inspect
import os
from collections import deque
from collections.abc import Callable
from typing import Any, Generic, TypeVar, get_args

from ._config import Addresses, Environment, FilePath, resolve_settings
from ._core.cache import Snapshot
from ._core.messages import Request
from ._core.paging import Chunk
from ._core.txn import Condition
from ._engine.cache import CacheFeeder
from ._engine.credentials import Credentials
from ._engine.engine import Engine
from ._engine.lease import LeaseKeeper
from ._engine.lock import LockKeeper
from ._engine.registration import Registrar, Status
from ._engine.tasks import now
from ._engine.watch import WatchBuffer
from .errors import MusterError
from .types import Duration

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
        discovery: bool | None = None,
        timeout: Duration | None = None,
        attempt_timeout: Duration = 2,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        profile: FilePath | None = None,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        registry_token: FilePath | None = None,
        trust_env: bool = True,
    ) -> None:
        """Checks the settings, without connecting to anything.

        A setting that is left out comes from the variable in parentheses, or else from the file in `MUSTER_CONFIG`.
        Changed certificate and token files take effect within a second.

        Args:
            endpoints: The client addresses of any nodes, as `host:port` or URLs, in a list or separated by commas. One
                is enough to discover the others (`MUSTER_ENDPOINT`). Default: `127.0.0.1:8050`.
            registries: Registries to ask for nodes (`MUSTER_REGISTRY_ADDRESS`).
            cluster: The cluster's name in the registries (`MUSTER_CLUSTER`). Default: `muster`.
            discovery: Whether to also use the nodes that the known nodes list (`MUSTER_NO_DISCOVERY`). Default: yes.
            timeout: The seconds for each call, including retries (`MUSTER_TIMEOUT`). Default: 10.
            attempt_timeout: How many seconds a node may take to begin its response. Connecting may take half of that.
            user: The user to log in as (`MUSTER_USER`).
            password: The user's password (`MUSTER_PASSWORD`).
            token: A token from `muster login` (`MUSTER_TOKEN`).
            profile: A directory written by `muster user profile` (`MUSTER_PROFILE_DIR`).
            ca: A PEM file with the CAs that verify the servers (`MUSTER_CA`). Default: the system's CAs. With
                `profile`, `ca` or `cert`, every connection to a node uses TLS, even to an `http://` address.
            cert: A PEM file with a client certificate (`MUSTER_CERT`).
            key: A PEM file with the private key of `cert` (`MUSTER_KEY`).
            registry_token: A file with the token that the registries require (`MUSTER_REGISTRY_TOKEN`).
            trust_env: Whether to read the `MUSTER_*` variables. Proxy variables are never used.

        Raises:
            InvalidArgumentError: A setting is invalid, a file is unusable, or `MUSTER_SECRET` is set without a profile.
        """
        settings = resolve_settings(
            Environment(os.environ if trust_env else {}),
            endpoints=endpoints,
            registries=registries,
            cluster=cluster,
            discovery=discovery,
            timeout=timeout,
            attempt_timeout=attempt_timeout,
            user=user,
            password=password,
            token=token,
            profile=profile,
            ca=ca,
            cert=cert,
            key=key,
            registry_token=registry_token,
        )
        super().__init__(Engine(settings, Credentials(settings)))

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


class BaseListing(EngineUser, Generic[T]):
    """The position in a result that comes in pages. After an error, the iteration can continue."""

    def __init__(self, engine: Engine, first: Request[Chunk[T]]) -> None:
        super().__init__(engine)
        self._next_request: Request[Chunk[T]] | None = first
        self._items: deque[T] = deque()
        self._revision: int | None = None

    @property
    def revision(self) -> int:
        """The revision that the listing shows. It is known once the iteration has begun, even if there are no keys."""
        if self._revision is None:
            raise RuntimeError("a listing has no revision until its iteration has begun")
        return self._revision

    def _add_page(self, page: Chunk[T]) -> None:
        self._items.extend(page.items)
        self._next_request = page.next
        self._revision = self._revision or page.revision


class BaseWatch:
    """The state of a watch."""

    def __init__(self, resource: WatchBuffer) -> None:
        self._resource = resource

    def __del__(self) -> None:
        self._resource.close_soon()

    @property
    def revision(self) -> int:
        """The revision up to which the watch has delivered all events. A new watch can resume after it."""
        return self._resource.revision


class BaseLease:
    """The state of a lease."""

    def __init__(self, resource: LeaseKeeper) -> None:
        self._resource = resource

    @property
    def id(self) -> str:
        """The id of the lease."""
        return self._resource.grant.id

    @property
    def remaining(self) -> float:
        """The seconds until it counts as lost unless a renewal succeeds, or 0 once it is lost or released."""
        return self._resource.remaining

    def check(self) -> None:
        """Checks that it is still held, from the clock alone and without a request.

        Raises:
            LeaseLostError: It is lost or was released. A lock raises the subclass `LockLostError`.
        """
        self._resource.check()


class BaseLock(BaseLease):
    """The state of a lock."""

    _resource: LockKeeper

    @property
    def token(self) -> int:
        """The fencing token. It is higher than those of all earlier holders, so a resource can reject their writes."""
        return self._resource.holder.token

    @property
    def key(self) -> str:
        """The holder's key. Its create revision is the token."""
        return self._resource.holder.key

    @property
    def fencing_condition(self) -> Condition:
        """A condition for transactions that is true only while this lock is held."""
        return Condition.create_revision(self.key, "==", self.token)


class BaseLossEvent:
    """The state of a loss event."""

    def __init__(self, resource: LeaseKeeper) -> None:
        self._resource = resource

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set(self) -> bool:
        """Returns whether the lease or lock is lost or was released."""
        return self._resource.remaining == 0


class BaseCache:
    """The state of a cache."""

    def __init__(self, resource: CacheFeeder) -> None:
        self._first_feeder = resource

    def __del__(self) -> None:
        self._first_feeder.close_soon()

    @property
    def _resource(self) -> CacheFeeder:
        return self._first_feeder.in_this_process()

    def snapshot(self) -> Snapshot:
        """Returns the current contents, without waiting and without copying them.

        Raises:
            NotReadyError: Nothing is known yet, neither from the cluster nor from the file.
        """
        return self._resource.snapshot()

    @property
    def age(self) -> float:
        """The cache has every write that was acknowledged more than this many seconds ago.

        It stays below 5 while all is well, and is infinite while nothing is known.
        """
        return now() - self._resource.state.confirmed_at

    @property
    def error(self) -> MusterError | None:
        """Why the cache cannot follow its cluster until someone intervenes, such as a `PermissionDeniedError`.

        The cache keeps its contents and keeps trying. An outage is not an error: it shows in `age` and `is_stale`.
        """
        return self._resource.state.error


class BaseRegistration:
    """The state of a registration."""

    def __init__(self, resource: Registrar) -> None:
        self._resource = resource

    @property
    def status(self) -> Status:
        """The current state. Until it is `closed`, the registration keeps trying.

        - `registered`: all keys are attached to this registration's lease.
        - `pending`: the cluster is unavailable, or the keys are about to be registered again.
        - `superseded`: another client has overwritten a key, which is registered again once it is deleted.
        - `failed`: the cluster refuses the registration until someone intervenes. `wait` raises the reason.
        """
        return self._resource.status

    @property
    def is_registered(self) -> bool:
        """Whether the status is `registered`."""
        return self.status == "registered"


def document_as(source: Callable[..., Any], returns: object = None, *, skip: int = 0) -> Callable[[Method], Method]:
    """Gives a method the docstring and the parameters of `source`, except the first `skip`, for `help()`.

    By default, the method is shown to return the type that the request of `source` yields.
    """

    def decorate(method: Method) -> Method:
        signature = inspect.signature(source)
        parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY), *signature.parameters.values()]
        del parameters[1 : 1 + skip]
        result = returns or next(iter(get_args(signature.return_annotation)), signature.return_annotation)
        method.__dict__["__signature__"] = signature.replace(parameters=parameters, return_annotation=result)
        method.__doc__ = source.__doc__
        method.__name__ = method.__qualname__ = source.__name__
        return method

    return decorate
