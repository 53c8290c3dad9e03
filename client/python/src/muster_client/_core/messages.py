"""Requests and responses, and how a response becomes an error."""

import contextlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from http.client import responses
from typing import Any, Generic, TypeVar
from urllib.parse import quote, unquote

from .. import errors
from ..errors import MusterError
from .arguments import format_duration
from .codec import MALFORMED, Json

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

NO_CLUSTER = "00000000-0000-0000-0000-000000000000"
"""The id of no cluster, so that every node refuses the request."""

_ETAG = re.compile(rb'(?:W/)?"([0-9]+)(?:-[a-z]+)?"')
_JSON = json.JSONDecoder()
_ERROR_CLASSES: dict[str, type[MusterError]] = {
    "unauthenticated": errors.AuthenticationError,
    "forbidden": errors.PermissionDeniedError,
    "not_found": errors.NotFoundError,
    "conflict": errors.ConflictError,
    "idempotency_mismatch": errors.ConflictError,
    "invalid_value": errors.ConflictError,
    "lock_held": errors.LockHeldError,
    "no_leader": errors.UnavailableError,
    "not_ready": errors.UnavailableError,
    "overloaded": errors.UnavailableError,
    "request_timeout": errors.UnavailableError,
    "timeout": errors.UnavailableError,
    "too_few_copies": errors.UnavailableError,
    "too_stale": errors.UnavailableError,
}
_OTHER_CODES = {
    "bad_request",
    "cluster_replaced",
    "disk_full",
    "method_not_allowed",
    "too_large",
    "unsupported_encoding",
    "upgrade_pending",
    "use_kv",
    "wrong_cluster",
}
_UNAPPLIED_CODES = (_ERROR_CLASSES.keys() | _OTHER_CODES) - {"timeout"}
"""The codes that rule out an applied write, if the error states no outcome. An unknown code rules out nothing."""


class Cause(Enum):
    """Why an attempt got no response."""

    SLOW = auto()
    """A step timed out that may succeed with more time."""
    CONNECT_TIMEOUT = auto()
    """The TCP handshake timed out, so the network is slow or the address is wrong."""
    CREDENTIALS = auto()
    """One side has rejected the other side's certificate, or the server may not get the login."""
    DESCRIPTORS = auto()
    """This process has no file descriptor left, which is no node's fault."""
    OTHER = auto()


class Kind(Enum):
    """What a request does, which decides how it is made safe to repeat."""

    READ = auto()
    WRITE = auto()
    """A write to `/kv`, which carries a number of the client's session or an idempotency key."""
    RING_WRITE = auto()
    """A write to the ring, which carries an idempotency key, states its age in a retry, and is never hedged."""
    LONG_POLL = auto()
    """A request for a lock. It is idempotent, and one attempt may take all the time of the call."""


# The objects that every call creates are not frozen, because that triples their cost.
@dataclass(slots=True)
class Request(Generic[T_co]):
    """A request without the address of a node, and the function that decodes its response.

    Attributes:
        query: The query parameters. Those that are `None` or `False` are left out, except that a `consistency` of
            `None` stands for the client's setting.
        to_leader: Whether to prefer the leader, because any other node would have to contact it.
        reads_own_writes: Whether the node must first reach the highest revision that the client has seen. A local
            read always does.
        streams: Whether the body of a successful response is read piece by piece.
        in_background: Whether the client makes this request by itself, for a lease, a lock or a cache.
        cluster_id: The cluster that the request's revisions or leases belong to.
        timeout: Replaces the client's timeout.
        first_sent_at: For the retry of a ring write, when the first attempt began that may have been applied.
    """

    path: str
    decode: Callable[["Response"], T_co]
    method: str = "GET"
    query: Mapping[str, str | bytes | int | None] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    kind: Kind = Kind.READ
    to_leader: bool = False
    reads_own_writes: bool = False
    streams: bool = False
    in_background: bool = False
    cluster_id: str | None = None
    timeout: float | None = None
    first_sent_at: float | None = None

    @property
    def writes(self) -> bool:
        """Whether the request changes data."""
        return self.kind is not Kind.READ

    @property
    def is_local_read(self) -> bool:
        """Whether a node may respond from its own copy of `/kv` without a quorum."""
        return self.query.get("consistency") == "local"

    def copy(self) -> "Request[T_co]":
        """Returns a copy to adjust for one attempt, in a fraction of the time of `dataclasses.replace`."""
        return Request(
            self.path,
            self.decode,
            self.method,
            self.query,
            self.headers,
            self.body,
            self.kind,
            self.to_leader,
            self.reads_own_writes,
            self.streams,
            self.in_background,
            self.cluster_id,
            self.timeout,
            self.first_sent_at,
        )

    def target(self, now: float) -> str:
        """Returns the path and the query, escaped, for a request that is sent now."""
        query = ""
        for name, value in self.query.items():
            if value is not None and value is not False:
                query += f"&{name}={_quote_parameter(value)}"
        if self.first_sent_at is not None:
            query += f"&sent_before={format_duration(now - self.first_sent_at + 0.001)}"
        return f"{self.path}?{query[1:]}" if query else self.path


