"""Programs that gevent has patched, before or after they imported the client."""

from pathlib import Path

import pytest
from harness import Server, run_program

PATCH = """
import warnings
warnings.filterwarnings("ignore", "Monkey-patching ssl")
import gevent.event, gevent.monkey
gevent.monkey.patch_all()
"""
USE = "from muster_client import Client; Client().get('any')\n"


@pytest.mark.parametrize("start", [PATCH + USE, USE + PATCH], ids=["patched first", "patched last"])
def test_calls_yield_to_other_greenlets(node: Server, secured: tuple[Server, Path], key: str, start: str) -> None:
    program = f"""{start}
import asyncio
key = {key!r}
client = Client({node.address.replace("127.0.0.1", "localhost")!r})

# Django refuses to use its database if it finds a running event loop.
client.get(key)
asyncio.run(asyncio.sleep(0))

with client.watch_prefix(key) as events:
    gevent.spawn(client.put, key, "from a greenlet")
    print(next(events).entry.text)

lost = gevent.event.AsyncResult()
lock = client.new_lock(key, on_lost=lambda: lost.set((client.holder(key), gevent.get_hub())))
lock.acquire()
client.delete(lock.held.key)
assert lost.get(timeout=60) == (None, gevent.get_hub())

print(Client({secured[0].address!r}, profile={str(secured[1])!r}, attempt_timeout=60).get(key))
"""
    # The loss of the lock is logged.
    assert run_program(node, "import logging; logging.disable()\n" + program) == "from a greenlet\nNone\n"


@pytest.mark.slow
def test_renewals_continue_while_a_greenlet_computes(node: Server, key: str) -> None:
    program = f"""{PATCH + USE}
import time
with Client().new_lock({key!r}, ttl=3):
    until = time.monotonic() + 5
    while time.monotonic() < until:
        pass
"""
    run_program(node, program)
