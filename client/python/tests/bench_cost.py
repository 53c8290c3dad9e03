"""Compares the client's CPU time with that of other stores' Python clients.

    pip install ./client/python redis etcd3 kazoo aetcd etcd3gw
    export MUSTER_BIN_DIR=target/release
    python client/python/tests/bench_cost.py --redis HOST:PORT --etcd HOST:PORT --zookeeper HOST:PORT

It starts a node, and writes keys below `bench` to the other servers, so they must be disposable. A peer without its
option is left out. `--previous DIR` adds an earlier release, whose `client/python/src` is in `DIR`.
etcd3 needs its protobuf modules regenerated, or it runs only with the slow pure-Python protobuf.

Each client has its own process, whose CPU time counts with all threads. The clients take turns in short rounds, so
that a change of the machine's load affects all of them alike.
"""

import argparse
import asyncio
import multiprocessing
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

VALUE = b"v" * 256
CALLS = 256
TASKS = 64
LISTED_KEYS = 10_000
WATCHES = 200
IDLE_SECONDS = 8
"""A multiple of every interval of progress reports."""

ROWS = {
    "get": ["redis-py", "etcd3", "kazoo", "previous"],
    "put": ["redis-py", "etcd3", "kazoo", "previous"],
    "async get": ["aetcd", "previous"],
    "list": ["etcd3gw", "previous"],
    "idle": ["previous"],
}

Operations = dict[str, Callable[..., Any]]


def connect_muster(address: str) -> Operations:
    from muster_client import AsyncClient, Client, Operation

    client, async_client = Client(address), AsyncClient(address)
    for start in range(0, LISTED_KEYS, 100):
        client.txn(then=[Operation.put(f"bench/{number:05}", VALUE) for number in range(start, start + 100)])

    @contextmanager
    def watch_quietly() -> Any:
        with ExitStack() as watches:
            for number in range(WATCHES):
                watch = watches.enter_context(client.watch_key(f"quiet/{number}"))
                threading.Thread(target=list, args=[watch], daemon=True).start()
            yield

    return {
        "put": lambda: client.put("bench", VALUE),
        "get": lambda: client.get("bench").value,
        "async get": lambda: async_client.get("bench"),
        "list": lambda: list(client.list("bench/")),
        "idle": watch_quietly,
    }


@cache
def connect(name: str, address: str, previous: str) -> Operations:
    host, port = address.rpartition(":")[0], int(address.rpartition(":")[2])
    if name == "redis-py":
        import redis

        client = redis.Redis(host, port)
        return {"put": lambda: client.set("bench", VALUE), "get": lambda: client.get("bench")}
    if name == "etcd3":
        import etcd3

        client = etcd3.client(host, port)
        return {"put": lambda: client.put("bench", VALUE), "get": lambda: client.get("bench")[0]}
    if name == "kazoo":
        import kazoo.client

        client = kazoo.client.KazooClient(address)
        client.start()
        client.ensure_path("/bench")
        return {"put": lambda: client.set("/bench", VALUE), "get": lambda: client.get("/bench")[0]}
    if name == "aetcd":
        import aetcd

        client = aetcd.Client(host, port)
        event_loop().run_until_complete(client.put(b"bench", VALUE))
        return {"async get": lambda: client.get(b"bench")}
    if name == "etcd3gw":
        from base64 import b64encode

        import etcd3gw

        client = etcd3gw.client(host, port)
        for start in range(0, LISTED_KEYS, 100):
            keys = [b64encode(b"bench/%05d" % number).decode() for number in range(start, start + 100)]
            puts = [{"request_put": {"key": key, "value": b64encode(VALUE).decode()}} for key in keys]
            client.transaction({"success": puts})
        return {"list": lambda: client.get_prefix("bench/")}
    if name == "previous":
        sys.path.insert(0, previous)
    return connect_muster(address)


@cache
def event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


def measure(row: str, name: str, address: str, previous: str) -> float:
    """Returns the CPU seconds of one operation. It runs in the client's process."""
    operations = connect(name, address, previous)
    operation = operations[row]
    if "put" in operations:
        operations["put"]()

    async def read_in_task() -> None:
        for _ in range(4 * CALLS // TASKS):
            assert (await operation()).value == VALUE

    async def read_in_tasks() -> None:
        await asyncio.gather(*[read_in_task() for _ in range(TASKS)])

    if row == "idle":
        with operation():
            time.sleep(1.5)
            return cpu_time(lambda: time.sleep(IDLE_SECONDS)) / IDLE_SECONDS
    if row == "async get":
        return cpu_time(lambda: event_loop().run_until_complete(read_in_tasks())) / (4 * CALLS)
    if row == "list":
        assert len(operation()) == LISTED_KEYS
        return cpu_time(operation)
    assert row == "put" or operation() == VALUE
    return cpu_time(lambda: [operation() for _ in range(CALLS)]) / CALLS


def cpu_time(function: Callable[[], object]) -> float:
    began = time.process_time()
    function()
    return time.process_time() - began


def main() -> None:
    # The harness imports the client, which the process of the previous release must not.
    from harness import Servers

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option in ("--redis", "--etcd", "--zookeeper", "--previous"):
        parser.add_argument(option)
    parser.add_argument("--row", choices=ROWS, action="append")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        node = stack.enter_context(closing(Servers(directory))).start_node()
        addresses = dict.fromkeys(["etcd3", "aetcd", "etcd3gw"], options.etcd)
        addresses |= {"redis-py": options.redis, "kazoo": options.zookeeper}
        addresses |= {"Muster": node.address, "previous": options.previous and node.address}
        spawn = multiprocessing.get_context("spawn")
        processes = {name: stack.enter_context(ProcessPoolExecutor(1, spawn)) for name in addresses}
        for row in options.row or ROWS:
            times: dict[str, list[float]] = {name: [] for name in ["Muster", *ROWS[row]] if addresses[name]}
            # The first round only opens connections.
            for turn in range(1, 2) if row == "idle" else range(options.rounds + 1):
                for name in times:
                    seconds = processes[name].submit(measure, row, name, addresses[name], options.previous).result()
                    times[name] += [seconds] if turn else []
            for name, seconds in times.items():
                ratios = sorted(ours / theirs for ours, theirs in zip(times["Muster"], seconds, strict=True))
                ratio = f"{statistics.median(ratios):.3f} ({ratios[0]:.3f} to {ratios[-1]:.3f})"
                print(f"{row:10} {name:9} {statistics.median(seconds) * 1e6:7.0f} µs   Muster's share: {ratio}")


if __name__ == "__main__":
    main()
