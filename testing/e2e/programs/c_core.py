"""Programs on gRPC's C core, which sends its whole list of addresses as `:authority`."""

import subprocess

from cluster import ENVIRONMENT, PROGRAMS, eventually, fetch

CLIENTS = PROGRAMS / "clients"
READ = r"""
import grpc, sys
grpc.insecure_channel(sys.argv[1]).unary_unary("/etcdserverpb.KV/Range")(b"\n\x01a", timeout=20, wait_for_ready=True)
"""


def grpcio(cluster, _sandbox):
    for addresses in cluster.addresses[:1], cluster.addresses, cluster.addresses * 10:
        subprocess.run([CLIENTS / "bin/python", "-c", READ, "ipv4:" + ",".join(addresses)], env=ENVIRONMENT, check=True)


def vineyard(cluster, sandbox):
    """Vineyard gets one address, and takes the others from the member list. Its instances must find each other."""
    program = next(CLIENTS.glob("lib/*/site-packages/vineyard/bdist/vineyardd"))

    def start(name, address):
        flags = ["--meta=etcd", f"--etcd_endpoint=http://{address}", "--size=64Mi", "--rpc=false", "--logtostderr"]
        return sandbox.start(name, [program, *flags, f"--socket={sandbox.directory / name}.sock"])

    leader = cluster.leader()
    survivor = next(address for name, address in cluster.clients.items() if name != leader)
    first = start("first", survivor)
    eventually("the first instance", lambda: "Instance join: 0" in sandbox.log("first"))
    cluster.nodes[leader].kill()
    eventually("a new leader", lambda: fetch(f"http://{survivor}/v3/kv/put", b'{"key":"YQ=="}'))
    second = start("second", survivor)
    eventually("the second instance", lambda: "Instance join: 1" in sandbox.log("first"))
    assert first.poll() is None and second.poll() is None
