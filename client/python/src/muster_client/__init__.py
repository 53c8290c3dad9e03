"""The client for Muster, a replicated key/value store.

    from muster_client import Client

    with Client("127.0.0.1:8050") as client:
        client.put("greeting", "hello")
        with client.new_lock("nightly-report") as lock:
            print("fencing token:", lock.token)

`AsyncClient` has the same methods for asyncio. The package logs to the logger `muster_client`.
"""

from ._async_client import (
    AsyncCache,
    AsyncClient,
    AsyncElection,
    AsyncHeldLock,
    AsyncLease,
    AsyncListing,
    AsyncLock,
    AsyncLossEvent,
    AsyncRegistration,
    AsyncRing,
    AsyncWatch,
    Opening,
)
from ._client import Cache, Client, Election, HeldLock, Lease, Listing, Lock, LossEvent, Registration, Ring, Watch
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
    LockHeldError,
    LockLostError,
    MusterError,
    NotFoundError,
    NotReadyError,
    PermissionDeniedError,
    ProtocolError,
    RefusedError,
    UnavailableError,
)
from .types import (
    EMPTY_CONTEXT,
    DeleteEvent,
    DeleteResult,
    Entry,
    Event,
    Holder,
    Page,
    PutEvent,
    PutResult,
    RingEntry,
    RingTombstone,
    RingWriteResult,
    TxnResult,
)

__all__ = [
    "EMPTY_CONTEXT",
    "AsyncCache",
    "AsyncClient",
    "AsyncElection",
    "AsyncHeldLock",
    "AsyncLease",
    "AsyncListing",
    "AsyncLock",
    "AsyncLossEvent",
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
    "DeleteEvent",
    "DeleteResult",
    "Election",
    "Entry",
    "Event",
    "HeldLock",
    "Holder",
    "InvalidArgumentError",
    "Lease",
    "LeaseLostError",
    "Listing",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "LossEvent",
    "MusterError",
    "NotFoundError",
    "NotReadyError",
    "Opening",
    "Operation",
    "Page",
    "PermissionDeniedError",
    "ProtocolError",
    "PutEvent",
    "PutResult",
    "RefusedError",
    "Registration",
    "Ring",
    "RingEntry",
    "RingTombstone",
    "RingWriteResult",
    "Snapshot",
    "TxnResult",
    "UnavailableError",
    "Watch",
    "__version__",
]
