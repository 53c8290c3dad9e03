"""Keys, listings, history, transactions and the ring."""

import inspect
import pickle
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from harness import PACKAGE_DIR, Proxy, wait_until

import muster_client
from muster_client import (
    EMPTY_CONTEXT,
    AsyncClient,
    Client,
    ClosedError,
    Condition,
    ConditionFailedError,
    ConflictError,
    DeleteResult,
    Entry,
    InvalidArgumentError,
    NotFoundError,
    Operation,
    Page,
    PutResult,
    RefusedError,
)


def test_put_get_and_delete(client: Client, key: str) -> None:
    assert client.get(key) is None
    written = client.put(key, '{"a": "ü"}', content_type="application/json")
    entry = client.get(key)
    assert entry == Entry(
        key=key,
        value='{"a": "ü"}'.encode(),
        content_type="application/json",
        create_revision=written.revision,
        modify_revision=written.revision,
        version=1,
        lease=None,
    )
    assert entry.json() == {"a": "ü"}
    assert written.created
    assert client.revision >= written.revision
    assert client.get(key, consistency="linearizable") == client.get(key, max_staleness=timedelta(seconds=1)) == entry
    assert client.delete(key).deleted == 1
    assert not client.delete(key)
    assert client.get(key, revision=written.revision) == entry


@pytest.mark.parametrize(
    "suffix", [b"a/../b", b"./", b"..", b"%2F%", b"a b+c?d#e&f=g", b"//", b"\xff\x00\n", "größe".encode()]
)
def test_any_bytes_survive_in_keys_and_values(client: Client, key: str, suffix: bytes) -> None:
    raw = key.encode() + suffix
    value = bytes(range(256))
    with client.watch_key(raw) as events:
        client.put(raw, value)
        [entry] = client.list(raw)
        assert (entry.key.encode(errors="surrogateescape"), entry.value) == (raw, value)
        assert next(events).entry == entry
    assert client.txn(then=[Operation.get(entry.key)]).results == (entry,)
    assert client.delete(entry.key).deleted == 1


@pytest.mark.parametrize("content_type", [None, "application/octet-stream"])
@pytest.mark.parametrize("value", ["", "ü\n", "\0"])
def test_get_and_list_return_equal_entries(client: Client, key: str, value: str, content_type: str | None) -> None:
    client.put(key, value, content_type=content_type)
    [entry] = client.list(key)
    assert (entry, entry.text, entry.content_type) == (client.get(key), value, None)


def test_conditions(client: Client, key: str) -> None:
    with pytest.raises(ConditionFailedError) as absent:
        client.put(key, "a", if_exists=True)
    assert absent.value.current_revision is None
    first = client.put(key, "a", if_revision=0)
    second = client.put(key, "b", if_revision=first.revision)
    with pytest.raises(ConditionFailedError):
        client.put(key, "c", if_absent=True)
    with pytest.raises(ConditionFailedError) as outdated:
        client.delete(key, if_revision=first.revision)
    assert not outdated.value.maybe_applied
    assert pickle.loads(pickle.dumps(outdated.value)).current_revision == second.revision


def test_an_idempotency_key_makes_a_second_call_harmless(client: Client, key: str) -> None:
    assert client.put(key, "a", idempotency_key=key) == client.put(key, "a", idempotency_key=key)
    with pytest.raises(ConflictError):
        client.put(key, "b", idempotency_key=key)


def test_a_refused_first_write_does_not_break_later_writes(client: Client, key: str) -> None:
    with pytest.raises(RefusedError) as refused:
        client.put(key, bytes((1 << 20) + 1))
    assert refused.value.code == "too_large"
    # The cluster never learned of the session, so this write must fall back to an idempotency key.
    assert client.put(key, "a").created


def test_expiry(client: Client, key: str) -> None:
    client.put(key + "ttl", "a", ttl=1)
    with client.lease(60) as lease:
        client.put(key + "lease", "a", lease=lease)
        assert [entry.lease for entry in client.list(key + "lease")] == [lease.id]
    assert client.get(key + "lease") is None
    with pytest.raises(NotFoundError):
        client.put(key, "a", lease=lease.id)
    wait_until(lambda: client.get(key + "ttl") is None)


