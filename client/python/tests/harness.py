"""Real servers on loopback, a faulty proxy in front of a node, and waiting for conditions."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, TypeVar

from muster_client import Client, HeldLock
from muster_client._engine.thread import current_thread

T = TypeVar("T")

PACKAGE_DIR = Path(__file__).parents[1]
BIN_DIR = Path(os.environ.get("MUSTER_BIN_DIR") or PACKAGE_DIR.parents[1] / "target/debug").absolute()
TIMEOUT = 60.0
"""The limit for everything that should happen. It is generous, because a machine may be busy."""


def wait_until(condition: Callable[[], T | None]) -> T:
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result


def hold(client: Client, name: str, **options: Any) -> HeldLock:
    """Acquires a lock outside of a `with` block."""
    lock = client.new_lock(name, **options)
    assert lock.acquire()
    return lock.held


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def http_get(address: str, target: str) -> tuple[int, bytes]:
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("GET", target)
        with connection.getresponse() as response:
            return response.status, response.read()


def get_json(address: str, target: str) -> Any:
    return json.loads(http_get(address, target)[1])


def run_muster(*arguments: str | Path, stdin: str = "") -> str:
    """Runs the command line, and returns its output."""
    command = [BIN_DIR / "muster", "--timeout", "60s", *arguments]
    return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@contextlib.contextmanager
def python_process(endpoint: str, *arguments: str | Path) -> Iterator["subprocess.Popen[str]"]:
    """Runs Python with pipes, and with `endpoint` as its default."""
    environment = {**os.environ, "MUSTER_ENDPOINT": endpoint, "MUSTER_TIMEOUT": "60s"}
    pipe = subprocess.PIPE
    command = [sys.executable, "-u", *arguments]
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def run_program(node: "Server | Proxy", program: str) -> str:
    """Returns the output of a program, which must not print any error."""
    with python_process(node.address, "-W", "ignore::DeprecationWarning", "-c", program) as process:
        output, errors = process.communicate()
    assert (errors, process.returncode) == ("", 0)
    return output


@contextlib.contextmanager
def blocked_io_thread() -> Iterator[None]:
    """Blocks the client's I/O thread, as a log handler may."""
    is_done = threading.Event()
    current_thread().call_soon(is_done.wait)
    try:
        yield
    finally:
        is_done.set()


class Server:
    """A node or a registry. Its log is beside its data directory."""

    def __init__(self, program: str, data_dir: Path, flags: Sequence[str | Path]) -> None:
        self.address = free_address()
        self.data_dir = data_dir
        self.flags = list(flags)
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [BIN_DIR / self._program, "--data-dir", self.data_dir, "--http", self.address, *self.flags]
        with self.data_dir.with_suffix(".log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    def is_ready(self) -> bool:
        assert self._process
        assert self._process.poll() is None, self.data_dir.with_suffix(".log").read_text()
        try:
            return http_get(self.address, "/readyz")[0] == 200
        except OSError:
            return False

    def wait_until_ready(self) -> None:
        wait_until(self.is_ready)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        assert self._process
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)


