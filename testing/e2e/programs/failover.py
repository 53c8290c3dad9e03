"""Patroni must promote a PostgreSQL replica after the primary and the store's leader have died together."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

from cluster import ENVIRONMENT, eventually, fetch

# PostgreSQL refuses to run as root.
USER = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}


class Server:
    """A PostgreSQL server and the Patroni that controls it."""

    def __init__(self, name, cluster, sandbox):
        self.api, self.address = sandbox.free_address(), sandbox.free_address()
        self.directory = sandbox.directory / name
        self.directory.mkdir()
        if USER:
            shutil.chown(self.directory, USER["user"])
        self.programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        config = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": cluster.addresses},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 9},  # Newer releases allow no lower TTL.
                "initdb": ["no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": str(self.programs),
                "data_dir": "data",
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        (self.directory / "patroni.yml").write_text(json.dumps(config))
        sandbox.callback(self.kill_postgres)  # Patroni detaches PostgreSQL, so the sandbox cannot find it.
        env = {"HOME": self.directory}
        self.patroni = sandbox.start(name, ["patroni", "patroni.yml"], env, cwd=self.directory, **USER)

    def wait_for(self, role, seconds):
        eventually(f"{self.directory.name} to be the {role}", lambda: fetch(f"http://{self.api}/{role}"), seconds)

    def sql(self, statement):
        """Returns the output of the statement, or its error."""
        command = [self.programs / "psql", "-XAtc", statement, f"postgresql://postgres@{self.address}/postgres"]
        result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=30)
        return (result.stdout + result.stderr).strip()

    def kill_postgres(self):
        pid_file = self.directory / "data/postmaster.pid"
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            lines = pid_file.read_text().splitlines()
            pid_file.unlink()
            os.kill(abs(int(lines[0])), signal.SIGKILL)
            for line in lines[6:7]:  # A killed server leaves its shared memory behind.
                subprocess.run(["ipcrm", "--shmem-id", line.split()[1]], check=False)


def patroni(cluster, sandbox):
    primary = Server("pg1", cluster, sandbox)
    primary.wait_for("primary", 60)
    replica = Server("pg2", cluster, sandbox)
    replica.wait_for("replica", 60)
    assert primary.sql("create table notes as select 'before' as note") == "SELECT 1"
    eventually("the row on the replica", lambda: replica.sql("table notes") == "before")
    assert "read-only transaction" in replica.sql("insert into notes values ('too early')")

    leader = cluster.nodes[eventually("the store's leader", cluster.leader)]
    leader.kill()
    primary.patroni.kill()
    primary.kill_postgres()

    replica.wait_for("primary", 60)
    eventually("a write to the new primary", lambda: replica.sql("insert into notes values ('after')") == "INSERT 0 1")
    assert replica.sql("table notes") == "before\nafter"
