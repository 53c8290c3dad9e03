"""Slow networks and proxies. Most tests run both this client and the CLI, which stands for the Rust client."""

import contextlib
import os
import re
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from harness import (
    BIN_DIR,
    PACKAGE_DIR,
    TIMEOUT,
    FakeServer,
    Proxy,
    Server,
    Servers,
    free_address,
    http_get,
    http_response,
    run_muster,
    wait_until,
)

from muster_client import Client, RefusedError, UnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")]

PUT = """
import sys, muster_client
try:
    muster_client.Client().put(sys.argv[1], sys.stdin.read())
except muster_client.MusterError as error:
    print(error, file=sys.stderr)
    sys.exit(6 if error.maybe_applied else 1)
"""
WATCH = """
import sys, muster_client
for event in muster_client.Client().watch_key(sys.argv[1], start_revision=int(sys.argv[3])):
    print(event.entry.text, flush=True)
"""
OUTCOME_UNKNOWN = 6


class Program:
    """A program that uses one of the clients. Its settings are the `MUSTER_*` variables."""

    def __init__(self, is_python: bool) -> None:
        self.launcher: list[str] = []
        self._is_python = is_python

    def put(self, key: str, value: str = "v", **settings: str) -> str:
        """Returns the error, which is empty after a success. The outcome must be known."""
        command = [*self._command(PUT, "put"), key]
        ended = subprocess.run(command, input=value, env=to_environment(settings), text=True, capture_output=True)
        assert ended.returncode != OUTCOME_UNKNOWN, ended.stderr
        return ended.stderr if ended.returncode else ""

    @contextlib.contextmanager
    def watch(self, key: str, start_revision: int, output: Path, **settings: str) -> Iterator[None]:
        """Prints the values of a key to `output` during the block."""
        command = [*self._command(WATCH, "watch"), key, "--start-revision", str(start_revision)]
        with output.open("w") as file, subprocess.Popen(command, env=to_environment(settings), stdout=file) as process:
            try:
                yield
            finally:
                process.kill()

    def _command(self, python: str, subcommand: str) -> list[str]:
        program = [sys.executable, "-c", python] if self._is_python else [str(BIN_DIR / "muster"), subcommand]
        return self.launcher + program


def to_environment(settings: dict[str, str]) -> dict[str, str]:
    settings = {"timeout": "30s", "no_discovery": "true", **settings}
    return os.environ | {f"MUSTER_{name.upper()}": setting for name, setting in settings.items()}


class NameServer(socketserver.ThreadingUDPServer):
    """Responds to each query for IPv4 addresses with `addresses`, after `delay` seconds."""

    daemon_threads = True
    delay = 0.0
    lookups = 0
    addresses: tuple[str, ...] = ("127.0.0.1",)

    def finish_request(self, request: Any, client_address: Any) -> None:
        query, listener = request
        addresses = self.addresses if query.endswith(b"\0\1\0\1") else ()
        self.lookups += bool(addresses)
        head = query[:2] + bytes([0x81, 0x80, 0, 1, 0, len(addresses), 0, 0, 0, 0])
        records = [bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]) + socket.inet_aton(it) for it in addresses]
        time.sleep(self.delay)
        with contextlib.suppress(OSError):
            listener.sendto(b"".join([head, query[12:], *records]), client_address)


@pytest.fixture(params=["python", "cli"])
def program(request: pytest.FixtureRequest) -> Program:
    return Program(request.param == "python")


