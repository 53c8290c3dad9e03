"""Commits in a Git repository must reach programs that watch their files, without any reload command.

The test needs root, Docker and a static busybox.
"""

import json
import os
import shutil
import subprocess
import tarfile
import time

from cluster import ENVIRONMENT, MUSTER, eventually, fetch

CHANGES = 20
USER = 4711
ROUTER = '{http: {routers: {web-%s: {entryPoints: [traefik], rule: "Path(`/`)", service: api@internal}}}}'
TARGETS = '[{"targets": ["127.0.0.1:1"], "labels": {"change": "%s"}}]'
PROMETHEUS = "scrape_configs: [{job_name: web, file_sd_configs: [{files: [conf/targets.json], refresh_interval: 1h}]}]"


def watchers(cluster, sandbox):
    env = {"PATH": f"{MUSTER}:{ENVIRONMENT['PATH']}", "MUSTER_ENDPOINT": ",".join(cluster.addresses)}

    def run(script):
        return subprocess.check_output(["sh", "-ec", script], cwd=sandbox.directory, env=env, text=True, timeout=60)

    def commit(change):
        run(f"""cd repo
            echo '{ROUTER % change}' > routes.yml; echo '{TARGETS % change}' > targets.json; echo {change} > CHANGE
            git add .; git -c user.name=CI -c user.email=ci@example.com commit -qm {change}
            muster apply . web/ --prune --exclude '.git*' 2>&1""")

    def start_traefik(name, provider, **options):
        address = sandbox.free_address()
        flags = [f"--entrypoints.traefik.address={address}", "--api.insecure", "--global.checknewversion=false"]
        sandbox.start(name, ["./traefik", *flags, f"--providers.file.{provider}"], **options)
        url = f"http://{address}/api/http/routers?search=web-"
        return lambda: [router["name"].removeprefix("web-").removesuffix("@file") for router in json.loads(fetch(url))]

    def start_prometheus():
        address = sandbox.free_address()
        (sandbox.directory / "prometheus.yml").write_text(PROMETHEUS)
        sandbox.start("prometheus", ["prometheus", f"--web.listen-address={address}", "--config.file=prometheus.yml"])
        url = f"http://{address}/api/v1/targets"
        return lambda: [target["labels"]["change"] for target in json.loads(fetch(url))["data"]["activeTargets"]]

    def start_container():
        name = f"muster-watcher-{os.getpid()}"
        with tarfile.open(sandbox.directory / "image.tar", "w", dereference=True) as image:
            image.add(shutil.which("busybox"), "busybox")
        run(f"docker import image.tar {name}")
        sandbox.callback(run, f"docker rm -f {name}; docker rmi {name}")
        flags = f"--name {name} --network none --user {USER}:{USER} --volume $PWD/conf:/conf:ro"
        run(f"docker run --detach {flags} {name} /busybox sleep 600")
        return lambda: run(f"docker exec {name} /busybox cat /conf/CHANGE || true").split()

    def wait_for(change):
        for name, read in readers.items():
            eventually(f"change {change} in {name}", lambda: read() == [str(change)])

    # Another user may be unable to reach the installed Traefik.
    run('cp "$(command -v traefik)" .; git init -q repo; echo .env > repo/.gitignore; echo PASSWORD=1 > repo/.env')
    commit(0)
    validate = 'if grep -q invalid "$MUSTER_RENDER_DIR/CHANGE"; then sleep 3; exit 1; fi'
    flags = ["--watch", "--interval", "10ms", "--group", str(USER), "--mode", "640", "--validate", validate]
    sandbox.start("render", ["muster", "render", "web/", "conf", *flags], env)
    eventually("the first files", (sandbox.directory / "conf/CHANGE").exists)
    readers = {
        "Traefik's directory": start_traefik("directory", "directory=conf", user=USER, group=USER),
        "Traefik's file": start_traefik("file", "filename=conf/routes.yml"),
        "Prometheus": start_prometheus(),
        "the container": start_container(),
        "the environment": lambda: [run("""muster env web/ CHANGE -- sh -c 'printf %s "$CHANGE"'""")],
    }
    wait_for(0)

    # The first changes arrive one by one, and the others in a burst.
    for change in range(1, CHANGES + 1):
        commit(change)
        if change <= 3:
            wait_for(change)
    wait_for(CHANGES)
    assert not (sandbox.directory / "conf/.env").exists()

    # Traefik also reads hidden directories, but must not load the files that are being validated.
    del readers["the environment"]
    commit("invalid")
    deadline = time.monotonic() + 60
    while sandbox.log("render").count("did not publish") < 2:
        assert time.monotonic() < deadline, "the validation did not fail"
        for name, read in readers.items():
            assert read() == [str(CHANGES)], name
        time.sleep(0.25)
