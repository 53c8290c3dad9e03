"""etcdctl, one function for each group of its commands."""

import hashlib
import json
import re
import subprocess

from cluster import ENVIRONMENT, eventually


class Etcdctl:
    def __init__(self, cluster, sandbox, nodes=3):
        self.cluster, self.sandbox = cluster, sandbox
        self.command = ["etcdctl", "--endpoints", ",".join(cluster.addresses[:nodes]), "--command-timeout=20s"]

    def __call__(self, line, expected=None, stdin="", fails=False):
        """Runs a command and returns its output. All of the output must match the regular expression `expected`."""
        pipes = {"input": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = self.command + line.split()
        result = subprocess.run(command, env=ENVIRONMENT, cwd=self.sandbox.directory, timeout=120, **pipes)
        output = result.stdout.strip()
        assert bool(result.returncode) == fails, f"`{line}` ended with status {result.returncode}:\n{output}"
        assert expected is None or re.fullmatch(expected, output, re.S), f"`{line}` printed\n{output}\nnot {expected!r}"
        return output

    def json(self, line):
        return json.loads(self(f"{line} -w json"))

    def revision(self, line):
        return self.json(line)["header"]["revision"]

    def start(self, name, line):
        return self.sandbox.start(name, self.command + line.split())

    def wait(self, name, expected):
        """Waits until the output of the started command `name` matches `expected`."""
        eventually(f"{name} to print {expected!r}", lambda: re.fullmatch(expected, self.sandbox.log(name).strip()))


def keys(ctl):
    first = ctl.revision("put k/a 3")
    ctl("put k/b 2", "OK")
    ctl("put k/c", "OK", stdin="1")
    ctl("put k/a 4 --prev-kv", "OK\nk/a\n3")
    ctl("put k/a --ignore-value", "OK")
    ctl("put missing --ignore-value", ".*key not found", fails=True)
    ctl("get missing", "")
    ctl(f"get k/a --rev {first}", "k/a\n3")
    ctl("get k/a k/c", "k/a\n4\nk/b\n2")
    ctl("get k/b --from-key --keys-only", "k/b\n\nk/c")
    ctl("get k/ --prefix --order DESCEND --limit 2", "k/c\n1\nk/b\n2")
    ctl("get k/ --prefix --sort-by MODIFY --print-value-only", "2\n1\n4")
    ctl("get k/ --prefix --count-only -w fields", '.*"Count" : 3')
    ctl("get k/ --prefix --limit 1 -w fields", f'.*"CreateRevision" : {first}\n.*"Version" : 3\n.*"More" : true\n.*')
    eventually("a serializable read", lambda: ctl("get k/b --consistency s") == "k/b\n2")
    ctl("del k/a --prev-kv", "1\nk/a\n4")
    ctl("del k/a k/c", "1")
    ctl("del k/ --prefix", "1")
    ctl("del k/ --from-key", "0")


def transactions(ctl):
    create = 'create("t") = "0"\n\nput t first\n\nget t\n\n'
    ctl("txn", "SUCCESS\n\nOK", stdin=create)
    ctl("txn", "FAILURE\n\nt\nfirst", stdin=create)
    ctl("txn", "SUCCESS\n\n1\n\nOK", stdin='value("t") = "first"\nversion("t") < "2"\n\ndel t\nput u 1\n\n\n')


def history(ctl):
    old, new = ctl.revision("put h/a 1"), ctl.revision("put h/a 2")
    ctl.start("watch", f"watch h/ --prefix --prev-kv --rev {new}")
    ctl.wait("watch", "PUT\nh/a\n1\nh/a\n2")
    ctl("del h/a", "1")
    ctl.wait("watch", "PUT\nh/a\n1\nh/a\n2\nDELETE\nh/a\n2\nh/a")
    ctl(f"compaction {new} --physical", f"compacted revision {new}")
    ctl(f"get h/a --rev {new}", "h/a\n2")
    ctl(f"get h/a --rev {old}", ".*required revision has been compacted", fails=True)
    ctl(f"get h/a --rev {new + 100}", ".*required revision is a future revision", fails=True)
    ctl(f"watch h/a --rev {old}", ".*required revision has been compacted.*", fails=True)


def leases(ctl):
    lease = ctl("lease grant 600", r"lease \w+ granted with TTL\(600s\)").split()[1]
    ctl(f"put l 1 --lease {lease}", "OK")
    ctl("put l 2 --ignore-lease", "OK")
    ctl(f"lease keep-alive --once {lease}", rf"lease {lease} keepalived with TTL\(600\)")
    ctl(f"lease timetolive {lease} --keys", rf".* TTL\(600s\), remaining\((5\d\d|600)s\), attached keys\(\[l\]\)")
    eventually("the lease in the list", lambda: ctl("lease list") == f"found 1 leases\n{lease}")
    ctl(f"lease revoke {lease}", f"lease {lease} revoked")
    ctl("get l", "")
    ctl(f"lease timetolive {lease}", f"lease {lease} already expired")
    ctl(f"put l 3 --lease {lease}", ".*requested lease not found", fails=True)


def locks_and_elections(ctl):
    ctl("lock mutex printenv ETCD_LOCK_KEY", r"mutex/\w+")
    for line, prefix, output in ("lock mutex", "mutex/", r"mutex/\w+"), ("elect boss me", "boss/", r"boss/\w+\nme"):
        first = ctl.start("first", line)
        ctl.wait("first", output)
        ctl.start(waiter := f"second-{line.split()[0]}", line)
        eventually("two candidates", lambda: ctl.json(f"get {prefix} --prefix")["count"] == 2)
        assert ctl.sandbox.log(waiter) == "", f"`{line}` has two winners"
        first.terminate()
        ctl.wait(waiter, output)
    ctl.start("observer", "elect --listen boss")
    ctl.wait("observer", ctl.sandbox.log("second-elect").strip())


def members(ctl):
    cluster = ctl.cluster
    listed = {member["name"]: member for member in ctl.json("member list")["members"]}
    for name, address in cluster.clients.items():
        assert listed[name]["clientURLs"] == [f"http://{address}"], listed
        ctl("member list", f".*{listed[name]['ID']:x}, started, {name}, [^ ]+, http://{address}, false.*")
        for line in "member list", "endpoint status", "endpoint health", "endpoint hashkv":
            ctl(f"{line} -w table", rf"\+-.*{address} +\|.*-\+")
    ctl("endpoint health --cluster", r"(http://\S+ is healthy: [^\n]*\n?){3}")
    assert [row["health"] for row in ctl.json("endpoint health")] == [True] * 3
    ctl("endpoint status", r"(\S+, \w+, 3\.\d+\.\d+, [^\n]*\n?){3}")

    revision = ctl.revision("put hashed 1")
    statuses = lambda: [row["Status"] for row in ctl.json("endpoint status")]
    eventually("the write on all nodes", lambda: all(row["header"]["revision"] >= revision for row in statuses()))
    hashes = [row["HashKV"]["hash"] for row in ctl.json(f"endpoint hashkv --rev {revision}")]
    assert hashes == hashes[:1] * 3, hashes

    leader = eventually("a leader", cluster.leader)
    old, new = listed.pop(leader)["ID"], listed.popitem()[1]["ID"]
    ctl(f"move-leader {new:x}", f"Leadership transferred from {old:x} to {new:x}")
    eventually("all nodes to name the new leader", lambda: [row.get("leader") for row in statuses()] == [new] * 3)


def maintenance(ctl):
    ctl("alarm list", "")
    ctl("alarm disarm", "")
    ctl("defrag", r"(Finished defragmenting etcd member\[\S+\]\n?){3}")
    Etcdctl(ctl.cluster, ctl.sandbox, nodes=1)("snapshot save backup", ".*Snapshot saved at backup")
    backup = (ctl.sandbox.directory / "backup").read_bytes()
    assert len(backup) > 32 and hashlib.sha256(backup[:-32]).digest() == backup[-32:], "the snapshot's hash is wrong"


def mirror(ctl):
    ctl("put from/old 1", "OK")
    ctl.start("mirror", f"make-mirror --prefix from/ --dest-prefix to/ {ctl.cluster.addresses[0]}")
    eventually("the copy of the old key", lambda: ctl("get to/ --prefix") == "to/old\n1")
    ctl("txn", "SUCCESS.*", stdin="\nput from/new 2\ndel from/old\n\n\n")
    eventually("the copy of the changes", lambda: ctl("get to/ --prefix") == "to/new\n2")


def users(ctl):
    ctl("auth enable", ".*root user does not exist", fails=True)
    for user, role in ("root", "root"), ("alice", "writer"):
        ctl(f"user add {user}:secret", f"User {user} created")
        ctl(f"role add {role}", f"Role {role} created")
        ctl(f"user grant-role {user} {role}", f"Role {role} is granted to user {user}")
    ctl("role grant-permission writer readwrite app/ --prefix", "Role writer updated")
    ctl("role get writer", r"Role writer\nKV Read:\n\t\[app/, app0\).*KV Write:\n\t\[app/, app0\).*")
    ctl("role list", "root\nwriter")
    ctl("user get alice", "User: alice\nRoles: writer")
    ctl("user list", "alice\nroot")
    ctl("auth enable", "Authentication Enabled")
    ctl("auth status --user root:secret", "Authentication Status: true\n.*")
    ctl("put app/a 1", ".*user name is empty", fails=True)
    ctl("watch app/a", "watch was canceled .*", fails=True)
    ctl("put app/a 1 --user alice:wrong", ".*invalid user ID or password", fails=True)
    ctl("put app/a 1 --user alice:secret", "OK")
    ctl("put other 1 --user alice:secret", ".*permission denied", fails=True)
    ctl("user revoke-role alice writer --user root:secret", "Role writer is revoked from user alice")
    ctl("put app/a 2 --user alice:secret", ".*permission denied", fails=True)
    ctl("auth disable --user root:secret", "Authentication Disabled")
    ctl("user delete alice", "User alice deleted")
    ctl("role delete writer", "Role writer deleted")
    ctl("get app/a", "app/a\n1")


def etcdctl(cluster, sandbox):
    ctl = Etcdctl(cluster, sandbox)
    for group in keys, transactions, history, leases, locks_and_elections, members, maintenance, mirror, users:
        group(ctl)


def perf(cluster, sandbox):
    Etcdctl(cluster, sandbox)("check perf --load s", ".*\nPASS")
