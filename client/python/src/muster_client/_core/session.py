"""The session in which a client numbers its writes, so that the cluster applies a retried write once.

Each write also names the lowest number that is still in flight, so that the cluster can forget earlier outcomes:

    write 7, with 5 and 6 in flight   session=2f0c...-7-5
    write 7 again                     session=2f0c...-7-5   the same outcome, applied once
    write 8, all others settled       session=2f0c...-8-8
"""

import math
from dataclasses import dataclass
from random import Random

DEDUP_WINDOW = 8 * 60.0
"""How long a write may be retried. The cluster deduplicates for ten minutes, of which two are kept as a margin."""
REJECTION_BACKOFF = 60.0
"""How long the client uses idempotency keys after a node has rejected its session."""


@dataclass(frozen=True, slots=True)
class WriteId:
    """Identifies one write. Every retry sends the same id."""

    session: str
    number: int
    settled_below: int

    def __str__(self) -> str:
        return f"{self.session}-{self.number}-{self.settled_below}"


class Session:
    """Assigns numbers to writes, and tracks which of them are in flight."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._last_use = -math.inf
        self._rejected_until = -math.inf
        self.restart()

    def restart(self) -> None:
        """Begins a new session."""
        self._id = self.new_idempotency_key()
        self._last_number = 0
        self._in_flight: set[int] = set()

    def begin_write(self, now: float) -> WriteId | None:
        """Returns the id of a new write, or `None` while nodes reject sessions."""
        if now < self._rejected_until:
            return None
        if now - self._last_use > DEDUP_WINDOW:
            # The cluster may have expired the idle session.
            self.restart()
        self._last_use = now
        self._last_number += 1
        self._in_flight.add(self._last_number)
        return WriteId(self._id, self._last_number, min(self._in_flight))

    def settle(self, write: WriteId) -> None:
        """Records that a write will never be sent again."""
        if write.session == self._id:
            self._in_flight.discard(write.number)

    def record_rejection(self, now: float) -> None:
        """Stops using sessions for a while, because the cluster has expired this one or has too many."""
        self.restart()
        self._rejected_until = now + REJECTION_BACKOFF

    def new_idempotency_key(self) -> str:
        """Returns 32 random hexadecimal digits."""
        return f"{self._random.getrandbits(128):032x}"
