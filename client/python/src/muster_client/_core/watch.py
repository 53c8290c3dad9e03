"""The position of a watch, which turns the bytes of any number of connections into each event exactly once.

A node sends Server-Sent Events, and only the last event of a revision has an `id`. So if a connection breaks within a
revision, the next connection repeats that revision from its start, and the cursor skips the events it has delivered.
"""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from ..errors import AuthenticationError, CompactedError, InvalidArgumentError
from ..types import Event, Key
from . import arguments, codec
from .messages import NoResponseError, Request, Response, error_from_json

PROGRESS_INTERVAL = 1.0
"""How often a node reports its progress and its leader, to a watch that checks the node by itself."""
RELAXED_PROGRESS_INTERVAL = 4.0
"""The same for a watch that relies on a heartbeat. Two heartbeats later, `IDLE_TIMEOUT` must not have passed."""
IDLE_TIMEOUT = 6.0
"""How long a node may send nothing before the watch leaves it."""

_PLAIN_PROGRESS = re.compile(rb'event: progress\ndata: [^\n]*"leader":"[^\n]*\nid: ([0-9]{1,20})\n\n')


@dataclass(frozen=True, slots=True)
class Message:
    """One step of a watch.

    Attributes:
        event: A new event, or `None` if the node only reports its progress.
        completed: The revision up to which all events have now been delivered, if this message completes one.
    """

    event: Event | None
    completed: int | None


