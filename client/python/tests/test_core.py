"""Rules that would take minutes to reach with real nodes. The core takes time as an argument, so these need no I/O."""

import json
from dataclasses import FrozenInstanceError, fields
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import pytest

from muster_client import DataLossError, Entry, ProtocolError, Snapshot, UnavailableError
from muster_client._core import arguments, kv
from muster_client._core.cache import CacheState
from muster_client._core.call import Attempt, Call
from muster_client._core.cluster import Cluster, Sighting
from muster_client._core.codec import entry_from_json
from muster_client._core.messages import Cause, NoResponseError, Request, Response, TemporaryProxyError
from muster_client._core.routes import MAX_PAUSE, Routes
from muster_client._core.session import DEDUP_WINDOW, Session
from muster_client._core.settings import Settings
from muster_client._core.watch import watch_prefix


def new_cluster() -> Cluster:
    return Cluster(Settings(endpoints=("a", "b", "c", "d")), Random(0))


def start_attempt(call: Call, now: float) -> Attempt:
    attempt = call.poll_attempt(now)
    assert attempt
    return attempt


def refusal(attempt: Attempt, status: int, code: str, outcome: str = "not_applied") -> Response:
    body = json.dumps({"error": {"code": code, "message": code, "outcome": outcome}}).encode()
    return Response(attempt.endpoint, status, {b"muster-node": b"id"}, body)


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_write_is_not_resent_once_the_cluster_may_have_forgotten_it(has_failed: bool) -> None:
    call = Call(kv.put("k", "v", timeout=3600), new_cluster(), 0)
    attempt = start_attempt(call, 0)
    if has_failed:
        call.handle_failure(attempt, NoResponseError(attempt.endpoint, "silent", was_sent=True), 2)
    with pytest.raises(UnavailableError) as failure:
        call.poll_attempt(DEDUP_WINDOW)
    assert failure.value.maybe_applied


def test_an_idle_session_is_replaced() -> None:
    session = Session(Random(0))
    first, second, late = (session.begin_write(now) for now in (0, 1, DEDUP_WINDOW + 2))
    assert first
    assert late
    assert str(second) == f"{first.session}-2-1"
    assert late.session != first.session
    assert late.number == 1


def test_writes_follow_the_leader_and_return_to_a_node_after_its_backoff() -> None:
    routes = Routes(["a"], Random(0))
    routes.merge({"a": "id-a", "b": "id-b"}, "id-b", is_complete=True)
    assert (routes.pick(0, to_leader=True), routes.pick(0, to_leader=False)) == ("b", "a")
    for _ in range(40):
        routes.record_failure("b", 0)
    routes.record_response("a", "id-a", "id-b", keeps_reads=False)
    assert (routes.pick(1, to_leader=True), routes.pick(MAX_PAUSE, to_leader=True)) == ("a", "b")


def test_a_watch_leaves_a_node_that_stays_without_a_leader() -> None:
    cursor = watch_prefix()
    progress = b'event: progress\ndata: {"revision":6,"leader":null}\nid: 6\n\n'
    assert [message.completed for byte in progress for message in cursor.handle_data(bytes([byte]))] == [6]
    with pytest.raises(NoResponseError, match="no leader"):
        list(cursor.handle_data(progress))
    assert cursor.connect_request(in_background=True).query["start_revision"] == 7


def test_plain_progress_moves_a_watch_like_any_other() -> None:
    progress = b'event: progress\ndata: {"revision":6,"leader":"n","cluster_id":"c"}\nid: 6\n\n'
    cursor = watch_prefix()
    for other in (progress[:-1], progress * 2, progress.replace(b'"n"', b"null"), b"event: put\n\n" + progress):
        assert cursor.handle_plain_progress(other) is None
    assert cursor.handle_plain_progress(progress) == 6
    assert cursor.connect_request(in_background=True).query["start_revision"] == 7
    assert not list(cursor.handle_data(b"event: put\ndata: "))
    assert cursor.handle_plain_progress(progress) is None


def test_the_faster_constructors_set_every_field() -> None:
    request = Request(**{field.name: object() for field in fields(Request)})
    assert request.copy() == request
    item = {"key": "k", "text": "v", "create_revision": 1, "modify_revision": 2, "version": 3, "ttl_ms": 500}
    numbers = {"create_revision": 1, "modify_revision": 2, "version": 3, "ttl": 0.5}
    entry = entry_from_json(item)
    assert repr(entry) == repr(Entry(key="k", value=b"v", content_type=None, lease=None, **numbers))
    with pytest.raises(FrozenInstanceError):
        entry.key = "other"


@pytest.mark.parametrize("key", ["a/b-c_d.e~", "...", "./", "a b", "a\n", "ä", "%2F", "k" * 1024])
def test_text_and_bytes_give_the_same_path(key: str) -> None:
    assert kv.get(key).path == kv.get(key.encode()).path


