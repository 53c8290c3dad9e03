"""The requests for single keys and prefixes. Both clients offer these functions as methods."""

import re

from ..errors import InvalidArgumentError
from ..types import DeleteResult, Duration, Entry, Key, PutResult, ReadConsistency, Value
from . import arguments, codec
from .arguments import HasLeaseId
from .messages import Kind, Request, Response

MAX_IDEMPOTENCY_KEY = 128
MAX_MESSAGE = 200


def get(
    key: Key,
    *,
    with_ttl: bool = False,
    revision: int | None = None,
    consistency: ReadConsistency | None = None,
    max_staleness: Duration | None = None,
    min_revision: int | None = None,
    timeout: Duration | None = None,
) -> Request[Entry | None]:
    """Reads a key, and returns `None` if it is absent.

    Args:
        key: The key, 1 to 1,024 bytes.
        with_ttl: Also returns the seconds until the key expires. If it does, this needs the leader.
        revision: Reads the key as it was at this revision.
        consistency: A `"linearizable"` read sees every acknowledged write. A `"local"` read needs no quorum, but may
            miss writes that this client has not yet seen. The default is local with `revision`, `max_staleness` or
            `min_revision`, and otherwise the client's setting.
        max_staleness: How many seconds the result may lag behind the leader.
        min_revision: Waits until the node has applied this revision, such as another client's `revision`.

    Raises:
        CompactedError: The history no longer has `revision`.
    """
    name = arguments.normalize_key(key)

    # Without the quotes, each call would build the union.
    def decode(response: Response) -> "Entry | None":
        if response.status == 404:
            return None
        if (etag := response.etag) is None:
            raise ValueError("the ETag header is missing")
        return codec.new_entry(
            key=name,
            value=response.body,
            content_type=codec.normalize_content_type(response.header(b"content-type")),
            create_revision=int(response.headers[b"muster-create-revision"]),
            modify_revision=etag,
            version=response.header_number(b"muster-key-version") or 0,
            lease=response.header(b"muster-lease"),
            ttl=response.ttl if with_ttl else None,
            staleness=response.staleness,
        )

    return Request(
        path=f"/kv/{arguments.quote_key(key)}",
        query={"with_ttl": with_ttl, **freshness_query(revision, consistency, max_staleness, min_revision)},
        timeout=optional_timeout(timeout),
        decode=decode,
    )


def put(
    key: Key,
    value: Value | None = None,
    *,
    json: object = ...,
    if_revision: int | None = None,
    if_absent: bool = False,
    if_exists: bool = False,
    ttl: Duration | None = None,
    lease: HasLeaseId | str | None = None,
    keep_ttl: bool = False,
    content_type: str | None = None,
    message: str | None = None,
    idempotency_key: str | None = None,
    timeout: Duration | None = None,
) -> Request[PutResult]:
    """Writes a key, and returns once a quorum has it on disk. However often the client retries, it is applied once.

    Args:
        key: The key, 1 to 1,024 bytes.
        value: Any bytes, or text to store as UTF-8.
        json: An object to store as JSON, instead of `value`. The default content type is then `application/json`.
        if_revision: Writes only if the key was last modified at this revision. As in a transaction, 0 means absent.
        if_absent: Writes only if the key is absent.
        if_exists: Writes only if the key exists.
        ttl: Deletes the key this many seconds after the write, at least 1.
        lease: Deletes the key when this lease ends.
        keep_ttl: Keeps the key's TTL or lease, instead of `ttl` or `lease`. The key must exist.
        content_type: The media type that readers receive, such as `application/json`.
        message: Why the change is made, in one line of up to 200 bytes. The history shows it if a rule keeps the
            versions of the key.
        idempotency_key: For ten minutes, the same write with the same key returns the first outcome and changes
            nothing, even if another process sends it. Up to 128 printable ASCII characters.

    Raises:
        ConditionFailedError: The condition was false.
        NotFoundError: The lease has ended.
    """
    headers = _condition_headers(if_revision, if_absent, if_exists) | idempotency_headers(idempotency_key)
    body, content_type = arguments.encode_content(value, json, content_type)
    if content_type:
        headers["content-type"] = content_type
    return Request(
        method="PUT",
        path=f"/kv/{arguments.quote_key(key)}",
        query={**arguments.format_expiry(ttl, lease), "keep_ttl": bool(keep_ttl), "message": check_message(message)},
        headers=headers,
        body=body,
        kind=Kind.WRITE,
        to_leader=True,
        timeout=optional_timeout(timeout),
        decode=_decode_put,
    )


