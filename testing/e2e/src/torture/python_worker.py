"""Performs the torture's operations with the Python client. `python.rs` starts it, and describes the protocol.

Usage: python_worker.py Client|AsyncClient SOCKET ENDPOINT...

The results are the JSON forms of the Rust types `Seen`, `Reply`, `Message` and `Snapshot`.
"""

import asyncio
import contextlib
import inspect
import json
import logging
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import muster_client
from muster_client import (
    AsyncClient,
    CompactedError,
    Condition,
    ConditionFailedError,
    MusterError,
    NotReadyError,
    Operation,
    UnavailableError,
)

DEFAULT_TIMEOUT = 10


class Worker:
    """Has a method for each request. All requests share one client."""

    def __init__(self, client):
        self.client = client
        self.is_async = isinstance(client, AsyncClient)
        self.locks = {}

    async def handle_connection(self, reader, writer):
        """Responds to one request. Any exception other than a `MusterError` is logged, and ends the connection."""
        with contextlib.closing(writer):
            request = json.loads(await reader.readline())
            results = getattr(self, request.pop("method"))(**request)
            try:
                if inspect.isasyncgen(results):
                    async for result in results:
                        await send(writer, {"Ok": result})
                else:
                    await send(writer, {"Ok": await results})
            except MusterError as error:
                await send(writer, {"Err": {"message": repr(error), "may_have_applied": error.maybe_applied}})
            except (BrokenPipeError, ConnectionResetError):
                logging.info("the torture has ended a stream")

    async def call(self, method, *args, **options):
        """Calls a method of either client. The blocking client is called from many threads at once."""
        if self.is_async:
            return await method(*args, **options)
        return await asyncio.to_thread(method, *args, **options)

    async def list_keys(self, prefix, **options):
        """Returns the revision of a listing, and its keys."""
        listing = self.client.list(prefix, **options)
        entries = [entry async for entry in listing] if self.is_async else await asyncio.to_thread(list, listing)
        return listing.revision, [(entry.key, found(entry)) for entry in entries]

    async def perform(self, call):
        """Performs a `Call` of the log keyspace."""
        try:
            match call:
                case {"Put": {"key": key, "value": value} as write}:
                    put = await self.call(self.client.put, key, value, **write_options(write))
                    return {"Wrote": {"revision": put.revision, "existed": not put.created}}
                case {"Delete": {"key": key} as write}:
                    delete = await self.call(self.client.delete, key, **write_options(write))
                    return {"Wrote": {"revision": delete.revision, "existed": delete.deleted > 0}}
                case {"DeletePrefix": {"prefix": prefix} as write}:
                    delete = await self.call(self.client.delete_prefix, prefix, **write_options(write))
                    return {"Cleared": {"revision": delete.revision, "deleted": delete.deleted}}
                case {"Get": {"key": key, "freshness": freshness}}:
                    return {"Read": {"found": found(await self.call(self.client.get, key, **read_options(freshness)))}}
                case {"List": {"prefix": prefix, "freshness": freshness}}:
                    revision, keys = await self.list_keys(prefix, **read_options(freshness))
                    return {"Listed": {"found": keys, "applied": revision}}
        except ConditionFailedError as error:
            return {"Refused": {"current": error.current_revision}}
        raise ValueError(f"unknown call {call}")

    async def read_ring(self, key):
        siblings = await self.call(self.client.ring.siblings, key)
        return {"Read": [siblings[0].context, [text(sibling.value) for sibling in siblings]]}

    async def write_ring(self, key, value, context):
        if value is None:
            await self.call(self.client.ring.delete, key, context=context)
        else:
            await self.call(self.client.ring.put, key, value, context=context)
        return "Stored"

    async def transact(self, prefix, expected, writes):
        conditions = [Condition.modify_revision(key, "==", revision) for key, revision in expected]
        changes = [Operation.delete(key) if value is None else Operation.put(key, value) for key, value in writes]
        listing = Operation.list(prefix)
        txn = await self.call(self.client.txn, when=conditions, then=[listing, *changes], otherwise=[listing])
        keys = [(entry.key, found(entry)) for entry in txn.results[0].entries]
        return {"Listed": [txn.succeeded, txn.revision, keys]}

    async def list_at(self, prefix, revision):
        try:
            return {"Listed": [True, *await self.list_keys(prefix, revision=revision)]}
        except CompactedError as error:
            return {"Failed": str(error)}

    async def lock(self, name, ttl, wait):
        # The short wait limits the whole call, but a failover gets as much time here as in all other calls.
        deadline = time.monotonic() + DEFAULT_TIMEOUT
        lock = self.client.new_lock(name, ttl=ttl, wait=wait)
        while True:
            try:
                if not await self.call(lock.acquire):
                    return {"Failed": f"lock {name} is held"}
            except UnavailableError:
                if time.monotonic() >= deadline:
                    raise
            else:
                self.locks[lock.held.token] = lock
                return {"Locked": [lock.held.token, lock.held.id]}

    async def check_lock(self, lease):
        [lock] = [lock.held for lock in self.locks.values() if lock.held.id == lease]
        return {"Remaining": int(lock.remaining * 1e6)}

    async def unlock(self, token):
        await self.call(self.locks.pop(token).release)
        return "Done"

    async def watch(self, prefix, start):
        try:
            watch = await self.call(self.client.watch_prefix, prefix, start_revision=start, previous=True)
            while True:
                if event := await self.call(watch.poll, 0.2):
                    # A compaction has hidden the previous value, which the checkers need.
                    if event.previous is None and (event.entry is None or event.entry.version > 1):
                        yield {"Compacted": event.revision + 1}
                        return
                    change = {"revision": event.revision, "key": event.key, "value": text(event.value)}
                    yield {"Event": change | {"previous": found(event.previous)}}
                yield {"Completed": watch.revision}
        except CompactedError as error:
            yield {"Compacted": error.oldest_revision}

    async def cache(self, prefix, interval):
        cache = await self.call(self.client.cache, prefix)
        while True:
            with contextlib.suppress(NotReadyError):
                snapshot = cache.snapshot()
                yield {"revision": snapshot.revision, "keys": {key: found(entry) for key, entry in snapshot.items()}}
            await asyncio.sleep(interval)


async def send(writer, result):
    writer.write(json.dumps(result).encode() + b"\n")
    await writer.drain()


def write_options(write):
    options = {"idempotency_key": write["again"]}
    match write.get("condition"):
        case "Absent":
            options["if_absent"] = True
        case {"At": revision}:
            options["if_revision"] = revision
    return options


def read_options(freshness):
    if isinstance(freshness, dict):
        return {"max_staleness": freshness["Within"] / 1e6}
    return {"consistency": "linearizable" if freshness == "Linearizable" else "local"}


def found(entry):
    return None if entry is None else {"value": entry.text, "revision": entry.modify_revision}


def text(value):
    return None if value is None else value.decode()


async def main(class_name, socket, *endpoints):
    logging.basicConfig(level=logging.INFO)
    # With the default number of threads, a call could wait for a thread behind calls that wait for a leader.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    worker = Worker(getattr(muster_client, class_name)(list(endpoints)))
    server = await asyncio.start_unix_server(worker.handle_connection, socket)
    print("listening", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
