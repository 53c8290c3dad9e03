"""A client with certificates never talks to a node in plain text."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from harness import TIMEOUT, FakeServer, Server, http_response

from muster_client import Client, ProtocolError, UnavailableError

TLS_HANDSHAKE = b"\x16"


@pytest.fixture
def impostor() -> Iterator[FakeServer]:
    """Responds like a node, in plain text."""
    headers = ["muster-node: n", 'etag: "1"', "muster-create-revision: 1"]
    with closing(FakeServer(http_response(200, "forged", *headers))) as server:
        yield server


@pytest.fixture(params=["profile", "ca"])
def certificates(request: pytest.FixtureRequest, secured: tuple[Server, Path]) -> dict[str, Any]:
    _, profile = secured
    return {"profile": profile} if request.param == "profile" else {"ca": profile / "ca.pem"}


def test_an_http_endpoint_is_reached_with_tls(impostor: FakeServer, certificates: dict[str, Any]) -> None:
    with Client(
        f"http://{impostor.address}", user="u", password="p", attempt_timeout=TIMEOUT, **certificates
    ) as client:
        with pytest.raises(UnavailableError):
            client.get("k")
    assert {request[:1] for request in impostor.requests} == {TLS_HANDSHAKE}


def test_an_old_http_endpoint_works_with_a_profile(secured: tuple[Server, Path], key: str) -> None:
    node, profile = secured
    with Client(f"http://{node.address}", profile=profile, timeout=TIMEOUT, attempt_timeout=TIMEOUT) as client:
        assert client.put(key, "a").created


@pytest.mark.usefixtures("slow_registry")
def test_a_registry_cannot_turn_tls_off(impostor: FakeServer, certificates: dict[str, Any]) -> None:
    listing = {"nodes": [{"id": "n", "http": f"http://{impostor.address}", "cluster_id": None}]}
    with closing(FakeServer(http_response(200, json.dumps(listing)))) as registry:
        with Client(registries=f"http://{registry.address}", token="t", **certificates) as client:
            with pytest.raises(UnavailableError, match="must not have a scheme"):
                client.get("k")
    assert impostor.requests == []


def test_a_redirect_is_not_followed(impostor: FakeServer) -> None:
    with closing(FakeServer(http_response(307, "", f"location: http://{impostor.address}/kv/k"))) as server:
        with Client(server.address, timeout=TIMEOUT) as client, pytest.raises(ProtocolError, match="307"):
            client.get("k")
    assert impostor.requests == []