class WatchCursor:
    """The keys of a watch, and how far it has come.

    Attributes:
        cluster_id: The cluster that the revisions belong to.
    """

    def __init__(
        self, keys: Mapping[str, bytes], start_revision: int | None, previous: bool, authors: bool = False
    ) -> None:
        if start_revision is not None:
            arguments.check_integer("start_revision", start_revision, minimum=1)
        self.cluster_id: str | None = None
        self._keys = keys
        self._previous = previous
        self._authors = authors
        # The first revision that is not completely delivered, and how many events from there on are.
        self._resume_from = start_revision
        self._delivered = 0
        self._reset_connection("")

    def connect_request(self, *, in_background: bool, is_relaxed: bool = False) -> Request[None]:
        """Returns the request that starts or resumes the watch."""
        progress = arguments.format_duration(RELAXED_PROGRESS_INTERVAL if is_relaxed else PROGRESS_INTERVAL)
        options: dict[str, bool | str] = {"previous": self._previous, "authors": self._authors, "progress": progress}
        return Request(
            path="/watch",
            query={**self._keys, **options, "start_revision": self._resume_from},
            reads_own_writes=self._resume_from is None,
            streams=True,
            in_background=in_background,
            cluster_id=self.cluster_id,
            decode=self._handle_connected,
        )

    def new_heartbeat(self) -> "WatchCursor":
        """Returns a watch that needs no other permission than this one, and has as few events as possible."""
        first_key = self._keys.get("key") or self._keys.get("prefix") or self._keys.get("start") or b"\0"
        heartbeat = WatchCursor({"key": first_key}, None, previous=False)
        heartbeat.cluster_id = self.cluster_id
        return heartbeat

    def handle_data(self, data: bytes) -> Iterator[Message]:
        """Yields the messages that `data` completes.

        Raises:
            NoResponseError: The connection is of no more use, and the watch should resume on another node.
            AuthenticationError: The login has ended. The watch can resume if the client has a new token.
            CompactedError: The history no longer has the next events.
        """
        search_from = max(len(self._buffer) - 1, 0)
        self._buffer += data
        end = self._buffer.rfind(b"\n\n", search_from)
        if end < 0:
            return
        complete = bytes(self._buffer[:end])
        del self._buffer[: end + 2]
        for text in complete.split(b"\n\n"):
            try:
                message = self._handle_message(text)
            except codec.MALFORMED as error:
                raise self._disconnect("the node sent an invalid event") from error
            if message:
                yield message

    def handle_plain_progress(self, data: bytes | bytearray) -> int | None:
        """Handles `data` if it is just one progress report with a leader, and returns its revision.

        This is all that a quiet watch gets. Anything else is left for `handle_data`.
        """
        match = None if self._buffer else _PLAIN_PROGRESS.fullmatch(data)
        if match is None:
            return None
        completed = int(match[1])
        self._handle_progress(True, completed)
        return completed

    def _handle_connected(self, response: Response) -> None:
        if not response.is_success:
            raise response.to_error(writes=False)
        self.cluster_id = response.header(b"muster-cluster")
        self._reset_connection(response.endpoint)

    def _reset_connection(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._buffer = bytearray()
        self._received = 0
        self.has_leader = True

    def _handle_message(self, text: bytes) -> Message | None:
        fields = {name: value for name, _, value in (line.partition(b": ") for line in text.split(b"\n"))}
        completed = int(fields[b"id"]) if b"id" in fields else None
        match fields.get(b"event"):
            case b"put" | b"delete":
                return self._handle_event(codec.event_from_json(json.loads(fields[b"data"])), completed)
            case b"progress":
                self._handle_progress(json.loads(fields[b"data"])["leader"] is not None, completed)
                return Message(None, completed)
            case b"compacted" | b"error":
                error = error_from_json(json.loads(fields[b"data"])["error"], self._endpoint, writes=False)
                raise error if isinstance(error, AuthenticationError | CompactedError) else self._disconnect(str(error))
        return None

    def _handle_event(self, event: Event, completed: int | None) -> Message:
        self._received += 1
        is_new = self._received > self._delivered
        self._delivered = max(self._delivered, self._received)
        if completed is not None and self._received == self._delivered:
            self._resume_from = completed + 1
            self._received = self._delivered = 0
        return Message(event if is_new else None, completed)

    def _handle_progress(self, has_leader: bool, completed: int | None) -> None:
        # One report without a leader is an election, but two in a row suggest that the node is partitioned.
        if not has_leader and not self.has_leader:
            raise self._disconnect("the node has no leader")
        self.has_leader = has_leader
        if completed is not None and self._received == self._delivered:
            self._resume_from = completed + 1

    def _disconnect(self, reason: str) -> NoResponseError:
        return NoResponseError(self._endpoint, reason, was_sent=True)


def watch_prefix(
    prefix: Key = "", *, start_revision: int | None = None, previous: bool = False, authors: bool = False
) -> WatchCursor:
    """Watches the keys that start with `prefix`, and delivers each event once, in revision order.

    Once it is connected, the watch reconnects by itself, to any node and for as long as it takes.

    Args:
        prefix: The prefix. By default, all keys are watched.
        start_revision: The first revision to deliver. To follow a listing without a gap, pass its revision plus one.
            By default, the watch begins with the next write.
        previous: Includes each key's state before the change.
        authors: Includes the author and the time of each change, and its message if a rule keeps that.

    Raises:
        CompactedError: The history no longer has `start_revision`.
        UnavailableError: No node accepted the watch within the client's timeout.
    """
    return WatchCursor({"prefix": arguments.encode_prefix(prefix)}, start_revision, previous, authors)


def watch_key(
    key: Key, *, start_revision: int | None = None, previous: bool = False, authors: bool = False
) -> WatchCursor:
    """Watches one key, like `watch_prefix`."""
    return WatchCursor({"key": arguments.encode_key(key)}, start_revision, previous, authors)


def watch_range(
    start: Key,
    end: Key | None = None,
    *,
    start_revision: int | None = None,
    previous: bool = False,
    authors: bool = False,
) -> WatchCursor:
    """Watches the keys from `start` up to but excluding `end`, like `watch_prefix`."""
    keys = {"start": arguments.encode_prefix(start)}
    if end is not None:
        keys["end"] = arguments.encode_prefix(end)
        if keys["end"] <= keys["start"]:
            raise InvalidArgumentError(f"the range is empty, because its end {end!r} is not after its start {start!r}")
    return WatchCursor(keys, start_revision, previous, authors)
