"""The fixtures that the package ships for applications."""

from pathlib import Path

import pytest
from harness import BIN_DIR

TESTS = """
import pytest
from muster_client import Client

@pytest.mark.parametrize("run", range(2))
def test_each_test_has_an_empty_node(muster_client, run):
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
