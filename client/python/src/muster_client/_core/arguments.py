"""Checks the application's arguments before anything is sent, and converts them to the forms of the HTTP API."""

import json
import math
import re
import string
import sys
from datetime import timedelta
from fractions import Fraction
from typing import Protocol
from urllib.parse import quote

from ..errors import InvalidArgumentError
from ..types import Duration, Key, ReadConsistency, Value

MAX_KEY = 1024
MAX_STORED_KEY = 16 << 10
"""The longest key that etcd's API can write. Such keys appear in listings, and may be used outside of URL paths."""
MIN_TTL = 1.0
MAX_TTL = 10 * 365 * 24 * 3600.0

_PLAIN = f"{string.ascii_letters}{string.digits}_./~-".encode()
"""The characters of most keys. Of these, only a slash needs escaping."""
_MILLISECONDS = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
    **dict.fromkeys(("w", "week", "weeks"), 604_800_000),
}


class HasLeaseId(Protocol):
    """A `Lease` or an `AsyncLease`."""

    @property
    def id(self) -> str:
        """The id of the lease."""


def encode_prefix(prefix: Key) -> bytes:
    """Returns the bytes of a prefix or of a bound of a range, which may be empty."""
    if not isinstance(prefix, (str, bytes)):
        raise TypeError(f"a key must be str or bytes, not {type(prefix).__name__}")
    try:
        encoded = prefix.encode(errors="surrogateescape") if isinstance(prefix, str) else prefix
    except UnicodeEncodeError as error:
        raise InvalidArgumentError(f"the key {prefix!r} is not valid Unicode") from error
    if len(encoded) > MAX_STORED_KEY:
        raise InvalidArgumentError(f"the key is {len(encoded)} bytes long; the limit is {MAX_KEY} bytes")
    return encoded


def encode_key(key: Key) -> bytes:
    """Returns the bytes of a key that is sent in a query or a body."""
    encoded = encode_prefix(key)
    if not encoded:
        raise InvalidArgumentError(f"the key is empty; it must be 1 to {MAX_KEY} bytes long")
    return encoded


def quote_key(key: Key) -> str:
    """Returns a key as one segment of a URL path. Slashes are escaped too, so that proxies do not normalize them."""
    # The minimum length leaves `.` and `..` to the checks below.
    if type(key) is str and key.isascii() and 2 < len(key) <= MAX_KEY and not key.encode().strip(_PLAIN):
        return key.replace("/", "%2F")
    encoded = encode_key(key)
    if len(encoded) > MAX_KEY:
        raise InvalidArgumentError(f"the key is {len(encoded)} bytes long; the limit is {MAX_KEY} bytes")
    if encoded in (b".", b".."):
        raise InvalidArgumentError("`.` and `..` cannot be keys, because HTTP clients remove them from paths")
    return quote(encoded, safe="")


def normalize_key(key: Key) -> str:
    """Returns a key or a prefix in the form in which results show it."""
    if type(key) is str and key.isascii() and len(key) <= MAX_KEY:
        return key
    return encode_prefix(key).decode(errors="surrogateescape")


