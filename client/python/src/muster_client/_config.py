"""Combines a client's arguments with the `MUSTER_*` variables and the file in `MUSTER_CONFIG`, in that precedence.

Settings that only make sense together form a group: the addresses, the login, and the certificates. If an argument
belongs to a group, the environment does not add to that group, so a stray variable cannot override the argument.
"""

import base64
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

from ._core import arguments
from ._core.settings import Settings, parse_endpoint
from .errors import InvalidArgumentError
from .types import Duration

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

DEFAULT_ENDPOINT = "127.0.0.1:8050"

Addresses: TypeAlias = str | Iterable[str]
FilePath: TypeAlias = str | os.PathLike[str]


class Environment:
    """The values of the command line's flags that come from variables or from the configuration file."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        # An empty variable counts as unset, because Compose files produce those.
        self._variables = {name: value for name, value in variables.items() if value.strip()}
        self._file = _read_config_file(self._variables["MUSTER_CONFIG"]) if "MUSTER_CONFIG" in self._variables else {}

    def get(self, flag: str) -> str | None:
        """Returns the value of a flag such as `registry_address`. The items of a list are separated by commas."""
        variable = "MUSTER_PROFILE_DIR" if flag == "profile" else f"MUSTER_{flag.upper()}"
        value = self._variables.get(variable, self._file.get(flag))
        if isinstance(value, list):
            return ",".join(map(str, value))
        return None if value is None else str(value)


def resolve_settings(
    environment: Environment,
    *,
    endpoints: Addresses | None,
    registries: Addresses | None,
    cluster: str | None,
    discovery: bool | None,
    wait_for_ready: bool,
    timeout: Duration | None,
    attempt_timeout: Duration,
    user: str | None,
    password: str | None,
    token: str | None,
    profile: FilePath | None,
    ca: FilePath | None,
    cert: FilePath | None,
    key: FilePath | None,
    registry_token: FilePath | None,
) -> Settings:
    """Returns the checked settings for the arguments of `Client`."""
    ca, cert, key = _resolve_certificates(environment, profile, ca, cert, key)
    if endpoints is None and registries is None:
        registries = environment.get("registry_address")
        endpoints = environment.get("endpoint") or (None if registries else DEFAULT_ENDPOINT)
    endpoints = _split_addresses(endpoints)
    registries = _split_addresses(registries)
    if not endpoints and not registries:
        raise InvalidArgumentError("the list of addresses is empty; name a node's client port or a registry")
    if ca or cert:
        # An address from before the cluster was secured must not turn TLS off. Only a registry may lack it.
        endpoints = [parse_endpoint(address, "https").replace("http://", "https://") for address in endpoints]
    scheme = "https" if ca or cert or (endpoints or registries)[0].lower().startswith("https://") else "http"

    if timeout is None:
        timeout = arguments.parse_duration(environment.get("timeout") or "10s")
    if discovery is None:
        discovery = not _parse_switch("MUSTER_NO_DISCOVERY", environment.get("no_discovery") or "false")
    attempt_timeout = arguments.check_timeout(attempt_timeout, "attempt_timeout")
    return Settings(
        endpoints=tuple(parse_endpoint(address, scheme) for address in endpoints),
        registries=tuple(parse_endpoint(address, scheme) for address in registries),
        cluster=_check_cluster_name(environment.get("cluster") or "muster" if cluster is None else cluster),
        scheme=scheme,
        discovery=discovery,
        wait_for_ready=wait_for_ready,
        timeout=arguments.check_timeout(timeout),
        attempt_timeout=attempt_timeout,
        connect_timeout=attempt_timeout / 2,
        authorization=_resolve_authorization(environment, user, password, token),
        ca=_to_path(ca),
        cert=_to_path(cert),
        key=_to_path(key),
        registry_token=_to_path(registry_token or environment.get("registry_token")),
    )


def _read_config_file(path: str) -> dict[str, Any]:
    try:
        values = tomllib.loads(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise InvalidArgumentError(f"cannot use MUSTER_CONFIG={path}: {error}") from error
    return {flag.replace("-", "_"): value for flag, value in values.items()}


def _resolve_certificates(
    environment: Environment, profile: FilePath | None, ca: FilePath | None, cert: FilePath | None, key: FilePath | None
) -> tuple[FilePath | None, FilePath | None, FilePath | None]:
    """Returns the files of the CA, the client certificate and its key."""
    if profile and (ca or cert or key):
        raise InvalidArgumentError("a profile replaces ca, cert and key; pass one or the other")
    if not (profile or ca or cert or key):
        profile, ca, cert, key = map(environment.get, ("profile", "ca", "cert", "key"))
        if environment.get("secret") and not profile:
            raise InvalidArgumentError(
                "MUSTER_SECRET is set, but the cluster's secret is only for servers and administrators; create a "
                "profile with `muster user profile USER DIR`, and pass profile=DIR or set MUSTER_PROFILE_DIR"
            )
    if profile:
        return Path(profile, "ca.pem"), Path(profile, "cert.pem"), Path(profile, "key.pem")
    if bool(cert) != bool(key):
        raise InvalidArgumentError("a client certificate requires its private key; pass both cert and key")
    return ca, cert, key


def _resolve_authorization(
    environment: Environment, user: str | None, password: str | None, token: str | None
) -> str | None:
    if user is not None and token is not None:
        raise InvalidArgumentError("pass either a user or a token")
    if user is None and token is None:
        user = environment.get("user")
        token = environment.get("token")
    if user is None:
        if password is not None:
            raise InvalidArgumentError("a password requires a user")
        return None if token is None else f"Bearer {arguments.check_header('token', token, 4096)}"

    name, colon, attached_password = user.partition(":")
    if password is None:
        password = attached_password if colon else environment.get("password")
    if password is None:
        raise InvalidArgumentError(f"the password of {name} is missing; pass password, or set MUSTER_PASSWORD")
    return f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"


def _split_addresses(addresses: Addresses | None) -> list[str]:
    items = addresses.split(",") if isinstance(addresses, str) else list(addresses or ())
    if not all(isinstance(item, str) for item in items):
        raise TypeError("an address must be a str, such as 'HOST:PORT'")
    return [item.strip() for item in items if item.strip()]


def _parse_switch(name: str, text: str) -> bool:
    if text.lower() in ("true", "1", "yes", "on", "y", "t"):
        return True
    if text.lower() in ("false", "0", "no", "off", "n", "f"):
        return False
    raise InvalidArgumentError(f"invalid value {text!r} for {name}; write true or false")


def _check_cluster_name(name: str) -> str:
    if not 0 < len(name.encode()) <= 128 or name in (".", "..") or "/" in name or not name.isprintable():
        raise InvalidArgumentError(
            f"invalid cluster name {name!r}; it must be 1 to 128 printable bytes, without a slash"
        )
    return name


def _to_path(path: FilePath | None) -> Path | None:
    return Path(path).absolute() if path else None
