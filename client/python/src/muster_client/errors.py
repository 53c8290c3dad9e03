"""The exceptions of the client.

A write was acknowledged (the call returned), was certainly not applied, or may have been applied.
`MusterError.maybe_applied` tells the last two apart. When a call raises, the client has already made every retry that
was safe and fitted into the call's timeout.
"""


class MusterError(Exception):
    """The base class of all errors of this package.

    Attributes:
        maybe_applied: Whether the failed write may have been applied, or may still be. If so, read the data before
            you repeat the write. It is always false for reads.
        code: The error code of the HTTP API, such as `"no_leader"`, if a server sent one.
        can_read_locally: Whether the node could serve this read with `consistency="local"`.
    """

    can_read_locally = False

    def __init__(self, message: str, *, code: str | None = None, maybe_applied: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.maybe_applied = maybe_applied


class InvalidArgumentError(MusterError, ValueError):
    """An argument or a setting is invalid, or the endpoints lead to unrelated clusters. Nothing was sent."""


class ClosedError(MusterError):
    """The client or the object was closed, or belongs to the parent of this forked process."""


class UnavailableError(MusterError):
    """The cluster could not serve the call in time: no node responded, or there was no leader or quorum."""


class ProtocolError(MusterError):
    """The response did not come from a Muster server, so the address is probably wrong."""


class ConditionFailedError(MusterError):
    """The condition of `if_revision`, `if_absent` or `if_exists` was false, so nothing was written.

    Attributes:
        current_revision: The key's modify revision, or `None` if the key is absent.
    """

    def __init__(self, message: str, *, current_revision: int | None = None) -> None:
        super().__init__(message, code="condition_failed")
        self.current_revision = current_revision


class CompactedError(MusterError):
    """The history no longer has the revision. List the keys again, and continue from the listing's revision.

    Attributes:
        oldest_revision: The oldest revision for which the same call works.
    """

    def __init__(self, message: str, *, oldest_revision: int = 0) -> None:
        super().__init__(message, code="compacted")
        self.oldest_revision = oldest_revision


class ClusterReplacedError(MusterError):
    """The cluster was replaced by a restore, a recovery or a new bootstrap.

    Data that the client has seen may be gone, and its watches, leases and locks have ended. Later calls go to the new
    cluster.

    Attributes:
        old_id: The id of the cluster that the client used until now.
        new_id: The id of the cluster that the client uses from now on.
    """

    def __init__(self, message: str, *, old_id: str = "", new_id: str = "") -> None:
        super().__init__(message, code="cluster_replaced")
        self.old_id = old_id
        self.new_id = new_id


class RefusedError(MusterError):
    """A node refused the request. The reasons that programs usually handle have subclasses; `code` names the others."""


class AuthenticationError(RefusedError):
    """The password, the token or the client certificate is missing, wrong or expired."""


class PermissionDeniedError(RefusedError):
    """The user lacks the permission, or the profile was revoked."""


class NotFoundError(RefusedError):
    """The lease of a write has ended. An absent key is not an error."""


class ConflictError(RefusedError):
    """The request conflicts with the current state, or reuses the idempotency key of a different request."""


class LeaseLostError(MusterError):
    """The lease has ended, or is about to expire because its renewals failed."""


class LockLostError(LeaseLostError):
    """The lock is lost or about to be lost, so another client may get it."""


class LockHeldError(MusterError):
    """Someone else held the lock for the whole wait."""


class NotReadyError(MusterError):
    """A cache has no contents yet, or a cache or a registration did not reach the awaited state in time."""


class DataLossError(MusterError):
    """The cluster has lost data that a cache has seen, so the cache keeps its old contents until someone intervenes."""
