import logging
import os
import signal
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from harness import TIMEOUT, Proxy, Server, Servers, run_muster

from muster_client import Client

pytest_plugins = ["pytester"]


def pytest_configure() -> None:
    # Neither the client nor the programs that the tests start may pick up the developer's own settings.
    prefixes = ("MUSTER_", "RUST_LOG", "ETCD", "AWS_", "LANG", "LC_", "TERM", "COLUMNS", "NO_COLOR", "CLICOLOR")
    for name in list(os.environ):
        if (name.startswith(prefixes) or name.upper().endswith("_PROXY")) and name != "MUSTER_BIN_DIR":
            del os.environ[name]
    os.umask(0o022)
    # Those programs would inherit blocked and ignored signals. No test sends SIGHUP, so `nohup` keeps its effect.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


@pytest.fixture(autouse=True)
def _fail_on_errors_in_background_tasks(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    assert [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A cluster of one node, for all tests that leave it running."""
    with closing(Servers(tmp_path_factory.mktemp("shared"))) as servers:
        yield servers.start_node()


@pytest.fixture(scope="session")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, Path]]:
    """A node with a secret, and the profile of a user who may do everything."""
    directory = tmp_path_factory.mktemp("secured")
    secret = directory / "secret"
    run_muster("secret", "new", secret)
    with closing(Servers(directory)) as servers:
        node = servers.start_node("--secret", secret)
        run_muster("-e", node.address, "--secret", secret, "user", "profile", "root", directory / "profile")
        yield node, directory / "profile"


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Servers]:
    with closing(Servers(tmp_path)) as servers:
        yield servers


@pytest.fixture
def client(node: Server) -> Iterator[Client]:
    with Client(node.address, timeout=TIMEOUT, attempt_timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def proxy(node: Server) -> Iterator[Proxy]:
    with closing(Proxy(node.address)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy: Proxy) -> Iterator[Client]:
    """A client that reaches the shared node only through the proxy."""
    with Client(proxy.address, discovery=False, timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def key() -> str:
    """A key or prefix that no other test uses."""
    return f"{uuid.uuid4().hex}/"


@pytest.fixture
def slow_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives a registry as long to respond as it may need on a busy machine."""
    monkeypatch.setattr("muster_client._engine.discovery.TIMEOUT", TIMEOUT)
