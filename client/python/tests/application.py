"""A small application for `test_hosts.py`, with entry points for WSGI, ASGI and Celery.

Like most applications, it sets up its client when it is imported, which may be before the server forks or patches.
"""

import asyncio
import json
import os
import time
from typing import Any

from muster_client import AsyncClient, Client

client = Client()
config = client.cache("config/")
config.ready()
lock = client.new_lock("counter")
async_client = AsyncClient()
async_lock = async_client.new_lock("counter")


def ping() -> str:
    return "pong"


def drain() -> str:
    """Is still at work when the server is told to stop. Returns who holds the server's lock at the end."""
    client.put("draining", "")
    time.sleep(3)
    return " ".join(entry.key.rpartition("/")[0] for entry in client.list("_locks/"))


def work() -> dict[str, Any]:
    # Django refuses to use its database if it finds a running event loop.
    assert asyncio._get_running_loop() is None
    flag = config.snapshot()["config/flag"].text
    with lock:
        entry = client.get("counter")
        client.put("counter", str(int(entry.value) + 1 if entry else 1))
    return {"pid": os.getpid(), "flag": flag, "visit": client.increment("visits")}


async def work_async() -> dict[str, Any]:
    flag = config.snapshot()["config/flag"].text
    async with async_lock:
        entry = await async_client.get("counter")
        await async_client.put("counter", str(int(entry.value) + 1 if entry else 1))
    return {"pid": os.getpid(), "flag": flag, "visit": await async_client.increment("visits")}


def wsgi(environment: dict[str, Any], start_response: Any) -> list[bytes]:
    result = {"/work": work, "/drain": drain}.get(environment["PATH_INFO"], ping)()
    start_response("200 OK", [])
    return [json.dumps(result).encode()]


async def asgi(scope: dict[str, Any], _: object, send: Any) -> None:
    result = await work_async() if scope["path"] == "/work" else ping()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": json.dumps(result).encode()})


if queue := os.environ.get("QUEUE_DIR"):
    from test_hosts import new_celery

    celery = new_celery(queue)
    celery.task(name="work")(work)
    celery.task(name="drain")(drain)
    celery.task(name="ping")(ping)
