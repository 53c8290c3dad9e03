"""The requests for the ring keyspace, `/d`. They go to any node, which forwards them to an owner of the key."""

from dataclasses import replace

from ..errors import InvalidArgumentError
from ..types import Consistency, Duration, RingEntry, RingTombstone, RingWriteResult, Value
from . import arguments, codec
from .kv import optional_timeout
from .messages import Kind, Request, Response

MAX_CONTEXT = 64 << 10


def get(
    key: str, *, with_ttl: bool = False, consistency: Consistency = "quorum", timeout: Duration | None = None
) -> Request[RingEntry | None]:
    """Reads the latest value of a key, and returns `None` if it is absent.

    If there are concurrent values, a write with the entry's context keeps the others. `siblings` returns them all.

    Args:
        key: The key, 1 to 1,024 bytes of UTF-8.
        with_ttl: Also returns the seconds until the value expires.
        consistency: How many owners must respond. A quorum read sees every acknowledged quorum write.
    """
    return Request(
        path=_key_path(key),
        query={"consistency": _check_consistency(consistency), "with_ttl": with_ttl},
        timeout=optional_timeout(timeout),
        decode=lambda response: _decode_entry(key, response) if response.is_success else None,
    )


def siblings(
    key: str, *, consistency: Consistency = "quorum", timeout: Duration | None = None
) -> Request[list[RingEntry | RingTombstone]]:
    """Reads all concurrent values of a key, latest first. The arguments and errors are those of `get`.

    All entries have the same context, so a write with that context replaces them all. The list is never empty: an
    absent key has one `RingTombstone`, whose context replaces the key's deletes.
    """
    return Request(
        path=_key_path(key),
        query={"consistency": _check_consistency(consistency), "siblings": "all"},
        timeout=optional_timeout(timeout),
        decode=lambda response: _decode_siblings(key, response),
    )


def put(
    key: str,
    value: Value | None = None,
    *,
    json: object = ...,
    context: str | None = None,
    ttl: Duration | None = None,
    content_type: str | None = None,
    consistency: Consistency = "quorum",
    timeout: Duration | None = None,
) -> Request[RingWriteResult]:
    """Writes a key. The key's owners deduplicate the client's retries for ten minutes.

    Args:
        key: The key, 1 to 1,024 bytes of UTF-8.
        value: Any bytes, or text to store as UTF-8.
        json: An object to store as JSON, instead of `value`.
        context: Replaces only the values that this context of a read or a write identifies, and keeps the others as
            siblings. After a `get` of an absent key, pass `EMPTY_CONTEXT`. By default, the write replaces all values.
        ttl: Lets the value expire this many seconds after the write.
        content_type: The media type that readers receive.
        consistency: How many owners must have the write on disk.

    Raises:
        ConflictError: The key has too many siblings.
    """
    request = delete(key, context=context, consistency=consistency, timeout=timeout)
    body, content_type = arguments.encode_content(value, json, content_type)
    headers = {**request.headers, "content-type": content_type} if content_type else request.headers
    query = {**request.query, **arguments.format_ring_expiry(ttl)}
    return replace(request, method="PUT", query=query, headers=headers, body=body)


def delete(
    key: str, *, context: str | None = None, consistency: Consistency = "quorum", timeout: Duration | None = None
) -> Request[RingWriteResult]:
    """Deletes a key, like a `put` without a value. It is not an error if the key is absent."""
    return Request(
        method="DELETE",
        path=_key_path(key),
        query={"consistency": _check_consistency(consistency)},
        headers={} if context is None else {"muster-context": arguments.check_header("context", context, MAX_CONTEXT)},
        kind=Kind.RING_WRITE,
        timeout=optional_timeout(timeout),
        decode=_decode_write,
    )


def _key_path(key: str) -> str:
    try:
        arguments.encode_key(key).decode()
    except UnicodeDecodeError as error:
        raise InvalidArgumentError(f"the key {key!r} is not UTF-8, which the ring requires") from error
    return f"/d/{arguments.quote_key(key)}"


def _check_consistency(consistency: Consistency) -> str:
    if str(consistency) not in ("one", "quorum", "all", "1", "2", "3"):
        raise InvalidArgumentError(f"invalid consistency {consistency!r}; write 'one', 'quorum', 'all', or 1 to 3")
    return str(consistency)


def _decode_entry(key: str, response: Response) -> RingEntry:
    return RingEntry(
        key=key,
        value=response.body,
        content_type=codec.normalize_content_type(response.header(b"content-type")),
        ttl=response.ttl,
        siblings=response.header_number(b"muster-siblings") or 1,
        context=response.headers[b"muster-context"].decode("utf-8", "replace"),
    )


def _decode_siblings(key: str, response: Response) -> list[RingEntry | RingTombstone]:
    entry = _decode_entry(key, response)
    tombstone = RingTombstone(key=key, context=entry.context)
    if response.status == 404:
        return [tombstone]
    return [
        tombstone
        if sibling.get("deleted")
        else replace(
            entry,
            value=codec.value_from_json(sibling),
            content_type=codec.normalize_content_type(sibling.get("content_type")),
            ttl=sibling["ttl_ms"] / 1000 if "ttl_ms" in sibling else None,
        )
        for sibling in response.json()["siblings"]
    ]


def _decode_write(response: Response) -> RingWriteResult:
    copies, owners = response.headers[b"muster-copies"].decode("utf-8", "replace").split("/")
    return RingWriteResult(
        context=response.headers[b"muster-context"].decode("utf-8", "replace"),
        siblings=response.header_number(b"muster-siblings") or 1,
        copies=int(copies),
        owners=int(owners),
    )
