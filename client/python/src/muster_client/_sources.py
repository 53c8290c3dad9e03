"""Decides which cluster a client uses, and as whom. `client/testdata/sources.txt` and `addresses.txt` have the cases.

The sources count in this order: the arguments, the `MUSTER_*` variables, and the file in `MUSTER_CONFIG`. Settings that
belong together come from the first source that has any of them: the addresses, the certificate, and the login.

- The environment never overrides an argument. It only fills in what the arguments leave open.
- A context leaves nothing open.
- A node prefers a login to a certificate, so a login from the environment would silently change the user. That is
  refused.
"""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from . import _grammar
from .errors import InvalidArgumentError

Source: TypeAlias = Literal["argument", "context", "variable", "file"]

ADDRESSES = ("endpoint", "registry-address")
_CERTIFICATES = ("profile", "cert", "cert-key", "secret")
_LOGINS = ("user", "token-file", "token")
_PASSWORDS = ("password-file", "password")
_SELECTING = (*ADDRESSES, "cluster", "ca", *_CERTIFICATES, *_LOGINS, *_PASSWORDS)
_PREFERENCES = ("no-discovery", "timeout", "consistency")


@dataclass(frozen=True, slots=True)
class Setting:
    """A value as a variable would have it, with its source, and what messages call it."""

    value: str = field(repr=False)
    source: Source
    label: str


Layer: TypeAlias = dict[str, Setting]
"""The settings of one source, by the long names of the command line's flags."""


class _Found(NamedTuple):
    rank: int
    key: str
    setting: Setting


def resolve(arguments: Layer, variables: Mapping[str, str]) -> Layer:
    """Returns the settings in effect, all of them checked."""
    layers = [arguments, *read_environment(variables)]
    chosen: Layer = {}
    for key in _PREFERENCES:
        _choose_first(chosen, layers, key)
    if context := _find_first(layers, ["context"]):
        _refuse_settings_beside_context(layers, context.setting)
        chosen["context"] = context.setting
        saved = read_context(context.setting)
        _choose_first(chosen, [*layers, saved], "no-discovery")
        layers = [saved]
    if addresses := _find_first(layers, ADDRESSES):
        chosen |= {key: setting for key, setting in layers[addresses.rank].items() if key in ADDRESSES}
    _choose_first(chosen, layers, "cluster")
    _choose_login(chosen, layers, _choose_certificate(chosen, layers))
    return {key: _check(key, setting) for key, setting in chosen.items()}


def read_environment(variables: Mapping[str, str]) -> tuple[Layer, Layer]:
    """Returns the variables and the file in `MUSTER_CONFIG`, unchecked."""
    exported: Layer = {}
    for key in ("config", "context", *_grammar.SETTINGS):
        name = "MUSTER_PROFILE_DIR" if key == "profile" else f"MUSTER_{key.upper().replace('-', '_')}"
        # An empty variable counts as unset, because Compose files produce those.
        if variables.get(name, "").strip():
            exported[key] = Setting(variables[name], "variable", name)
    if not (config := exported.get("config")):
        return exported, {}
    path = _grammar.check_value(config.label, "path", config.value, is_variable=True)
    return exported, _label_values(_grammar.read_config_file(path, _grammar.SETTINGS), "file", "the configuration file")


