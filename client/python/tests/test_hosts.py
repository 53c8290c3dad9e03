"""`application.py` under the servers that people use, with two workers, while the leader is killed."""

import contextlib
import importlib
import os
import pty
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from harness import BIN_DIR, TIMEOUT, Server, Servers, find_leader, free_address, get_json, wait_until

from muster_client import Client

pytestmark = pytest.mark.slow

GUNICORN = "gunicorn application:wsgi --bind {address} --workers 2"
UWSGI = "pyuwsgi --module application:wsgi --http-socket {address} --processes 2 --die-on-term --need-app -L"
HOSTS = {
    "gunicorn sync": GUNICORN,
    "gunicorn sync preload": f"{GUNICORN} --preload",
    "gunicorn threads": f"{GUNICORN} --threads 4",
    "gunicorn threads preload": f"{GUNICORN} --threads 4 --preload",
    "gunicorn gevent": f"{GUNICORN} --worker-class gevent",
    "gunicorn gevent preload": f"{GUNICORN} --worker-class gevent --preload",
    "uwsgi": f"{UWSGI} --master --enable-threads",
    "uwsgi threads hooks": f"{UWSGI} --master --threads 4 --py-call-uwsgi-fork-hooks",
    "uwsgi lazy": f"{UWSGI} --master --enable-threads --lazy-apps",
    "uwsgi without a master": f"{UWSGI} --enable-threads",
    "uvicorn": "uvicorn application:asgi --port {port} --workers 2 --lifespan off",
    "celery": "celery --app application:celery worker --pool prefork --concurrency 2",
}


@pytest.mark.parametrize("host", HOSTS)
def test_an_application_survives_a_leader_kill(host: str, servers: Servers, tmp_path: Path) -> None:
    nodes = servers.start_nodes(3)
    endpoints = ",".join(node.address for node in nodes)
    responses: list[dict[str, Any]] = []
    is_done = threading.Event()

    def keep_requesting() -> None:
        while not is_done.is_set():
            responses.append(request("work"))

    def wait_for_both_workers(flag: str) -> None:
        def find_workers() -> set[int]:
            return {response["pid"] for response in responses if response["flag"] == flag}

        wait_until(lambda: len(find_workers()) == 2 or any(user.done() for user in users))

    with Client(endpoints, timeout=TIMEOUT) as client, ThreadPoolExecutor(4) as pool:
        client.put("config/flag", "at the import")
        with running(host, endpoints, tmp_path) as request:
            client.put("config/flag", "before the kill")
            # A cache that is running needs a moment. One that was frozen by a fork would stay as it is.
            time.sleep(1)
            users = [pool.submit(keep_requesting) for _ in range(4)]
            try:
                wait_for_both_workers("before the kill")
                find_leader(nodes).kill()
                client.put("config/flag", "after the kill")
                wait_for_both_workers("after the kill")
            finally:
                is_done.set()
            for user in users:
                user.result()

        assert {response["flag"] for response in responses} == {"before the kill", "after the kill"}
        assert sorted(response["visit"] for response in responses) == list(range(1, len(responses) + 1))
        assert [int(entry.value) for entry in client.list("counter", consistency="linearizable")] == [len(responses)]


@pytest.mark.parametrize("call", ["new_lock('l').acquire()", "register('k', 'v')"])
def test_uwsgi_has_no_thread_until_it_has_forked(node: Server, call: str) -> None:
    program = f"""
import os, muster_client
client = muster_client.Client({node.address.replace("127.0.0.1", "localhost")!r})
client.cache("k").ready()
print("threads:", len(os.listdir("/proc/self/task")), flush=True)
client.{call}
"""
    command = [str(Path(sys.executable).with_name("pyuwsgi")), "--master", "--need-app", "--socket", free_address()]
    result = subprocess.run([*command, "--eval", program], capture_output=True, text=True, timeout=TIMEOUT)
    assert "threads: 1\n" in result.stderr
    assert "start uWSGI with --py-call-uwsgi-fork-hooks" in result.stderr


