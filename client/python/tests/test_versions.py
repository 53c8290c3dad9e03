"""Messages, authors, and versions that outlast the history."""

import asyncio

import pytest
from harness import TIMEOUT, Server, Servers, run_muster

from muster_client import AsyncClient, Client, CompactedError, InvalidArgumentError, Operation


def test_every_write_has_a_message_that_outlasts_the_history(servers: Servers) -> None:
    node = servers.start_node()
    run_muster("-e", node.address, "cluster", "keep-versions", "k/", "10")
    messages = ["a b&c=d+e%20#?", "increment", "update", "delete", "txn", "設定"]
    with Client(node.address, timeout=TIMEOUT) as client:
        with client.watch_prefix("k/", authors=True) as events, client.watch_key("k/a") as plain:
            first = client.put("k/a", "1", message=messages[0])
            client.increment("k/a", message=messages[1])
            client.update("k/a", lambda _: "3", message=messages[2])
            client.delete("k/a", message=messages[3])
            client.txn(then=[Operation.put("k/a", "4")], message=messages[4])
            client.delete_prefix("k/", message=messages[5])
            watched = [next(events) for _ in messages]
            assert next(plain).author is None
        assert [event.message for event in watched] == messages
        assert all(event.author == "(anonymous)" and event.time for event in watched)

        client.put("other", "")
        run_muster("-e", node.address, "cluster", "compact", "--all")
        assert list(client.history("k/a")) == watched[::-1]
        assert next(client.history("k/a", revision=first.revision)).value == b"1"
        with pytest.raises(CompactedError):
            client.get("k/a", revision=first.revision)


def test_asyncio_has_messages_and_authors(node: Server, key: str) -> None:
    run_muster("-e", node.address, "cluster", "keep-versions", key, "2")

    async def main() -> None:
        async with AsyncClient(node.address, timeout=TIMEOUT) as client, client.watch_key(key, authors=True) as events:
            await client.put(key, "1", message="why")
            event = await anext(events)
            assert (event.author, event.message) == ("(anonymous)", "why")
            assert [change async for change in client.history(key)] == [event]

    asyncio.run(main())


@pytest.mark.parametrize("message", ["two\nlines", "ä" * 101, "\x85", "\udcff"])
def test_an_invalid_message_is_refused_before_the_write(client: Client, key: str, message: str) -> None:
    with pytest.raises(InvalidArgumentError):
        client.put(key, "1", message=message)
    assert client.get(key) is None
