"""A cluster of three nodes, of Muster or of etcd, and the sandbox that owns a test's processes and files."""

import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PROGRAMS = TARGET / "programs"
MUSTER = Path(os.environ.get("MUSTER_BIN_DIR", TARGET / "debug")).resolve()

# The programs get no proxy and no settings of the user.
ENVIRONMENT = {"PATH": f"{PROGRAMS / 'bin'}:{os.environ['PATH']}", "LANG": "C.UTF-8", "RUST_BACKTRACE": "1"}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url, body=None):
    with HTTP.open(url, body, timeout=5) as response:
        return response.read().decode()


def eventually(goal, condition, seconds=30):
    """Waits until `condition` returns a true value, and returns it. A failed request counts as false."""
    deadline, seen = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if seen := condition():
                return seen
        except OSError as error:
            seen = error
        time.sleep(0.25)
    raise TimeoutError(f"waited {seconds} s for {goal}; the last result was {seen!r}")


class Sandbox(contextlib.ExitStack):
    """A temporary directory, and processes that are killed when the test ends."""

    def __init__(self):
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="muster-programs-"))
        self.callback(shutil.rmtree, self.directory, ignore_errors=True)
        self.directory.chmod(0o755)
        # Each test has its own block of ports, below those that the kernel gives to outgoing connections.
        self.ports = itertools.count(10_000 + os.getpid() % 1000 * 20)

    def free_address(self):
        for port in self.ports:
            with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
                return f"127.0.0.1:{port}"

    def start(self, name, command, env={}, **options):
        """Starts a process that writes to the log `name`."""
        with open(self.directory / f"{name}.log", "w") as log:
            options = {"cwd": self.directory, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | options
            process = subprocess.Popen(command, env=ENVIRONMENT | env, **options)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def logs(self):
        """Returns the end of each log."""
        names = sorted(path.stem for path in self.directory.glob("*.log"))
        return "".join(f"--- {name}\n" + "".join(self.log(name).splitlines(True)[-100:]) for name in names)


class Cluster:
    # A test of etcd3 expects that the names of the members begin with "pifpaf".
    NAMES = ["pifpaf-1", "pifpaf-2", "pifpaf-3"]

    def __init__(self, sandbox):
        self.clients = {name: sandbox.free_address() for name in self.NAMES}
        self.peers = {name: sandbox.free_address() for name in self.NAMES}
        self.addresses = list(self.clients.values())
        self.nodes = {name: sandbox.start(name, self.command(name)) for name in self.NAMES}
        eventually("three ready voters", lambda: all(map(self.is_ready, self.addresses)))


class Muster(Cluster):
    def command(self, name):
        addresses = ["--http", self.clients[name], "--peer", self.peers[name], "--join", ",".join(self.peers.values())]
        return [MUSTER / "muster-node", "--name", name, "--data-dir", name, *addresses]

    def is_ready(self, address):
        fetch(f"http://{address}/readyz")
        return len(json.loads(fetch(f"http://{address}/cluster/status"))["voters"]) == 3

    def leader(self):
        return json.loads(fetch(f"http://{self.addresses[0]}/cluster/leader"))["name"]


class Etcd(Cluster):
    def command(self, name):
        client, peer = f"http://{self.clients[name]}", f"http://{self.peers[name]}"
        members = ",".join(f"{member}=http://{address}" for member, address in self.peers.items())
        return [
            *("etcd", "--name", name, "--data-dir", name, "--initial-cluster", members, "--log-level", "warn"),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        ]

    def is_ready(self, address):
        # The version of the cluster stays at 3.0 until the leader has heard from all members.
        return json.loads(fetch(f"http://{address}/version"))["etcdcluster"] == "3.5.0"

    def leader(self):
        for name, address in self.clients.items():
            status = json.loads(fetch(f"http://{address}/v3/maintenance/status", b"{}"))
            if status.get("leader") == status["header"]["member_id"]:
                return name