def test_a_cache_does_not_go_back_in_time() -> None:
    state = CacheState().with_listing(Snapshot({}, 9, "cluster"), 0)
    with pytest.raises(DataLossError, match="revision 8"):
        state.with_listing(Snapshot({}, 8, "cluster"), 1)


TAKEOVERS = (Path(__file__).parents[2] / "testdata" / "takeovers.txt").read_text().splitlines()


@pytest.mark.parametrize("line", [line for line in TAKEOVERS if line and not line.startswith("#")])
def test_the_client_follows_the_shared_table(line: str) -> None:
    heard, expected = line.split("->")
    cluster = new_cluster()
    for source, name, *claim in map(str.split, heard.split(",")):
        if source in ("registry", "record"):
            cluster.follow(Sighting(name, tuple(claim[1:]), is_registered=source == "registry"))
        else:
            named = {"muster-cluster": claim[-1], "muster-successor": name} if source == "fenced" else {}
            headers = {"muster-cluster": name, "muster-replaces": ",".join(claim[1:])} | named
            encoded = {header.encode(): value.encode() for header, value in headers.items()}
            sighting = Sighting.from_response(Response("a", 421, encoded, b""))
            assert sighting
            cluster.follow(sighting)
    assert cluster.id == expected.strip()


@pytest.mark.parametrize("writes", [False, True])
def test_a_slow_request_is_retried_but_not_abandoned(writes: bool) -> None:
    cluster = new_cluster()
    while cluster.try_spend_on_hedge():
        pass
    call = Call(kv.put("k", "v", timeout=60) if writes else kv.get("k", timeout=60), cluster, 0)
    first = start_attempt(call, 0)
    assert call.poll_attempt(1) is None
    assert call.next_attempt_at == 2
    retry = start_attempt(call, 2)
    assert retry.endpoint != first.endpoint
    assert (first.head_timeout, retry.head_timeout) == (60, 2)
    assert call.handle_response(first, Response(first.endpoint, 200, {b"muster-node": b"id"}, b""), 3)


@pytest.mark.parametrize("cause", [Cause.SLOW, Cause.CONNECT_TIMEOUT])
def test_the_limits_grow_after_a_refusal_too(cause: Cause) -> None:
    call = Call(kv.put("k", "v"), Cluster(Settings(endpoints=("a",)), Random(0)), 0)
    first = start_attempt(call, 0)
    call.handle_response(first, refusal(first, 503, "no_leader"), 0)
    call.handle_failure(start_attempt(call, 1), NoResponseError("a", "timed out", was_sent=False, cause=cause), 3)
    third = start_attempt(call, 4)
    assert (third.connect_timeout, third.step_timeout) == pytest.approx((2, 4), abs=0.01)


@pytest.mark.parametrize("is_listed", [False, True])
def test_only_a_possible_load_balancer_gets_a_second_copy(is_listed: bool) -> None:
    cluster = Cluster(Settings(endpoints=("a",)), Random(0))
    cluster.routes.merge({"a": "id"} if is_listed else {}, is_complete=True)
    call = Call(kv.put("k", "v"), cluster, 0)
    start_attempt(call, 0)
    assert (call.poll_attempt(1) is None) == is_listed


@pytest.mark.parametrize(("status", "may_pass"), [(429, True), (500, True), (413, False), (200, False)])
def test_a_temporary_error_of_a_proxy_is_told_from_a_final_one(status: int, may_pass: bool) -> None:
    call = Call(kv.put("k", "v"), new_cluster(), 0)
    attempt = start_attempt(call, 0)
    with pytest.raises(ProtocolError) as failure:
        call.handle_response(attempt, Response(attempt.endpoint, status, {}, b"<html>"), 9.9)
    assert isinstance(failure.value, TemporaryProxyError) == may_pass


def test_a_copy_of_a_request_has_every_field() -> None:
    values: dict[str, Any] = {field.name: object() for field in fields(Request)}
    assert Request(**values).copy() == Request(**values)


def test_every_ascii_character_of_a_key_is_escaped_as_usual() -> None:
    for character in map(chr, range(128)):
        for key in (f"{character}ab", f"a{character}b", f"ab{character}"):
            assert arguments.quote_key(key) == quote(key, safe="")


@pytest.mark.parametrize(
    ("etag", "revision"), [(b'"12"', 12), (b'W/"12-gzip"', 12), (b"123", None), (b'""', None), (b'"-1"', None)]
)
def test_only_a_quoted_number_is_a_revision(etag: bytes, revision: int | None) -> None:
    assert Response("a", 200, {b"etag": etag}, b"").etag == revision


def test_only_white_space_may_surround_a_json_body() -> None:
    request, body = kv.put("k", "v"), b'{"revision": 2, "created": true}'
    assert Response("a", 200, {}, b" " + body + b"\r\n").decode(request).revision == 2
    with pytest.raises(ProtocolError, match="Extra data"):
        Response("a", 200, {}, body + b"<html>").decode(request)
