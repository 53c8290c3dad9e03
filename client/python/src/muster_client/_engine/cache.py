"""Keeps a cache current: lists the keys, watches them from that revision on, and starts over when the watch ends."""

import asyncio
import logging
import math
import os
from dataclasses import replace
from functools import partial
from pathlib import Path

from .._core import arguments, leases, paging
from .._core.cache import CacheState, Snapshot, apply_events, changed_keys
from .._core.retry import is_temporary
from .._core.watch import watch_prefix
from ..errors import ClosedError, InvalidArgumentError, MusterError, NotReadyError
from ..types import Event, Key
from .cache_file import CacheFile
from .engine import Engine
from .resource import Resource
from .tasks import now, race, run_in_thread, spawn
from .watch import EventStream

logger = logging.getLogger("muster_client")

MIN_PAUSE = 0.05
"""The first pause before the keys are listed again. It doubles up to `MAX_PAUSE`."""
MAX_PAUSE = 2.0
CONFIRM_INTERVAL = 2.0
"""How often the cache asks for the latest revision, to bound its age."""
CONFIRM_STALENESS = 0.5
"""How stale that revision may be. This lets any node respond, usually without asking the leader."""
SAVE_INTERVAL = 1.0
REFRESH_FILE_INTERVAL = 600.0
"""How often unchanged contents are saved, so that they do not seem much older than they are at the next start."""


class CacheFeeder(Resource):
    """The tasks behind a cache. They never wait for the application or for the file.

    Attributes:
        state: What the cache knows. Any thread may read it.
        catching_up_until: After `fork()`, until when it is better to wait than to return the parent's contents.
    """

    def __init__(self, engine: Engine, prefix: str, file: CacheFile | None, *, may_be_emptied: bool = False) -> None:
        super().__init__(engine)
        self.state = CacheState()
        self.catching_up_until = -math.inf
        self.prefix = prefix
        self._file = file
        self._may_be_emptied = may_be_emptied
        self._saving: asyncio.Task[None] | None = None
        self._successors: dict[Engine, CacheFeeder] = {}

    def in_this_process(self) -> "CacheFeeder":
        """Returns this feeder, or after `fork()` one that continues from its contents. Any thread may call it."""
        engine = self.engine.in_this_process()
        if engine is self.engine or self._closing:
            return self
        if engine not in self._successors:
            # A test's node shares neither the contents nor the file with the real cluster.
            file = None if self.engine.stand_in else self._file
            successor = CacheFeeder(engine, self.prefix, file, may_be_emptied=self._may_be_emptied)
            feeders = [self, *self._successors.values()]
            if ancestors := [it for it in feeders if it.engine.cluster.settings is engine.cluster.settings]:
                successor.state = replace(ancestors[-1].state.with_failure(None), has_listed=False)
            successor.catching_up_until = now() + engine.cluster.settings.attempt_timeout
            if self._successors.setdefault(engine, successor) is successor:
                engine.thread.call_soon(lambda: spawn(successor._start_after_fork()))
        return self._successors[engine]

    def close_soon(self) -> None:
        """Closes this feeder, or after `fork()` its successor, without waiting. Any thread may call it."""
        super().close_soon()
        for successor in self._successors.values():
            successor.close_soon()

    def snapshot(self) -> Snapshot:
        """Returns the current contents. Any thread may call it."""
        snapshot = self.state.snapshot_at(now())
        if snapshot is None:
            raise NotReadyError(f"the cache of {self.prefix!r} has no contents yet; wait for them with ready()")
        return snapshot

    def has_moved_on_from(self, state: CacheState) -> bool:
        """Returns whether there is a newer state, or the cache is closed. Any thread may call it."""
        return self.state is not state or self.is_closed

    def _publish(self, state: CacheState) -> None:
        self.state = state
        self.changed.notify()

    async def _start_after_fork(self) -> None:
        try:
            await self.start()
        except ClosedError:
            await self.close()

    async def _start(self) -> None:
        if self._file and self.state.snapshot is None:
            if loaded := await run_in_thread(self._file.load):
                self._publish(loaded)
            else:
                self._file = None
        if self._file:
            self._saving = spawn(self._keep_saved(self._file))
        self._supervise(self._keep_current)

    def _handle_crash(self) -> None:
        self._publish(self.state.with_failure(None))

    async def _keep_current(self) -> None:
        pause = MIN_PAUSE
        logged = None
        while True:
            started_at = now()
            try:
                await self._list_and_follow()
            except MusterError as error:
                if self.state.confirmed_at >= started_at or logged is not type(error):
                    logger.warning("the cache of %r is stale, listing its keys again: %s", self.prefix, error)
                    logged = type(error)
                self._publish(self.state.with_failure(error))
            pause = MIN_PAUSE if now() - started_at > MAX_PAUSE else min(pause * 2, MAX_PAUSE)
            await asyncio.sleep(self.engine.cluster.random.uniform(pause / 2, pause))

    async def _list_and_follow(self) -> None:
        started_at = now()
        listed = await self._list_keys()
        self._publish(self.state.with_listing(listed, started_at, may_be_emptied=self._may_be_emptied))
        await race(self._apply_events(listed), self._keep_confirming(listed.cluster_id))

    async def _list_keys(self) -> Snapshot:
        # The first page is linearizable, so that a node that is behind cannot take the cache back in time.
        first = page = await self.engine.call_in_background(paging.list_prefix(self.prefix, consistency="linearizable"))
        entries = {entry.key: entry for entry in page.items}
        while page.next:
            # Insist on one revision, even while a new cluster has not yet begun its history.
            request = replace(page.next, query={**page.next.query, "revision": first.revision, "consistency": "local"})
            page = await self.engine.call_in_background(request)
            entries.update((entry.key, entry) for entry in page.items)
        return Snapshot(entries, first.revision, first.cluster_id)

    async def _apply_events(self, snapshot: Snapshot) -> None:
        """Publishes each revision after that of `snapshot` once it is complete."""
        cursor = watch_prefix(self.prefix, start_revision=snapshot.revision + 1)
        cursor.cluster_id = snapshot.cluster_id
        pending: list[Event] = []
        with EventStream(self.engine, cursor, needs_progress=True) as stream:
            while True:
                messages = await stream.receive()
                pending += [message.event for message in messages if message.event]
                completed = max(message.completed or 0 for message in messages)
                if completed > snapshot.revision:
                    whole = [event for event in pending if event.revision <= completed]
                    del pending[: len(whole)]
                    snapshot = apply_events(snapshot, whole, completed)
                    self._publish(replace(self.state, snapshot=snapshot))

    async def _keep_confirming(self, cluster_id: str | None) -> None:
        """Asks for the latest revision periodically, and confirms the cache once it has reached that revision.

        The watch's progress messages cannot do this, because they also come from a node that is far behind, and may
        have waited in a socket buffer.
        """
        request = paging.list_prefix(self.prefix, keys_only=True, page_size=1, max_staleness=CONFIRM_STALENESS)
        while True:
            await asyncio.sleep(CONFIRM_INTERVAL)
            requested_at = now()
            try:
                latest = await self.engine.call_in_background(replace(request, cluster_id=cluster_id))
            except MusterError as error:
                if is_temporary(error):
                    continue
                raise
            await self.changed.wait_until(partial(self._has_reached, latest.revision))
            self._publish(replace(self.state, confirmed_at=requested_at - CONFIRM_STALENESS))

    def _has_reached(self, revision: int) -> bool:
        return self.snapshot().revision >= revision

    async def _keep_saved(self, file: CacheFile) -> None:
        """Saves the contents whenever they have changed, and a last time when the cache is closed."""
        await self.changed.wait_until(lambda: self.state.has_listed or self.is_closed)
        saved = None
        saved_at = -math.inf
        is_failing = False
        while self.state.has_listed:
            is_last_round = self.is_closed
            snapshot = self.snapshot()
            if saved is None or _differ(saved, snapshot) or now() - saved_at > REFRESH_FILE_INTERVAL:
                try:
                    is_replaced = self.engine.cluster.is_replaced
                    await run_in_thread(partial(file.save, snapshot, self.state.confirmed_at, is_replaced))
                except Exception as error:
                    if not is_failing:
                        logger.warning("failed to save the cache of %r to %s: %s", self.prefix, file.path, error)
                    is_failing = True
                else:
                    saved = snapshot
                    saved_at = now()
                    is_failing = False
            if is_last_round:
                return
            await self.changed.wait_until(lambda: self.is_closed, SAVE_INTERVAL)

    async def _clean_up(self, timeout: float | None) -> None:
        self._publish(self.state.with_failure(None))
        if self._saving:
            await self._saving


