"""The fixtures that the package ships for applications."""

from pathlib import Path

import pytest
from harness import BIN_DIR, Server, run_muster

from muster_client import Client

TESTS = """
import pytest
from muster_client import Client

@pytest.mark.parametrize("run", range(2))
def test_each_test_has_an_empty_node(muster_client, run, monkeypatch):
    monkeypatch.setenv("MUSTER_CONTEXT", "real")
    assert muster_client.increment("visits", timeout=60) == 1
    with Client(timeout=60) as application:
        assert application.get("visits").text == "1"
"""


def run_tests(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, bin_dir: Path) -> pytest.RunResult:
    monkeypatch.setenv("MUSTER_BIN_DIR", str(bin_dir))
    monkeypatch.setenv("MUSTER_PROFILE_DIR", "/profile/of/a/real/cluster")
    pytester.makeconftest('pytest_plugins = ["muster_client.testing"]')
    pytester.makepyfile(TESTS)
    return pytester.runpytest_inprocess()


def test_the_fixtures_start_a_node(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    run_tests(pytester, monkeypatch, BIN_DIR).assert_outcomes(passed=2)


def test_a_missing_program_is_explained(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    result = run_tests(pytester, monkeypatch, pytester.path)
    result.assert_outcomes(errors=2)
    result.stdout.fnmatch_lines(["muster-node is not in MUSTER_BIN_DIR=*; install Muster*"])


APPLICATION_TESTS = """
import os
from concurrent.futures import ThreadPoolExecutor
import pytest
from muster_client import Client, UnavailableError

KEY = os.environ["KEY"]
clients = [Client(), Client(os.environ["MUSTER_ENDPOINT"]), Client(trust_env=False), Client("localhost:8050")]
saved = Client(context="real")
lock = clients[0].new_lock(KEY)
cache = clients[0].cache(KEY)
cache.ready(60)
worker = ThreadPoolExecutor(1)

@pytest.fixture(scope="module")
def wider():
    with pytest.raises(UnavailableError):
        clients[0].delete(KEY)

@pytest.fixture
def reset():
    clients[0].delete(KEY)
    yield
    clients[0].delete(KEY)

@pytest.mark.parametrize("run", range(2))
def test_with_the_fixture(wider, reset, muster_client, run):
    assert not cache.ready(60)
    assert [client.increment(KEY) for client in clients] == [1, 2, 3, 4]
    assert cache.wait_for(clients[-1].revision, 60)[KEY].text == "4"
    assert worker.submit(clients[0].get, KEY).result().text == "4"
    assert Client(cluster="shop").get(KEY).text == "4"
    assert [client.get(KEY).text for client in (saved, Client(context="real"), Client(context="absent"))] == ["4"] * 3
    with lock:
        assert muster_client.holder(KEY)

def in_new_thread(call):
    return ThreadPoolExecutor().submit(call, KEY).result()

def test_without_the_fixture():
    assert isinstance(worker.submit(clients[0].delete, KEY).exception(), UnavailableError)
    assert isinstance(worker.submit(in_new_thread, Client().delete).exception(), UnavailableError)
    assert in_new_thread(clients[0].get)
    assert saved.get(KEY).text == "real"
    assert clients[0].get(KEY).text == Client().get(KEY).text == cache.snapshot()[KEY].text == "real"
"""


@pytest.mark.slow
def test_clients_from_the_import_leave_the_real_cluster_alone(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, node: Server, client: Client, key: str, tmp_path: Path
) -> None:
    client.put(key, "real")
    for name, value in {
        "MUSTER_BIN_DIR": BIN_DIR,
        "MUSTER_ENDPOINT": node.address,
        "KEY": key,
        "TMPDIR": tmp_path,
        "XDG_CONFIG_HOME": pytester.path,
    }.items():
        monkeypatch.setenv(name, str(value))
    run_muster("login", "real")
    pytester.makeconftest('pytest_plugins = ["muster_client.testing"]')
    pytester.makepyfile(APPLICATION_TESTS)
    pytester.runpytest_subprocess().assert_outcomes(passed=3)
    assert [*tmp_path.iterdir(), *pytester.path.rglob("data")] == []
