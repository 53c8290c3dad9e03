"""The cache and its file."""

import base64
import json
import math
import stat
from pathlib import Path

import pytest
from harness import TIMEOUT, Proxy, Server, Servers, free_address, get_json, replace_cluster, run_muster, wait_until

from muster_client import Client, DataLossError, NotReadyError, Operation


def test_a_snapshot_finds_a_key_that_is_given_as_bytes(client: Client, key: str) -> None:
    binary = key.encode() + b"\xff"
    client.put(binary, "1")
    with client.cache(key) as cache:
        assert cache.ready(TIMEOUT)[binary].text == "1"


def test_a_cache_follows_its_prefix(client: Client, key: str) -> None:
    client.put(key + "b", "1")
    with client.cache(key) as cache:
        first = cache.ready(TIMEOUT)
        changes = cache.changes()
        assert next(changes).keys == (key + "b",)

        written = client.txn(then=[Operation.delete(key + "b"), Operation.put(key + "z", "2"), Operation.put(key, "3")])
        second = cache.wait_for(written.revision, TIMEOUT)
        assert list(second.values()) == list(client.list(key, revision=second.revision))
        assert list(first) == [key + "b"]
        assert not second.is_stale
        assert cache.age < math.inf
        assert next(changes).keys == (key, key + "b", key + "z")

        elsewhere = client.put("elsewhere", "a")
        assert cache.wait_for(elsewhere.revision, TIMEOUT) == second
    assert list(changes) == []


def test_unknown_is_not_empty(client: Client, key: str) -> None:
    with Client(free_address()) as lost, lost.cache(key) as unknown:
        with pytest.raises(NotReadyError):
            unknown.ready(0.2)
        with pytest.raises(NotReadyError):
            unknown.snapshot()
        assert unknown.age == math.inf
    with client.cache(key) as empty:
        assert empty.ready(TIMEOUT) == {}


def test_a_snapshot_never_shows_half_a_transaction(client: Client, proxied: Client, proxy: Proxy, key: str) -> None:
    with proxied.cache(key) as cache:
        cache.ready(TIMEOUT)
        # The watch stalls halfway through the transaction, again and again.
        proxy.cut_after = 4000
        written = client.txn(then=[Operation.put(f"{key}{number}", bytes(500)) for number in range(10)])
        wait_until(lambda: proxy.faults >= 2)
        assert len(cache.snapshot()) == 0
        proxy.cut_after = None
        assert len(cache.wait_for(written.revision, TIMEOUT)) == 10


def test_a_listing_of_several_pages(client: Client, key: str) -> None:
    for batch in range(11):
        client.txn(then=[Operation.put(f"{key}{batch}/{number}", "a") for number in range(100)])
    with client.cache(key) as cache:
        assert len(cache.ready(TIMEOUT)) == 1100


def test_a_cache_lists_again_after_a_compaction(
    client: Client, proxied: Client, proxy: Proxy, node: Server, key: str
) -> None:
    client.put(key + "old", "a")
    with proxied.cache(key) as cache:
        cache.ready(TIMEOUT)
        proxy.cut_after = 0
        client.delete(key + "old")
        client.put(key + "new", "a")
        last = client.put(key + "new", "b")
        run_muster("-e", node.address, "cluster", "compact", str(last.revision))
        assert list(cache.snapshot()) == [key + "old"]
        proxy.cut_after = None
        assert list(cache.wait_for(last.revision, TIMEOUT)) == [key + "new"]


def test_the_file_lets_a_cache_start_without_the_cluster(
    client: Client, node: Server, key: str, tmp_path: Path
) -> None:
    file = tmp_path / "cache.json"
    client.put(key.encode() + b"\xff", b"\x00", content_type="a/b")
    with client.cache(key, file=file) as cache:
        saved = cache.wait_for(client.put(key + "a", "1").revision, TIMEOUT)

    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [file]
    contents = json.loads(file.read_text())
    listing = get_json(node.address, f"/kv?prefix={key}")
    for item in listing["items"]:
        item["value"] = item.pop("base64", None) or base64.b64encode(item.pop("text").encode()).decode()
    assert contents.pop("saved_at_ms") > 0
    assert contents == {
        "format": 1,
        "cluster": client.cluster_id,
        "prefix": key,
        "revision": saved.revision,
        "entries": listing["items"],
    }

    with Client(free_address()) as lost, lost.cache(key, file=file) as cache:
        assert cache.snapshot() == saved
        assert cache.snapshot().is_stale
        with pytest.raises(NotReadyError):
            cache.ready(0)
    with client.cache(key, file=file) as cache:
        assert not cache.ready(TIMEOUT).is_stale


