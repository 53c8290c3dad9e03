"""Combines a client's arguments with the `MUSTER_*` variables and the file in `MUSTER_CONFIG`, in that precedence.

Settings that only make sense together form a group: the addresses, the login, and the certificates. If an argument
belongs to a group, the environment does not add to that group, so a stray variable cannot override the argument. Nor
does the file add to the addresses in the variables. `client/testdata/addresses.txt` has the cases.
"""

import base64
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TypeAlias

from . import _grammar
from ._core import arguments
from ._core.settings import REGISTRY_PORT, parse_endpoint
from .errors import InvalidArgumentError
from .types import ReadConsistency

DEFAULT_ENDPOINT = "127.0.0.1:8050"

Addresses: TypeAlias = str | Iterable[str]
FilePath: TypeAlias = str | os.PathLike[str]


class Environment:
    """The values of the command line's flags that come from variables or from the configuration file."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        # An empty variable counts as unset, because Compose files produce those.
        self._variables = {name: value for name, value in variables.items() if value.strip()}
        self._file: dict[str, str] = {}
        if path := self._variables.get("MUSTER_CONFIG"):
            self._file = _grammar.read_config_file(
                _grammar.check_value("MUSTER_CONFIG", "path", path, is_variable=True)
            )

    def get(self, flag: str) -> str | None:
        """Returns the value of a flag such as `registry-address`. The items of a list are separated by commas."""
        return self._get_from_variable(flag) or self._get_from_file(flag)

    def get_credential(self, flag: str) -> str | None:
        """Returns `password` or `token` from the first source that has it or its file. In one source, the file wins."""
        for get in (self._get_from_variable, self._get_from_file):
            if path := get(f"{flag}-file"):
                return _grammar.read_credential_file(path)
            if value := get(flag):
                return value
        return None

    def iterate_address_sources(self) -> Iterator[tuple[str | None, str | None]]:
        """Yields the endpoints and the registries of each source that has any, in the order of precedence."""
        for get in (self._get_from_variable, self._get_from_file):
            if any(source := (get("endpoint"), get("registry-address"))):
                yield source
        yield DEFAULT_ENDPOINT, None

    def _get_from_variable(self, flag: str) -> str | None:
        name = "MUSTER_PROFILE_DIR" if flag == "profile" else f"MUSTER_{flag.upper().replace('-', '_')}"
        value = self._variables.get(name)
        return value and _grammar.check_value(name, _grammar.SETTINGS[flag], value, is_variable=True)

    def _get_from_file(self, flag: str) -> str | None:
        label = f"`{flag}` in the configuration file"
        value = self._file.get(flag)
        return value and _grammar.check_value(label, _grammar.SETTINGS[flag], value, is_variable=False)


def resolve_addresses(
    environment: Environment, endpoints: Addresses | None, registries: Addresses | None, *, needs_tls: bool
) -> tuple[tuple[str, ...], tuple[str, ...], str]:
    """Returns the addresses of nodes and registries, and the scheme for discovered addresses."""
    if endpoints is None and registries is None:
        endpoints, registries = next(environment.iterate_address_sources())
    endpoints = _split_addresses(endpoints)
    registries = _split_addresses(registries)
    if not endpoints and not registries:
        raise InvalidArgumentError("the list of addresses is empty; name a node's client port or a registry")
    scheme = "https" if needs_tls or (endpoints or registries)[0].lower().startswith("https://") else "http"
    endpoints = [parse_endpoint(address, scheme) for address in endpoints]
    if needs_tls:
        # An address from before the cluster was secured must not turn TLS off. Only a registry may lack it.
        endpoints = [endpoint.replace("http://", "https://") for endpoint in endpoints]
    return tuple(endpoints), tuple(parse_endpoint(address, scheme, REGISTRY_PORT) for address in registries), scheme


def resolve_certificates(
    environment: Environment, profile: FilePath | None, ca: FilePath | None, cert: FilePath | None, key: FilePath | None
) -> tuple[FilePath | None, ...]:
    """Returns the profile, and the files of the CA, the client certificate and its key."""
    if profile and (ca or cert or key):
        raise InvalidArgumentError("a profile replaces ca, cert and cert_key; pass one or the other")
    if not (profile or ca or cert or key):
        profile, ca, cert, key = map(environment.get, ("profile", "ca", "cert", "cert-key"))
        if environment.get("secret") and not profile:
            raise InvalidArgumentError(
                "MUSTER_SECRET is set, but the cluster's secret is only for servers and administrators; create a "
                "profile with `muster user profile USER DIR`, and pass profile=DIR or set MUSTER_PROFILE_DIR"
            )
    if profile:
        return profile, Path(profile, "ca.pem"), Path(profile, "cert.pem"), Path(profile, "key.pem")
    if bool(cert) != bool(key):
        raise InvalidArgumentError("a client certificate requires its private key; pass both cert and cert_key")
    return None, ca, cert, key


def resolve_consistency(environment: Environment, consistency: str | None, profile: FilePath | None) -> ReadConsistency:
    """Returns the consistency of reads. The file in the profile has the lowest precedence."""
    if consistency is not None:
        return arguments.check_consistency(consistency)
    if consistency := environment.get("consistency"):
        return arguments.check_consistency(consistency, "MUSTER_CONSISTENCY")
    if not profile or not os.path.lexists(file := Path(profile, "consistency")):
        return "linearizable"
    return arguments.check_consistency(_grammar.read_text(file).strip(), str(file))


def format_bearer(token: str) -> str:
    """Returns the `Authorization` header for a token."""
    return f"Bearer {arguments.check_header('token', token, 4096)}"


def resolve_authorization(
    environment: Environment, user: str | None, password: str | None, token: str | None
) -> str | None:
    """Returns the `Authorization` header for nodes."""
    if user is not None and token is not None:
        raise InvalidArgumentError("pass either a user or a token")
    if user is None and token is None:
        user = environment.get("user")
        token = environment.get_credential("token") if user is None else None
    if user is None:
        if password is not None:
            raise InvalidArgumentError("a password requires a user")
        return None if token is None else format_bearer(token)

    name, colon, attached_password = user.partition(":")
    if password is None:
        password = attached_password if colon else environment.get_credential("password")
    if password is None:
        raise InvalidArgumentError(f"the password of {name} is missing; pass password, or set MUSTER_PASSWORD")
    return f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"


def _split_addresses(addresses: Addresses | None) -> list[str]:
    items = addresses.split(",") if isinstance(addresses, str) else list(addresses or ())
    if not all(isinstance(item, str) for item in items):
        raise TypeError("an address must be a str, such as 'HOST:PORT'")
    return [item.strip() for item in items if item.strip()]


def check_cluster_name(name: str) -> str:
    """Returns `name` if a cluster can have it."""
    if not 0 < len(name.encode()) <= 128 or name in (".", "..") or "/" in name or not name.isprintable():
        raise InvalidArgumentError(
            f"invalid cluster name {name!r}; it must be 1 to 128 printable bytes, without a slash"
        )
    return name


def to_path(path: FilePath | None) -> Path | None:
    """Returns a path that stays valid if the process changes its directory."""
    return Path(path).absolute() if path else None
