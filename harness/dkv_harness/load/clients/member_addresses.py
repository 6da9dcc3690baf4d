"""Reads the members' addresses from a node's reply, and tests whether two spellings denote the same address."""

import socket
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

import psutil

from dkv.client.kernel.nodes import parse_address


def advertised(reply: Mapping[str, Any], known: Collection[str] | None = None) -> dict[str, str]:
    """Return a map from member ids to addresses, given a node's ``reply`` to ``GET /nodes``.

    The map is empty if the reply is malformed. ``known`` are the addresses that are already in use. If it is given, a
    member that is not in it is included only once it is a voter.
    """
    try:
        members = [member for member in reply["members"] if member["rest"] and _should_get_requests(member, known)]
        return {str(member["id"]): parse_address(member["rest"]) for member in members}
    except ValueError, KeyError, TypeError:
        return {}


def _should_get_requests(member: Mapping[str, Any], known: Collection[str] | None) -> bool:
    """Return whether the load test should send requests to this member.

    A new member, whose address is not in ``known``, gets none until it is a voter, because it is still catching up. If
    ``known`` is None, all members get requests.
    """
    return known is None or member["rest"] in known or member.get("voter") is not False


def is_name_of(named: str, member: str) -> bool:
    """Whether ``named`` and ``member`` are the same address, once their host names are resolved.

    Comparing the replies from the two addresses would not work, because a proxy in front of the member gives the same
    replies as the member.
    """
    if named == member:
        return True
    named_url = urlsplit(f"//{named}")
    member_url = urlsplit(f"//{member}")
    if (named_url.port, named_url.path) != (member_url.port, member_url.path):
        return False
    ips = _resolved(named_url.hostname)
    if any(ip_address(ip).is_loopback or ip_address(ip).is_unspecified for ip in ips):
        ips |= _own_ips()  # A node of this machine may listen on all interfaces, and advertise any of them.
    return not ips.isdisjoint(_resolved(member_url.hostname))


def _resolved(host: str | None) -> set[str]:
    try:
        return {str(address[0]) for *_, address in socket.getaddrinfo(host, None)}
    except OSError, UnicodeError:
        return set()


def _own_ips() -> set[str]:
    return {each.address for interface in psutil.net_if_addrs().values() for each in interface}
