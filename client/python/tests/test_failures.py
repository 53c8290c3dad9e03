"""Runs the scenarios of `testdata/failures.txt`, which the Rust client runs too, with both clients."""

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
from harness import TIMEOUT
from scripts import Fields, Rule, Script, read_scenarios, to_fields, to_seconds

from muster_client import (
    AsyncClient,
    Client,
    InvalidArgumentError,
    MusterError,
    Operation,
    ProtocolError,
    UnavailableError,
)

AnyClient = Client | AsyncClient
Runs = dict[tuple[str, type[AnyClient]], Future[None]]

SCENARIOS = read_scenarios()
NEVER = "3600000ms"


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> Iterator[Runs]:
    """Runs the selected scenarios side by side, because many of them wait for a timeout."""
    selected = [it.callspec.params for it in request.session.items if getattr(it, "function", None) is test_scenario]
    with ThreadPoolExecutor(8) as pool:
        cases = [(params["name"], params["kind"]) for params in selected]
        yield {case: pool.submit(lambda it: asyncio.run(run_scenario(*it)), case) for case in cases}


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str, kind: type[AnyClient], runs: Runs) -> None:
    runs[name, kind].result()


async def run_scenario(name: str, kind: type[AnyClient]) -> None:
    script, lines = Script(), SCENARIOS[name].copy()
    async with script.serving(), AsyncExitStack() as clients:
        while lines:
            line = lines.pop(0)
            if rule := Rule.parse(line):
                script.standing.insert(0, rule)
            elif line.startswith(("client", "new client")):
                client = new_client(kind, script, line.partition("client")[2].split())
                clients.push_async_callback(invoke, client.close)
                if line.startswith("client"):
                    await invoke(client.get, "first")
            else:
                script.expected = []
                while lines and lines[0].startswith(" "):
                    rule = Rule.parse(lines.pop(0))
                    assert rule
                    script.expected.append(rule)
                await asyncio.wait_for(check_call(client, script, line), 2 * TIMEOUT)


def new_client(kind: type[AnyClient], script: Script, words: list[str]) -> AnyClient:
    if "deaf" in words and sys.platform != "linux":
        pytest.skip("needs a full listen queue to drop connections silently")
    options = {"timeout": f"{TIMEOUT * 1000}ms", "attempt_timeout": NEVER, "hedge_after": NEVER} | to_fields(words)
    client = kind(
        [script.address(word) for word in words if word in (*"ABCDE", "nobody", "deaf")] or None,
        registries=[script.address(word) for word in words if word in ("R", "no-registry")] or None,
        cluster=options.get("cluster"),
        token=options.get("token"),
        discovery="discovery" in options,
        wait_for_ready="wait_for_ready" in options,
        timeout=to_seconds(options["timeout"]),
        attempt_timeout=to_seconds(options["attempt_timeout"]),
    )
    # The Python client has no argument for this setting.
    object.__setattr__(client._engine.cluster.settings, "hedge_after", to_seconds(options["hedge_after"]))
    script.name_in_order(client.endpoints)
    return client


async def check_call(client: AnyClient, script: Script, line: str) -> None:
    call, patterns = map(str.split, line.split(" -> "))
    if not any(pattern.startswith("error") for pattern in patterns):
        patterns.append("!error")
    options = to_fields(call[2:])
    while True:
        results = await asyncio.gather(*[describe_call(client, call) for _ in range(int(options.get("parallel", 1)))])
        assert not script.unexpected, f"{line}: unexpected {script.unexpected}"
        for result in results:
            assert script.matches(patterns, result), f"{line}: got {result}"
        if "repeat" not in options or not script.missing:
            break
    assert not script.missing, f"{line}: missing {script.missing}"


async def describe_call(client: AnyClient, call: list[str]) -> Fields:
    result: dict[str, object]
    try:
        result = await make_call(client, *call)
    except MusterError as error:
        kinds = {ProtocolError: "invalid_response", UnavailableError: "no_response", InvalidArgumentError: "invalid"}
        result = {
            "error": error.code or next(name for kind, name in kinds.items() if isinstance(error, kind)),
            "outcome": "unknown" if error.maybe_applied else "not_applied",
            "message": error,
            "current": getattr(error, "current_revision", None),
            "can_read_locally": error.can_read_locally or None,
        }
    result |= {"seen": client.revision, "cluster": client.cluster_id}
    return {name: str(value) for name, value in result.items() if value is not None}


async def make_call(client: Any, name: str, key: str = "", *words: str) -> dict[str, object]:
    parsers = {"timeout": to_seconds, "if_revision": int, "min_revision": int}
    given = to_fields([word for word in words if not word.startswith(("parallel", "repeat"))])
    options = {option: parsers.get(option, str)(value) for option, value in given.items()}
    match name:
        case "get":
            return {"value": (await invoke(client.get, key, **options)).text}
        case "put":
            return {"revision": (await invoke(client.put, key, "v", **options)).revision}
        case "ring-put":
            return {"copies": (await invoke(client.ring.put, key, "v")).copies}
        case "txn":
            return {"revision": (await invoke(client.txn, then=[Operation.put(key, "v")])).revision}
        case "update":
            return {"revision": (await invoke(client.update, key, lambda _: "v")).revision}
        case "increment":
            return {"sum": await invoke(client.increment, key)}
        case "list":
            listing = client.list()
            return {"keys": await read_keys(listing), "revision": listing.revision}
        case "resume-list":
            listing = client.list()
            with suppress(MusterError):
                await read_keys(listing)
            return {"more": await read_keys(listing)}
        case "lose-lease":
            lease = await invoke(client.lease, 3)
            await invoke(lease.lost.wait)
            return {}
    raise ValueError(f"unknown call {name}")


async def read_keys(listing: Any) -> str:
    entries = await invoke(list, listing) if isinstance(listing, Iterator) else [entry async for entry in listing]
    return ",".join(entry.key for entry in entries)


async def invoke(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Calls a method of either client, without blocking the servers."""
    with ThreadPoolExecutor(1) as thread:
        result = await asyncio.wrap_future(thread.submit(method, *args, **kwargs))
    return await result if inspect.isawaitable(result) else result
