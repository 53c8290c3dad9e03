"""Never runs. mypy must accept each line without an ignore, and it reports an ignore that is not needed."""

from muster_client import AsyncClient, Client, Operation


def use_blocking_client(client: Client) -> list[str]:
    client.put("k", "v", if_revision=1, ttl=5)
    client.put("k", json=None, if_absent=True)
    client.put("k")  # type: ignore[call-overload]
    client.put("k", "v", json=1)  # type: ignore[call-overload]
    client.put("k", "v", if_absent=True, if_revision=1)  # type: ignore[call-overload]
    client.put("k", "v", if_absent=True, if_exists=True)  # type: ignore[call-overload]
    client.put("k", "v", tll=5)  # type: ignore[call-overload]
    client.new_lock("l").check()  # type: ignore[attr-defined]
    texts = [event.entry.text for event in client.watch_key("k") if event.type == "put"]
    if entry := client.ring.get("k"):
        texts.append(entry.value.decode())
    return texts + [sibling.value.decode() for sibling in client.ring.siblings("k") if sibling]


def use_transaction(client: Client, more: list[Operation]) -> str:
    count, read, page = Operation.increment("n"), Operation.get("k"), Operation.list("p")
    operations = [count, read, page, *more]
    result = client.txn(then=operations)
    result[count].revision  # type: ignore[attr-defined]  # noqa: B018
    result[read].text  # type: ignore[union-attr]  # noqa: B018
    result[0]  # type: ignore[index]
    entry = result[read]
    return entry.text if entry and result[count] > 3 else result[page].entries[0].text


async def use_async_client(client: AsyncClient) -> list[str]:
    written = await client.put("k", "v")
    await client.put("k")  # type: ignore[call-overload]
    events = client.watch_prefix("k", start_revision=written.revision)
    return [event.entry.text async for event in events if event.type == "put"]
