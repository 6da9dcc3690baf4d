"""Finds the client's address behind trusted proxies, for the log. Does no I/O.

Each proxy appends its peer to ``X-Forwarded-For``, after whatever the client has written there. So the header is read
from its end, for as long as the address before was a trusted one.

Invariant: the result is an IP address in its usual notation, and never decides what a request may do.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

HOPS_MAX: Final = 16
"""How many addresses of one header are read. No real chain of proxies is longer."""

ADDRESS_CHARS_MAX: Final = 45
"""The longest notation of an IPv6 address."""

PARSED_MAX: Final = 4096
"""How many parsed addresses are cached, since each forwarded write needs two."""


class TrustedProxies:
    """The setting ``trusted_proxies``. ``node_addresses`` returns the IP addresses of the cluster's nodes."""

    def __init__(self, networks: Collection[str] = (), node_addresses: Callable[[], Collection[str]] = tuple) -> None:
        self._networks = [ip_network(network) for network in networks]
        self._node_addresses = node_addresses

    def client_behind(self, peer: str, header: str, *, is_forwarded: bool) -> str:
        """Return the client that ``header`` names, or "" if it names none or ``peer`` is not trusted.

        A request that ``is_forwarded`` claims to come from a node, which passes on only what its own proxies said.
        """
        sender = _address(peer) if self._networks else None
        if sender is None:
            return ""
        if not self._is_proxy(sender) and not (is_forwarded and self._is_node(sender)):
            return ""
        client = ""
        for text in reversed(header.split(",")[-HOPS_MAX:]):
            address = _address(_without_port(text.strip()))
            if address is None:
                break
            client = str(address)
            if not self._is_proxy(address):
                break
        return client

    def _is_proxy(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._networks)

    def _is_node(self, address: IPv4Address | IPv6Address) -> bool:
        return address in map(_address, self._node_addresses())


NO_PROXIES: Final = TrustedProxies()

_WITH_PORT: Final = re.compile(r"(?:(?P<ipv4>[0-9.]+)|\[(?P<ipv6>.+)\])(?::[0-9]{1,5})?")
_parse: Final = lru_cache(PARSED_MAX)(ip_address)


def _without_port(text: str) -> str:
    """Some load balancers write the client's port too, as in ``203.0.113.7:4711`` or ``[2001:db8::7]:4711``."""
    match = _WITH_PORT.fullmatch(text)
    return text if match is None else match["ipv4"] or match["ipv6"]


def _address(text: str) -> IPv4Address | IPv6Address | None:
    if len(text) > ADDRESS_CHARS_MAX or "%" in text:  # The zone of an IPv6 address may be any text.
        return None
    try:
        address = _parse(text)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:  # An IPv4 peer of a socket on ``[::]``.
        return address.ipv4_mapped
    return address
