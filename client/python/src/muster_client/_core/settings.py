"""The checked settings of a client."""

from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from ..errors import InvalidArgumentError
from ..types import ReadConsistency

NODE_PORT = 8050
REGISTRY_PORT = 8080


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a client. Addresses have the form `scheme://host:port`, and times are in seconds.

    Attributes:
        checks_cluster_name: Whether the application has given `cluster`, so that the nodes must have that name.
        token_context: The name of the context that has supplied the token, if one has.
        scheme: The scheme of discovered addresses.
        has_implicit_addresses: Whether the addresses come from the environment or a context, or are the default.
    """

    endpoints: tuple[str, ...] = ()
    registries: tuple[str, ...] = ()
    cluster: str = "muster"
    checks_cluster_name: bool = False
    token_context: str | None = None
    scheme: str = "http"
    discovery: bool = True
    has_implicit_addresses: bool = False
    wait_for_ready: bool = False
    timeout: float = 10.0
    attempt_timeout: float = 2.0
    hedge_after: float = 0.3
    consistency: ReadConsistency = "linearizable"
    ca: Path | None = None
    cert: Path | None = None
    cert_key: Path | None = None


def parse_discovered_endpoint(address: str, scheme: str) -> str:
    """Parses a `host:port` that a registry or a node has sent. A scheme in it could turn TLS off."""
    if "://" in address:
        raise InvalidArgumentError(f"the discovered address {address!r} must not have a scheme")
    return parse_endpoint(address, scheme)


def parse_endpoint(address: str, default_scheme: str, default_port: int = NODE_PORT) -> str:
    """Brings `host:port`, with or without a scheme, into the form `scheme://host:port`.

    Without a port, an address with a scheme gets the scheme's port, and a host alone gets `default_port`.
    """
    if "@" in address:
        raise InvalidArgumentError("an address cannot contain credentials; pass user and password instead")
    invalid = InvalidArgumentError(
        f"invalid address {address!r}; write HOST:PORT, http://HOST:PORT or https://HOST:PORT"
    )
    try:
        url = urlsplit(address if "://" in address else f"{default_scheme}://{address}")
        usual_port = {"http": 80, "https": 443}[url.scheme] if "://" in address else default_port
        port = usual_port if url.port is None else url.port
        host = (url.hostname or "").encode("idna").decode()
    except (ValueError, KeyError) as error:
        raise invalid from error
    is_valid_host = host and all(character.isalnum() or character in ".-_:" for character in host)
    if url.scheme not in ("http", "https") or not is_valid_host or port == 0 or url.path.strip("/") or url.query:
        raise invalid
    return f"{url.scheme}://[{host}]:{port}" if ":" in host else f"{url.scheme}://{host}:{port}"
