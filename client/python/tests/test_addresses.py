"""Which cluster a client reaches, and how it introduces itself there."""

import json
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from harness import TIMEOUT, FakeServer, Proxy, Server, Servers, http_response

from muster_client import Client, InvalidArgumentError, PermissionDeniedError, UnavailableError

TABLE = Path(__file__).parents[2] / "testdata" / "addresses.txt"
CASES = [line for line in TABLE.read_text().splitlines() if line and not line.startswith("#")]


def parse(cell: str) -> dict[str, str]:
    return dict(setting.split("=") for setting in cell.replace("registry=", "registry_address=").split())


def list_hosts(urls: tuple[str, ...]) -> str:
    return ",".join(sorted(str(urlsplit(url).hostname) for url in urls))


@pytest.mark.parametrize("case", CASES)
def test_addresses_follow_the_shared_table(case: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code, environment, file, expected = map(str.strip, case.split("|"))
    config = tmp_path / "muster.toml"
    config.write_text("".join(f"{name} = {value!r}\n" for name, value in parse(file).items()))
    for name, value in {**parse(environment), "config": str(config)}.items():
        monkeypatch.setenv(f"MUSTER_{name.upper()}", value)
    given = parse(code)
    try:
        client = Client(given.get("endpoint"), registries=given.get("registry_address"), cluster=given.get("cluster"))
    except InvalidArgumentError:
        outcome = "error"
    else:
        settings = client._engine.cluster.settings
        name = settings.cluster if settings.checks_cluster_name else ""
        found = {"endpoint": list_hosts(settings.endpoints), "registry": list_hosts(settings.registries)}
        outcome = " ".join(f"{kind}={value}" for kind, value in {**found, "cluster": name}.items() if value)
    assert outcome == expected


def test_a_node_with_another_name_gets_no_request(node: Server, client: Client, key: str) -> None:
    with Client(node.address, cluster="staging", timeout=TIMEOUT) as stranger:
        with pytest.raises(UnavailableError, match="cluster 'muster', not to 'staging'") as failure:
            stranger.put(key, "a")
        assert (failure.value.code, failure.value.maybe_applied) == ("wrong_cluster", False)
        with pytest.raises(UnavailableError, match="not to 'staging'"):
            stranger.get(key)
    assert client.get(key) is None


def test_the_name_is_checked_once(proxy: Proxy, key: str) -> None:
    with Client(proxy.address, cluster="muster", discovery=False, timeout=TIMEOUT) as client:
        client.put(key, "a")
        proxy.requests.clear()
        client.put(key, "b")
    assert b"PUT /kv/" in proxy.requests
    assert b"/livez" not in proxy.requests


@pytest.mark.slow
def test_the_name_picks_the_cluster_among_the_endpoints(node: Server, servers: Servers, key: str) -> None:
    staging = servers.start_node("--cluster", "stäging 1")
    endpoints = [node.address, node.address.replace("127.0.0.1", "localhost"), staging.address]
    for _ in range(5):
        with Client(endpoints, cluster="stäging 1", timeout=TIMEOUT) as client:
            client.increment(key)
    with Client(node.address) as production:
        assert production.get(key) is None


def test_a_node_of_5_0_has_its_name_in_its_health_report() -> None:
    with closing(FakeServer(http_response(200, '{"cluster": "prod"}', "muster-node: a", "muster-cluster: A"))) as old:
        with Client(old.address, cluster="staging", timeout=TIMEOUT) as client:
            with pytest.raises(UnavailableError, match="cluster 'prod', not to 'staging'"):
                client.put("k", "a")
        assert {request.split()[1] for request in old.requests} == {b"/livez", b"/cluster/health"}


def test_a_refused_network_is_reported_by_nodes_and_registries() -> None:
    refusal = {"error": {"code": "forbidden", "message": "see --allowed-networks", "outcome": "not_applied"}}
    with closing(FakeServer(http_response(403, json.dumps(refusal)))) as server:
        for name in (None, "prod"):
            with Client(server.address, cluster=name, timeout=TIMEOUT) as client:
                with pytest.raises(PermissionDeniedError, match="--allowed-networks"):
                    client.put("k", "a")
        with Client(registries=server.address, wait_for_ready=True, timeout=TIMEOUT) as client:
            with pytest.raises(UnavailableError, match="--allowed-networks"):
                client.put("k", "a")
        assert all(b"\r\nsec-muster-client: 1\r\n" in request for request in server.requests if request)