def read_context(name: Setting) -> Layer:
    """Reads the file that `muster login` has saved."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name.value):
        raise _invalid(
            name,
            "the name of a context has 1 to 64 letters, digits, dots, hyphens and underscores, and begins with a "
            "letter or a digit",
        )
    # With a relative path, the same name would mean another cluster in each working directory.
    bases = Path(os.environ.get("XDG_CONFIG_HOME", "")), Path(os.environ.get("HOME", ""), ".config")
    if not (base := next((path for path in bases if path.is_absolute()), None)):
        raise _invalid(name, "contexts need a directory; set HOME or XDG_CONFIG_HOME to an absolute path")
    path = base / "muster" / "contexts" / f"{name.value}.toml"
    if not os.path.lexists(path):
        raise _invalid(
            name, f"there is no context {name.value}; `muster context` lists them, and `muster login` saves one"
        )
    kinds = {key: _grammar.SETTINGS[key] for key in (*_SELECTING, "no-discovery")}
    values = _grammar.read_config_file(str(path), {**kinds, "token-user": "strict", "token-expires": "strict"})
    if not any(key in values for key in ADDRESSES):
        raise _invalid(name, f"{path} has no address; save the context again with `muster login`")
    return _label_values(values, "context", f"the context {name.value}")


def _choose_certificate(chosen: Layer, layers: Sequence[Layer]) -> _Found | None:
    """Chooses the client's certificate and its CA, and returns the setting that has decided the certificate."""
    if "ca" in layers[0] and any(key in layers[0] for key in _LOGINS):
        # An exported profile has nothing to add then, and may belong to another cluster.
        layers = [layers[0], *({key: it for key, it in layer.items() if key != "profile"} for layer in layers[1:])]
    # An exported secret overrides no other certificate, because it would make the client root.
    certificate = _find_first(layers, ["profile", "cert", "cert-key"]) or _find_first(layers, ["secret"])
    if certificate and certificate.key == "profile":
        chosen["profile"] = certificate.setting
        # A profile has its own CA, which only an earlier source overrides.
        _choose_first(chosen, layers[: certificate.rank], "ca")
    elif certificate and certificate.key != "secret":
        _choose_first(chosen, layers, "cert")
        _choose_first(chosen, layers, "cert-key")
        if "cert" not in chosen or "cert-key" not in chosen:
            raise _invalid(certificate.setting, "a client certificate requires its private key; give both")
        # A profile whose certificate is overridden still knows the CA.
        if ca := _find_first(layers, ["profile", "ca"]):
            path = ca.setting.value if ca.key == "ca" else str(Path(ca.setting.value, "ca.pem"))
            chosen["ca"] = replace(ca.setting, value=path)
    else:
        _choose_first(chosen, layers, "ca")
        # Ignoring the secret could turn TLS off, unless an argument turns it on.
        if certificate and not ("ca" in chosen and chosen["ca"].source == "argument"):
            raise _invalid(
                certificate.setting,
                "the cluster's secret is only for servers and administrators, and an application needs a profile; "
                "create it with `muster user profile USER DIR`, and pass profile=DIR or set MUSTER_PROFILE_DIR",
            )
    return certificate


def _choose_login(chosen: Layer, layers: Sequence[Layer], certificate: _Found | None) -> None:
    if not (login := _find_first(layers, _LOGINS)):
        return
    chosen[login.key] = login.setting
    password = _find_first(layers, _PASSWORDS)
    if login.key == "user" and password and (password.setting.source == "argument" or ":" not in login.setting.value):
        chosen[password.key] = password.setting
    if not certificate or certificate.setting.source != "argument" or certificate.rank == login.rank:
        return
    # A server with `--tls-client-ca` demands a certificate even of clients that log in with a password.
    if certificate.key == "profile" or login.key != "user":
        raise InvalidArgumentError(
            f"{certificate.setting.label} and {login.setting.label} each name an identity; remove one of them, or give "
            "both in the same place if the login is meant to win"
        )


def _refuse_settings_beside_context(layers: Sequence[Layer], context: Setting) -> None:
    """A context may ignore the environment only if it is the more explicit choice, and never an argument."""
    for key, setting in (item for layer in layers for item in layer.items()):
        if setting.source == "argument" and key in _SELECTING:
            raise InvalidArgumentError(
                f"{context.label} cannot be combined with {setting.label}, because a context is used as a whole; "
                "remove one of them, or save another context with `muster login`"
            )
        if context.source == "variable" and key in ADDRESSES:
            raise InvalidArgumentError(
                f"{context.label} and {setting.label} may lead to different clusters; unset one of them"
            )


def _find_first(layers: Sequence[Layer], keys: Iterable[str]) -> _Found | None:
    """Returns the first of `keys` in the first layer that has any of them."""
    found = (_Found(rank, key, layer[key]) for rank, layer in enumerate(layers) for key in keys if key in layer)
    return next(found, None)


def _choose_first(chosen: Layer, layers: Sequence[Layer], key: str) -> None:
    if found := _find_first(layers, [key]):
        chosen[key] = found.setting


def _check(key: str, setting: Setting) -> Setting:
    # The text of an argument is deliberate.
    if setting.source == "argument" or key == "context":
        return setting
    is_variable = setting.source == "variable"
    value = _grammar.check_value(setting.label, _grammar.SETTINGS[key], setting.value, is_variable=is_variable)
    return replace(setting, value=value)


def _label_values(values: Mapping[str, str], source: Source, place: str) -> Layer:
    return {key: Setting(value, source, f"`{key}` in {place}") for key, value in values.items()}


def _invalid(setting: Setting, why: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"cannot use {setting.label}: {why}")
