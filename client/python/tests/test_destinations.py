"""A call reaches one cluster, and a login only the servers that the user meant. `failures.txt` has more scenarios."""

import asyncio
import json
from contextlib import closing
from pathlib import Path

import pytest
from harness import TIMEOUT, FakeServer, Proxy, Server, Servers, get_json, http_get, http_response, run_muster

from muster_client import AsyncClient, AuthenticationError, Client, InvalidArgumentError, UnavailableError
from muster_client._core.recipients import Recipients
from muster_client._core.votes import Vote, find_leaders


def read_table(name: str) -> list[str]:
    lines = (Path(__file__).parents[2] / "testdata" / name).read_text().splitlines()
    return [" ".join(line.split()) for line in lines if line and not line.startswith("#")]


def parse_vote(text: str) -> Vote:
    text, _, replaces = text.partition("replaces")
    text, _, name = text.partition("named")
    kind, cluster, *successor = text.split()
    vote = Vote(cluster, tuple(replaces.split()), name.strip() or None)
    return vote.for_successor(successor[0]) if kind == "fenced" else vote


@pytest.mark.parametrize("line", read_table("votes.txt"))
def test_votes_follow_the_shared_table(line: str) -> None:
    heard, verdict = line.split(" -> ")
    want, _, heard = heard.rpartition(": ")
    votes = [parse_vote(text) for text in heard.split(", ") if text != "new"]
    expected = [word for word in verdict.split() if word not in ("tie", "none")]
    for order in (votes, votes[::-1]):
        assert find_leaders(order, want.removeprefix("want ") or None) == expected


@pytest.mark.parametrize("line", read_table("logins.txt"))
def test_recipients_follow_the_shared_table(line: str) -> None:
    heard, expected = line.split(" -> ")
    events = [event.split() for event in heard.split(", ")]
    recipients = Recipients([it[1] for it in events if it[0] == "given"], has_own_ca=["ca"] in events)
    for source, verb, node in (event for event in events if len(event) == 3):
        {"names": recipients.add_members, "lists": recipients.add_registered}[verb](source, [node])
    verdict, node = expected.split()
    assert (node in recipients) == (verdict == "send")


def test_endpoints_of_two_clusters_are_refused(node: Server, servers: Servers, key: str) -> None:
    other = servers.start_node()
    both = [node.address, other.address]

    async def put() -> None:
        async with AsyncClient(both, timeout=TIMEOUT) as client:
            await client.put(key, "a")

    with pytest.raises(InvalidArgumentError) as failure:
        asyncio.run(put())
    for address in both:
        assert address in str(failure.value)
        assert get_json(address, "/cluster/members")["cluster_id"] in str(failure.value)
    with Client(both, timeout=TIMEOUT) as client:
        with pytest.raises(InvalidArgumentError):
            next(client.watch_prefix(key))
        other.kill()
        with pytest.raises(InvalidArgumentError, match="unrelated clusters"):
            client.put(key, "a")
    assert http_get(node.address, f"/kv/{key}")[0] == 404


def test_a_login_waits_until_the_server_needs_no_tls(secured: tuple[Server, Path], servers: Servers) -> None:
    node = servers.start_node()
    run_muster("-e", node.address, "user", "add", "root", stdin="hunter2\n")
    with closing(Proxy(node.address)) as tap:
        with Client(tap.address, user="root", password="hunter2", discovery=False, timeout=TIMEOUT) as client:
            for _ in range(3):
                client.put("k", "a")
            assert tap.requests.count(b"authorization") >= 3
    with closing(Proxy(secured[0].address)) as tap:
        with Client(tap.address, token="t") as client, pytest.raises(AuthenticationError, match="needs TLS"):
            client.put("k", "a")
        assert b"/version" in tap.requests
        assert b"authorization" not in tap.requests


def test_a_new_token_is_checked_on_an_idle_connection(proxy: Proxy, proxied: Client) -> None:
    proxied.get("k")
    proxied.set_token("t")
    proxied.get("k")
    assert 0 < proxy.requests.find(b"/version") < proxy.requests.find(b"authorization")


@pytest.mark.usefixtures("slow_registry")
def test_a_new_token_does_not_follow_a_registry(proxy: Proxy) -> None:
    # The client does not take this address for loopback, although a connection to it does not leave the machine.
    port = proxy.address.rpartition(":")[2]
    listing = {"nodes": [{"id": "n", "http": f"0.0.0.0:{port}", "observed_ip": "0.0.0.0", "cluster_id": None}]}
    with closing(FakeServer(http_response(200, json.dumps(listing)))) as registry:
        with Client(registries=registry.address, discovery=False, timeout=TIMEOUT) as client:
            assert client.get("k") is None
            client.set_token("t")
            with pytest.raises(UnavailableError, match="token was not sent"):
                client.get("k", timeout=0.5)
    assert b"authorization" not in proxy.requests
