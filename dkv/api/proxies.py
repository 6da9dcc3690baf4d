"""Finds the client's address behind trusted proxies, for the log and the history of kept keys. Does no I/O.

Each proxy appends its peer's address to ``X-Forwarded-For``, after whatever the client has written there. So the header
is read backwards from its end, up to the first address that is not a trusted proxy.

Invariant: the result is an IP address in its usual notation, and is never used for access control.
"""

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
"""The size of the cache of parsed addresses. They are cached because each forwarded write needs two of them."""


class TrustedProxies:
    """The proxies whose ``X-Forwarded-For`` is believed, from the setting ``trusted_proxies``.

    ``node_addresses`` returns the IP addresses of the cluster's nodes.
    """

    def __init__(self, networks: Collection[str] = (), node_addresses: Callable[[], Collection[str]] = tuple) -> None:
        self._networks = [ip_network(network) for network in networks]
        self._node_addresses = node_addresses

    def client_behind(self, peer: str, header: str, *, is_forwarded: bool) -> str:
        """Return the client's address from the ``X-Forwarded-For`` value ``header``.

        Returns "" if the header has no address, or if the connection's ``peer`` is not trusted. ``is_forwarded`` says
        that the request claims to come from another dkv node. Such a node passes on only addresses that its own trusted
        proxies have reported.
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

    def client_of_node(self, peer: str, header: str) -> str:
        """Describe the client of a request that claims to be forwarded by a node, which has put it into ``header``.

        If ``peer`` is not known as a node's address, the claim may be false, and both addresses are given.
        """
        client = _address(header)
        sender = _address(peer)
        if client is None:
            return peer
        return str(client) if sender is not None and self._is_node(sender) else f"{client} via {peer}"

    def _is_proxy(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._networks)

    def _is_node(self, address: IPv4Address | IPv6Address) -> bool:
        return address in map(_address, self._node_addresses())


NO_PROXIES: Final = TrustedProxies()

_WITH_PORT: Final = re.compile(r"(?:(?P<ipv4>[0-9.]+)|\[(?P<ipv6>.+)\])(?::[0-9]{1,5})?")
_parse: Final = lru_cache(PARSED_MAX)(ip_address)


def _without_port(text: str) -> str:
    """Remove the port that some load balancers add, as in ``203.0.113.7:4711`` or ``[2001:db8::7]:4711``."""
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
