"""Transactions, with their conditions and operations."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, Literal, TypeAlias

from ..errors import InvalidArgumentError
from ..types import DeleteResult, Duration, Entry, Key, Page, PutResult, TxnResult, Value
from . import arguments, codec
from .arguments import HasLeaseId
from .codec import Json
from .kv import check_message, check_prefix_to_delete, idempotency_headers, optional_timeout
from .messages import Kind, Request, Response
from .paging import MAX_PAGE_SIZE

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    # The default lets `Operation` stand for any operation. Python has defaults only since 3.13.
    Result_co = TypeVar("Result_co", covariant=True, default=object)
else:
    from typing import TypeVar

    Result_co = TypeVar("Result_co", covariant=True)

Relation: TypeAlias = Literal["==", "!=", "<", ">"]

_RELATIONS = {"==": "equal", "!=": "not_equal", "<": "less", ">": "greater"}


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition of a transaction, such as `Condition.modify_revision("stock", "==", 41)`.

    The revisions and the version of an absent key are 0, and a condition on its value never holds. With `prefix=True`,
    the condition must hold for every key that starts with `key`.
    """

    _json: Json

    @staticmethod
    def exists(key: Key, *, prefix: bool = False) -> "Condition":
        """The key exists."""
        return _compare(key, prefix, "==", {"exists": True})

    @staticmethod
    def absent(key: Key, *, prefix: bool = False) -> "Condition":
        """The key is absent."""
        return _compare(key, prefix, "==", {"exists": False})

    @staticmethod
    def modify_revision(key: Key, relation: Relation, revision: int, *, prefix: bool = False) -> "Condition":
        """Compares the revision that last wrote the key."""
        return _compare(key, prefix, relation, {"modify_revision": arguments.check_integer("revision", revision)})

    @staticmethod
    def create_revision(key: Key, relation: Relation, revision: int, *, prefix: bool = False) -> "Condition":
        """Compares the revision that created the key."""
        return _compare(key, prefix, relation, {"create_revision": arguments.check_integer("revision", revision)})

    @staticmethod
    def version(key: Key, relation: Relation, version: int, *, prefix: bool = False) -> "Condition":
        """Compares the number of writes since the key was created."""
        return _compare(key, prefix, relation, {"version": arguments.check_integer("version", version)})

    @staticmethod
    def value(key: Key, relation: Relation, value: Value, *, prefix: bool = False) -> "Condition":
        """Compares the value, in byte order."""
        return _compare(key, prefix, relation, codec.value_to_json(arguments.encode_value(value)))

    @staticmethod
    def lease(key: Key, relation: Relation, lease: HasLeaseId | str, *, prefix: bool = False) -> "Condition":
        """Compares the lease that the key is attached to."""
        return _compare(key, prefix, relation, {"lease": arguments.check_lease(lease)})


@dataclass(frozen=True, slots=True)
class Operation(Generic[Result_co]):
    """An operation of a transaction. The arguments mean the same as in the client's methods of the same names.

    Keep the object to look up its result, with the right type: `result[operation]`.
    """

    _json: Json

    @staticmethod
    def put(
        key: Key,
        value: Value | None = None,
        *,
        json: object = ...,
        ttl: Duration | None = None,
        lease: HasLeaseId | str | None = None,
        content_type: str | None = None,
    ) -> "Operation[PutResult]":
        """Writes a key, and gives a `PutResult`. No other operation of the branch may write or delete that key."""
        body, content_type = arguments.encode_content(value, json, content_type)
        fields = {"key": _key_to_json(key), **codec.value_to_json(body)}
        if content_type:
            fields["content_type"] = content_type
        return Operation({"put": {**fields, **arguments.format_expiry(ttl, lease)}})

    @staticmethod
    def increment(key: Key, by: int = 1, *, ttl: Duration | None = None) -> "Operation[int]":
        """Adds to the number in a key, and gives the sum. No other operation of the branch may change that key."""
        fields = {"key": _key_to_json(key), "by": arguments.check_integer("by", by, -(2**63), 2**63 - 1)}
        return Operation({"increment": {**fields, **arguments.format_expiry(ttl, None)}})

    @staticmethod
    def delete(key: Key) -> "Operation[DeleteResult]":
        """Deletes a key, and gives a `DeleteResult`."""
        return Operation({"delete": {"key": _key_to_json(key)}})

    @staticmethod
    def delete_prefix(prefix: Key, *, all: bool = False) -> "Operation[DeleteResult]":
        """Deletes all keys with a prefix, and gives a `DeleteResult`."""
        encoded = check_prefix_to_delete(prefix, all)
        return Operation({"delete_prefix": {"prefix": codec.key_to_json(encoded), "all": not encoded}})

    @staticmethod
    def get(key: Key) -> "Operation[Entry | None]":
        """Reads a key, and gives an `Entry` or `None`."""
        return Operation({"get": {"key": _key_to_json(key)}})

    @staticmethod
    def list(
        prefix: Key, *, start_after: Key | None = None, limit: int = 100, keys_only: bool = False
    ) -> "Operation[Page]":
        """Reads up to `limit` keys with a prefix, at most 1,000, and gives a `Page`."""
        fields = {
            "prefix": codec.key_to_json(arguments.encode_prefix(prefix)),
            "limit": arguments.check_integer("limit", limit, 1, MAX_PAGE_SIZE),
            "keys_only": keys_only,
        }
        if start_after is not None:
            fields["start_after"] = _key_to_json(start_after)
        return Operation({"list": fields})


