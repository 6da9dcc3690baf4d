"""Parsers of the settings that are addresses. ``where`` names the flag, variable or file entry, for error messages."""

import re
from typing import Any

from dkv.errors import StartupError
from dkv.notation import quoted
from dkv.protocol.addresses import Address, is_name, is_wildcard, parse_address

HOST_NAME = re.compile(r"[\w.-]*[^\W\d][\w.-]*")
"""Matches a host name. A name of only digits, dots and hyphens is rejected, as it is probably a mistyped IP address."""


def address_setting(where: str, value: Any) -> Address:
    try:
        address = parse_address(str(value).strip())
        address.host.encode("idna")  # The resolver will encode it the same way.
        return address
    except UnicodeError:
        raise StartupError(f"{where} {quoted(value)}: that is not a host name.") from None
    except ValueError as error:
        raise StartupError(f"{where} {error}") from None


def rpc_address(where: str, value: Any) -> Address:
    address = address_setting(where, value)
    if is_wildcard(address.host):
        raise StartupError(
            f"{where} {address}: a wildcard address is not allowed, because anyone who reaches this port can remove "
            "the node. Use one host, such as 127.0.0.1."
        )
    return address


def advertised_address(where: str, value: Any) -> Address:
    """Parse ``HOST:PORT``, or a host alone. An IPv6 address without a port needs no brackets, since Kubernetes adds
    none.
    """
    text = str(value).strip()
    host = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    address = address_setting(where, text if ":" in host and is_name(host) else str(Address(host, 0)))
    if is_wildcard(address.host):
        raise StartupError(
            f"{where} {text}: other nodes connect to this address, so it must name one host, not a wildcard."
        )
    if is_name(address.host) and not HOST_NAME.fullmatch(address.host):
        raise StartupError(f"{where} {quoted(text)}: that is neither a host name nor an IP address.")
    return address


def advertised_host(where: str, value: Any) -> str:
    address = advertised_address(where, value)
    if address.port:
        raise StartupError(
            f"{where} {address}: expected a host alone; --advertise-rest, --advertise-gossip and --advertise-raft take "
            "a port."
        )
    return address.host