@pytest.mark.parametrize("parent", ["lock server --", "register server here --"])
@pytest.mark.parametrize(("host", "script"), [("gunicorn sync", ""), ("gunicorn sync", '"$@"; exit'), ("celery", "")])
def test_a_server_under_muster_finishes_its_work(
    host: str, script: str, parent: str, servers: Servers, tmp_path: Path
) -> None:
    [node] = servers.start_nodes(1)
    prefix = [str(BIN_DIR / "muster"), *parent.split(), *(["sh", "-c", script, "sh"] if script else [])]
    with Client(node.address, timeout=TIMEOUT) as client, ThreadPoolExecutor(1) as pool:
        with running(host, node.address, tmp_path, prefix) as request:
            response = pool.submit(request, "drain")
            wait_until(lambda: client.get("draining"))
        assert response.result() == ("_locks/server" if parent.startswith("lock") else "")
        assert [entry.key for entry in client.list("")] == ["draining"]


@pytest.mark.parametrize("parent", ["lock terminal --", "register terminal here --", "watch terminal/k --initial --"])
@pytest.mark.parametrize("sender", ["terminal", "process"])
def test_sigint_in_a_terminal_reaches_the_command_once(sender: str, parent: str, client: Client, node: Server) -> None:
    client.put("terminal/k", "")
    program = "import signal, time; signal.signal(2, lambda *_: print('got it')); print('ready'); time.sleep(2)"
    command = [str(BIN_DIR / "muster"), "-e", node.address, *parent.split(), sys.executable, "-u", "-c", program]
    ours, theirs = pty.openpty()
    # `setsid --ctty` makes this the command's controlling terminal.
    with subprocess.Popen(["setsid", "--ctty", *command], stdin=theirs, stdout=subprocess.PIPE, text=True) as muster:
        assert muster.stdout
        assert muster.stdout.readline() == "ready\n"
        if sender == "terminal":
            os.write(ours, b"\x03")
        else:
            muster.send_signal(signal.SIGINT)
        assert muster.stdout.read() == "got it\n"
    os.close(ours)
    os.close(theirs)


@contextlib.contextmanager
def running(host: str, endpoints: str, directory: Path, parent: Sequence[str] = ()) -> Iterator[Callable[[str], Any]]:
    """Starts a server, and yields a function that sends it a request. The server must stop without a traceback."""
    address = free_address()
    program, *arguments = HOSTS[host].format(address=address, port=address.partition(":")[2]).split()
    environment = {**os.environ, "MUSTER_ENDPOINT": endpoints, "HOME": str(directory)}
    if host == "celery":
        environment["QUEUE_DIR"] = str(directory)

    def request(name: str) -> Any:
        if host == "celery":
            return run_celery_task(name, directory)
        return get_json(address, f"/{name}")

    def responds() -> bool:
        assert server.poll() is None
        with contextlib.suppress(OSError):
            return bool(request("ping"))
        return False

    log = directory / "host.log"
    with log.open("wb") as output:
        server = subprocess.Popen(
            [*parent, Path(sys.executable).with_name(program), *arguments],
            cwd=Path(__file__).parent,
            env=environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        wait_until(responds)
        yield request
        server.terminate()
        server.wait(TIMEOUT)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        print(log.read_text())
    assert "Traceback" not in log.read_text()


def run_celery_task(name: str, directory: Path) -> Any:
    """Returns a task's result. Its file enters the queue only when complete, because an empty one stops the worker."""
    with new_celery(str(directory)) as celery, tempfile.TemporaryDirectory(dir=directory) as outbox:
        celery.conf.broker_transport_options["data_folder_out"] = outbox
        result = celery.send_task(name)
        [message] = Path(outbox).iterdir()
        message.rename(directory / "queue" / message.name)
        return result.get(TIMEOUT, interval=0.05)


def new_celery(directory: str) -> Any:
    """Returns a Celery application whose queue and results are files."""
    celery = importlib.import_module("celery").Celery(broker="filesystem://", backend=f"file://{directory}")
    queue = Path(directory, "queue")
    queue.mkdir(exist_ok=True)
    folders = {"data_folder_in": str(queue), "data_folder_out": str(queue), "control_folder": f"{directory}/control"}
    celery.conf.broker_transport_options = {**folders, "polling_interval": 0.05}
    return celery