class Servers:
    """Starts servers in a directory, and kills them all at the end."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._servers: list[Server] = []

    def start_nodes(self, count: int, *flags: str | Path) -> list[Server]:
        peers = [free_address() for _ in range(count)]
        join = ["--join", ",".join(peers)] if count > 1 else []
        nodes = [self._start("muster-node", ["--peer", peer, *join, *flags]) for peer in peers]
        for node in nodes:
            node.wait_until_ready()
        return nodes

    def start_node(self, *flags: str | Path) -> Server:
        return self.start_nodes(1, *flags)[0]

    def start_registry(self, *flags: str | Path) -> Server:
        registry = self._start("muster-registry", flags)
        registry.wait_until_ready()
        return registry

    def close(self) -> None:
        for server in self._servers:
            server.kill()

    def _start(self, program: str, flags: Sequence[str | Path]) -> Server:
        server = Server(program, self._directory / f"server{len(self._servers)}", flags)
        self._servers.append(server)
        server.start()
        return server


def find_leader(nodes: Sequence[Server]) -> Server:
    def find_self_declared_leader() -> Server | None:
        for node in nodes:
            view = get_json(node.address, "/cluster/members")
            if view["leader"] == view["local"]:
                return node
        return None

    return wait_until(find_self_declared_leader)


def restore_cluster(node: Server) -> None:
    """Restarts a single node as a successor of its cluster, with the same data."""
    backup = node.data_dir.with_suffix(".backup")
    run_muster("-e", node.address, "backup", backup)
    replace_cluster(node, backup)


def replace_cluster(node: Server, backup: Path | None = None) -> None:
    """Restarts a server without its data. With a backup, a node becomes the successor of its cluster."""
    node.kill()
    node.data_dir = node.data_dir.with_name(f"{node.data_dir.name}-new")
    if backup:
        run_muster("restore", backup, "--replace", "--data-dir", node.data_dir)
    node.start()
    node.wait_until_ready()


class Proxy:
    """Forwards TCP connections to a node, and injects faults.

    Attributes:
        delay: The seconds by which each part of a response is late.
        upload_rate: The bytes per second that all requests share.
        lose_responses: How many of the next responses to replace with a closed connection.
        cut_after: Closes a connection once it has forwarded this many bytes of responses.
        flowing: While it is clear, responses are held back, and the connections stay open.
        is_dropping_requests: While it is set, requests vanish, and the connections stay open.
        is_dropping_new_connections: While it is set, new connections stay open, but their requests vanish.
        targets: The addresses for the next connections.
        has_backend: While it is false, each request gets a 502, and its connection stays open.
        faults: How often a connection was closed on purpose.
    """

    def __init__(self, target: str, host: str = "127.0.0.1", port: int = 0) -> None:
        self.delay = 0.0
        self.upload_rate: int | None = None
        self._uplink = threading.Lock()
        self.lose_responses = 0
        self.cut_after: int | None = None
        self.flowing = threading.Event()
        self.flowing.set()
        self.is_dropping_requests = False
        self.is_dropping_new_connections = False
        self.has_backend = True
        self.faults = 0
        self._silenced: list[socket.socket] = []
        self._deafened: list[socket.socket] = []
        self._last_requests: dict[socket.socket, bytes] = {}
        self.requests = bytearray()
        self.dropped = bytearray()
        self.targets: Iterator[str] = itertools.repeat(target)
        self._listener = socket.create_server((host, port))
        self._sockets = [self._listener]
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept_connections, daemon=True).start()

    def close(self) -> None:
        self.flowing.set()
        _disconnect(*self._sockets)

    @property
    def open_connections(self) -> int:
        return sum(connection.fileno() >= 0 for connection in self._sockets[1:])

    def lose_backend(self) -> None:
        """Ends the open connections, and responds with 502 from now on, like a balancer whose nodes are gone."""
        self.has_backend = False
        _disconnect(*self._sockets[1:])

    def silence_open_connections(self) -> None:
        """Drops all further requests on the connections that are open now, like a balancer whose node has frozen."""
        self._silenced = list(self._sockets)

    def drop_responses_to(self, marker: bytes) -> int:
        """Silences the connections whose last request contains `marker`, like a firewall, and returns their number."""
        self._deafened = [client for client, request in self._last_requests.copy().items() if marker in request]
        return len(self._deafened)

    def _accept_connections(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                if not self.has_backend:
                    threading.Thread(target=self._refuse_requests, args=(client,), daemon=True).start()
                    continue
                if self.is_dropping_new_connections:
                    self._silenced.append(client)
                host, _, port = next(self.targets).partition(":")
                node = socket.create_connection((host, int(port)))
                self._sockets.append(node)
                threading.Thread(target=self._forward_requests, args=(client, node), daemon=True).start()
                threading.Thread(target=self._forward_responses, args=(node, client), daemon=True).start()

    def _refuse_requests(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(65536):
                self.dropped += data
                client.sendall(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n")
        _disconnect(client)

    def _forward_requests(self, client: socket.socket, node: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(4096 if self.upload_rate else 65536):
                if self.upload_rate:
                    with self._uplink:
                        time.sleep(len(data) / self.upload_rate)
                self._last_requests[client] = data
                self.requests += data
                if self.is_dropping_requests or client in self._silenced:
                    self.dropped += data
                else:
                    node.sendall(data)
        _disconnect(client, node)

    def _forward_responses(self, node: socket.socket, client: socket.socket) -> None:
        forwarded = 0
        with contextlib.suppress(OSError):
            while data := node.recv(65536):
                time.sleep(self.delay)
                self.flowing.wait()
                if client in self._deafened:
                    continue
                if self.lose_responses:
                    self.lose_responses -= 1
                    self.faults += 1
                    break
                if self.cut_after is not None and forwarded + len(data) > self.cut_after:
                    client.sendall(data[: max(self.cut_after - forwarded, 0)])
                    self.faults += 1
                    break
                client.sendall(data)
                forwarded += len(data)
        _disconnect(client, node)


class FakeServer:
    """Sends the same bytes in response to every request, and then closes the connection.

    Attributes:
        requests: The first bytes that each connection has received.
    """

    def __init__(self, response: bytes) -> None:
        self.response = response
        self.requests: list[bytes] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        _disconnect(self._listener)

    def _serve(self) -> None:
        while self._listener.fileno() >= 0:
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                self.requests.append(connection.recv(65536))
                connection.sendall(self.response)


def http_response(status: int, body: str = "", *headers: str) -> bytes:
    lines = [f"HTTP/1.1 {status} Status", "connection: close", f"content-length: {len(body)}", *headers, "", body]
    return "\r\n".join(lines).encode()


def _disconnect(*sockets: socket.socket) -> None:
    for connection in sockets:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()
