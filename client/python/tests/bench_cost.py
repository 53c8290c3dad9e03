"""A benchmark, which `pytest -s tests/bench_cost.py` runs: a read's CPU time as a multiple of `http.client`'s."""

import asyncio
import statistics
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection

from harness import Server

from muster_client import AsyncClient, Client

READS = 500
ROUNDS = 9


def test_measure_the_cost_of_a_read(client: Client, node: Server) -> None:
    client.put("cost", bytes(100))
    async_client = AsyncClient(node.address)

    def read_with_http_client() -> None:
        with closing(HTTPConnection(node.address)) as connection:
            for _ in range(READS):
                connection.request("GET", "/kv/cost")
                assert len(connection.getresponse().read()) == 100

    def read_with_client() -> None:
        for _ in range(READS):
            assert client.get("cost")

    async def read_with_async_client() -> None:
        for _ in range(READS):
            assert await async_client.get("cost")

    readers: dict[str, Callable[[], None]] = {
        "http.client": read_with_http_client,
        "Client": read_with_client,
        "AsyncClient": lambda: asyncio.run(read_with_async_client()),
    }
    # The rounds are interleaved, so that a change of the machine's load affects all readers alike.
    rounds = [{name: cpu_time(read) / READS for name, read in readers.items()} for _ in range(ROUNDS)]
    asyncio.run(async_client.close())
    for name in readers:
        ratios = sorted(times[name] / times["http.client"] for times in rounds)
        ratio = statistics.median(ratios)
        microseconds = statistics.median(times[name] for times in rounds) * 1e6
        print(f"{name}: {microseconds:.0f} µs, ratio {ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


def cpu_time(function: Callable[[], None]) -> float:
    began = time.process_time()
    function()
    return time.process_time() - began
