"""Shares out the file descriptors of the process, so that connections that only wait never crowd out renewals."""

import os
import sys
import weakref

LOCK_SHARE = 0.25
"""Once this part of the descriptors is waiting, further locks poll instead."""
WATCH_SHARE = 0.75
"""Once this part of the descriptors is waiting, further watches are refused."""
IDLE_SHARE = 0.125
"""The part of the descriptors that a client's idle connections may take."""
ADVICE = "raise the limit with `ulimit -n`"

waiting: weakref.WeakSet[object] = weakref.WeakSet()
"""The watches and the waits for locks of all clients. Each has a connection."""


def limit() -> int:
    """Returns how many descriptors the process may have. On Windows, that is how many `select()` accepts."""
    count = 512 if sys.platform == "win32" else os.sysconf("SC_OPEN_MAX")
    return count if count > 0 else sys.maxsize


def has_room(share: float) -> bool:
    """Returns whether less than this part of the descriptors is waiting."""
    return len(waiting) < share * limit()
