"""Programs that gevent has patched, before or after they imported the client."""

from pathlib import Path

import pytest
from harness import Proxy, Server, run_program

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


@pytest.mark.parametrize("start", [PATCH + USE, USE + PATCH], ids=["patched first", "patched last"])
def test_a_wait_on_an_idle_connection_yields_and_can_be_killed(proxy: Proxy, key: str, start: str) -> None:
    proxy.delay = 0.05
    program = f"""{start}
import os
client = Client(discovery=False, attempt_timeout=60)

def begin_read():
    client.put({key!r}, "a")
    reading = gevent.spawn(client.get, {key!r})
    gevent.sleep(0)
    assert client._engine.direct_calls and not reading.ready()
    return reading

begin_read().kill()
assert not client._engine.direct_calls

# The child has the greenlet too, which must leave the response to the parent.
reading = begin_read()
if (child := os.fork()) == 0:
    gevent.get_hub().exception_stream = None
    reading.join()
    os._exit("forked process" not in str(reading.exception))
assert gevent.monkey.get_original("os", "waitpid")(child, 0)[1] == 0
print(reading.get().text)
"""
    assert run_program(proxy, program) == "a\n"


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
