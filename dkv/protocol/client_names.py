"""The name of a client program, as it travels in ``User-Agent``. Pure.

A name is the user's text, so it is percent-encoded: a line break or a letter beyond ASCII cannot damage the request.
"""

from typing import Final
from urllib.parse import quote, unquote_to_bytes

HEADER: Final = "User-Agent"

NAME_BYTES_MAX: Final = 64
"""The size limit of an encoded name. Each request carries the name, and each row of ``dkv top`` shows it."""


def encode_name(name: str) -> str:
    """Return the header's value. A long name loses whole characters from its end."""
    header = ""
    for character in name[:NAME_BYTES_MAX]:
        encoded = quote(character, safe="", errors="replace")
        if len(header) + len(encoded) > NAME_BYTES_MAX:
            break
        header += encoded
    return header


def decode_name(header: str) -> str:
    """Return the name in any client's header, as valid Unicode."""
    raw = header.encode("utf-8", "surrogateescape")[:NAME_BYTES_MAX]
    return unquote_to_bytes(raw).decode("utf-8", "replace")
