"""`fork()`, Ctrl-C and the end of the process. Each test runs a program, which must not print any error."""

import signal

from harness import Server, python_process, run_program, wait_until

from muster_client import Client


def test_a_forked_child_has_its_own_session_and_leaves_the_parent_alone(node: Server, key: str) -> None:
    program = f"""
import os, sys
from muster_client import Client, ClosedError

key = {key!r}
with Client() as client, client.new_lock(key, ttl=60) as lock, client.register(key + "service", "a", ttl=60):
    with client.watch_key(key) as events, client.cache(key) as cache:
        cache.wait_for(client.put(key, "same").revision)
        child = os.fork()
        # In one session, these two equal writes would have the same number, and count as one.
        written = client.put(key, "same")
        if child == 0:
            assert lock.lost.is_set()
            assert cache.wait_for(written.revision)[key].version >= 2
            try:
                next(events)
            except ClosedError:
                sys.exit(0)
            sys.exit("the child got an event of the parent's watch")
        assert os.waitpid(child, 0)[1] == 0
        client.put(key, "last")
        print([next(events).entry.version for _ in range(4)])
        assert client.holder(key).token == lock.token
        assert client.get(key + "service")
"""
    assert run_program(node, program) == "[1, 2, 3, 4]\n"


def test_a_forked_child_cannot_enter_or_release_the_parents_lock(node: Server, key: str) -> None:
    program = f"""
import os, sys
from muster_client import Client, ClosedError

client = Client(attempt_timeout=60)
lock = client.election({key!r}).campaign("", ttl=60)
shared = client.new_lock({key!r} + "shared", ttl=60)
with shared as held:
    if (child := os.fork()) == 0:
        assert not shared.acquire(blocking=False)
        try:
            with lock:
                print("entered")
        except ClosedError:
            sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert client.txn(when=[lock.fencing_condition, held.fencing_condition])
"""
    assert run_program(node, program) == ""


def test_forks_in_the_middle_of_other_threads_calls(node: Server, key: str) -> None:
    program = f"""
import os, threading
from muster_client import Client

client = Client()

def write_forever():
    while True:
        client.put({key!r}, "parent")

threading.Thread(target=write_forever, daemon=True).start()
for number in range(10):
    if (child := os.fork()) == 0:
        client.put({key!r} + str(number), "child", if_absent=True)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""
    run_program(node, program)


def test_a_child_that_outlives_its_parent_does_not_keep_the_lock(client: Client, node: Server, key: str) -> None:
    program = f"""
import os, sys
from muster_client import Client

client = Client()
client.new_lock({key!r}, ttl=2).acquire()
if os.fork() == 0:
    client.get("any")
    print("forked")
    sys.stdin.read()
os._exit(0)
"""
    with python_process(node.address, "-c", program) as process:
        assert process.stdout
        assert process.stdout.readline() == "forked\n"
        wait_until(lambda: client.holder(key) is None)


def test_ctrl_c_while_waiting_for_a_lock_leaves_the_queue(client: Client, node: Server) -> None:
    program = """
import os, signal
from muster_client import Client

signal.signal(signal.SIGINT, signal.default_int_handler)
client = Client()
try:
    client.new_lock("interrupted", ttl=600).acquire()
except KeyboardInterrupt:
    print(client.holder("interrupted").value)
    os._exit(0)
"""
    with client.new_lock("interrupted", ttl=60, value="first"), python_process(node.address, "-c", program) as process:
        wait_until(lambda: len(list(client.list("_locks/interrupted/"))) == 2)
        process.send_signal(signal.SIGINT)
        assert process.communicate() == ("b'first'\n", "")
        wait_until(lambda: len(list(client.list("_locks/interrupted/"))) == 1)


def test_the_end_of_a_process_frees_its_locks_and_registrations(client: Client, node: Server, key: str) -> None:
    program = f"""
import threading
from muster_client import Client

key = {key!r}
client = Client()
lock = client.new_lock(key, ttl=600)
lock.acquire()
held = [client.watch_prefix(key), client.register(key, "a", ttl=600), client.cache(key)]
held[-1].ready()
client.put(key + "leased", "a", lease=client.lease(600))

is_held = threading.Event()
def work():
    with client.new_lock(key + "daemon", ttl=600):
        is_held.set()
        threading.Event().wait()

threading.Thread(target=work, daemon=True).start()
is_held.wait()
"""
    run_program(node, program)
    wait_until(lambda: client.holder(key) is None and client.get(key) is None)
    assert client.get(key + "leased")
    assert client.holder(key + "daemon"), "the lock was released while its thread was still working"


def test_a_thread_can_connect_after_the_main_thread_has_ended(node: Server) -> None:
    program = f"""
import threading
from muster_client import Client

def work():
    threading.main_thread().join()
    print(Client({node.address.replace("127.0.0.1", "localhost")!r}).get("absent"))

threading.Thread(target=work).start()
"""
    assert run_program(node, program) == "None\n"


def test_a_process_ends_although_a_generator_is_suspended_in_a_with_block(node: Server, key: str) -> None:
    program = f"""
from muster_client import Client

leaders = Client().election({key!r}).observe()
print(next(leaders))
"""
    assert run_program(node, program) == "None\n"


def test_the_garbage_collector_can_release_a_lock_on_the_io_thread(node: Server, key: str) -> None:
    program = f"""
import gc
from muster_client import Client
from muster_client._engine.thread import current_thread

def hold():
    with client.new_lock({key!r}, ttl=600):
        yield

gc.disable()
client = Client()
cycle = [hold()]
next(cycle[0])
cycle.append(cycle)
del cycle
current_thread().call_soon(gc.collect)
with client.new_lock({key!r}):
    pass
"""
    run_program(node, program)


def test_a_forked_child_can_close_and_drop_its_caches(node: Server, key: str) -> None:
    program = f"""
import os, time
from muster_client import Client, ClosedError

client = Client()
unused, dropped = client.cache({key!r}), client.cache({key!r})
if (child := os.fork()) == 0:
    dropped.ready()
    del dropped
    while client._engine.resources:
        time.sleep(0.01)
    client.close()
    try:
        unused.ready()
    except ClosedError:
        print("closed")
    os._exit(0)
os.waitpid(child, 0)
"""
    assert run_program(node, program) == "closed\n"


def test_a_fork_without_hooks(node: Server, key: str) -> None:
    program = f"""
import ctypes, os, sys, threading
from muster_client import Client
from muster_client._engine.thread import current_thread

key = {key!r}
client = Client(attempt_timeout=60)
cache = client.cache(key)
cache.wait_for(client.put(key, "old").revision)
with client.new_lock(key, ttl=60) as lock:
    # Python itself does not survive such a fork while another thread is waiting for the GIL.
    sys.setswitchinterval(60)
    is_parked, has_forked = threading.Event(), threading.Event()
    current_thread().call_soon(lambda: is_parked.set() or has_forked.wait())
    is_parked.wait()
    if (child := ctypes.PyDLL(None).fork()) == 0:
        client.put(key, "new")
        print(cache.snapshot()[key].text, lock.lost.is_set())
        lock.release()
        client.close()
        os._exit(0)
    has_forked.set()
    os.waitpid(child, 0)
    assert client.holder(key).token == lock.token
"""
    assert run_program(node, program) == "new True\n"
