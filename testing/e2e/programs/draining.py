"""Behind Traefik, a sick instance must get no more requests, and a rolling restart with draining must fail none."""

import sys
import threading
import time
import urllib.error
import urllib.request
from subprocess import Popen

from discovery import Guide

from cluster import HTTP, Muster, Sandbox, eventually

HOSTS = ["127.0.0.2", "127.0.0.3"]
SETTLE = 5
"""The seconds that the guide allows Traefik for noticing that keys are gone."""

# It starts slowly, fails every request while a file exists, and dies at once of SIGTERM.
INSTANCE = """
import os, sys, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

host, port = sys.argv[1], int(sys.argv[2])

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if os.path.exists(host + ".sick") else 200)
        self.end_headers()
        self.wfile.write(host.encode())

    def log_message(self, *args):
        pass

time.sleep(3)
ThreadingHTTPServer((host, port), Handler).serve_forever()
"""


class Load:
    """Sends requests through Traefik, and records when each has ended, with its status and its body."""

    def __init__(self, guide: Guide) -> None:
        self.responses: list[tuple[float, int, str]] = []
        self._url = f"http://127.0.0.1:{guide.proxy_port}/"
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        guide.sandbox.callback(self._thread.join)
        guide.sandbox.callback(self._stop.set)

    def _run(self) -> None:
        request = urllib.request.Request(self._url, headers={"Host": "web.example.com"})
        while not self._stop.wait(0.02):
            try:
                with HTTP.open(request, timeout=10) as response:
                    status, body = response.status, response.read().decode()
            except urllib.error.HTTPError as error:
                status, body = error.code, error.read().decode()
            except OSError as error:
                status, body = 0, str(error)
            self.responses.append((time.monotonic(), status, body))

    def since(self, start: float) -> list[tuple[float, int, str]]:
        """Returns the responses from this time on."""
        return [response for response in self.responses if response[0] >= start]

    def wait_for(self, host: str) -> None:
        """Waits for a new, successful response of an instance."""
        start = time.monotonic()
        eventually(f"a response of {host}", lambda: any(it[1:] == (200, host) for it in self.since(start)))


def instance_key(host: str) -> str:
    """Returns the key that an instance registers."""
    return f"traefik/http/services/web/loadbalancer/servers/{host}/url"


def wait_for_removal(cluster: Muster, host: str) -> float:
    """Waits until the key of an instance is gone, and returns the last time at which it was known to exist."""
    existed = time.monotonic()
    deadline = existed + 30
    while (asked := time.monotonic()) < deadline:
        try:
            HTTP.open(f"http://{cluster.addresses[0]}/kv/{instance_key(host)}", timeout=10).close()
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return existed
            raise
        existed = asked
        time.sleep(0.02)
    raise TimeoutError(f"{host} is still registered")


def draining(cluster: Muster, sandbox: Sandbox) -> None:
    """Runs the test, with the default settings of the checks."""
    guide = Guide(cluster, sandbox)
    (sandbox.directory / "instance.py").write_text(INSTANCE)
    # Retries would hide failed requests.
    guide.run("sh routes.sh && muster del traefik/http/routers/web/middlewares/0")
    guide.start("traefik", "traefik --configFile traefik.yml")

    def start(host: str, name: str) -> Popen[bytes]:
        url = f"http://{host}:{guide.web_port}"
        register = f"muster register --check {url}/up --drain-file {host}.drain {instance_key(host)} {url}"
        process: Popen[bytes] = guide.start(name, f"{register} -- {sys.executable} instance.py {host} {guide.web_port}")
        return process

    instances = {host: start(host, host) for host in HOSTS}
    load = Load(guide)
    for host in HOSTS:
        load.wait_for(host)
    assert all(status != 502 for _, status, _ in load.responses), "an instance was listed before it had started"

    sick, marker = HOSTS[0], sandbox.directory / f"{HOSTS[0]}.sick"
    fell_sick = time.monotonic()
    marker.touch()
    removed = wait_for_removal(cluster, sick)
    time.sleep(SETTLE + 2)
    last = max(at for at, _, body in load.responses if body == sick)
    assert last > fell_sick, "the sick instance got no request at all"
    assert last < removed + SETTLE, f"the sick instance got a request {last - removed:.1f} s after its removal"
    assert {status for _, status, _ in load.since(removed + SETTLE)} == {200}
    assert instances[sick].poll() is None
    marker.unlink()
    load.wait_for(sick)

    began = time.monotonic()
    for host in HOSTS:
        drain = sandbox.directory / f"{host}.drain"
        drain.touch()
        wait_for_removal(cluster, host)
        time.sleep(SETTLE)
        instances[host].terminate()
        instances[host].wait(30)
        drain.unlink()
        start(host, f"{host}-again")
        load.wait_for(host)
    responses = load.since(began)
    assert not [response for response in responses if response[1] != 200]
    print(
        f"the sick instance was removed after {removed - fell_sick:.1f} s, and got its last request "
        f"{last - removed:.1f} s later; a rolling restart failed none of {len(responses)} requests"
    )
