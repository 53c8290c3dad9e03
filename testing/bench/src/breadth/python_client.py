"""Makes the calls of `basics.rs` with Muster's client or with aetcd. Its arguments are STORE URL [PROFILE].

Each line of the input is a call, and each line of the output is the number of bytes, keys, events or locks that it got.
client/python/tests/bench_cost.py times the client alone, and beside more peers.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any


class Muster:
    def __init__(self, url: str, profile: str | None = None) -> None:
        from muster_client import AsyncClient

        self.client = AsyncClient(url, profile=profile)

    async def list(self, prefix: bytes) -> int:
        return len([entry.value async for entry in self.client.list(prefix)])

    async def watch(self, prefix: bytes, revision: int) -> AsyncIterator[Any]:
        return await self.client.watch_prefix(prefix, start_revision=revision)

    async def lock(self, name: bytes) -> bool:
        async with self.client.new_lock(name) as lock:
            return lock.token > 0


class Etcd:
    def __init__(self, url: str, profile: str | None = None) -> None:
        import aetcd
        import grpc

        if profile:
            # aetcd has no option for TLS.
            tls = grpc.ssl_channel_credentials(*(Path(profile, f"{n}.pem").read_bytes() for n in ("ca", "key", "cert")))
            aetcd.rpc.insecure_channel = lambda target, options: grpc.aio.secure_channel(target, tls, options)
        host, port = url.partition("://")[2].split(":")
        self.client = aetcd.Client(host, int(port), options={"grpc.enable_http_proxy": 0})

    async def list(self, prefix: bytes) -> int:
        return len([entry.value for entry in await self.client.get_prefix(prefix)])

    async def watch(self, prefix: bytes, revision: int) -> AsyncIterator[Any]:
        return aiter(await self.client.watch_prefix(prefix, start_revision=revision))

    async def lock(self, name: bytes) -> bool:
        lock = self.client.lock(name)
        return await lock.acquire(timeout=60) and await lock.release()


async def main(name: str, *args: str) -> None:
    store = {"Muster": Muster, "Etcd": Etcd}[name](*args)
    print("ready", flush=True)
    while line := sys.stdin.buffer.readline():
        result = 0
        match line.split():
            case [b"put", key, value]:
                await store.client.put(key, value)
            case [b"get", key]:
                result = len((await store.client.get(key)).value)
            case [b"list", prefix]:
                result = await store.list(prefix)
            case [b"watch", prefix, revision]:
                events = await store.watch(prefix, int(revision))
            case [b"receive", count]:
                result = len([await anext(events) for _ in range(int(count))])
            case [b"lock", lock, contenders]:
                result = sum(await asyncio.gather(*(store.lock(lock) for _ in range(int(contenders)))))
        print(result, flush=True)


asyncio.run(main(*sys.argv[1:]))