def txn(
    *,
    when: Iterable[Condition] = (),
    then: Iterable[Operation] = (),
    otherwise: Iterable[Operation] = (),
    message: str | None = None,
    idempotency_key: str | None = None,
    timeout: Duration | None = None,
) -> Request[TxnResult]:
    """Runs a transaction. It is applied completely or not at all, and all its writes share one revision.

    Args:
        when: The conditions. A false condition is not an error: see `TxnResult.succeeded`.
        then: The operations to run if all conditions hold. Each one sees the writes before it.
        otherwise: The operations to run if a condition does not hold.
        message: As for `put`.
        idempotency_key: As for `put`.

    Raises:
        NotFoundError: The lease of a put has ended.
        ConflictError: The value or the sum of an increment is not a signed 64-bit integer.
    """
    then, otherwise = tuple(then), tuple(otherwise)
    body = {
        "if": _collect_json("when", when, Condition),
        "then": _collect_json("then", then, Operation),
        "else": _collect_json("otherwise", otherwise, Operation),
    }
    only_reads = all("get" in operation or "list" in operation for operation in body["then"] + body["else"])
    return Request(
        method="POST",
        path="/txn",
        query={"message": check_message(message)},
        headers={"content-type": "application/json", **idempotency_headers(idempotency_key)},
        body=json.dumps(body).encode(),
        kind=Kind.READ if only_reads else Kind.WRITE,
        to_leader=True,
        timeout=optional_timeout(timeout),
        decode=lambda response: _decode_txn(response, then, otherwise),
    )


Part = TypeVar("Part", Condition, Operation)


def _collect_json(name: str, parts: Iterable[Part], expected: type[Part]) -> list[Json]:
    collected = []
    for part in parts:
        if not isinstance(part, expected):
            raise TypeError(f"{name} must contain only {expected.__name__} objects, not {type(part).__name__}")
        collected.append(part._json)
    return collected


def _key_to_json(key: Key) -> str | Json:
    return codec.key_to_json(arguments.encode_key(key))


def _compare(key: Key, is_prefix: bool, relation: Relation, field: Json) -> Condition:
    if relation not in _RELATIONS:
        raise InvalidArgumentError(f"invalid relation {relation!r}; write one of {', '.join(_RELATIONS)}")
    subject = {"prefix": codec.key_to_json(arguments.encode_prefix(key))} if is_prefix else {"key": _key_to_json(key)}
    return Condition({**subject, **field, "is": _RELATIONS[relation]})


def _decode_txn(response: Response, then: tuple[Operation, ...], otherwise: tuple[Operation, ...]) -> TxnResult:
    body = response.json()
    results = tuple(_decode_result(result, body["revision"]) for result in body["results"])
    operations = then if body["succeeded"] else otherwise
    return TxnResult(succeeded=body["succeeded"], revision=body["revision"], results=results, _operations=operations)


def _decode_result(result: Json, revision: int) -> PutResult | DeleteResult | Entry | Page | int | None:
    match result:
        case {"put": {"created": created}}:
            return PutResult(revision=revision, created=created)
        case {"delete": {"existed": deleted}} | {"delete_prefix": {"deleted": deleted}}:
            return DeleteResult(revision=revision, deleted=int(deleted))
        case {"increment": {"sum": total}}:
            return int(total)
        case {"get": item}:
            return None if item is None else codec.entry_from_json(item)
        case {"list": page}:
            return codec.page_from_json(page)
    raise ValueError(f"unknown result {result}")
