"""The session in which a client numbers its writes, so that the cluster applies a retried write once.

Each write also names the lowest number that is still in flight, so that the cluster can forget earlier outcomes:

    write 7, with 5 and 6 in flight   session=2f0c...-7-5
    write 7 again                     session=2f0c...-7-5   the same outcome, applied once
    write 8, all others settled       session=2f0c...-8-8

Any thread may begin and settle writes, and may be interrupted anywhere, so there is no lock.
"""

import itertools
import math
import weakref
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

DEDUP_WINDOW = 8 * 60.0
"""How long a write may be retried. The cluster deduplicates for ten minutes, of which two are kept as a margin."""
REJECTION_BACKOFF = 60.0
"""How long the client uses idempotency keys after a node has rejected its session."""


@dataclass(eq=False)
class WriteId:
    """Identifies one write. Every retry sends the same id."""

    session: str
    number: int
    settled_below: int = 0

    def __str__(self) -> str:
        return f"{self.session}-{self.number}-{self.settled_below}"


@dataclass(slots=True)
class _Numbering:
    """The writes of one session.

    Attributes:
        in_flight: The unsettled writes. The references are weak, because an interrupt can keep a call from settling.
        floor: No number that is still to be assigned is lower.
    """

    session: str
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    in_flight: set[weakref.ref[WriteId]] = field(default_factory=set)
    floor: int = 1


class Session:
    """Assigns numbers to writes, and tracks which of them are in flight."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._last_use = -math.inf
        self._rejected_until = -math.inf
        self.restart()

    def restart(self) -> None:
        """Begins a new session."""
        self._numbering = _Numbering(self.new_idempotency_key())

    def begin_write(self, now: float) -> WriteId | None:
        """Returns the id of a new write, or `None` while nodes reject sessions."""
        if now < self._rejected_until:
            return None
        if now - self._last_use > DEDUP_WINDOW:
            # The cluster may have expired the idle session.
            self.restart()
        self._last_use = now
        numbering = self._numbering
        # The write is in flight before it has its number. Otherwise another thread could take the next number, and
        # report this write as settled.
        write = WriteId(numbering.session, numbering.floor)
        numbering.in_flight.add(weakref.ref(write, numbering.in_flight.discard))
        write.number = next(numbering.numbers)
        numbering.floor = write.number + 1
        if len(numbering.in_flight) == 1:
            write.settled_below = write.number
        else:
            write.settled_below = min([other.number for ref in numbering.in_flight.copy() if (other := ref())])
        return write

    def settle(self, write: WriteId) -> None:
        """Records that a write will never be sent again."""
        self._numbering.in_flight.discard(weakref.ref(write))

    def record_rejection(self, now: float) -> None:
        """Stops using sessions for a while, because the cluster has expired this one or has too many."""
        self.restart()
        self._rejected_until = now + REJECTION_BACKOFF

    def new_idempotency_key(self) -> str:
        """Returns 32 random hexadecimal digits."""
        return f"{self._random.getrandbits(128):032x}"