@pytest.fixture
def name_server(program: Program, tmp_path: Path) -> Iterator[NameServer]:
    """The only name server of `program`."""
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("only root can replace resolv.conf")
    host = socket.inet_ntoa(b"\x7f\x35" + os.urandom(2))
    config = tmp_path / "resolv.conf"
    config.write_text(f"nameserver {host}\noptions timeout:30\n")
    program.launcher = ["unshare", "--mount", "sh", "-c", 'mount -B "$0" /etc/resolv.conf && exec "$@"', str(config)]
    with NameServer((host, 53), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def port_of(server: Server | Proxy) -> int:
    return int(server.address.partition(":")[2])


def start_named_node(servers: Servers) -> Server:
    return servers.start_node("--allowed-hosts", "db.test")


def test_a_name_lookup_may_take_the_whole_timeout(program: Program, name_server: NameServer, servers: Servers) -> None:
    endpoint = f"db.test:{port_of(start_named_node(servers))}"
    name_server.delay = 5
    assert program.put("k", endpoint=endpoint) == ""
    assert "timed out looking up the name" in program.put("k", endpoint=endpoint, timeout="3s")


def test_each_address_of_a_name_is_a_node(program: Program, name_server: NameServer, servers: Servers) -> None:
    node = start_named_node(servers)
    name_server.addresses = ("127.0.0.4", "127.0.0.5", "127.0.0.6")
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(closing(Proxy(node.address, it, port_of(node)))) for it in name_server.addresses]
        proxies[0].is_dropping_requests = proxies[1].is_dropping_requests = True
        # Two attempts in a row would take 4 s.
        assert program.put("k", endpoint=f"db.test:{port_of(node)}", timeout="3900ms") == ""
        assert all(proxy.requests for proxy in proxies)


@pytest.mark.parametrize("scene", ["before the watch", "during the watch"])
def test_a_name_moves_while_its_old_address_responds_with_errors(
    program: Program, name_server: NameServer, servers: Servers, tmp_path: Path, scene: str
) -> None:
    node = start_named_node(servers)
    output = tmp_path / "output"
    name_server.addresses = ("127.0.0.4",)
    with (
        Client(node.address, timeout=TIMEOUT) as client,
        closing(Proxy(node.address, "127.0.0.4", port_of(node))) as old,
        closing(Proxy(node.address, "127.0.0.5", port_of(node))),
    ):
        old.has_backend = scene == "during the watch"
        with program.watch("k", client.put("k", "first").revision, output, endpoint=f"db.test:{port_of(node)}"):
            if old.has_backend:
                wait_until(lambda: "first" in output.read_text())
                old.lose_backend()
            wait_until(lambda: old.dropped)
            lookups, started = name_server.lookups, time.monotonic()
            wait_until(lambda: old.dropped.count(b"GET /watch") > 6)
            assert name_server.lookups - lookups <= time.monotonic() - started + 2

            name_server.addresses = ("127.0.0.5",)
            moved = time.monotonic()
            client.put("k", "second")
            wait_until(lambda: "second" in output.read_text())
            assert time.monotonic() - moved < 10
            assert output.read_text().count("first") == 1
            wait_until(lambda: old.open_connections == 0)
            assert time.monotonic() - moved < 20, "the old connection has only expired"


