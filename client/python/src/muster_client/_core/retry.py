"""The retry policy: whether and where to repeat a failed attempt."""

from enum import Enum, auto

from ..errors import ClusterReplacedError, CompactedError, MusterError, ProtocolError, UnavailableError
from .messages import NoResponseError

DISK_RETRIES = 3
"""How often to retry after a disk error, in case another node takes over meanwhile."""


class Next(Enum):
    """The next step after a failed attempt."""

    GIVE_UP = auto()
    BACK_OFF = auto()
    """Retry after a pause, without marking the node as failed."""
    ELSEWHERE = auto()
    """Mark the node as failed, and retry at another node at once."""


def next_step(error: MusterError, earlier_failures: int) -> Next:
    """Decides what follows an error. Every request of this client is safe to repeat."""
    if isinstance(error, NoResponseError | ProtocolError) or error.code in ("not_ready", "wrong_cluster"):
        return Next.ELSEWHERE
    if isinstance(error, UnavailableError):
        return Next.BACK_OFF
    if error.code in ("disk_full", "internal") and earlier_failures < DISK_RETRIES:
        return Next.BACK_OFF
    return Next.GIVE_UP


def is_temporary(error: MusterError) -> bool:
    """Returns whether the same call may succeed later."""
    return next_step(error, 0) is not Next.GIVE_UP


def needs_intervention(error: MusterError) -> bool:
    """Returns whether starting over cannot help until someone intervenes, for example by granting a permission."""
    return not is_temporary(error) and not isinstance(error, CompactedError | ClusterReplacedError)


def max_backoff(earlier_failures: int) -> float:
    """Returns the pause before the next attempt, without jitter. It grows from 10 ms to half a second."""
    return min(0.01 * 2.0 ** min(earlier_failures, 10), 0.5)
