"""Runs `client/testdata/sources.txt` against two real clusters."""

import itertools
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from harness import TIMEOUT, Servers, run_muster, wait_until

from muster_client import AuthenticationError, Client, MusterError

TABLE = Path(__file__).parents[2] / "testdata" / "sources.txt"
NAMES = {"A": "alpha", "B": "beta"}
ARGUMENTS = {"endpoint": "endpoints", "registry-address": "registries", "cert-key": "cert_key"}


def list_cases() -> Iterator[tuple[list[tuple[str, ...]], str]]:
    """Yields the source, the key and the value of each setting, and the expected outcome."""
    for row in TABLE.read_text().splitlines():
        if not row or row.startswith("#"):
            continue
        clients, *cells = map(str.strip, row.partition("->")[0].split("|"))
        pairs = itertools.combinations(["flag", "variable", "file"], 2) if "earlier:" in row else [("", "")]
        for earlier, later in pairs if clients == "all" or "python" in clients else []:
            parts = [cell.replace("earlier", earlier).replace("later", later).split(":") for cell in cells]
            for sources in itertools.product(*(names.split(",") for names, _ in parts)):
                chosen = zip(sources, parts, strict=True)
                settings = [(source, *it.split("=")) for source, (_, given) in chosen for it in given.split()]
                if not any(it[0] == "config" or (it[0] == "flag" and it[1].endswith("-file")) for it in settings):
                    yield settings, row.partition("->")[2].strip()


class TwoClusters:
    def __init__(self, servers: Servers, directory: Path) -> None:
        self.directory = directory
        self.endpoints: dict[str, str] = {}
        self.registries: dict[str, str] = {}
        for cluster, name in NAMES.items():
            secret = directory / f"secret@{cluster}"
            run_muster("secret", "new", secret)
            self.registries[cluster] = url = f"https://{servers.start_registry('--secret', secret).address}"
            self.endpoints[cluster] = servers.start_node("--secret", secret, "--cluster", name, "-r", url).address
            (directory / f"ca@{cluster}").write_text(self.as_root(cluster, "secret", "ca"))
        for user, cluster in ("ann", "A"), ("bob", "A"), ("bob", "B"):
            (directory / f"password-{user}@{cluster}").write_text(password := f"password of {user}")
            self.as_root(cluster, "user", "add", user, "--write", "k/", stdin=password)
            self.as_root(cluster, "user", "profile", user, directory / f"profile-{user}@{cluster}")
            token = self.as_root(cluster, "user", "login", "-u", f"{user}:{password}")
            (directory / f"token-{user}@{cluster}").write_text(token)

    def as_root(self, cluster: str, *arguments: str | Path, stdin: str = "") -> str:
        secret = self.directory / f"secret@{cluster}"
        return run_muster("-e", self.endpoints[cluster], "--secret", secret, *arguments, stdin=stdin)

    def translate(self, key: str, value: str) -> dict[str, str]:
        """Returns the real settings for one in the table."""
        user, _, cluster = value.partition("@")
        file = str(self.directory / f"{key.removesuffix('-file').replace('cert', 'profile')}-{user}@{cluster or 'A'}")
        if key in ("endpoint", "registry", "cluster"):
            values = {"endpoint": self.endpoints, "registry": self.registries, "cluster": NAMES}[key]
            return {key.replace("registry", "registry-address"): values[value]}
        if key == "cert":
            return {"cert": f"{file}/cert.pem", "cert-key": f"{file}/key.pem"}
        if key == "token":
            return {key: Path(file).read_text()}
        shared = str(self.directory / f"{key}@{value}")
        texts = {"context": value, "ca": shared, "secret": shared, "name": user, "password": f"password of {user}"}
        return {key.replace("name", "user"): {**texts, "user": f"{user}:password of {user}"}.get(key, file)}

    def log_in_as_ann(self, context: str, *flags: str) -> None:
        ca = self.directory / "ca@A"
        run_muster("login", context, "-e", self.endpoints["A"], "--ca", ca, "-u", "ann:password of ann", *flags)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoClusters]:
    directory = tmp_path_factory.mktemp("sources")
    with closing(Servers(directory)) as servers, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(directory))
        yield TwoClusters(servers, directory)


def put(site: TwoClusters, settings: list[tuple[str, ...]], key: str) -> None:
    given: dict[str, dict[str, str]] = {"flag": {}, "variable": {}, "file": {}}
    for source, name, value in settings:
        given[source] |= site.translate(name, value)
    config = site.directory / "muster.toml"
    config.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in given["file"].items()))
    arguments: dict[str, Any] = {ARGUMENTS.get(name, name): value for name, value in given["flag"].items()}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {**given["variable"], "config": str(config)}.items():
            patch.setenv(f"MUSTER_{name.replace('profile', 'profile-dir').replace('-', '_').upper()}", value)
        with Client(**arguments, timeout=TIMEOUT) as client:
            client.put(key, "v")


def test_each_write_reaches_the_cluster_and_has_the_author_that_the_table_says(site: TwoClusters) -> None:
    site.log_in_as_ann("A")
    run_muster("login", "B", "-e", site.endpoints["B"], "--profile", site.directory / "profile-bob@B")
    cases = {f"k/{number}": case for number, case in enumerate(list_cases())}
    outcomes = dict.fromkeys(cases, "")
    for key, (settings, expected) in cases.items():
        try:
            put(site, settings, key)
        except MusterError as error:
            has_words = all(word.lower() in str(error).lower() for word in expected.split()[1:])
            outcomes[key] = expected if has_words and expected.startswith("error") else f"error: {error}"
    for cluster in NAMES:
        for line in site.as_root(cluster, "history", "--prefix", "k/", "-o", "json").splitlines():
            change = json.loads(line)
            outcomes[change["key"]] += f"{cluster} {change['author']}"
    assert len(cases) > 100
    assert [(*case, outcomes[key]) for key, case in cases.items() if outcomes[key] != case[1]] == []


@pytest.mark.slow
def test_an_expired_token_says_how_to_log_in_again(site: TwoClusters) -> None:
    site.log_in_as_ann("brief", "--ttl", "3s")

    def find_refusal() -> AuthenticationError | None:
        try:
            client.get("k/absent")
        except AuthenticationError as error:
            return error
        return None

    with Client(context="brief", timeout=TIMEOUT) as client:
        assert "`muster login brief`" in str(wait_until(find_refusal))
