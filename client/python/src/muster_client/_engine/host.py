"""Adapts to the program that hosts the client.

gevent replaces threads with greenlets. The I/O thread must be a real thread nevertheless: as a greenlet it would stop
while the application computes, and its event loop would seem to run in the application's thread. So it is built from
the original functions, whether gevent patches them before or after this import.

uWSGI loads the application and then forks, by default without holding the GIL. If another thread holds the GIL at that
moment, the worker hangs before it runs any Python. So the client starts no thread in that process.
"""

import importlib
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from ..errors import MusterError


def unpatched(module: str, name: str) -> Any:
    """Returns an object of the standard library, as it was before gevent replaced it."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


new_lock = unpatched("_thread", "allocate_lock")
thread_id: Callable[[], int] = unpatched("_thread", "get_ident")
_start_new_thread = unpatched("_thread", "start_new_thread")


def check_threads_can_run() -> None:
    """Raises if the host would not let the I/O thread run, so that locks would expire and caches would freeze."""
    uwsgi = sys.modules.get("uwsgi")
    if not getattr(uwsgi, "has_threads", True):
        raise MusterError("the client needs a background thread; start uWSGI with --enable-threads")
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and eventlet.already_patched:
        raise MusterError("the client's background thread cannot run under eventlet; use gevent or threads")


def forks_unsafely() -> bool:
    """Returns whether uWSGI is going to fork this process without Python's hooks."""
    uwsgi = sys.modules.get("uwsgi")
    if not uwsgi or uwsgi.worker_id() or uwsgi.opt.get("py-call-uwsgi-fork-hooks") in (True, b"true", b"1"):
        return False
    return bool(uwsgi.masterpid() == os.getpid() if uwsgi.masterpid() else uwsgi.numproc > 1)


def check_has_thread(purpose: str) -> None:
    """Raises if this process must not start a thread."""
    if forks_unsafely():
        raise MusterError(
            f"{purpose} needs a background thread, which is unsafe until uWSGI has forked its workers; start uWSGI "
            "with --py-call-uwsgi-fork-hooks or --lazy-apps"
        )


def start_thread(function: Callable[[], object]) -> None:
    """Runs a function in a real thread, which does not keep the process alive."""
    _start_new_thread(function, ())


def new_waiter() -> tuple[Callable[[float], object], Callable[[], object]]:
    """Returns a function that blocks the caller for some seconds, and one with which any thread ends that wait."""
    if gevent := active_gevent():
        event = importlib.import_module("gevent.event").Event()
        return event.wait, partial(gevent.get_hub().loop.run_callback_threadsafe, event.set)
    # Unlike an event, a lock is implemented in C, so an interrupt cannot leave it in an inconsistent state.
    lock = new_lock()
    lock.acquire()
    return partial(lock.acquire, True), lock.release


def callback_runner() -> Callable[[Callable[[], object]], None]:
    """Returns a function with which the I/O thread runs a callback of the caller: in a new greenlet or thread."""
    if gevent := active_gevent():
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)
    return start_thread


def active_gevent() -> Any:
    """Returns the module `gevent` if it has patched the program."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_anything_patched() else None
