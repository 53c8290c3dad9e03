"""Responses that only a proxy or a hostile server sends."""

import json
from contextlib import closing

import pytest
from harness import TIMEOUT, FakeServer, Proxy, http_response

from muster_client import Client, UnavailableError

HEAD = b'HTTP/1.1 200 OK\r\nMuster-Node: n\r\nETag: "1"\r\nMuster-Create-Revision: 1\r\n'


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(HEAD + b"\r\nvalue", id="ends with the connection"),
        pytest.param(HEAD + b"transfer-encoding: chunked\r\n\r\n2\r\nva\r\n3\r\nlue\r\n0\r\n\r\n", id="chunked"),
        pytest.param(b"HTTP/1.1 103 Hints\r\n\r\n" + HEAD + b"content-length: 5\r\n\r\nvalue", id="after a 1xx"),
        pytest.param(HEAD + b"content-length: 5\r\n\r\nvalue" + http_response(200, "extra"), id="before another"),
    ],
)
def test_a_complete_body_is_returned(response: bytes) -> None:
    with closing(FakeServer(response)) as server, Client(server.address, discovery=False, timeout=TIMEOUT) as client:
        for _ in range(2):
            entry = client.get("k")
            assert entry
            assert entry.value == b"value"


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(HEAD + b"content-length: 5\r\n\r\nval", id="cut short"),
        pytest.param(HEAD + b"transfer-encoding: chunked\r\n\r\n3\r\nval\r\n", id="without the last chunk"),
        pytest.param(HEAD + b"content-encoding: gzip\r\n\r\nval", id="compressed"),
        pytest.param(b"SSH-2.0-OpenSSH\r\n", id="not HTTP"),
    ],
)
def test_anything_else_is_not_taken_for_a_value(response: bytes) -> None:
    with closing(FakeServer(response)) as server, Client(server.address, discovery=False) as client:
        with pytest.raises(UnavailableError):
            client.get("k", timeout=0.1)


@pytest.mark.usefixtures("slow_registry")
def test_a_registry_cannot_inject_a_request(proxy: Proxy) -> None:
    record = {"name": "muster", "cluster_id": "a\r\n\r\nDELETE /kv?all=true HTTP/1.1", "seen": []}
    with closing(FakeServer(http_response(200, json.dumps({"nodes": [], "clusters": [record]})))) as registry:
        with Client(proxy.address, registries=registry.address, timeout=TIMEOUT) as client:
            with pytest.raises(UnavailableError, match="control character"):
                client.get("k")
    assert not proxy.requests
