"""The consistency of reads, and nodes without a leader."""

import re
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from harness import TIMEOUT, FakeServer, Proxy, Server, Servers, get_json, http_response, wait_until

from muster_client import Client, InvalidArgumentError, UnavailableError


def test_every_read_names_its_consistency(proxied: Client, proxy: Proxy, key: str) -> None:
    proxied.put(key, "a")
    proxied.get(key)
    proxied.get(key, min_revision=1, consistency="linearizable")
    list(proxied.list(key))
    list(proxied.history(key))
    proxied.get(key, consistency="local")
    proxied.get(key, max_staleness=5)
    proxied.get(key, min_revision=1)
    proxied.get(key, revision=proxied.revision)
    sent = [re.findall(rb"consistency=(\w+)", line) for line in re.findall(rb"GET /(?:kv|history).*", proxy.requests)]
    assert sent == [[b"linearizable"]] * 4 + [[b"local"]] * 4


def test_the_argument_overrides_the_variable_which_overrides_the_profile(
    secured: tuple[Server, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(client: Client) -> str:
        return client._engine.cluster.settings.consistency

    profile = shutil.copytree(secured[1], tmp_path / "profile")
    assert resolve(Client(profile=profile)) == "linearizable"
    (profile / "consistency").write_text("stale")
    with pytest.raises(InvalidArgumentError, match="profile/consistency"):
        Client(profile=profile)
    (profile / "consistency").write_text(" local\n")
    monkeypatch.setenv("MUSTER_PROFILE_DIR", str(profile))
    assert resolve(Client()) == "local"
    monkeypatch.setenv("MUSTER_CONSISTENCY", "linearizable")
    assert resolve(Client()) == "linearizable"
    assert resolve(Client(consistency="local")) == "local"


def value_response(value: str, *headers: str) -> bytes:
    node = ["muster-node: n", "muster-cluster: c"]
    return http_response(200, value, *node, 'etag: "1"', "muster-create-revision: 1", *headers)


def test_local_reads_leave_a_node_without_a_leader() -> None:
    with closing(FakeServer(value_response("old"))) as one, closing(FakeServer(value_response("old"))) as two:
        with Client([one.address, two.address], discovery=False, consistency="local") as client:
            first, other = (one, two) if client.endpoints[0].endswith(one.address) else (two, one)
            started = time.monotonic()
            assert all(client.get("k") for _ in range(20))
            assert 0 < sum(b"GET /kv" in it for it in other.requests) <= time.monotonic() - started + 1

            other.response = value_response("new", "muster-leader: n", "muster-staleness-ms: 1500")
            entry = wait_until(lambda: (entry := client.get("k")) and entry.text == "new" and entry)
            assert entry
            assert entry.staleness == 1.5
            first.requests.clear()
            client.get("k")
            assert first.requests == []


def test_a_local_read_at_a_node_with_a_leader_asks_no_other_node(node: Server, key: str) -> None:
    with closing(Proxy(node.address)) as one, closing(Proxy(node.address)) as two:
        with Client([one.address, two.address], discovery=False, consistency="local") as client:
            assert (client.get(key), list(client.list(key)), list(client.history(key))) == (None, [], [])
            assert "leader" not in client._engine.discovery._searches


@pytest.mark.slow
def test_only_local_reads_and_caches_work_without_a_quorum(servers: Servers) -> None:
    nodes = servers.start_nodes(3)
    survivor = nodes[0]
    wait_until(lambda: str(get_json(survivor.address, "/cluster/members")).count("'voter'") == 2)
    with Client([node.address for node in nodes], timeout=TIMEOUT) as client, client.cache("") as cache:
        for key in "ab":
            cache.wait_for(client.put(key, "1").revision, TIMEOUT)
        with Client(survivor.address, discovery=False, timeout=TIMEOUT) as reader:
            current = reader.get("b")
        for node in nodes[1:]:
            node.kill()
        wait_until(lambda: get_json(survivor.address, "/cluster/members")["leader"] is None)

        with pytest.raises(UnavailableError, match='pass consistency="local"'):
            client.get("b", timeout=3)
        stale = client.get("b", consistency="local")
        assert stale
        assert stale == current
        listing = client.list(consistency="local", page_size=1)
        assert [entry.key for entry in listing] == list(cache.snapshot()) == ["a", "b"]
        assert len(list(client.history("b", consistency="local"))) == 1
        assert min(stale.staleness or 0, listing.staleness or 0) > 2


def test_reads_return_the_remaining_ttl_on_request(client: Client, key: str) -> None:
    client.put(key + "/a", "a", ttl=3600)
    client.put(key + "/b", "b")
    client.ring.put(key, "c", ttl=3600)
    expiring, lasting = client.list(key + "/", with_ttl=True)
    for entry in (expiring, client.get(key + "/a", with_ttl=True), client.ring.get(key, with_ttl=True)):
        assert entry is not None
        assert entry.ttl is not None
        assert 3000 < entry.ttl <= 3600
    for entry in (lasting, client.get(key + "/a"), client.ring.get(key)):
        assert entry is not None
        assert entry.ttl is None
