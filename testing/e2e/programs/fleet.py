"""Thousands of clients of etcd's Go library lose their node, and then their logins. No watch may end for good."""

import resource
import subprocess
from pathlib import Path

from cluster import ENVIRONMENT, PROGRAMS, Etcd, Muster, Sandbox, eventually

CLIENTS = 2_000
USERS = [f"user{number}" for number in range(10)]


def fleet(cluster: Etcd | Muster, sandbox: Sandbox) -> None:
    program = sandbox.directory / "fleet"
    go = {"GO111MODULE": "off", "GOPATH": f"{PROGRAMS}/go_etcd/usr/share/gocode", "GOCACHE": f"{PROGRAMS}/go-cache"}
    subprocess.run(["go", "build", "-o", program, Path(__file__).with_suffix(".go")], env=ENVIRONMENT | go, check=True)
    leader = eventually("a leader", cluster.leader)
    survivors = [address for name, address in cluster.clients.items() if name != leader]

    def etcdctl(*arguments: str, text: str = "") -> bool:
        # The writes use the last node, so that the node to which the fleet moves has checked no password yet.
        command = ["etcdctl", "--endpoints", survivors[-1], "--user", "root:secret", *arguments]
        return subprocess.run(command, env=ENVIRONMENT, input=text, text=True, capture_output=True).returncode == 0

    assert etcdctl("role", "add", "reader") and etcdctl("role", "grant-permission", "reader", "read", "fleet")
    for user in USERS:
        assert etcdctl("user", "add", f"{user}:password-of-{user}") and etcdctl("user", "grant-role", user, "reader")
    assert etcdctl("user", "add", "root:secret") and etcdctl("auth", "enable")

    # Each client opens a second connection to log in.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert most_files > 3 * CLIENTS, "raise the limit on open files"
    flags = [f"-clients={CLIENTS}", f"-users={len(USERS)}"]
    watchers = sandbox.start("fleet", [program, *flags, cluster.clients[leader], survivors[0]])

    def deliver(value: str) -> None:
        eventually("a write", lambda: etcdctl("put", "fleet", value))
        seen = f'all clients have seen "{value}"'
        eventually(seen, lambda: watchers.poll() is not None or seen in sandbox.log("fleet"), 180)
        assert watchers.poll() is None

    deliver("start")
    cluster.nodes[leader].kill()
    deliver("after the failover")
    for user in USERS:
        assert etcdctl("user", "passwd", user, "--interactive=false", text=f"password-of-{user}\n")
    deliver("after the same passwords were set again")
