"""The client for Muster, a replicated key/value store.

    from muster_client import Client

    with Client("127.0.0.1:8050") as client:
        client.put("greeting", "hello")
        with client.lock("nightly-report") as lock:
            print("fencing token:", lock.token)

`AsyncClient` has the same methods for asyncio. The package logs to the logger `muster_client`.
"""

from ._async_client import (
    AsyncCache,
    AsyncClient,
    AsyncElection,
    AsyncLease,
    AsyncListing,
    AsyncLock,
    AsyncLossEvent,
    AsyncMutex,
    AsyncRegistration,
    AsyncRing,
    AsyncWatch,
    Opening,
)
from ._client import Cache, Client, Election, Lease, Listing, Lock, LossEvent, Mutex, Registration, Ring, Watch
from ._core.cache import Change, Snapshot
from ._core.txn import Condition, Operation
from ._version import __version__
from .errors import (
    AuthenticationError,
    ClosedError,
    ClusterReplacedError,
    CompactedError,
    ConditionFailedError,
    ConflictError,
    DataLossError,
    InvalidArgumentError,
    LeaseLostError,
    LockLostError,
    LockTimeoutError,
    MusterError,
    NotFoundError,
    NotReadyError,
    PermissionDeniedError,
    ProtocolError,
    RefusedError,
    UnavailableError,
)
from .types import DeleteResult, Entry, Event, Holder, Page, PutResult, RingEntry, RingWriteResult, TxnResult

__all__ = [
    "AsyncCache",
    "AsyncClient",
    "AsyncElection",
    "AsyncLease",
    "AsyncListing",
    "AsyncLock",
    "AsyncLossEvent",
    "AsyncMutex",
    "AsyncRegistration",
    "AsyncRing",
    "AsyncWatch",
    "AuthenticationError",
    "Cache",
    "Change",
    "Client",
    "ClosedError",
    "ClusterReplacedError",
    "CompactedError",
    "Condition",
    "ConditionFailedError",
    "ConflictError",
    "DataLossError",
    "DeleteResult",
    "Election",
    "Entry",
    "Event",
    "Holder",
    "InvalidArgumentError",
    "Lease",
    "LeaseLostError",
    "Listing",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "LossEvent",
    "MusterError",
    "Mutex",
    "NotFoundError",
    "NotReadyError",
    "Opening",
    "Operation",
    "Page",
    "PermissionDeniedError",
    "ProtocolError",
    "PutResult",
    "RefusedError",
    "Registration",
    "Ring",
    "RingEntry",
    "RingWriteResult",
    "Snapshot",
    "TxnResult",
    "UnavailableError",
    "Watch",
    "__version__",
]
