"""The examples of the guide to service discovery must work with Traefik and CoreDNS, also when processes are killed."""

import re
import subprocess
import time
import urllib.error
import urllib.request

from cluster import ENVIRONMENT, HTTP, MUSTER, PROGRAMS, ROOT, eventually

HELLO, STATIC = "127.0.0.2", "127.0.0.3"
TTL = 10


class Guide:
    """The files and commands of the page, with free ports in place of the page's ports."""

    def __init__(self, cluster, sandbox):
        self.sandbox = sandbox
        own = [sandbox.free_address() for _ in range(3)]
        ports = [address.split(":")[1] for address in cluster.addresses + own]
        self.web_port, self.proxy_port, self.dns_port = ports[3:]
        replacements = dict(zip(["8050", "8052", "8054", "8000", "8800", "1053"], ports))
        page = (ROOT / "docs/guide/service-discovery.md").read_text()
        page = re.sub(r"\b\d{4}\b", lambda number: replacements.get(number[0], number[0]), page)
        self.transcripts = []
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
            if language == "console":
                self.transcripts += re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block, re.MULTILINE)
            else:
                (sandbox.directory / re.match(r"# ([\w.]+)", block)[1]).write_text(block)
        path = f"{MUSTER}:{PROGRAMS / 'python/bin'}:{ENVIRONMENT['PATH']}"
        self.env = {"PATH": path, "MUSTER_ENDPOINT": ",".join(cluster.addresses)}

    def start(self, name, command):
        process = self.sandbox.start(name, command.split(), self.env)
        # If the sandbox killed `muster register`, its child would keep running.
        self.sandbox.callback(process.wait, 30)
        self.sandbox.callback(process.terminate)
        return process

    def run(self, command):
        options = {"cwd": self.sandbox.directory, "env": ENVIRONMENT | self.env, "text": True, "timeout": 60}
        return subprocess.run(command, shell=True, stdout=subprocess.PIPE, **options).stdout

    def request(self):
        """Returns the instance to which Traefik routes a request, or the status if that fails."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.proxy_port}/", headers={"Host": "web.example.com"})
        try:
            with HTTP.open(request, timeout=5) as response:
                return HELLO if response.read().startswith(b"Hello") else STATIC
        except urllib.error.HTTPError as error:
            return error.code

    def resolve(self, options):
        return self.run(f"dig @127.0.0.1 -p {self.dns_port} {options} web.example.internal")

    def has_cached(self, hosts):
        return self.sandbox.log("find").endswith(f"{[f'{host}:{self.web_port}' for host in hosts]}\n")

    def wait_for(self, *hosts):
        """Waits until the cache, Traefik and CoreDNS all show exactly these instances."""
        eventually(f"{hosts} in the cache", lambda: self.has_cached(hosts))
        eventually(f"{hosts} behind Traefik", lambda: {self.request() for _ in range(4)} == set(hosts or [503]))
        eventually(f"{hosts} in DNS", lambda: sorted(self.resolve("+short").split()) == list(hosts))


def discovery(cluster, sandbox):
    guide = Guide(cluster, sandbox)
    guide.run("sh routes.sh")
    guide.start("traefik", "traefik --configFile traefik.yml")
    guide.start("coredns", "coredns -conf Corefile")
    guide.start("find", "python3 find.py")
    hello = guide.start("hello", f"python3 hello.py {HELLO}")
    guide.wait_for(HELLO)

    # The first instance outlives its TTL without the old leader, and all readers learn of a new instance.
    seen_before = sandbox.log("find")
    cluster.nodes[eventually("the store's leader", cluster.leader)].kill()
    deadline = time.monotonic() + TTL + 2
    while time.monotonic() < deadline:
        assert guide.request() == HELLO
        assert guide.resolve("+short").split() == [HELLO]
        time.sleep(0.25)
    assert sandbox.log("find") == seen_before
    static = guide.start("static", f"sh static.sh {STATIC}")
    guide.wait_for(HELLO, STATIC)
    assert guide.transcripts
    for command, expected in guide.transcripts:
        assert (output := guide.run(command)) == expected, f"{command} printed {output!r}"

    drain = sandbox.directory / f"{STATIC}.drain"
    drain.touch()
    guide.wait_for(HELLO)
    drain.unlink()
    guide.wait_for(HELLO, STATIC)

    # A killed instance stays until its TTL has passed, and Traefik's retries hide that.
    hello.kill()
    hello.wait()
    killed = time.monotonic()
    while not guide.has_cached([STATIC]):
        assert guide.request() == STATIC
        assert time.monotonic() < killed + 2 * TTL, "the killed instance did not expire"
        time.sleep(0.25)
    assert time.monotonic() > killed + TTL / 2, "the killed instance expired early"
    guide.wait_for(STATIC)

    # Traefik responds with 503 only if it has removed both instances. Otherwise the status would be 502.
    static.terminate()
    eventually("the deregistration of static.sh", lambda: guide.has_cached([]), TTL / 2)
    guide.wait_for()
    assert "NXDOMAIN" in guide.resolve("+noall +comments")

    hello = guide.start("hello-again", f"python3 hello.py {HELLO}")
    guide.wait_for(HELLO)
    hello.terminate()
    eventually("the deregistration of hello.py", lambda: guide.has_cached([]), TTL / 2)
