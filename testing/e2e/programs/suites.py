"""The test suites of two client libraries: etcd3 uses gRPC, and OpenStack's tooz uses the JSON gateway."""

import re

from cluster import PROGRAMS

ETCD3_DESELECTED = [
    "TestEtcd3::test_get_key_serializable",  # It pauses processes that it finds by name.
    "TestEtcd3::test_get_prefix_serializable",  # It pauses processes that it finds by name.
    "TestEtcd3::test_snapshot",  # It opens the snapshot as a file of etcd's storage engine.
    "TestAlarms",  # It connects to the fixed port 2379.
    "TestClient::test_compact",  # It connects to the fixed port 2379.
    "TestClient::test_user_pwd_auth",  # It connects to the fixed port 2379.
]

# Each example of a property test starts etcdctl. The default of 100 examples would take most of the processor time.
FEW_EXAMPLES = """
from hypothesis import settings
settings.register_profile("few", max_examples=5, database=None)
settings.load_profile("few")
"""


def pytest(sandbox, arguments, passed, **options):
    """Runs a suite, and checks that exactly `passed` tests have passed and none has failed."""
    command = [PROGRAMS / "clients/bin/python", "-m", "pytest", "-q", "--tb=short", "--disable-warnings"]
    status = sandbox.start("suite", [*command, "-p", "no:cacheprovider", *arguments], **options).wait(timeout=300)
    summary = sandbox.log("suite").splitlines()[-1]
    assert status == 0 and re.search(rf"\b{passed} passed", summary), f"expected {passed} to pass, got: {summary}"


def etcd3(cluster, sandbox):
    (sandbox.directory / "few_examples.py").write_text(FEW_EXAMPLES)
    deselected = [f"--deselect=tests/test_etcd3.py::{test}" for test in ETCD3_DESELECTED]
    url = f"http://{cluster.addresses[0]}"
    env = {"PYTHON_ETCD_HTTP_URL": url, "TEST_ETCD_VERSION": "v3.5", "PYTHONPATH": sandbox.directory}
    arguments = ["-p", "few_examples", "tests/test_etcd3.py", *deselected]
    pytest(sandbox, arguments, passed=73, env=env, cwd=PROGRAMS / "clients/etcd3-0.12.0")


def tooz(cluster, sandbox):
    # One test polls without a pause until a membership expires, which takes 30 s by default.
    env = {"TOOZ_TEST_URL": f"etcd3+http://{cluster.addresses[0]}?membership_timeout=8"}
    pytest(sandbox, ["--pyargs", "tooz.tests.test_coordination"], passed=65, env=env)