def delete(
    key: Key,
    *,
    if_revision: int | None = None,
    if_exists: bool = False,
    message: str | None = None,
    idempotency_key: str | None = None,
    timeout: Duration | None = None,
) -> Request[DeleteResult]:
    """Deletes a key. It is not an error if the key is absent.

    Args:
        key: The key.
        if_revision: Deletes only if the key was last modified at this revision.
        if_exists: Raises `ConditionFailedError` if the key is absent.
        message: As for `put`.
        idempotency_key: As for `put`.

    Raises:
        ConditionFailedError: The condition was false.
    """
    return Request(
        method="DELETE",
        path=f"/kv/{arguments.quote_key(key)}",
        query={"message": check_message(message)},
        headers=_condition_headers(if_revision, False, if_exists) | idempotency_headers(idempotency_key),
        kind=Kind.WRITE,
        to_leader=True,
        timeout=optional_timeout(timeout),
        decode=_decode_delete,
    )


def delete_prefix(
    prefix: Key,
    *,
    all: bool = False,
    message: str | None = None,
    idempotency_key: str | None = None,
    timeout: Duration | None = None,
) -> Request[DeleteResult]:
    """Deletes all keys that start with `prefix`, atomically.

    Args:
        prefix: The prefix.
        all: Confirms an empty prefix, which matches every key.
        message: As for `put`.
        idempotency_key: As for `put`.
    """
    encoded = check_prefix_to_delete(prefix, all)
    return Request(
        method="DELETE",
        path="/kv",
        query={"prefix": encoded, "all": not encoded, "message": check_message(message)},
        headers=idempotency_headers(idempotency_key),
        kind=Kind.WRITE,
        to_leader=True,
        timeout=optional_timeout(timeout),
        decode=_decode_delete,
    )


def check_prefix_to_delete(prefix: Key, all: bool) -> bytes:
    """Returns the bytes of a prefix, which may be empty only with `all`."""
    encoded = arguments.encode_prefix(prefix)
    if not encoded and not all:
        raise InvalidArgumentError("an empty prefix matches every key; confirm it with all=True")
    return encoded


def check_message(message: str | None) -> str | None:
    """Returns the message of a write, or `None` if it is empty."""
    if message is None:
        return None
    if not isinstance(message, str):
        raise TypeError(f"message must be a str, not {type(message).__name__}")
    if re.search(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]", message) or len(message.encode()) > MAX_MESSAGE:
        raise InvalidArgumentError(
            f"a message must be one line of up to {MAX_MESSAGE} bytes of UTF-8, without control characters"
        )
    return message or None


def freshness_query(
    revision: int | None, consistency: ReadConsistency | None, max_staleness: Duration | None, min_revision: int | None
) -> dict[str, str | bytes | int | None]:
    """Returns the parameters that say which state a read may show. The call fills in a `consistency` of `None`."""
    is_bounded = (revision, max_staleness, min_revision) != (None, None, None)
    query: dict[str, str | bytes | int | None] = {"consistency": "local" if is_bounded else None}
    if revision is not None:
        query["revision"] = arguments.check_integer("revision", revision, minimum=1)
    if consistency is not None:
        query["consistency"] = arguments.check_consistency(consistency)
    if max_staleness is not None:
        query["max_staleness"] = arguments.format_duration(arguments.to_seconds("max_staleness", max_staleness))
    if min_revision is not None:
        query["min_revision"] = arguments.check_integer("min_revision", min_revision)
    return query


def optional_timeout(timeout: Duration | None) -> float | None:
    """Returns the timeout of one call in seconds, if it has its own."""
    return None if timeout is None else arguments.check_timeout(timeout)


def idempotency_headers(key: str | None) -> dict[str, str]:
    """Returns the header with the application's own idempotency key, if there is one."""
    if key is None:
        return {}
    return {"idempotency-key": arguments.check_header("idempotency_key", key, MAX_IDEMPOTENCY_KEY)}


def _condition_headers(if_revision: int | None, if_absent: bool, if_exists: bool) -> dict[str, str]:
    if (if_revision is not None) + if_absent + if_exists > 1:
        raise InvalidArgumentError("pass at most one of if_revision, if_absent and if_exists")
    if if_revision is not None and arguments.check_integer("if_revision", if_revision) > 0:
        return {"if-match": f'"{if_revision}"'}
    if if_absent or if_revision == 0:
        return {"if-none-match": "*"}
    return {"if-match": "*"} if if_exists else {}


def _decode_put(response: Response) -> PutResult:
    result = response.json()
    return PutResult(revision=result["revision"], created=result["created"])


def _decode_delete(response: Response) -> DeleteResult:
    result = response.json()
    deleted = result["deleted"] if "deleted" in result else int(result["existed"])
    return DeleteResult(revision=result["revision"], deleted=deleted)
