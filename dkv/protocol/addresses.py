"""Parses ``host:port`` addresses, the names in HTTP ``Host`` headers, and the origins of web pages.

It is shared by the settings, the peer links and the HTTP server.
"""

import ipaddress
import re
from typing import Final, NamedTuple

from dkv.notation import quoted


class Address(NamedTuple):
    """A host and a port. When listening, port 0 lets the operating system choose."""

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
    """Return whether ``host`` is a host name that needs a DNS look-up, as opposed to an IP address."""
    return _ip(host) is None


def is_wildcard(host: str) -> bool:
    """Whether ``host`` stands for all addresses of a machine, as ``0.0.0.0`` and ``::`` do."""
    return (ip := _ip(host)) is not None and ip.is_unspecified


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is ``localhost`` or a loopback IP address. Host names are not resolved."""
    return host.lower() == "localhost" if (ip := _ip(host)) is None else ip.is_loopback


def loopback_source(host: str) -> tuple[str, int] | None:
    """Return the source address for the outgoing connections of a node that listens on ``host``, or None.

    A node that listens on a loopback address of its own, such as 127.0.0.2, also connects from that address. Firewall
    rules can then tell the nodes on one machine apart. For any other host the result is None, which leaves the choice
    to the operating system's routing.
    """
    try:
        own = ipaddress.IPv4Address(host)
    except ValueError:
        return None
    return (host, 0) if own.is_loopback and host != "127.0.0.1" else None


def parse_address(text: str) -> Address:
    """Parse ``127.0.0.1:30001``, ``localhost:80`` or ``[::1]:80``. Raises ``ValueError``."""
    host, _, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not host or not port.isascii() or not port.isdigit() or len(port.lstrip("0")) > 5 or int(port) > 65535:
        raise ValueError(f"{quoted(text)}: expected HOST:PORT, as in 127.0.0.1:30001.")
    return Address(host, int(port))


def host_in(authority: str) -> str:
    """Return the host of a ``Host`` header for comparison: in lower case, without port, brackets or final dot."""
    host = authority[1:].partition("]")[0] if authority.startswith("[") else authority.partition(":")[0]
    return host.lower().removesuffix(".")


def machine_names(host_name: str) -> list[str]:
    """Return the names under which the machine ``host_name`` can be reached from itself, such as ``localhost``.

    The names are derived from ``host_name`` without DNS, because a look-up could hang.
    """
    short = host_name.lower().partition(".")[0]
    names = ("localhost", host_name.lower().rstrip("."), short, f"{short}.local")
    return [name for name in dict.fromkeys(names) if re.fullmatch(r"[a-z0-9][a-z0-9._-]*", name)]


_HOST_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9._-]{0,252}", re.ASCII)


def parse_host(text: str) -> str:
    """Validate a name or an IP address, and normalize it as ``host_in`` does. Raises ``ValueError``."""
    host = text.strip("[]").lower().removesuffix(".")
    if is_name(host) and not _HOST_NAME.fullmatch(host):
        raise ValueError(
            f"{quoted(text)} is not a host name: write dkv.example, without a scheme, a port or a wildcard"
        )
    return host


def parse_network(text: str) -> str:
    """Validate an IP address or a network, and return it as a network. Raises ``ValueError``."""
    try:
        return str(ipaddress.ip_network(text))
    except ValueError:
        raise ValueError(
            f"{quoted(text)} is neither an IP address nor a network: write 10.0.0.5 or 10.0.0.0/24, without a port"
        ) from None


_ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*)://([a-z0-9._-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?/?", re.ASCII)
_USUAL_PORTS: Final = {"http": ":80", "https": ":443"}


def parse_origin(text: str) -> str:
    """Normalize an origin as browsers send it, without a final slash or default port. Raises ``ValueError``."""
    if text == "*":
        return text
    match = _ORIGIN.fullmatch(text.lower())
    if match is None:
        raise ValueError(
            f"{quoted(text)} is not an origin: write https://app.example or http://localhost:3000, or * for all"
        )
    scheme, host, port = match.groups(default="")
    return f"{scheme}://{host}{'' if port == _USUAL_PORTS.get(scheme) else port}"
