"""Host names and the addresses behind them. Nothing is remembered here, because a name may mean another host soon."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final

from dkv.gossip.wire.particulars import U16_MAX, Address
from dkv.protocol.addresses import is_loopback, is_name

LOOK_UP_S: Final = 12.0
"""The C library gives each name server 5 s, so this is enough for the third one to answer."""

ADDRESSES_MAX: Final = 16
"""Of one name. Any member that answers tells of all the others."""


class NotFound(Exception):
    """The text is the reason, for people."""


def read_place(place: str, default_port: int) -> Address:
    """``10.0.0.1:7946``, ``db``, ``[::1]:7946``, ``::1`` → host and port. Raises ``NotFound``."""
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
    """All addresses of a place that an operator named. Raises ``NotFound``."""
    return await resolve(read_place(place, default_port))


async def resolve(address: Address) -> list[Address]:
    """The same port at each IP address of the host. Raises ``NotFound``."""
    return [Address(ip, address.port) for ip in (await ips_of(address.host))[:ADDRESSES_MAX]]


async def ips_of(host: str) -> list[str]:
    """At least one, in the resolver's order. Raises ``NotFound``."""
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
    """Whether this machine has that address. Nothing is sent."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as trial:
            trial.bind((ip, 0))
    except OSError:
        return False
    return True


def choose_own(ips: Sequence[str], bound: str, current: str = "", is_ours: Callable[[str], bool] = is_local) -> str:
    """Which of the addresses of its own name a member tells, when it listens on ``bound`` and has told ``current``.

    Gossip has room for one. Loopback comes last, since many systems list their own name there. An address that this
    machine does not have may be stale, but it may also be translated to ours. Raises ``NotFound``.
    """
    usable = [ip for ip in ips if bound == "::" or (":" in ip) == (":" in bound)]
    if not usable:
        raise NotFound(f"it has no {'IPv6' if ':' in bound else 'IPv4'} address, which {bound} needs")
    return min(usable, key=lambda ip: (ip != bound, is_loopback(ip), not is_ours(ip), ip != current))