def empty_file_with(**fields: object) -> str:
    valid = {"format": 1, "cluster": "c", "prefix": "p/", "revision": 1, "saved_at_ms": 0, "entries": []}
    return json.dumps(valid | fields)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"format": 2}',
        pytest.param("[" * 100_000, id="deeply nested"),
        pytest.param(empty_file_with(prefix="other/"), id="another prefix"),
        pytest.param(empty_file_with(entries={}), id="entries are not a list"),
        pytest.param(empty_file_with(revision=-1), id="negative revision"),
        pytest.param(empty_file_with(saved_at_ms=10**400), id="huge time"),
    ],
)
def test_an_unusable_file_is_ignored(text: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "cache.json"
    file.write_text(text)
    with Client(free_address()) as lost, lost.cache("p/", file=file) as cache, pytest.raises(NotReadyError):
        cache.snapshot()
    assert "ignoring the cache file" in caplog.text


TABLE = (Path(__file__).parents[2] / "testdata/cache_files.txt").read_text().splitlines()


@pytest.mark.parametrize("line", [line for line in TABLE if line and not line.startswith("#")])
def test_a_cache_replaces_only_its_own_file(
    client: Client, line: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    expected, _, text = line.partition(" ")
    file = tmp_path / "cache.json"
    file.write_text(text.strip())
    with client.cache("p/", file=file) as cache:
        cache.ready(TIMEOUT)
    assert ("ignoring the cache file" in caplog.text) == (expected != "load")
    assert ("leaves it alone" in caplog.text) == (file.read_text() == text.strip()) == (expected == "leave")


def test_a_file_that_appears_later_is_left_alone(client: Client, key: str, tmp_path: Path) -> None:
    file = tmp_path / "cache.json"
    with client.cache(key, file=file) as cache:
        wait_until(file.exists)
        file.write_text("port = 80")
        cache.wait_for(client.put(key, "a").revision, TIMEOUT)
    assert file.read_text() == "port = 80"


def test_the_last_copy_of_an_unrelated_cluster_is_kept(client: Client, key: str, tmp_path: Path) -> None:
    file = tmp_path / "cache.json"
    old = empty_file_with(cluster="lost", prefix=key)
    file.write_text(old)
    client.put(key, "a")
    with client.cache(key, file=file) as cache:
        cache.ready(TIMEOUT)
    assert json.loads(file.read_text())["cluster"] == client.cluster_id
    assert (tmp_path / "cache.json.lost").read_text() == old


@pytest.mark.slow
def test_a_cache_becomes_stale_in_an_outage_and_recovers(servers: Servers) -> None:
    node = servers.start_node()
    with Client(node.address) as client, client.cache("") as cache:
        cache.wait_for(client.put("k", "a").revision, TIMEOUT)
        with node.paused():
            wait_until(lambda: cache.snapshot().is_stale)
            assert cache.age > 10
            assert list(cache.snapshot()) == ["k"]
        wait_until(lambda: not cache.snapshot().is_stale)


@pytest.mark.slow
def test_a_replaced_cluster_is_reported_and_an_empty_one_wipes_nothing(servers: Servers, tmp_path: Path) -> None:
    registry = servers.start_registry()
    node = servers.start_node("-r", f"http://{registry.address}")
    with Client(node.address, registries=registry.address, timeout=TIMEOUT) as client, client.cache("p/") as cache:
        client.put("p/saved", "a")
        run_muster("-e", node.address, "backup", tmp_path / "backup")
        cache.wait_for(client.put("p/lost", "a").revision, TIMEOUT)
        changes = cache.changes()
        next(changes)

        replace_cluster(node, tmp_path / "backup")
        restored = next(changes)
        assert (restored.is_cluster_replaced, restored.keys) == (True, ("p/lost",))

        node.kill()
        replace_cluster(registry)
        replace_cluster(node)
        emptied = next(changes)
        assert isinstance(emptied.error, DataLossError)
        assert list(emptied.snapshot) == ["p/saved"]
        assert emptied.snapshot.is_stale

        run_muster("-e", node.address, "put", "p/new", "a")
        refilled = next(changes)
        assert (refilled.is_cluster_replaced, refilled.error, list(refilled.snapshot)) == (True, None, ["p/new"])
