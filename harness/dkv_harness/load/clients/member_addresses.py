"""Reads the members' addresses from a node's reply, and recognises an address that is written in another way."""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

import psutil

from dkv.client.kernel.nodes import parse_address


def advertised(reply: Mapping[str, Any], known: Collection[str] | None = None) -> dict[str, str]:
    """Map member ids to addresses, given a reply to ``GET /nodes``; empty if the reply is not of the expected form.

    If the ``known`` addresses are given, new members that do not vote yet are left out.
    """
    try:
        members = [member for member in reply["members"] if member["rest"] and _should_get_requests(member, known)]
        return {str(member["id"]): parse_address(member["rest"]) for member in members}
    except (ValueError, KeyError, TypeError):
        return {}


def _should_get_requests(member: Mapping[str, Any], known: Collection[str] | None) -> bool:
    """Return whether a member should get requests. One that is not yet ``known`` is catching up until it votes."""
    return known is None or member["rest"] in known or member.get("voter") is not False


def is_name_of(named: str, member: str) -> bool:
    """Whether ``named`` and ``member`` are the same address, once their host names are resolved.

    Asking both addresses cannot decide that, because a proxy in front of the member gives the same replies.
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
    except (OSError, UnicodeError):
        return set()


def _own_ips() -> set[str]:
    return {each.address for interface in psutil.net_if_addrs().values() for each in interface}
