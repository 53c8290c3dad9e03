"""Fixtures for pytest that give each test its own empty node. Enable them in the top `conftest.py`.

    pytest_plugins = ["muster_client.testing"]

They need the program `muster-node`, in the directory that `MUSTER_BIN_DIR` names, or else on the `PATH`.

During such a test, a client whose address is the default, or comes from the environment or a context, uses the test's
node instead, whenever it was created. A thread that the test starts never reaches a real cluster, even after the test
has ended. Apart from that, other tests are not affected.
"""

import contextlib
import functools
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path

import pytest

from . import Client, InvalidArgumentError, UnavailableError, _config, _sources
from ._engine.engine import Engine
from ._engine.tasks import now

START_TIMEOUT = 60.0
NOWHERE = "127.0.0.1:1"
"""The address for the parts of a test that run without its node: fixtures of a wider scope, and leftover threads."""


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, None]:
    """Keeps the whole setup and teardown of a test away from real clusters."""
    uses_node = "muster_endpoint" in getattr(item, "fixturenames", ())
    with _divert_clients(NOWHERE) if uses_node else contextlib.nullcontext():
        yield


@pytest.fixture(autouse=True)
def _start_muster_first(request: pytest.FixtureRequest) -> None:
    """Lets the test's other fixtures use its node too, whatever their order."""
    if "muster_endpoint" in request.fixturenames:
        request.getfixturevalue("muster_endpoint")


@pytest.fixture
def muster_endpoint() -> Iterator[str]:
    """The address of a new node. It is also in `MUSTER_ENDPOINT`, and all other `MUSTER_*` settings are unset."""
    bin_dir = os.environ.get("MUSTER_BIN_DIR") or None
    if not (program := shutil.which("muster-node", path=bin_dir)):
        searched = f"in MUSTER_BIN_DIR={bin_dir}" if bin_dir else "on the PATH"
        pytest.fail(
            f"muster-node is not {searched}; install Muster, or set MUSTER_BIN_DIR to its directory", pytrace=False
        )
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        endpoint, peer = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in (first, second))
    with contextlib.ExitStack() as stack:
        log = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="muster-")), "log")
        output = stack.enter_context(log.open("wb"))
        command = [program, "--data-dir", str(log.with_name("data")), "--http", endpoint, "--peer", peer]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MUSTER_")}
        node = stack.enter_context(subprocess.Popen(command, stdout=output, stderr=output, env=environment))
        stack.callback(node.kill)
        stack.enter_context(_divert_clients(endpoint))
        deadline = now() + START_TIMEOUT
        while not _is_ready(endpoint):
            if node.poll() is not None or now() > deadline:
                pytest.fail(f"muster-node did not start:\n{log.read_text()}", pytrace=False)
        yield endpoint


@pytest.fixture
def muster_client(muster_endpoint: str) -> Iterator[Client]:
    """A client of the test's node."""
    with Client(muster_endpoint) as client:
        yield client


@contextlib.contextmanager
def _divert_clients(endpoint: str) -> Iterator[None]:
    """Sends the calls of every client that may belong to a real cluster to `endpoint`."""
    _confine_test_threads()
    stand_ins: dict[Engine, Client] = {}
    find_stand_in = _new_stand_in_finder(endpoint, stand_ins)
    read_environment = _sources.read_environment

    def read_environment_without_context(variables: Mapping[str, str]) -> tuple[_sources.Layer, _sources.Layer]:
        # The application may set it again, as `load_dotenv` does, and it would conflict with the test's endpoint.
        return read_environment({**variables, "MUSTER_CONTEXT": ""})

    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("MUSTER_") and name != "MUSTER_BIN_DIR"]:
            patch.delenv(name)
        patch.setenv("MUSTER_ENDPOINT", endpoint)
        # The machine that runs the tests need not have the application's context.
        patch.setattr(_sources, "read_context", lambda _: {"endpoint": _sources.Setting(endpoint, "context", "a test")})
        patch.setattr(_sources, "read_environment", read_environment_without_context)
        patch.setattr(Engine, "find_stand_in", find_stand_in)
        try:
            yield
        finally:
            for client in list(stand_ins.values()):
                client.close()


@functools.cache
def _confine_test_threads() -> None:
    """Keeps the threads that tests with a node start, and their descendants, away from real clusters for good."""
    confined: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
    find_stand_in = _new_stand_in_finder(NOWHERE, {})
    start_thread = threading.Thread.start

    def find_between_tests(engine: Engine) -> Engine | None:
        return find_stand_in(engine) if threading.current_thread() in confined else None

    def mark_and_start(thread: threading.Thread) -> None:
        if Engine.find_stand_in is not find_between_tests or threading.current_thread() in confined:
            confined.add(thread)
        start_thread(thread)

    # This is never undone, because a thread may also outlive the whole session.
    patch = pytest.MonkeyPatch()
    patch.setattr(Engine, "find_stand_in", find_between_tests)
    patch.setattr(threading.Thread, "start", mark_and_start)


def _new_stand_in_finder(endpoint: str, stand_ins: dict[Engine, Client]) -> Callable[[Engine], Engine | None]:
    """Returns a function for `Engine.find_stand_in`, which adds its clients of `endpoint` to `stand_ins`."""
    real_addresses = _find_real_addresses()
    outer = Engine.find_stand_in

    def find_stand_in(engine: Engine) -> Engine | None:
        settings = engine.cluster.settings
        addresses = {url.partition("://")[2] for url in settings.endpoints + settings.registries}
        if engine.is_closed or (addresses == {endpoint} and not settings.checks_cluster_name):
            return None
        if not (settings.has_implicit_addresses or addresses & real_addresses or (outer and outer(engine))):
            return None
        if engine not in stand_ins:
            client = Client(
                endpoint, timeout=settings.timeout, attempt_timeout=settings.attempt_timeout, trust_env=False
            )
            stand_ins.setdefault(engine, client)
        return stand_ins[engine]._first_engine

    return find_stand_in


def _find_real_addresses() -> set[str]:
    """Returns the default address and the addresses in the environment, which a program may also pass as arguments."""
    addresses = {_config.DEFAULT_ENDPOINT, "localhost:8050", "[::1]:8050"}
    layers: list[_sources.Layer] = []
    with contextlib.suppress(InvalidArgumentError):
        layers += _sources.read_environment(os.environ)
        if context := layers[0].get("context"):
            layers.append(_sources.read_context(context))
    for layer in layers:
        with contextlib.suppress(InvalidArgumentError):
            nodes, registries, _ = _config.parse_addresses(layer, needs_tls=False)
            addresses |= {url.partition("://")[2] for url in nodes + registries}
    return addresses


def _is_ready(endpoint: str) -> bool:
    with Client(endpoint, wait_for_ready=True, timeout=1) as client:
        try:
            client.get("ready", consistency="linearizable")
        except UnavailableError:
            return False
    return True