def test_all_pages_of_a_listing_show_one_revision(client: Client, key: str) -> None:
    written = client.txn(then=[Operation.put(f"{key}{number}", "a") for number in range(5)])
    listing = client.list(key, page_size=2)
    first = next(listing)
    assert client.delete_prefix(key).deleted == 5
    assert [entry.key for entry in (first, *listing)] == [f"{key}{number}" for number in range(5)]
    assert listing.revision == written.revision
    rest = client.list(key, revision=written.revision, start_after=key + "3", keys_only=True)
    assert [(entry.key, entry.value) for entry in rest] == [(key + "4", b"")]


def test_history(client: Client, key: str) -> None:
    client.put(key, "a")
    second = client.put(key, "b")
    client.delete(key)
    assert [(event.type, event.value) for event in client.history(key)] == [
        ("delete", None),
        ("put", b"b"),
        ("put", b"a"),
    ]
    assert next(client.history(key, revision=second.revision)).value == b"b"


def test_an_applied_transaction_without_results_is_not_reported_as_refused(
    client: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "muster_client")
    reads = [Operation.get(key)] * 40
    with pytest.raises(muster_client.MusterError, match="was applied at revision") as applied:
        client.txn(then=[Operation.put(key, "v" * 2**20), *reads])
    assert applied.value.maybe_applied
    assert caplog.text.count("do not repeat its writes") == 1, "the client does not retry"
    with pytest.raises(muster_client.MusterError, match="reads more than") as refused:
        client.txn(then=[Operation.put(key + "never", ""), *reads])
    assert not refused.value.maybe_applied
    assert client.get(key + "never") is None
    assert client.delete(key)


def test_an_operation_finds_its_result(client: Client, key: str) -> None:
    before, count, after = Operation.get(key), Operation.increment(key, 4), Operation.get(key)
    result = client.txn(then=iter([before, count, after]), otherwise=[Operation.delete(key)])
    assert (result[before], result[count], result[after]) == (None, 4, client.get(key))
    assert result[Operation.increment(key, 4)] == 4
    for ambiguous_or_skipped in (Operation.get(key), Operation.delete(key)):
        with pytest.raises(KeyError, match="ran `then`"):
            result[ambiguous_or_skipped]
    assert client.txn(when=[Condition.absent(key)], then=[count], otherwise=[before])[before] == client.get(key)


def test_transactions(client: Client, key: str) -> None:
    first = client.put(key + "a", "1")
    result = client.txn(
        when=[
            Condition.exists(key + "a"),
            Condition.absent(key + "x", prefix=True),
            Condition.modify_revision(key + "a", "==", first.revision),
            Condition.create_revision(key, "<", first.revision + 1, prefix=True),
            Condition.version(key + "a", ">", 0),
            Condition.value(key + "a", "!=", "2"),
        ],
        then=[
            Operation.delete(key + "a"),
            Operation.put(key + "b", "2"),
            Operation.get(key + "a"),
            Operation.list(key),
        ],
    )
    revision = result.revision
    assert result.succeeded
    assert result.results == (
        DeleteResult(revision=revision, deleted=1),
        PutResult(revision=revision, created=True),
        None,
        Page(revision=revision, entries=tuple(client.list(key)), next=None),
    )
    failed = client.txn(when=[Condition.exists(key + "a")], otherwise=[Operation.delete_prefix(key)])
    assert not failed
    assert failed.results == (DeleteResult(revision=failed.revision, deleted=1),)