def encode_value(value: Value) -> bytes:
    """Returns the bytes of a value."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if not isinstance(value, str):
        raise TypeError(f"a value must be str or bytes, not {type(value).__name__}; use str(), or pass json=")
    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgumentError("the value is not valid Unicode; pass bytes instead") from error


def encode_content(value: Value | None, document: object, content_type: str | None) -> tuple[bytes, str | None]:
    """Returns the bytes and the media type of a put, which has either a value or a JSON document."""
    if (value is None) == (document is ...):
        raise TypeError("pass either a value or json=")
    if value is None:
        try:
            value = json.dumps(document, allow_nan=False, separators=(",", ":"))
        except ValueError as error:
            raise InvalidArgumentError(f"the value cannot be written as JSON: {error}") from error
        content_type = content_type or "application/json"
    return encode_value(value), None if content_type is None else check_header("content_type", content_type, 256)


def to_seconds(name: str, duration: Duration) -> float:
    """Returns a duration in seconds. It must be finite and not negative."""
    if isinstance(duration, bool) or not isinstance(duration, int | float | timedelta):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(duration).__name__}")
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 <= seconds <= sys.float_info.max:
        raise InvalidArgumentError(f"{name} is {seconds} s, but must be finite and not negative")
    return float(seconds)


def check_wait(timeout: Duration | None, name: str = "timeout") -> float:
    """Returns how many seconds to wait for something. `None` means forever."""
    return math.inf if timeout is None else to_seconds(name, timeout)


def check_timeout(timeout: Duration, name: str = "timeout") -> float:
    """Returns the time limit of a request in seconds."""
    seconds = to_seconds(name, timeout)
    if seconds == 0:
        raise InvalidArgumentError(f"{name} is 0, which leaves no time for a request")
    return seconds


def check_ttl(ttl: Duration) -> float:
    """Returns a TTL in seconds."""
    seconds = to_seconds("ttl", ttl)
    if not MIN_TTL <= seconds <= MAX_TTL:
        raise InvalidArgumentError(f"ttl is {seconds} s, but must be between one second and ten years")
    return seconds


def check_integer(name: str, number: int, minimum: int = 0, maximum: int = 2**63 - 1) -> int:
    """Returns `number` if it is an integer within the bounds."""
    if isinstance(number, bool) or not isinstance(number, int):
        raise TypeError(f"{name} must be an int, not {type(number).__name__}")
    if not minimum <= number <= maximum:
        raise InvalidArgumentError(f"{name} is {number}, but must be between {minimum} and {maximum}")
    return number


def check_consistency(consistency: str, source: str = "consistency") -> ReadConsistency:
    """Returns `consistency` if a read of `/kv` can have it."""
    if consistency not in ("linearizable", "local"):
        raise InvalidArgumentError(f"invalid value {consistency!r} for {source}; write 'linearizable' or 'local'")
    return "local" if consistency == "local" else "linearizable"


def check_header(name: str, text: str, max_length: int) -> str:
    """Returns `text` if an HTTP header can carry it unchanged."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be a str, not {type(text).__name__}")
    if not (0 < len(text) <= max_length and text.isascii() and text.isprintable() and text == text.strip()):
        raise InvalidArgumentError(f"{name} must be 1 to {max_length} printable ASCII characters, without outer spaces")
    return text


def check_lease(lease: HasLeaseId | str) -> str:
    """Returns the id of a lease."""
    lease_id = getattr(lease, "id", lease)
    if not isinstance(lease_id, str):
        raise TypeError(f"lease must be a lease or its id, not {type(lease).__name__}")
    if not re.fullmatch(r"[0-9a-fA-F]{1,16}", lease_id) or int(lease_id, 16) == 0:
        raise InvalidArgumentError(f"invalid lease id {lease_id!r}; an id has 16 hexadecimal digits")
    return lease_id


def format_expiry(ttl: Duration | None, lease: HasLeaseId | str | None) -> dict[str, str]:
    """Returns the parameters that make a key expire."""
    if ttl is not None and lease is not None:
        raise InvalidArgumentError("a key can have a ttl or a lease, but not both")
    if ttl is not None:
        return {"ttl": format_duration(check_ttl(ttl))}
    if lease is not None:
        return {"lease": check_lease(lease)}
    return {}


def format_ring_expiry(ttl: Duration | None) -> dict[str, str]:
    """Like `format_expiry`, but also takes less than a second, which may be the time that a sibling has left."""
    if ttl is not None and 0.001 <= (seconds := to_seconds("ttl", ttl)) < MIN_TTL:
        return {"ttl": format_duration(seconds)}
    return format_expiry(ttl, None)


def format_duration(seconds: float) -> str:
    """Formats a duration for the API, in whole milliseconds."""
    return f"{round(seconds * 1000)}ms"


def parse_duration(text: str) -> float:
    """Parses a duration such as `500ms`, `1.5s` or `1h30m` into seconds."""
    term = r"([0-9]{1,20}(?:\.[0-9]{1,19})?) ?([a-z]+)"
    terms = re.findall(term, text) if re.fullmatch(rf"{term}(?: ?{term})*", text) else []
    if terms and all(unit in _MILLISECONDS for _, unit in terms):
        parts = [Fraction(number) * _MILLISECONDS[unit] for number, unit in terms]
        if all(part.denominator == 1 for part in parts) and sum(parts) < 2**64:
            return float(sum(parts) / 1000)
    raise InvalidArgumentError(f"invalid duration {text[:64]!r}; write a number and ms, s, m, h or d, such as 1h30m")
