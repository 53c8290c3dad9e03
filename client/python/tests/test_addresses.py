"""Which cluster a client reaches, and how it introduces itself there."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest
from harness import TIMEOUT, Server, Servers

from muster_client import Client, InvalidArgumentError, UnavailableError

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


@pytest.mark.slow
def test_the_name_picks_the_cluster_among_the_endpoints(node: Server, servers: Servers, key: str) -> None:
    staging = servers.start_node("--cluster", "stäging 1")
    endpoints = [node.address, node.address.replace("127.0.0.1", "localhost"), staging.address]
    for _ in range(5):
        with Client(endpoints, cluster="stäging 1", timeout=TIMEOUT) as client:
            client.increment(key)
    with Client(node.address) as production:
        assert production.get(key) is None
