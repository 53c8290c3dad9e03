"""Turns a client's arguments into settings, and the resolved settings into what the engine needs."""

import base64
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TypeAlias

from . import _grammar
from ._core import arguments
from ._core.settings import REGISTRY_PORT, parse_endpoint
from ._sources import Layer, Setting
from .errors import InvalidArgumentError
from .types import ReadConsistency

DEFAULT_ENDPOINT = "127.0.0.1:8050"

Addresses: TypeAlias = str | Iterable[str]
FilePath: TypeAlias = str | os.PathLike[str]


def collect_arguments(given: Mapping[str, str | None]) -> Layer:
    """Returns the arguments that are not `None` as settings. `given` has the names of the parameters."""
    flags = {"endpoints": "endpoint", "registries": "registry-address", "cert_key": "cert-key"}
    layer = {
        flags.get(name, name): Setting(value, "argument", f"the argument `{name}`")
        for name, value in given.items()
        if value is not None
    }
    if "profile" in layer and layer.keys() & {"ca", "cert", "cert-key"}:
        raise InvalidArgumentError("a profile replaces ca, cert and cert_key; pass one or the other")
    if "user" in layer and "token" in layer:
        raise InvalidArgumentError("pass either a user or a token")
    return layer


def get_text(chosen: Layer, key: str) -> str | None:
    """Returns the value of a setting, if it has one."""
    return chosen[key].value if key in chosen else None


def parse_addresses(chosen: Layer, *, needs_tls: bool) -> tuple[tuple[str, ...], tuple[str, ...], str]:
    """Returns the addresses of nodes and registries, and the scheme for discovered addresses."""
    default = "" if "registry-address" in chosen or "endpoint" in chosen else DEFAULT_ENDPOINT
    endpoints = _grammar.split_list(get_text(chosen, "endpoint") or default)
    registries = _grammar.split_list(get_text(chosen, "registry-address") or "")
    if not endpoints and not registries:
        raise InvalidArgumentError("the list of addresses is empty; name a node's client port or a registry")
    scheme = "https" if needs_tls or (endpoints or registries)[0].lower().startswith("https://") else "http"
    endpoints = [parse_endpoint(address, scheme) for address in endpoints]
    if needs_tls:
        # An address from before the cluster was secured must not turn TLS off. Only a registry may lack it.
        endpoints = [endpoint.replace("http://", "https://") for endpoint in endpoints]
    return tuple(endpoints), tuple(parse_endpoint(address, scheme, REGISTRY_PORT) for address in registries), scheme


def find_certificates(chosen: Layer) -> tuple[Path | None, Path | None, Path | None]:
    """Returns the files of the CA, the client certificate and its key, as absolute paths.

    Those stay valid if the process changes its directory.
    """

    def find(key: str, name_in_profile: str) -> Path | None:
        if key in chosen:
            return Path(chosen[key].value).absolute()
        return Path(chosen["profile"].value, name_in_profile).absolute() if "profile" in chosen else None

    return find("ca", "ca.pem"), find("cert", "cert.pem"), find("cert-key", "key.pem")


def find_consistency(chosen: Layer) -> ReadConsistency:
    """Returns the consistency of reads. The file in the profile has the lowest precedence."""
    if setting := chosen.get("consistency"):
        return arguments.check_consistency(setting.value, setting.label)
    if "profile" not in chosen or not os.path.lexists(file := Path(chosen["profile"].value, "consistency")):
        return "linearizable"
    return arguments.check_consistency(_grammar.read_text(file).strip(), str(file))


def format_bearer(token: str) -> str:
    """Returns the `Authorization` header for a token."""
    return f"Bearer {arguments.check_header('token', token, 4096)}"


def format_authorization(chosen: Layer) -> str | None:
    """Returns the `Authorization` header for nodes."""
    if "user" not in chosen:
        token = _read_credential(chosen, "token")
        return None if token is None else format_bearer(token)
    name, colon, attached_password = chosen["user"].value.partition(":")
    password = _read_credential(chosen, "password")
    if password is None and not colon:
        raise InvalidArgumentError(f"the password of {name} is missing; pass password, or set MUSTER_PASSWORD")
    login = f"{name}:{attached_password if password is None else password}"
    return f"Basic {base64.b64encode(login.encode()).decode()}"


def _read_credential(chosen: Layer, key: str) -> str | None:
    file = chosen.get(f"{key}-file")
    return _grammar.read_credential_file(file.value) if file else get_text(chosen, key)


def join_addresses(addresses: Addresses | None) -> str | None:
    """Returns an argument with addresses as a variable would have it."""
    if addresses is None or isinstance(addresses, str):
        return addresses
    items = list(addresses)
    if not all(isinstance(item, str) for item in items):
        raise TypeError("an address must be a str, such as 'HOST:PORT'")
    return ",".join(items)


def check_cluster_name(name: str) -> str:
    """Returns `name` if a cluster can have it."""
    if not 0 < len(name.encode()) <= 128 or name in (".", "..") or "/" in name or not name.isprintable():
        raise InvalidArgumentError(
            f"invalid cluster name {name!r}; it must be 1 to 128 printable bytes, without a slash"
        )
    return name


def path_to_text(path: FilePath | None) -> str | None:
    """Returns an argument with a path as a variable would have it."""
    return os.fspath(path) if path else None
