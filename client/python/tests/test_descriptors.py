"""A process with few file descriptors."""

import pytest
from harness import Server, run_program

START = """
import os, resource, time
from concurrent.futures import ThreadPoolExecutor
from muster_client import Client, UnavailableError

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
client = Client()
"""


@pytest.mark.slow
def test_held_and_awaited_locks_leave_connections_for_renewals(node: Server, key: str) -> None:
    program = f"""{START}
def take_turn(number):
    with client.new_lock({key!r} + str(number), ttl=6):
        pass

locks = [client.new_lock({key!r} + str(number), ttl=6) for number in range(90)]
assert all(lock.acquire() for lock in locks)
with ThreadPoolExecutor(70) as pool:
    turns = pool.map(take_turn, range(70))
    time.sleep(12)
    print(sum(bool(lock.held.lost) for lock in locks))
    for lock in locks[:70]:
        lock.release()
    list(turns)

# This lock came too late to get a watch.
import logging; logging.disable()
client.delete(locks[-1].held.key)
print(locks[-1].held.lost.wait(30))
"""
    assert run_program(node, program) == "0\nTrue\n"


@pytest.mark.slow
def test_watches_leave_connections_for_renewals(node: Server, key: str) -> None:
    program = f"""{START}
with client.lease(6):
    watches = []
    try:
        while True:
            watches.append(client.watch_key({key!r}))
    except UnavailableError as error:
        print(error)
    time.sleep(8)
    watches.pop().close()
    client.watch_key({key!r})
"""
    assert "ulimit -n" in run_program(node, program)


def test_an_error_names_the_lack_of_descriptors(node: Server) -> None:
    program = f"""{START}
client.get("k")
try:
    while True:
        os.dup(0)
except OSError:
    pass
try:
    Client().get("k", timeout=1)
except UnavailableError as error:
    print(error)
"""
    output = run_program(node, program)
    assert "ulimit -n" in output
    assert "no node responded" not in output
