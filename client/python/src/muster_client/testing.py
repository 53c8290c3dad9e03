"""Fixtures for pytest that give each test its own empty node. Enable them in the top `conftest.py`.

    pytest_plugins = ["muster_client.testing"]

They need the program `muster-node`, in the directory that `MUSTER_BIN_DIR` names, or else on the `PATH`.
"""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest

from . import Client, UnavailableError
from ._engine.tasks import now

START_TIMEOUT = 60.0


@pytest.fixture
def muster_endpoint(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a new node. It is also in `MUSTER_ENDPOINT`, and all other `MUSTER_*` settings are unset."""
    bin_dir = os.environ.get("MUSTER_BIN_DIR") or None
    if not (program := shutil.which("muster-node", path=bin_dir)):
        searched = f"in MUSTER_BIN_DIR={bin_dir}" if bin_dir else "on the PATH"
        pytest.fail(
            f"muster-node is not {searched}; install Muster, or set MUSTER_BIN_DIR to its directory", pytrace=False
        )
    for name in [name for name in os.environ if name.startswith("MUSTER_") and name != "MUSTER_BIN_DIR"]:
        monkeypatch.delenv(name)

    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        endpoint, peer = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in (first, second))
    log = tmp_path_factory.mktemp("muster") / "log"
    command = [program, "--data-dir", str(log.with_name("data")), "--http", endpoint, "--peer", peer]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as node:
        try:
            deadline = now() + START_TIMEOUT
            while not _is_ready(endpoint):
                if node.poll() is not None or now() > deadline:
                    pytest.fail(f"muster-node did not start:\n{log.read_text()}", pytrace=False)
            monkeypatch.setenv("MUSTER_ENDPOINT", endpoint)
            yield endpoint
        finally:
            node.kill()


@pytest.fixture
def muster_client(muster_endpoint: str) -> Iterator[Client]:
    """A client of the test's node."""
    with Client(muster_endpoint) as client:
        yield client


def _is_ready(endpoint: str) -> bool:
    with Client(endpoint, wait_for_ready=True, timeout=1) as client:
        try:
            client.get("ready", linearizable=True)
        except UnavailableError:
            return False
    return True
