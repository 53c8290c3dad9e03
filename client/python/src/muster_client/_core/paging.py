"""Results that come in pages. Each page brings the request for the next one, which is tied to the same cluster."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from ..types import Duration, Entry, Event, Key, ReadConsistency
from . import arguments, codec
from .kv import freshness_query, optional_timeout
from .messages import Request, Response

T = TypeVar("T")

MAX_PAGE_SIZE = 1000


@dataclass(frozen=True, slots=True)
class Chunk(Generic[T]):
    """The items of one page, and the request for the next page if there is one.

    Attributes:
        revision: The revision that the page shows.
    """

    items: tuple[T, ...]
    revision: int
    staleness: float | None
    cluster_id: str | None
    next: "Request[Chunk[T]] | None"


def list_prefix(
    prefix: Key = "",
    *,
    delimiter: Key | None = None,
    start_after: Key | None = None,
    keys_only: bool = False,
    with_ttl: bool = False,
    revision: int | None = None,
    consistency: ReadConsistency | None = None,
    max_staleness: Duration | None = None,
    min_revision: int | None = None,
    page_size: int = MAX_PAGE_SIZE,
    timeout: Duration | None = None,
) -> Request[Chunk[Entry]]:
    """Iterates over the keys that start with `prefix`, in byte order. All entries show the same revision.

    Pages are fetched as the iteration proceeds, so the iteration raises the errors of `get`.

    Args:
        prefix: The prefix. By default, all keys are listed.
        delimiter: Lists one level, like a directory. Keys that contain it after `prefix` are replaced by one entry for
            their common prefix, which has `is_prefix` set.
        start_after: Starts after this key.
        keys_only: Leaves the values empty.
        with_ttl: As for `get`. An entry's `ttl` is 0 if it has ended since the listing's revision, which also happens
            when a put replaces the key's own TTL.
        revision: Lists the keys as they were at this revision.
        consistency: As for `get`.
        max_staleness: As for `get`.
        min_revision: Waits until the node has applied this revision.
        page_size: The number of keys per request, 1 to 1,000.
        timeout: The seconds for each page, including retries. By default, the client's timeout.
    """
    selection = {
        "prefix": arguments.encode_prefix(prefix) or None,
        "delimiter": None if delimiter is None else arguments.encode_prefix(delimiter),
        "keys_only": keys_only,
        "with_ttl": with_ttl,
        "limit": arguments.check_integer("page_size", page_size, 1, MAX_PAGE_SIZE),
    }
    freshness = freshness_query(revision, consistency, max_staleness, min_revision)

    def decode(response: Response) -> Chunk[Entry]:
        page = codec.page_from_json(response.json())
        cluster_id = response.header(b"muster-cluster")
        next_request = None
        if page.next is not None:
            # Every node has the same keys at the first page's revision. But a new or restored cluster cannot read old
            # revisions until it has begun its history, so its later pages may show a later state.
            has_history = b"muster-oldest-revision" in response.headers
            position: Mapping[str, str | bytes | int | None] = (
                {"revision": page.revision, "consistency": "local"} if has_history else freshness
            )
            query = {**selection, **position, "start_after": arguments.encode_key(page.next)}
            next_request = replace(first, query=query, cluster_id=cluster_id)
        return Chunk(page.entries, page.revision, response.staleness, cluster_id, next_request)

    first = Request(
        path="/kv",
        query={
            **selection,
            **freshness,
            "start_after": None if start_after is None else arguments.encode_key(start_after),
        },
        timeout=optional_timeout(timeout),
        decode=decode,
    )
    return first


def history(
    key: Key,
    *,
    revision: int | None = None,
    consistency: ReadConsistency | None = None,
    timeout: Duration | None = None,
) -> Request[Chunk[Event]]:
    """Iterates over the changes of a key that the history or its kept versions still have, newest first.

    Pages are fetched as the iteration proceeds, so the iteration raises the errors of `get`.

    Args:
        key: The key.
        revision: Leaves out the changes after this revision.
        consistency: As for `get`.
        timeout: The seconds for each page, including retries. By default, the client's timeout.
    """

    def decode(response: Response) -> Chunk[Event]:
        page = response.json()
        cluster_id = response.header(b"muster-cluster")
        next_query = {"revision": page["next"], "consistency": "local"}
        return Chunk(
            items=tuple(codec.event_from_json(event) for event in page["events"]),
            revision=response.header_number(b"muster-revision") or 0,
            staleness=response.staleness,
            cluster_id=cluster_id,
            next=replace(first, query=next_query, cluster_id=cluster_id) if page["next"] else None,
        )

    first = Request(
        path=f"/history/{arguments.quote_key(key)}",
        query=freshness_query(revision, consistency, None, None),
        timeout=optional_timeout(timeout),
        decode=decode,
    )
    return first
