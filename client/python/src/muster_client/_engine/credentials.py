"""The login and the TLS settings. The files are read again when they change."""

import codecs
import logging
import ssl
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Generic, TypeVar

from .. import _grammar
from .._core.recipients import Recipients
from .._core.settings import Settings
from ..errors import InvalidArgumentError
from .tasks import now

T = TypeVar("T")

logger = logging.getLogger("muster_client")

ANY_SERVER = "server.muster.invalid"
"""A name in every server certificate that comes from a cluster's secret, whichever address a client uses."""
SECRET_CA_PREFIX = "Muster authority "
RELOAD_INTERVAL = 1.0


class Credentials:
    """The credentials of a client, which its forked successors share.

    Attributes:
        authorization: The `Authorization` header for nodes. Registries never get it.
        recipients: The nodes that may get that header.

    Raises:
        InvalidArgumentError: A file cannot be used.
    """

    def __init__(self, settings: Settings, authorization: str | None) -> None:
        self.authorization = authorization
        self.recipients = Recipients(settings.endpoints, has_own_ca=settings.ca is not None)
        self._settings = settings
        self._contexts = _Reloading([settings.ca, settings.cert, settings.cert_key], self._load_contexts)

    @property
    def context(self) -> ssl.SSLContext:
        """Verifies that a server's certificate is for the address that the client uses."""
        return self._contexts.current()[0] or _system_context()

    @property
    def any_server_context(self) -> ssl.SSLContext | None:
        """Verifies `ANY_SERVER`. It trusts only CAs from a cluster secret, as others may sign that name too."""
        return self._contexts.current()[1]

    def current_login(self) -> tuple[str | None, ssl.SSLContext | None]:
        """Returns a value that changes when the token, the profile or the certificates are replaced."""
        return self.authorization, self._contexts.current()[0]

    def _load_contexts(self) -> tuple[ssl.SSLContext | None, ssl.SSLContext | None]:
        if self._settings.ca is None and self._settings.cert is None:
            return None, None
        context = self._new_context()
        if self._settings.ca is None:
            context.load_default_certs()
            return context, None
        pem = _read_pem(self._settings.ca)
        if "BEGIN TRUSTED CERTIFICATE" in pem:
            # OpenSSL reads its own format only from a file.
            context.load_verify_locations(self._settings.ca)
        else:
            context.load_verify_locations(cadata=pem)
        cas = zip(context.get_ca_certs(), context.get_ca_certs(binary_form=True), strict=True)
        from_secret = b"".join(der for fields, der in cas if SECRET_CA_PREFIX in str(fields["subject"]))
        if not from_secret:
            return context, None
        any_server_context = self._new_context()
        any_server_context.load_verify_locations(cadata=from_secret)
        return context, any_server_context

    def _new_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self._settings.cert:
            for path in (self._settings.cert, self._settings.cert_key):
                # OpenSSL reads these only from files, and a converted copy would put the private key on another disk.
                if path and _read_bytes(path).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
                    raise ValueError(f"{path.name} is UTF-16; save the text as UTF-8")
            # Without a password, OpenSSL would prompt for one if the key is encrypted.
            context.load_cert_chain(self._settings.cert, self._settings.cert_key, password="")
        return context


class _Reloading(Generic[T]):
    """A value that is loaded again when its files change. If they become unusable, the old value stays."""

    def __init__(self, paths: Iterable[Path | None], load: Callable[[], T]) -> None:
        self._paths = [path for path in paths if path]
        self._load = load
        self._checked_at = now()
        try:
            self._contents = self._read_files()
            self._value = load()
        except (OSError, ValueError) as error:
            raise InvalidArgumentError(self._describe_failure(error)) from error

    def current(self) -> T:
        if now() - self._checked_at > RELOAD_INTERVAL:
            self._checked_at = now()
            contents = self._contents
            try:
                contents = self._read_files()
                if contents != self._contents:
                    # In this order, an interrupt in the caller's thread cannot leave the change unnoticed.
                    self._value = self._load()
                    self._contents = contents
            except (OSError, ValueError) as error:
                self._contents = contents
                logger.warning("keeping the previous credentials: %s", self._describe_failure(error))
        return self._value

    def _read_files(self) -> list[bytes]:
        return [_read_bytes(path) for path in self._paths]

    def _describe_failure(self, error: Exception) -> str:
        return f"cannot use {', '.join(map(str, self._paths))}: {error}"


def _read_bytes(path: Path) -> bytes:
    return _grammar.read_bytes(path, _grammar.MAX_PEM_BYTES)


def _read_pem(path: Path) -> str:
    """Returns PEM in ASCII, with each section at the start of a line. OpenSSL would silently skip any other."""
    text = _grammar.decode(_read_bytes(path)).replace("----------BEGIN ", "-----\n-----BEGIN ")
    return "".join(f"{line.strip()}\n" for line in text.encode("ascii", "ignore").decode().splitlines()) or "\n"


@cache
def _system_context() -> ssl.SSLContext:
    """Returns a context with the system's CAs, which take a while to load."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_default_certs()
    return context
