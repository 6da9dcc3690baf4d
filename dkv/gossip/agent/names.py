"""Resolves host names. Nothing is cached, because a name may soon point to another host."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final

from dkv.gossip.wire.particulars import U16_MAX, Address
from dkv.protocol.addresses import is_loopback, is_name

LOOK_UP_S: Final = 12.0
"""The timeout of a DNS look-up.

The C library waits 5 s for each name server. This timeout lets a third server answer after two have timed out.
"""

ADDRESSES_MAX: Final = 16
"""The maximum number of IP addresses used for one host name.

A few are enough, because any member that answers sends the whole member list.
"""


class NotFound(Exception):
    """An address is malformed or cannot be resolved. The message gives the reason in words."""


def read_place(place: str, default_port: int) -> Address:
    """Parse ``10.0.0.1:7946``, ``db``, ``[::1]:7946`` or ``::1`` into host and port. Raises ``NotFound``."""
    host, port = place, str(default_port)
    if place.startswith("["):
        host, _, rest = place[1:].partition("]")
        port = rest.removeprefix(":") or port
    elif place.count(":") == 1:
        host, _, port = place.partition(":")
    if not host or not port.isascii() or not port.isdecimal() or not 0 < int(port) <= U16_MAX:
        raise NotFound("not a HOST:PORT")
    return Address(host, int(port))


async def look_up(place: str, default_port: int) -> list[Address]:
    """Parse and resolve a ``HOST[:PORT]`` that an operator gave. Raises ``NotFound``."""
    return await resolve(read_place(place, default_port))


async def resolve(address: Address) -> list[Address]:
    """Return each IP address of the host, with the same port. Raises ``NotFound``."""
    return [Address(ip, address.port) for ip in (await ips_of(address.host))[:ADDRESSES_MAX]]


async def ips_of(host: str) -> list[str]:
    """Return the host's IP addresses, at least one, in the resolver's order. Raises ``NotFound``."""
    if not is_name(host):
        return [str(ip_address(host))]
    try:
        async with asyncio.timeout(LOOK_UP_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except TimeoutError:
        raise NotFound(f"no name server answered within {LOOK_UP_S:g} s") from None
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else None
        raise NotFound(f"no such host ({reason})" if reason else "no such host") from None
    return list(dict.fromkeys(str(place[0]) for *_, place in found))


def is_local(ip: str) -> bool:
    """Return whether this machine has the address. No packet is sent."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as trial:
            trial.bind((ip, 0))
    except OSError:
        return False
    return True


def choose_own(ips: Sequence[str], bound: str, current: str = "", is_ours: Callable[[str], bool] = is_local) -> str:
    """Choose the IP address that this member advertises, from the addresses (``ips``) of its own host name.

    Gossip carries only one address per member. The rules, from the most to the least important:

    - Prefer the listening address, ``bound``.
    - Avoid loopback addresses, because many systems map their own host name to one.
    - Prefer an address of this machine, because other addresses may be stale. They are still allowed, since NAT may
      forward them to this machine.
    - Prefer the address advertised so far, ``current``.

    Raises ``NotFound`` if no address is usable.
    """
    usable = [ip for ip in ips if bound == "::" or (":" in ip) == (":" in bound)]
    if not usable:
        raise NotFound(f"it has no {'IPv6' if ':' in bound else 'IPv4'} address, but the node listens on {bound}")
    return min(usable, key=lambda ip: (ip != bound, is_loopback(ip), not is_ours(ip), ip != current))