def test_the_ring_keeps_concurrent_writes_as_siblings(client: Client, key: str) -> None:
    assert client.ring.get(key) is None
    client.ring.put(key, "a", context=EMPTY_CONTEXT, ttl=600)
    assert client.ring.put(key, b"\xff", context=EMPTY_CONTEXT).siblings == 2
    siblings = client.ring.siblings(key, consistency="all")
    assert [(entry.value, entry.ttl is None) for entry in siblings if entry] == [(b"\xff", True), (b"a", False)]
    assert client.ring.put(key, "merged", context=siblings[0].context).siblings == 1
    merged = client.ring.get(key, consistency=1)
    assert merged
    assert merged.text == "merged"
    client.ring.delete(key)
    assert client.ring.get(key) is None
    assert [entry.value for entry in client.ring.siblings(key)] == [None]
    client.ring.put(key, "", context=merged.context)
    assert [(bool(entry), entry.value) for entry in client.ring.siblings(key)] == [(True, b""), (False, None)]


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (InvalidArgumentError, lambda client: client.get("")),
        (InvalidArgumentError, lambda client: client.get("..")),
        (InvalidArgumentError, lambda client: client.get("k" * 1025)),
        (InvalidArgumentError, lambda client: client.get("k", revision=-1)),
        (InvalidArgumentError, lambda client: client.get("k", timeout=float("nan"))),
        (InvalidArgumentError, lambda client: client.get("k", consistency="quorum")),
        (TypeError, lambda client: client.get("k", linearizable=True)),
        (TypeError, lambda client: client.new_lock("l", timeout=1)),
        (AttributeError, lambda client: client.watch("k")),
        (TypeError, lambda client: client.get(7)),
        (TypeError, lambda client: client.put("k", 7)),
        (TypeError, lambda client: client.put("k")),
        (TypeError, lambda client: client.put("k", "v", json=1)),
        (InvalidArgumentError, lambda client: client.put("k", json=float("nan"))),
        (TypeError, lambda client: client.put("k", "v", ttl="5s")),
        (TypeError, lambda client: client.put("k", "v", if_revision=True)),
        (InvalidArgumentError, lambda client: client.put("k", "v", ttl=0.5)),
        (InvalidArgumentError, lambda client: client.put("k", "v", ttl=5, lease="1f")),
        (InvalidArgumentError, lambda client: client.put("k", "v", lease="../x")),
        (InvalidArgumentError, lambda client: client.put("k", "v", if_absent=True, if_revision=3)),
        (InvalidArgumentError, lambda client: client.put("k", "v", content_type="a\r\nb: c")),
        (InvalidArgumentError, lambda client: client.delete_prefix("")),
        (InvalidArgumentError, lambda client: client.list(page_size=0)),
        (TypeError, lambda client: client.txn(then=[Condition.exists("k")])),
        (InvalidArgumentError, lambda client: client.watch_range("b", "a")),
        (InvalidArgumentError, lambda client: client.new_lock("l" * 257)),
        (InvalidArgumentError, lambda client: client.new_lock("l", value=bytes(2049))),
        (InvalidArgumentError, lambda client: client.lease(0)),
        (InvalidArgumentError, lambda client: client.cache("p", file="/no/such/directory/file")),
        (TypeError, lambda client: client.register("k")),
        (InvalidArgumentError, lambda client: client.register({})),
        (InvalidArgumentError, lambda client: client.ring.get("k", consistency="most")),
        (InvalidArgumentError, lambda client: client.ring.get("\udcff")),
    ],
)
def test_a_bad_argument_raises_before_anything_is_sent(
    proxied: Client, proxy: Proxy, error: type[Exception], call: Callable[[Any], object]
) -> None:
    with pytest.raises(error):
        call(proxied)
    assert not proxy.requests


def test_a_closed_client_refuses_calls(client: Client) -> None:
    client.close()
    with pytest.raises(ClosedError):
        client.get("k")
    with pytest.raises(ClosedError):
        client.cache("k")


def test_both_clients_have_the_same_documented_methods() -> None:
    for name in muster_client.__all__:
        if name.startswith("Async"):
            asynchronous = getattr(muster_client, name)
            blocking = getattr(muster_client, name.removeprefix("Async"))
            assert _describe_api(asynchronous) == _describe_api(blocking), name
    assert list(inspect.signature(AsyncClient().put).parameters)[:2] == ["key", "value"]


def _describe_api(cls: type) -> dict[str, list[str]]:
    members = {name: member for name, member in inspect.getmembers(cls) if not name.startswith("_")}
    assert all(member.__doc__ for member in members.values())
    return {
        name: list(inspect.signature(member).parameters) if callable(member) else [] for name, member in members.items()
    }


def test_the_license_is_that_of_the_workspace() -> None:
    # It is a copy, because a source package cannot have a link that leaves its directory.
    assert (PACKAGE_DIR / "LICENSE").read_text() == (PACKAGE_DIR.parents[1] / "LICENSE").read_text()


def test_the_version_is_that_of_the_workspace() -> None:
    manifest = (PACKAGE_DIR.parents[1] / "Cargo.toml").read_text()
    assert re.findall(r'^version = "(.*)"', manifest, re.MULTILINE) == [muster_client.__version__]


def test_one_level_is_listed_in_order(client: Client, key: str) -> None:
    client.txn(then=[Operation.put(key + name, "v") for name in ["a/1", "a/2", "b", "c", "d/1", "e/1"]])
    level = [(entry.key.removeprefix(key), entry.is_prefix) for entry in client.list(key, delimiter="/", page_size=2)]
    assert level == [("a/", True), ("b", False), ("c", False), ("d/", True), ("e/", True)]