def test_the_last_good_addresses_are_kept(proxy: Proxy, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    lookups = []
    real_lookup = socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> Any:
        if host == "localhost":
            lookups.append(host)
            if len(lookups) > 1:
                time.sleep(0 if len(lookups) == 2 else TIMEOUT)
                raise socket.gaierror("the name server is down")
        return real_lookup(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("muster_client._engine.resolver.LOOKUP_INTERVAL", 0)
    proxy.lose_responses = 3
    with Client(f"localhost:{port_of(proxy)}", discovery=False) as client:
        client.put(key, "a")
    assert len(lookups) == 3


def test_one_foreign_address_does_not_replace_the_cluster(
    node: Server, servers: Servers, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_lookup = socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> Any:
        hosts = ["127.0.0.4", "127.0.0.5"] if host == "localhost" else [host]
        return [record for host in hosts for record in real_lookup(host, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with (
        closing(Proxy(node.address, "127.0.0.4")) as ours,
        closing(Proxy(servers.start_node().address, "127.0.0.5", port_of(ours))) as foreign,
        Client(f"localhost:{port_of(ours)}", discovery=False) as client,
    ):
        foreign.is_dropping_requests = True
        client.put(key, "a")
        foreign.is_dropping_requests = False
        ours.lose_responses = 1
        assert client.get(key)
        assert b"GET" in foreign.requests


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_slow_upload_is_sent_once(
    program: Program, node: Server, secured: tuple[Server, Path], key: str, has_tls: bool
) -> None:
    settings = {"profile_dir": str(secured[1])} if has_tls else {}
    address = (secured[0] if has_tls else node).address
    with closing(Proxy(address)) as one, closing(Proxy(address)) as other:
        one.upload_rate = other.upload_rate = 250_000
        assert program.put(key, "x" * 900_000, endpoint=f"{one.address},{other.address}", **settings) == ""
        assert 900_000 < len(one.requests + other.requests) < 940_000


def test_a_stalled_upload_moves_to_another_node(program: Program, name_server: NameServer, servers: Servers) -> None:
    node = start_named_node(servers)
    name_server.addresses = ("127.0.0.4", "127.0.0.5")
    with (
        socket.create_server(("127.0.0.4", port_of(node))) as frozen,
        closing(Proxy(node.address, "127.0.0.5", port_of(node))),
    ):
        # The timeout is shorter than the time that a live node gets for this upload.
        assert program.put("k", "x" * 900_000, endpoint=f"db.test:{port_of(node)}", timeout="1150ms") == ""
        frozen.accept()[0].close()


def test_a_late_response_to_a_write_counts(program: Program, proxy: Proxy, key: str) -> None:
    proxy.delay = 2.5
    assert program.put(key, endpoint=proxy.address, timeout="4s") == ""


def test_a_registry_may_take_the_whole_timeout(program: Program, servers: Servers) -> None:
    registry = servers.start_registry()
    servers.start_node("-r", f"http://{registry.address}")
    with closing(Proxy(registry.address)) as slow:
        slow.delay = 3
        assert program.put("k", registry_address=slow.address) == ""
        slow.is_dropping_requests = True
        assert program.put("k", registry_address=f"{slow.address},{registry.address}", timeout="5s") == ""
        assert "timed out waiting for a response" in program.put("k", registry_address=slow.address, timeout="2s")


def test_a_frozen_registry_does_not_hide_one_that_recovers(program: Program, servers: Servers) -> None:
    registry = servers.start_registry()
    servers.start_node("-r", f"http://{registry.address}")
    with closing(Proxy(registry.address)) as frozen, closing(Proxy(registry.address)) as starting:
        frozen.is_dropping_requests = True
        starting.lose_responses = 2
        assert program.put("k", registry_address=f"{frozen.address},{starting.address}") == ""


def test_a_final_refusal_is_not_retried(program: Program) -> None:
    with closing(FakeServer(http_response(413, "<html>"))) as proxy:
        assert re.search(r"413.*size limit", program.put("k", endpoint=proxy.address, timeout="1h"))


def test_a_rejected_certificate_is_not_retried(
    program: Program, secured: tuple[Server, Path], servers: Servers, tmp_path: Path
) -> None:
    secret, profile = tmp_path / "secret", tmp_path / "profile"
    run_muster("secret", "new", secret)
    other = servers.start_node("--secret", secret)
    run_muster("-e", other.address, "--secret", secret, "user", "profile", "root", profile)
    shutil.copy(secured[1] / "ca.pem", profile)
    for node in (secured[0], other):
        assert "certificate" in program.put("k", endpoint=node.address, profile_dir=str(profile), timeout="1h")


def test_a_lock_that_does_not_wait_ends_within_one_attempt(servers: Servers) -> None:
    survivor, *others = servers.start_nodes(3)
    wait_until(lambda: http_get(survivor.address, "/cluster/members")[1].count(b'"voter"') == 2)
    for node in others:
        node.kill()
    wait_until(lambda: b'"leader":null' in http_get(survivor.address, "/cluster/members")[1])
    with Client(survivor.address, timeout=TIMEOUT) as client:
        started = time.monotonic()
        with pytest.raises(UnavailableError, match="leader"):
            client.new_lock("k", wait=0).acquire()
        with pytest.raises(UnavailableError):
            client.election("k").campaign("me", wait=0)
        with pytest.raises(UnavailableError):
            client.new_lock("k").acquire(blocking=False)
        with pytest.raises(subprocess.CalledProcessError):
            run_muster("-e", survivor.address, "lock", "k", "--wait", "0s", "--", "true")
        assert time.monotonic() - started < 4 * 3


def is_ready(address: str) -> bool:
    with contextlib.suppress(OSError):
        return http_get(address, "/readyz")[0] == 200
    return False


@contextlib.contextmanager
def manuals_proxy(program: str, nodes: list[Server], directory: Path, *, suffix: str = "") -> Iterator[str]:
    """Runs nginx or HAProxy with the configuration in the manual, and returns its address."""
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    address = free_address()
    manual = (PACKAGE_DIR / "../../docs/operations/proxies.md").read_text()
    config = manual.split(f"```{program}\n")[1].split("```")[0].replace("10.0.0.9:8050", address)
    config = re.sub(r"10\.0\.0\.(\d):8050", lambda it: nodes[int(it[1]) % len(nodes)].address, config)
    command = ["haproxy", "-f", "proxy.conf"]
    if program == "nginx":
        config = config.replace("http://muster", f"http://muster{suffix}")
        paths = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        config = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} {config} }}"
        command = ["nginx", "-p", ".", "-e", "stderr", "-c", "proxy.conf"]
    (directory / "proxy.conf").write_text(config)
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            wait_until(lambda: is_ready(address))
            yield address
        finally:
            process.kill()


@pytest.mark.parametrize("program", ["nginx", "haproxy"])
def test_the_proxies_of_the_manual(program: str, servers: Servers, tmp_path: Path) -> None:
    nodes = servers.start_nodes(3)
    keys = ["a//b", "/a", "x/../b", "https://example.org/x?y#z", "ä %2F+", "a\r\nb", "ü" * 512]
    with (
        manuals_proxy(program, nodes, tmp_path) as address,
        Client(address, discovery=False, timeout=TIMEOUT) as client,
    ):
        with client.watch_prefix() as events:
            for key in keys:
                client.put(key, bytes(50_000))
                run_muster("-e", address, "--no-discovery", "del", key)
                assert [next(events).key, next(events).key] == [key, key]
        wait_until(lambda: http_get(address, "/cluster/members")[1].count(b'"voter"') == 2)
        nodes[0].kill()
        with client.new_lock("jobs//x", ttl=60) as lock:
            assert lock.key.startswith("_locks/jobs%2F%2Fx/")


def test_a_proxy_cannot_turn_a_key_into_another(program: Program, node: Server, key: str, tmp_path: Path) -> None:
    with manuals_proxy("nginx", [node], tmp_path, suffix="/") as address, Client(address, discovery=False) as client:
        assert program.put(f"{key}ä %41?", endpoint=address) == ""
        for changed in (f"{key}/a", f"sessions/../{key}", "../unknown", f"../d/{key}"):
            assert "a proxy has changed the path" in program.put(changed, endpoint=address)
            for call in (client.get, client.delete, lambda name: client.new_lock(name).acquire(), client.ring.siblings):
                with pytest.raises(RefusedError, match="a proxy has changed the path"):
                    call(changed)
        assert [entry.key for entry in client.list(key)] == [f"{key}ä %41?"]


def test_a_proxy_cannot_cut_a_request(program: Program, node: Server, client: Client, key: str, tmp_path: Path) -> None:
    with manuals_proxy("nginx", [node], tmp_path, suffix="$uri") as address, Client(address, discovery=False) as behind:
        assert "a proxy has changed the query" in program.put(key, endpoint=address)
        forged = f"{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        assert "a proxy has changed the path" in program.put(forged, endpoint=address)
        with pytest.raises(RefusedError, match="a proxy has changed the query"):
            list(behind.list(key))
    assert client.get(key) is None
