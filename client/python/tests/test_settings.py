"""The grammar of settings, which the Rust programs share."""

import json
import os
import random
import re
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster_client import Client, InvalidArgumentError, _sources
from muster_client._core.arguments import format_duration, parse_duration

TABLE = Path(__file__).parents[2] / "testdata" / "settings.txt"
KEYS = {
    **{"switch": "no-discovery", "duration": "timeout", "client": "timeout", "path": "ca", "list": "endpoint"},
    **{key: key for key in ("cluster", "token", "token-file", "user", "password", "password-file")},
}


def list_cases() -> Iterator[tuple[str, str, str, str, bool]]:
    for row in TABLE.read_text(encoding="utf-8").splitlines():
        if row and not row.startswith("#"):
            kind, sources, text, expected = map(str.strip, row.split("|"))
            for source in sources.replace("all", "variable file").split():
                if kind in KEYS and source not in ("flag", "utf16"):
                    yield kind, source, text, expected, "utf16" in sources


def read_setting(kind: str) -> str:
    if kind == "path":
        return _sources.resolve({}, os.environ)["ca"].value
    with Client(user="u" if kind.startswith("password") else None) as client:
        settings, authorization = client._engine.cluster.settings, client._engine.credentials.authorization
    if authorization:
        scheme, text = authorization.split()
        text = b64decode(text).decode() if scheme == "Basic" else text
        return text.removeprefix("u:") if kind.startswith("password") else text
    values = {"switch": str(not settings.discovery).lower(), "cluster": settings.cluster}
    return {**values, "list": " ".join(settings.endpoints)}.get(kind, str(round(settings.timeout * 1000)))


@pytest.mark.parametrize("case", list(list_cases()), ids=lambda case: " ".join(case[:3]))
def test_settings_follow_the_shared_table(
    case: tuple[str, str, str, str, bool], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    kind, source, quoted, expected, is_utf16 = case
    key, text, file = KEYS[kind], json.loads(quoted), tmp_path / "file"
    content = f"{key} = {quoted}" if source == "file" else text
    content = content.replace("{key}", key).replace("{k_ey}", key.replace("-", "_"))
    content = re.sub("[\ue080-\ue0ff]", lambda raw: chr(ord(raw[0]) - 0xE000 + 0xDC00), content)
    file.write_bytes(content.encode("utf-16" if is_utf16 else "utf-8", "surrogateescape"))
    variable = "CONFIG" if source in ("file", "toml") else key.upper().replace("-", "_")
    monkeypatch.setenv(f"MUSTER_{variable}", text if source == "variable" else str(file))
    if expected.startswith("error "):
        with pytest.raises(InvalidArgumentError, match=re.escape(expected.removeprefix("error "))) as failure:
            read_setting(kind)
        assert "hunter2" not in str(failure.value)
    else:
        assert read_setting(kind) == json.loads(expected)


def test_a_mistake_in_a_path_is_tolerated_if_it_has_data(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "muster.toml ").write_text("timeout = '7s'")
    monkeypatch.setenv("MUSTER_CONFIG", str(tmp_path / "muster.toml "))
    assert read_setting("duration") == "7000"
    assert "MUSTER_CONFIG looks wrong" in caplog.text


@pytest.mark.parametrize("variable", ["MUSTER_CONFIG", "MUSTER_TOKEN_FILE", "MUSTER_CA"])
def test_an_endless_file_is_refused(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, "/dev/zero")
    with pytest.raises(InvalidArgumentError, match="larger than"):
        Client()


@pytest.mark.parametrize("level", ["[", "{a=", "{a.a."])
def test_a_deeply_nested_file_is_refused(level: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "muster.toml").write_text("a = " + level * 50_000)
    monkeypatch.setenv("MUSTER_CONFIG", str(tmp_path / "muster.toml"))
    with pytest.raises(InvalidArgumentError, match="nested too deeply"):
        Client()


def test_each_printed_duration_is_read_back() -> None:
    generator = random.Random(os.environ.get("MUSTER_SEED", "1"))
    for _ in range(1000):
        seconds = generator.getrandbits(generator.randint(1, 40)) / 1000
        assert parse_duration(format_duration(seconds)) == seconds


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_ca_is_read_as_people_save_it(encoding: str, tmp_path: Path) -> None:
    pem = (TABLE.parent / "ca.pem").read_text()
    (tmp_path / "ca.pem").write_text("# größe\r\n  " + pem.replace("\n", "\r\n  "), encoding=encoding)
    with Client(ca=tmp_path / "ca.pem") as client:
        assert client._engine.credentials.context.cert_store_stats()["x509"] == 1
