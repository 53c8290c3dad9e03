"""The grammar of settings in variables and files, which is the same as for `muster`.

Only a shell removes quotes and expands `~` or `$HOME`. An environment file or a TOML file passes them on, so such text
is refused. No error repeats a value, because a secret may have ended up in the wrong setting.
`client/testdata/settings.txt` has the cases.
"""

import codecs
import logging
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, TypeAlias

from .errors import InvalidArgumentError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

Kind: TypeAlias = Literal["switch", "quantity", "strict", "list", "cluster", "path", "login", "password"]

SETTINGS: dict[str, Kind] = {
    "endpoint": "list",
    "registry-address": "list",
    "cluster": "cluster",
    "no-discovery": "switch",
    "timeout": "quantity",
    "consistency": "strict",
    "output": "strict",
    "secret": "path",
    "profile": "path",
    "ca": "path",
    "cert": "path",
    "cert-key": "path",
    "user": "login",
    "password": "password",
    "password-file": "path",
    "token": "login",
    "token-file": "path",
}

MAX_PEM_BYTES = 4 << 20
_MAX_FILE_BYTES = 256 << 10
# The parser's time and memory are quadratic in the number of parts of a dotted key.
_MAX_DOTS = 2000
_CONTROL = "it contains a control character, such as the carriage return of a Windows file"
_QUOTES = tuple("\"'`\u2018\u2019\u201c\u201d")

logger = logging.getLogger("muster_client")


def check_value(label: str, kind: Kind, text: str, *, is_variable: bool) -> str:
    """Returns the value to use for the setting that messages call `label`."""
    if kind in ("login", "password"):
        text = _remove_final_newline(text.removeprefix("\ufeff"))
    for item in split_list(text) if kind == "list" else [text]:
        if not (mistake := _find_mistake(kind, item, is_variable=is_variable)):
            continue
        if kind == "cluster" and mistake != _CONTROL:
            exception = "which works only if a cluster has that name already"
        elif kind == "path" and _has_data(item):
            exception = "because there is data at that path"
        else:
            raise InvalidArgumentError(f"cannot use {label}: {mistake}")
        logger.warning("%s looks wrong: %s. Using it as it is, %s", label, mistake, exception)
    return text


def _find_mistake(kind: Kind, text: str, *, is_variable: bool) -> str | None:
    if kind in ("switch", "quantity", "strict", "password"):
        return None
    if kind == "login":
        text = text.partition(":")[0]
    if re.search(r"[\x00-\x1f\x7f-\x9f]", text):
        return _CONTROL
    if text != text.strip().strip("\ufeff"):
        return "it begins or ends with a space"
    if text.startswith(_QUOTES) or text.endswith(_QUOTES):
        return "it begins or ends with a quote, which only a shell would have removed"
    # `rack #3` is a plausible name.
    if is_variable and re.search(" #" if kind == "path" else " #(?![0-9])", text):
        return "it contains a comment, which only a shell would have removed"
    if re.search(r"\$[A-Za-z_{(]", text) or (kind == "path" and text.startswith("~")):
        return "it contains `~` or `$`, which only a shell would have expanded"
    return None


def _has_data(path: str) -> bool:
    try:
        return Path(path).is_file() or any(Path(path).iterdir())
    except (OSError, ValueError):
        return False


def split_list(text: str) -> list[str]:
    """Returns the items of a list, which may have spaces around them and a comma at its end."""
    return [item.strip() for item in text.split(",") if item.strip()]


def parse_switch(name: str, text: str) -> bool:
    """Parses the value of a boolean variable."""
    if text.lower() in ("true", "1", "yes", "on", "y", "t"):
        return True
    if text.lower() in ("false", "0", "no", "off", "n", "f"):
        return False
    raise InvalidArgumentError(f"invalid value {text!r} for {name}; write true or false")


def read_text(path: str | os.PathLike[str]) -> str:
    """Reads a small file that a person may have saved."""
    try:
        return decode(read_bytes(path, _MAX_FILE_BYTES))
    except (OSError, ValueError) as error:
        raise InvalidArgumentError(f"cannot use {path}: {error}") from error


def read_bytes(path: str | os.PathLike[str], limit: int) -> bytes:
    """Reads a file, and raises `ValueError` as soon as it has more than `limit` bytes."""
    with Path(path).open("rb") as file:
        content = file.read(limit + 1)
    if len(content) > limit:
        raise ValueError(f"it is larger than {limit >> 10}KiB")
    return content


def decode(content: bytes) -> str:
    """Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark. Raises `ValueError` for malformed text."""
    encoding = "UTF-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "UTF-8"
    try:
        return content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
    # Raised outside of the handler, so that it does not carry the content along.
    raise ValueError(f"line {line} is not valid {encoding}; save the text as UTF-8")


def read_credential_file(path: str) -> str:
    """Reads a file that holds a password or a token."""
    text = read_text(path)
    first, *later = re.split(r"\r?\n", text)
    if "\0" in text:
        raise InvalidArgumentError(f"cannot use {path}: it contains a NUL byte; save the text as UTF-8")
    if any(line.strip() for line in later):
        raise InvalidArgumentError(f"cannot use {path}: it has more than one line")
    if not first:
        raise InvalidArgumentError(f"cannot use {path}: it is empty")
    return first


def _remove_final_newline(text: str) -> str:
    return text.removesuffix("\r\n" if text.endswith("\r\n") else "\n")


def read_config_file(path: str, kinds: Mapping[str, Kind]) -> dict[str, str]:
    """Returns the keys of a configuration file with `-` for `_`, and their values as variables would have them."""
    text = read_text(path)
    settings: dict[str, str] = {}
    try:
        for spelling, value in _parse_toml(text).items():
            key = spelling.replace("_", "-")
            if key not in kinds:
                raise ValueError(f"unknown flag --{repr(key[:64])[1:-1]}")
            if key in settings:
                raise ValueError(f"`{key}` is set twice")
            settings[key] = _convert(key, kinds[key], value)
    except ValueError as error:
        raise InvalidArgumentError(f"cannot use the configuration file {path}: {error}") from None
    return settings


def _parse_toml(text: str) -> dict[str, object]:
    if "\0" in text:
        raise ValueError("it contains a NUL byte; save the text as UTF-8")
    if text.count(".") > _MAX_DOTS:
        raise ValueError(f"it has more than {_MAX_DOTS} dots, so it may be nested too deeply")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        # The parser's own message may show a part of a password.
        position = re.search(r"\(at line (\d+), column \d+\)$", str(error))
        line = position[1] if position else text.count("\n") + 1
        raise ValueError(f"line {line} is not valid TOML, or repeats a key") from None


def _convert(key: str, kind: Kind, value: object) -> str:
    if isinstance(value, str):
        text = value
    elif (kind == "switch" and isinstance(value, int)) or (kind == "quantity" and type(value) is int):
        text = str(value)
    elif kind == "list" and isinstance(value, list) and all(isinstance(item, str) for item in value):
        text = ",".join(value)
    else:
        expected = {
            "switch": "true or false",
            "quantity": "a whole number, or a string in quotes",
            "list": "a string in quotes, or a list of strings",
        }
        raise ValueError(f"`{key}` must be {expected.get(kind, 'a string in quotes')}")
    if not (split_list(text) if kind == "list" else text):
        raise ValueError(f"`{key}` is empty; give it a value, or remove it")
    return text
