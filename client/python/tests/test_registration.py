"""Service registration, and the example that uses it."""

from contextlib import ExitStack

import pytest
from harness import PACKAGE_DIR, TIMEOUT, Server, Servers, python_process, replace_cluster, run_muster, wait_until

from muster_client import Client, ClosedError, NotReadyError, RefusedError, UnavailableError


def test_keys_share_a_lease_and_come_back_after_its_loss(client: Client, node: Server, key: str) -> None:
    with client.register({key + "a": "1", key + "b": "2"}, ttl=600) as registration:
        assert registration.is_registered
        [lease] = {entry.lease for entry in client.list(key)}
        run_muster("-e", node.address, "lease", "revoke", str(lease))
        entries = wait_until(lambda: list(client.list(key)))
        assert [entry.text for entry in entries] == ["1", "2"]
        assert entries[0].lease != lease
    assert registration.status == "closed"
    assert list(client.list(key)) == []


def test_two_registrations_do_not_fight_over_a_key(client: Client, key: str) -> None:
    with client.register(key, "first", ttl=600) as first:
        with client.register(key, "second", ttl=600):
            wait_until(lambda: first.status == "superseded")
        first.wait(TIMEOUT)
        assert [event.value for event in client.history(key)] == [b"first", None, b"second", b"first"]


@pytest.mark.slow
def test_a_registration_starts_in_an_outage_and_follows_a_replacement(servers: Servers) -> None:
    registry = servers.start_registry()
    node = servers.start_node("-r", f"http://{registry.address}")
    node.kill()
    with Client(node.address, registries=registry.address) as client, client.register("k", "a", ttl=3) as registration:
        assert registration.status == "pending"
        node.start()
        registration.wait(TIMEOUT)
        node.kill()
        replace_cluster(registry)
        replace_cluster(node)
        with Client(node.address) as reader:
            entry = wait_until(lambda: reader.get("k"))
            with reader.watch_key("k", start_revision=entry.modify_revision + 1) as events:
                assert events.poll(7) is None, "the lease was not renewed"


def test_the_example_counts_exactly(client: Client, node: Server) -> None:
    example = PACKAGE_DIR / "examples/worker.py"
    assert len(example.read_text().splitlines()) <= 35
    with ExitStack() as stack:
        workers = [stack.enter_context(python_process(node.address, example, name, "3")) for name in ("ann", "bob")]
        outputs = [worker.communicate() for worker in workers]
    assert [errors for _, errors in outputs] == ["", ""]
    assert "workers/ann" in outputs[0][0]
    assert [entry.text for entry in client.list("counter")] == ["6"]
    assert list(client.list("workers/")) == []


def test_a_paused_registration_has_no_keys_and_leaves_them_to_a_successor(client: Client, key: str) -> None:
    with client.register(key, "first", ttl=600, paused=True) as first:
        first.pause()
        assert (first.status, list(client.history(key))) == ("paused", [])
        for _ in range(2):
            first.resume()
            first.resume()
            first.wait(TIMEOUT)
            assert client.get(key)
            first.pause()
            assert (first.status, client.get(key)) == ("paused", None)
        with pytest.raises(NotReadyError, match="still paused"):
            first.wait(0)
        with client.register(key, "second", ttl=600):
            first.resume()
            wait_until(lambda: first.status == "superseded")
        first.wait(TIMEOUT)
    with pytest.raises(ClosedError):
        first.resume()
    with pytest.raises(RefusedError):
        client.register(key, bytes(3 << 20), paused=True)


@pytest.mark.slow
def test_a_pause_during_an_outage_removes_the_keys_afterwards(servers: Servers) -> None:
    node = servers.start_node()
    with Client(node.address, timeout=2) as client, client.register("k", "a", ttl=600) as registration:
        node.kill()
        with pytest.raises(UnavailableError):
            registration.pause()
        with client.register("other", "", paused=True) as other:
            assert (registration.status, other.status) == ("paused", "paused")
        node.start()
        wait_until(lambda: client.get("k") is None)
        registration.pause()
        node.kill()
        registration.close()
