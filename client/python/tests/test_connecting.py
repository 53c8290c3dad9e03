"""Settings, credentials and registries."""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from harness import TIMEOUT, Proxy, Server, Servers, free_address, run_muster, wait_until

from muster_client import AuthenticationError, Client, InvalidArgumentError, PermissionDeniedError, UnavailableError


def test_arguments_override_variables_which_override_the_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert Client().endpoints == ("http://127.0.0.1:8050",)
    config = tmp_path / "muster.toml"
    config.write_text('endpoint = ["file:1"]\nno-discovery = true\noutput = "json"\n')
    monkeypatch.setenv("MUSTER_CONFIG", str(config))
    monkeypatch.setenv("MUSTER_ENDPOINT", "")
    assert Client().endpoints == ("http://file:1",)
    monkeypatch.setenv("MUSTER_ENDPOINT", "https://a:1, [::1]:2,")
    assert sorted(Client().endpoints) == ["https://[::1]:2", "https://a:1"]
    assert Client("argument").endpoints == ("http://argument:8050",)
    assert Client("https://argument").endpoints == ("https://argument:443",)
    assert repr(Client(registries="registry")) == "<Client of http://registry:8080>"
    assert Client(trust_env=False).endpoints == ("http://127.0.0.1:8050",)


def test_the_secret_is_refused_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MUSTER_SECRET", "secret")
    with pytest.raises(InvalidArgumentError, match="muster user profile"):
        Client()


@pytest.mark.parametrize(
    "settings",
    [
        *({"endpoints": wrong} for wrong in ("", "http://", "ftp://a:1", "a:1/kv", "a b", "a:99999", "u@a:1", "a:0")),
        {"cluster": "a/b"},
        {"timeout": 0},
        {"consistency": "stale"},
        {"user": "alice"},
        {"password": "secret"},
        {"token": "a\nb"},
        {"cert": __file__},
        {"ca": __file__},
        {"profile": "/no/such/profile"},
    ],
    ids=str,
)
def test_bad_settings_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError):
        Client(**settings)


def test_web_proxies_are_ignored(node: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://{free_address()}")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with Client(node.address) as client:
        assert client.get("absent") is None


@pytest.mark.slow
def test_nodes_are_found_through_a_registry(servers: Servers) -> None:
    registry = servers.start_registry()
    node = servers.start_node("-r", f"http://{registry.address}", "--cluster", "shop")
    with Client(registries=[free_address(), registry.address], cluster="shop") as client:
        client.put("k", "a")
        assert client.endpoints == (f"http://{node.address}",)

    mistakes: dict[str, dict[str, Any]] = {
        "knows no node": {"registries": registry.address},
        "a node, not a registry": {"registries": node.address},
    }
    for message, settings in mistakes.items():
        with Client(**settings) as client, pytest.raises(UnavailableError, match=message):
            client.get("k")


@pytest.mark.slow
def test_a_registry_is_not_mistaken_for_an_empty_node(servers: Servers) -> None:
    with Client(servers.start_registry().address) as client, pytest.raises(UnavailableError, match="a registry"):
        client.get("k")


@pytest.mark.slow
def test_passwords_and_tokens(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    node = servers.start_node()
    run_muster("-e", node.address, "user", "add", "root", stdin="pass:wörd\n")
    with Client(node.address) as anonymous, pytest.raises(AuthenticationError):
        anonymous.get("k")

    monkeypatch.setenv("MUSTER_USER", "root")
    monkeypatch.setenv("MUSTER_PASSWORD", "pass:wörd")
    with Client(node.address, timeout=TIMEOUT) as client:
        client.put("k", "a")

    token = run_muster("-e", node.address, "user", "login")
    with Client(node.address, token=token) as client, client.watch_prefix() as events, client.cache("") as cache:
        cache.ready(TIMEOUT)
        run_muster("-e", node.address, "user", "logout", "root")
        # Neither goes silent once the token is no longer valid.
        with pytest.raises(AuthenticationError):
            next(events)
        assert isinstance(wait_until(lambda: cache.error), AuthenticationError)
        client.set_token(run_muster("-e", node.address, "user", "login"))
        assert client.get("k")
        wait_until(lambda: cache.error is None)


def test_the_key_of_a_certificate(secured: tuple[Server, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    node, profile = secured
    for name, file in (("CA", "ca"), ("CERT", "cert"), ("CERT_KEY", "key")):
        monkeypatch.setenv(f"MUSTER_{name}", str(profile / f"{file}.pem"))
    with Client(node.address, timeout=TIMEOUT) as client:
        assert client.get("absent") is None


@pytest.mark.slow
def test_a_profile_of_a_cluster_with_a_secret(servers: Servers, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    profile = tmp_path / "profile"
    run_muster("secret", "new", secret)
    node = servers.start_node("--secret", secret)

    def administer(command: str) -> None:
        run_muster("-e", node.address, "--secret", secret, *command.split())

    for command in ("role add web", "role allow web readwrite --prefix web/", "user add shop --no-password"):
        administer(command)
    administer("user grant shop web")
    administer(f"user profile shop {profile}")

    with Client(node.address, profile=profile) as client:
        client.put("web/k", "a")
        with pytest.raises(PermissionDeniedError):
            client.register("other", "a")
        with pytest.raises(PermissionDeniedError), client.cache("other") as cache:
            cache.ready(TIMEOUT)

        administer("user logout shop")
        with pytest.raises(PermissionDeniedError, match="revoked"):
            client.get("web/k")
        administer(f"user profile shop {profile}")
        wait_until(lambda: _can_read(client))

    with Client(f"https://{node.address}") as stranger, pytest.raises(UnavailableError, match="not trusted"):
        stranger.get("web/k")

    if sys.platform == "linux":
        # The node's certificate lacks this address, as it lacks that of a published Docker port.
        with closing(Proxy(node.address, "127.0.0.9")) as proxy, Client(proxy.address, profile=profile) as client:
            assert client.get("web/k")


@pytest.mark.slow
def test_a_watch_ends_with_its_profile_unless_that_is_replaced(secured: tuple[Server, Path], tmp_path: Path) -> None:
    node, profile = secured

    def write_profile(name: str, *flags: str) -> Path:
        secret = profile.parent / "secret"
        run_muster("-e", node.address, "--secret", secret, "user", "profile", "root", tmp_path / name, *flags)
        return tmp_path / name

    with (
        Client(node.address, profile=write_profile("renewed", "--ttl=5s")) as renewed,
        Client(node.address, profile=write_profile("brief", "--ttl=5s")) as brief,
        renewed.watch_key("expiry") as lasting,
        brief.watch_key("expiry") as ending,
    ):
        write_profile("renewed", "--ttl=1h")
        for call in (lambda: next(ending), lambda: brief.put("expiry", "")):
            with pytest.raises(AuthenticationError, match="this profile has expired"):
                call()
        written = renewed.put("expiry", "")
        assert next(lasting).revision == written.revision


def _can_read(client: Client) -> bool:
    try:
        return client.get("web/k") is not None
    except PermissionDeniedError:
        return False