def open_cache(engine: Engine, prefix: Key, *, file: str | os.PathLike[str] | None = None) -> CacheFeeder:
    """Keeps a copy of the keys that start with `prefix` in memory. It does not wait for the cluster: `ready` does.

    Args:
        prefix: The prefix. An empty prefix selects all keys.
        file: Saves the contents in this file, and starts with them the next time, even if the cluster is down. The
            directory must exist. The file is readable only by its owner, and is replaced atomically, at most once a
            second. If it is not a cache file of this prefix, the cache logs a warning, leaves it alone and saves
            nothing. Before the cache saves the keys of an unrelated cluster, it copies the file to `NAME.CLUSTER`.
    """
    prefix = arguments.normalize_key(prefix)
    if file is None:
        return CacheFeeder(engine, prefix, None)
    path = Path(file).absolute()
    if path.is_dir() or not path.parent.is_dir():
        raise InvalidArgumentError(f"the cache file {path} must be a file in an existing directory")
    return CacheFeeder(engine, prefix, CacheFile(path, prefix))


def open_lock_queue(engine: Engine, name: Key) -> CacheFeeder:
    """Returns a cache of a lock's queue. If a restore empties the queue, the lock is simply free."""
    return CacheFeeder(engine, leases.lock_prefix(name), None, may_be_emptied=True)


def _differ(saved: Snapshot, current: Snapshot) -> bool:
    # A new revision alone is no reason to save, because it rises with every write to any key of the cluster.
    return saved.cluster_id != current.cluster_id or bool(changed_keys(saved, current))
