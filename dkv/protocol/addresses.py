"""Addresses as ``host:port``, names in ``Host``, and the origins of web pages. Settings, links and the HTTP server
parse them here.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final, NamedTuple


class Address(NamedTuple):
    """Port 0 lets the kernel choose."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_name(host: str) -> bool:
    """Whether ``host`` has to be looked up."""
    return _ip(host) is None


def is_wildcard(host: str) -> bool:
    """Whether ``host`` stands for all addresses of a machine, as ``0.0.0.0`` and ``::`` do."""
    return (ip := _ip(host)) is not None and ip.is_unspecified


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach ``host``, as far as one can tell without looking it up."""
    return host.lower() == "localhost" if (ip := _ip(host)) is None else ip.is_loopback


def loopback_source(host: str) -> tuple[str, int] | None:
    """The address to dial from for whoever listens on ``host``; None: whichever the kernel takes.

    A node that was given a loopback address of its own (127.0.0.2) is known by it in both directions, so that a
    firewall's rules can tell nodes of one machine apart. Where there are networks, routing knows better than we do.
    """
    try:
        own = ipaddress.IPv4Address(host)
    except ValueError:
        return None
    return (host, 0) if own.is_loopback and host != "127.0.0.1" else None


def parse_address(text: str) -> Address:
    """``127.0.0.1:30001``, ``localhost:80`` or ``[::1]:80``. Raises ``ValueError``."""
    host, _, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not host or not port.isascii() or not port.isdigit() or len(port.lstrip("0")) > 5 or int(port) > 65535:
        raise ValueError(f"{text!r}: expected HOST:PORT, as in 127.0.0.1:30001.")
    return Address(host, int(port))


def host_in(authority: str) -> str:
    """The host of a ``Host`` header, as names are compared: in lower case, without port, brackets and final dot."""
    host = authority[1:].partition("]")[0] if authority.startswith("[") else authority.partition(":")[0]
    return host.lower().removesuffix(".")


_HOST_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9._-]{0,252}", re.ASCII)


def parse_host(text: str) -> str:
    """A name or an IP address, as ``host_in`` gives it. Raises ``ValueError``."""
    host = text.strip("[]").lower().removesuffix(".")
    if is_name(host) and not _HOST_NAME.fullmatch(host):
        raise ValueError(f"{text!r} is no name of a host: write dkv.example, without a scheme, a port or a wildcard")
    return host


_ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*)://([a-z0-9._-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?/?", re.ASCII)
_USUAL_PORTS: Final = {"http": ":80", "https": ":443"}


def parse_origin(text: str) -> str:
    """As browsers write it: ``https://app.example``, without a path or the usual port. Raises ``ValueError``."""
    if text == "*":
        return text
    match = _ORIGIN.fullmatch(text.lower())
    if match is None:
        raise ValueError(f"{text!r} is no origin: write https://app.example or http://localhost:3000, or * for all")
    scheme, host, port = match.groups(default="")
    return f"{scheme}://{host}{'' if port == _USUAL_PORTS.get(scheme) else port}"
