"""The JSON forms of keys, values, entries and events. Malformed input raises one of `MALFORMED`."""

import base64
from dataclasses import replace
from datetime import datetime
from typing import Any, TypeAlias

from ..types import DeleteEvent, Entry, Event, Holder, Page, PutEvent

Json: TypeAlias = dict[str, Any]

MALFORMED = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)


def key_to_json(key: bytes) -> str | Json:
    """Returns a key as a string if it is UTF-8, and as an object with its base64 otherwise."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return value_to_json(key)


def key_from_json(key: str | Json) -> str:
    """Returns a key as text, with surrogate escapes for bytes that are not UTF-8."""
    return key if isinstance(key, str) else value_from_json(key).decode(errors="surrogateescape")


def value_to_json(value: bytes) -> dict[str, str]:
    """Returns the field that carries a value."""
    return {"base64": base64.b64encode(value).decode()}


def value_from_json(item: Json) -> bytes:
    """Returns the value of an object, which is empty if the object has neither `base64` nor `text`."""
    return base64.b64decode(item["base64"], validate=True) if "base64" in item else item.get("text", "").encode()


def normalize_content_type(content_type: str | None) -> str | None:
    """Returns `None` for the type that a node sends with a value that has no type."""
    return None if content_type == "application/octet-stream" else content_type


def entry_to_json(entry: Entry) -> Json:
    """Returns an entry as it appears in a cache file."""
    fields = {
        "key": key_to_json(entry.key.encode(errors="surrogateescape")),
        "value": value_to_json(entry.value)["base64"],
        "content_type": entry.content_type,
        "create_revision": entry.create_revision,
        "modify_revision": entry.modify_revision,
        "version": entry.version,
        "lease": entry.lease,
    }
    return {name: field for name, field in fields.items() if field is not None}


class _EntryDraft:
    __slots__ = Entry.__slots__


def new_entry(
    key: str,
    value: bytes,
    content_type: str | None,
    create_revision: int,
    modify_revision: int,
    version: int,
    lease: str | None,
    ttl: float | None,
    staleness: float | None,
) -> Entry:
    """Builds an entry in a quarter of the time of its constructor, which must get around the class being frozen."""
    entry: Any = _EntryDraft()
    entry.key = key
    entry.value = value
    entry.content_type = content_type
    entry.create_revision = create_revision
    entry.modify_revision = modify_revision
    entry.version = version
    entry.lease = lease
    entry.ttl = ttl
    entry.is_prefix = False
    entry.staleness = staleness
    entry.__class__ = Entry
    return entry  # type: ignore[no-any-return]


def entry_from_json(item: Json) -> Entry:
    """Parses an item of a listing. This takes most of a listing's time, so the common cases come first."""
    key = item["key"]
    return new_entry(
        key=key if isinstance(key, str) else key_from_json(key),
        value=item["text"].encode() if "text" in item else value_from_json(item),
        content_type=normalize_content_type(item["content_type"]) if "content_type" in item else None,
        create_revision=int(item["create_revision"]),
        modify_revision=int(item["modify_revision"]),
        version=int(item["version"]),
        lease=item.get("lease"),
        ttl=item["ttl_ms"] / 1000 if "ttl_ms" in item else None,
        staleness=None,
    )


def page_from_json(page: Json) -> Page:
    """Parses a page of a listing."""
    entries = [entry_from_json(item) for item in page["items"]]
    if "prefixes" in page:
        entries += map(_prefix_from_json, page["prefixes"])
        entries.sort(key=lambda entry: entry.key.encode(errors="surrogateescape"))
    return Page(
        revision=int(page["revision"]),
        entries=tuple(entries),
        next=key_from_json(page["next"]) if page["next"] else None,
    )


def _prefix_from_json(prefix: str | Json) -> Entry:
    item = {"key": prefix, "create_revision": 0, "modify_revision": 0, "version": 0}
    return replace(entry_from_json(item), is_prefix=True)


def event_from_json(event: Json) -> Event:
    """Parses an event of a watch or of a key's history."""
    entry = entry_from_json(event)
    fields: Json = {
        "key": entry.key,
        "revision": entry.modify_revision,
        "previous": entry_from_json(event["previous"]) if "previous" in event else None,
        # Python 3.10 does not parse the suffix `Z`.
        "time": datetime.fromisoformat(event["time"].replace("Z", "+00:00")) if "time" in event else None,
        "author": event.get("author"),
        "message": event.get("message"),
        "expired": event.get("expired", False),
    }
    return PutEvent(entry=entry, **fields) if event["type"] == "put" else DeleteEvent(**fields)


def holder_from_json(holder: Json) -> Holder:
    """Parses the holder of a lock."""
    return Holder(
        token=int(holder["token"]),
        key=key_from_json(holder["key"]),
        value=value_from_json(holder),
        lease=holder["lease"],
    )