@dataclass(slots=True)
class Response:
    """A response, whose header names are in lower case. Most headers are never read, so they are not decoded."""

    endpoint: str
    status: int
    headers: Mapping[bytes, bytes]
    body: bytes

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx."""
        return 200 <= self.status < 300

    @property
    def is_from_node(self) -> bool:
        """Whether a node sent the response, as opposed to a proxy or a registry."""
        return b"muster-node" in self.headers

    @property
    def cluster_name(self) -> str | None:
        """The name of the node's cluster, in a response to `/livez`."""
        return unquote(self.header(b"muster-cluster-name") or "") or None

    @property
    def etag(self) -> int | None:
        """The revision in the `ETag`, also in the forms that compressing proxies make of it."""
        text = self.headers.get(b"etag", b"")
        # A node's own form needs no regular expression, which is slow.
        if (digits := text[1:-1]).isdigit() and text == b'"' + digits + b'"':
            return int(digits)
        match = _ETAG.fullmatch(text)
        return int(match[1]) if match else None

    @property
    def staleness(self) -> float | None:
        """The most seconds by which a read may lag behind the leader, if the node knows."""
        milliseconds = self.header_number(b"muster-staleness-ms")
        return None if milliseconds is None else milliseconds / 1000

    @property
    def ttl(self) -> float | None:
        """The seconds until the key expires, if it does and the request has `with_ttl`."""
        milliseconds = self.header_number(b"muster-ttl-ms")
        return None if milliseconds is None else milliseconds / 1000

    def header(self, name: bytes) -> str | None:
        """Returns a header as text, if it is present."""
        value = self.headers.get(name)
        return None if value is None else value.decode("utf-8", "replace")

    def header_number(self, name: bytes) -> int | None:
        """Returns a header as a number, if it is one."""
        text = self.headers.get(name, b"")
        return int(text) if text.isdigit() else None

    def json(self) -> Any:
        """Parses the body of a successful response, and raises the error of any other response."""
        if not self.is_success:
            raise self.to_error(writes=False)
        # `json.loads` does the same, but takes twice as long for a short body.
        text = self.body.decode().strip(" \t\r\n")
        document, end = _JSON.raw_decode(text)
        if end < len(text):
            raise json.JSONDecodeError("Extra data", text, end)
        return document

    def decode(self, request: Request[T]) -> T:
        """Returns the result of `request`."""
        try:
            return request.decode(self)
        except MALFORMED as error:
            raise self.to_protocol_error(f"{type(error).__name__}: {error}", writes=request.writes) from error

    def to_error(self, *, writes: bool) -> MusterError:
        """Converts a response that is not a success into an error."""
        # A proxy may send a 412 for its own reasons, without knowing whether a node applied the write.
        if self.status == 412 and self.is_from_node:
            state = "absent" if self.etag is None else f"at revision {self.etag}"
            message = f"the condition does not hold: the key is {state}; nothing was written"
            return errors.ConditionFailedError(message, current_revision=self.etag)
        is_outage = self.status in (502, 503, 504) and not self.is_from_node
        with contextlib.suppress(*MALFORMED):
            detail = json.loads(self.body)["error"]
            if detail["code"] in ("not_found", "method_not_allowed") and not self.is_from_node:
                return NoResponseError(self.endpoint, "this is a registry, not a node", was_sent=False)
            # A proxy may have JSON errors of its own. But a node that is still starting has no id to send.
            if not is_outage or detail["code"] == "not_ready":
                return error_from_json(detail, self.endpoint, writes=writes)
        if is_outage:
            return NoResponseError(self.endpoint, f"a proxy responded with status {self.status}", was_sent=True)
        # With these statuses, a proxy rejects the request itself. With others, it may reject a node's response.
        may_be_forwarded = self.status not in (400, 401, 405, 407, 411, 413, 414, 431)
        reason = f"status {self.status} ({responses.get(self.status, 'unknown')}) without a Muster error"
        if self.status == 413:
            reason += "; raise the proxy's size limit"
        if writes:
            reason += "; the write may have been applied" if may_be_forwarded else "; this attempt wrote nothing"
        return self.to_protocol_error(reason, writes=writes and may_be_forwarded)

    def to_protocol_error(self, reason: str, *, writes: bool) -> errors.ProtocolError:
        """Returns the error for a response that no Muster server would send."""
        message = f"{self.endpoint} does not respond like a Muster node: {reason}"
        return errors.ProtocolError(message, maybe_applied=writes)


class TemporaryProxyError(errors.ProtocolError):
    """A proxy has responded with a status that may pass, such as 429."""


class WrongNameError(errors.UnavailableError):
    """A node belongs to a cluster with another name than the given one."""


class NoResponseError(MusterError):
    """One attempt got no response. The application never sees this error, only the summary of all attempts.

    Attributes:
        was_sent: Whether a server may have received the request.
        is_preliminary: Whether that request was only a check, so that the attempt's own request was not sent.
    """

    is_preliminary = False

    def __init__(self, endpoint: str, reason: str, *, was_sent: bool, cause: Cause = Cause.OTHER) -> None:
        super().__init__(f"{endpoint}: {reason}")
        self.was_sent = was_sent
        self.cause = cause


def _quote_parameter(value: str | bytes | int) -> str:
    if isinstance(value, str):
        if value.isascii() and value.replace("-", "").isalnum():
            return value
    elif isinstance(value, int):
        return "true" if value is True else str(value)
    return quote(value, safe="")


def error_from_json(detail: Json, endpoint: str, *, writes: bool) -> MusterError:
    """Parses the `error` object of a response or of a watch."""
    code = detail["code"]
    message = f"{detail['message']} ({endpoint})"
    outcome = detail.get("outcome")
    if "oldest_revision" in detail and outcome != "unknown":
        return errors.CompactedError(message, oldest_revision=int(detail["oldest_revision"]))
    is_unknown = outcome == "unknown" if outcome else code not in _UNAPPLIED_CODES
    error = _ERROR_CLASSES.get(code, errors.RefusedError)(message, code=code, maybe_applied=writes and is_unknown)
    error.can_read_locally = "local_read_advice" in detail
    return error
