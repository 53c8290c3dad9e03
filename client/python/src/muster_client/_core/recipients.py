"""Decides which servers may get a login. Anyone may be able to add a node to a registry, so its list is not enough.

A login may go to

- any node, with TLS and a given CA;
- an endpoint that the user has given, and a member that such a node names;
- loopback, if a registry on loopback lists it.

`client/testdata/logins.txt` has the cases.
"""

import ipaddress
import itertools
from collections.abc import Iterable
from urllib.parse import urlsplit

from .routes import MAX_ENDPOINTS


class Recipients:
    """The endpoints that may get a login."""

    def __init__(self, given: Iterable[str], *, has_own_ca: bool) -> None:
        self._given = frozenset(given)
        # The system's CAs would vouch for the owner of any public name.
        self._has_own_ca = has_own_ca
        self._learned: set[str] = set()

    def __contains__(self, endpoint: str) -> bool:
        return (self._has_own_ca and _has_tls(endpoint)) or endpoint in self._given or endpoint in self._learned

    def add_members(self, node: str, members: Iterable[str]) -> None:
        """Learns from the member list of a node."""
        if node in self:
            self._learn(members)

    def add_registered(self, registry: str, nodes: Iterable[str]) -> None:
        """Learns from the nodes that a registry lists."""
        # TLS would only prove who the registry is, and not who has added the nodes to it.
        self._learn(node for node in nodes if _is_loopback(registry) and _is_loopback(node))

    def _learn(self, endpoints: Iterable[str]) -> None:
        # Most of so many endpoints belong to nodes that have left.
        if len(self._learned) >= 2 * MAX_ENDPOINTS:
            self._learned.clear()
        self._learned.update(itertools.islice(endpoints, MAX_ENDPOINTS))


def _has_tls(endpoint: str) -> bool:
    return endpoint.startswith("https://")


def _is_loopback(endpoint: str) -> bool:
    # The owner of a name can point it to loopback for one lookup, and elsewhere for the next, so only the text counts.
    host = urlsplit(endpoint).hostname or ""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
