"""Validates the arguments of calls before anything is sent. Pure.

Without these checks, JSON encoding would silently change some invalid arguments: ``bytes`` would become base64 text,
and a ``ttl`` of ``nan`` would mean "never expires".

The ``isinstance`` checks name the usual concrete type first, as in ``(dict, Mapping)``, because checking an abstract
type takes microseconds.
"""

import math
import os
from base64 import b64encode
from collections.abc import Callable, Mapping
from datetime import timedelta
from operator import index
from typing import Any, Literal, SupportsFloat, SupportsIndex

from dkv.errors import BadArgument
from dkv.notation import quoted
from dkv.protocol.auth import KEEPS_TOKEN, ROOT_CHARS_MIN
from dkv.protocol.levels import Level

Duration = float | timedelta
"""A timeout or a time to live. A number means seconds."""

ReadLevel = Literal["linearizable", "weak", "none", "strong"] | Level
"""The consistency level of a read. The names are listed as literals, so that a type checker catches a typo."""

Until = Literal["exists", "gone", "changed"]
"""The condition that ends a wait for a key."""

TIMEOUT_S_MAX = 10**9
"""The longest timeout that is accepted, about thirty years.

Some programs pass such a value to mean "never give up". Somewhat larger values would overflow C's time types.
"""

TTL_S_MAX = 100 * 365 * 86_400
"""The longest time to live that nodes accept: a century."""

REVISION_MAX = 2**63 - 1


def text(name: str, value: object) -> str:
    """Return ``value`` as a plain ``str``, or raise ``BadArgument`` about the argument called ``name``.

    For a subclass, such as an enum, the result is the string's content, whatever its ``__str__`` returns.
    """
    if isinstance(value, str):
        return value if type(value) is str else str.__str__(value)
    advice = "give a str"
    if isinstance(value, bytes | bytearray | memoryview):
        advice = "decode them"
    raise BadArgument(f"{name} is {_kind(value)}, but must be text: {advice}. Nothing was sent.")


def file_path(name: str, value: object) -> str:
    """Return the absolute path that ``value`` names, or raise ``BadArgument``."""
    path = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(path, str) or not path or "\0" in path:
        raise BadArgument(f"{name} is {_shown(value)}, but must be the path of a file. Nothing was sent.")
    path = os.path.expanduser(path)
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)  # ``abspath`` would misread "link/..".


def keys_under(name: str, prefix: str, value: object) -> dict[str, str | bytes]:
    """Return a copy of a mapping whose keys begin with ``prefix``, or raise ``BadArgument``."""
    if not isinstance(value, Mapping):
        raise BadArgument(f"{name} is {_kind(value)}, but must be a mapping of keys to values. Nothing was sent.")
    for key, each in value.items():
        if not text(f"a key of {name}", key).startswith(prefix):
            raise BadArgument(f"{name} has the key {key!r}, but its keys must begin with {prefix!r}. Nothing was sent.")
        if not isinstance(each, str | bytes):
            raise BadArgument(f"{name}[{key!r}] is {_kind(each)}, but must be text or bytes. Nothing was sent.")
    return dict(value)


def value_of(name: str, value: object) -> tuple[str, str | None]:
    """Validate a value, and return it as a string for JSON together with its encoding.

    Text is returned unchanged, with the encoding None. Bytes are returned in base64, with the encoding "base64".
    """
    if type(value) is str:
        return value, None
    if isinstance(value, bytes | bytearray | memoryview):
        return b64encode(value).decode(), "base64"
    if not isinstance(value, str):
        raise BadArgument(f"{name} is {_kind(value)}, but dkv stores text and bytes. Nothing was sent.")
    return text(name, value), None


def revision(name: str, value: object) -> int:
    """Validate a revision for ``cas``. 0 means that the key must be absent."""
    try:
        number = -1 if isinstance(value, bool) else index(value)  # type: ignore[arg-type]
    except TypeError:
        number = -1
    if not 0 <= number <= REVISION_MAX:
        raise BadArgument(
            f"{name} is {_shown(value)}; it must be a revision, as returned by set() or get_row(), or 0 for an absent "
            "key. Nothing was sent."
        )
    return number


def number(name: str, value: object, what: str, most: float = math.inf) -> float:
    """Validate a finite number above 0 and up to ``most``.

    ``what`` describes the number in the error message, as in "a number of seconds".
    """
    if isinstance(value, (float, int, SupportsFloat)) and not isinstance(value, bool):
        try:
            converted = float(value)
        except OverflowError, ValueError:  # A huge int, or a signalling Decimal.
            converted = math.nan
        if 0 < converted <= most and converted < math.inf:
            return converted
    limit = f", at most {most:,.0f}" if most < math.inf else ""
    raise BadArgument(f"{name} is {_shown(value)}; it must be {what} above 0{limit}.")


def timeout(name: str, value: object) -> float:
    """Validate a timeout, and return it in seconds."""
    return number(name, _in_seconds(value), "a timedelta or a number of seconds", TIMEOUT_S_MAX)


def wait_timeout(value: object) -> float | None:
    """Validate the timeout of a wait, which may also be None (for ever) or 0 (ask once)."""
    if value is None:
        return None
    return 0.0 if _in_seconds(value) == 0 else timeout("timeout", value)


def ttl(name: str, value: object) -> float:
    """Validate a time to live, and return it in seconds."""
    return number(name, _in_seconds(value), "a timedelta or a number of seconds", TTL_S_MAX)


def credentials(token: object) -> dict[str, str]:
    """Return the HTTP headers that carry an access token. The result is empty if ``token`` is None."""
    if token is None:
        return {}
    plain = text("token", token).strip()  # A token read from a file may end with a line break.
    if not plain or not all("!" <= character <= "~" for character in plain):
        raise BadArgument("the token is empty, or has blanks or characters beyond ASCII in it. Nothing was sent.")
    return {"Authorization": f"Bearer {plain}", KEEPS_TOKEN: "1"}


def counter(name: str, value: object) -> int | str:
    """Validate the amount or a bound of an increment. A value given as text is passed on, and the node validates it."""
    if isinstance(value, str):
        return value
    if isinstance(value, (int, SupportsIndex)) and not isinstance(value, bool) and -(2**63) <= int(value) < 2**63:
        return int(value)
    raise BadArgument(f"{name} is {_shown(value)}; it must be a whole number of 64 bits. Nothing was sent.")


_FIELDS: dict[str, Callable[[str, object], object]] = {
    "cmd": text,
    "key": text,
    "level": text,
    "id": text,
    "cas": revision,
    "ttl": ttl,
}
_FIELDS |= dict.fromkeys(("by", "min", "max"), counter)


def command(value: object) -> dict[str, Any]:
    """Validate one command of a batch. Fields that this version does not know are left to the node."""
    if not isinstance(value, (dict, Mapping)):
        raise BadArgument(
            f'a batch holds commands such as {{"cmd": "set", "key": "a", "val": "b"}}, not {_kind(value)}. '
            "Nothing was sent."
        )
    checked = {
        name: _FIELDS[name](name, field) if name in _FIELDS and field is not None else field
        for name, field in value.items()
    }
    if checked.get("val") is not None or checked.get("cmd") == "set":
        checked["val"], encoding = value_of("val", checked.get("val"))
        if encoding is not None:
            checked["encoding"] = encoding
    return checked


def _in_seconds(value: object) -> object:
    return value.total_seconds() if isinstance(value, timedelta) else value


def _kind(value: object) -> str:
    return "None" if value is None else f"of type {type(value).__name__}"


def _shown(value: object) -> str:
    """Describe an invalid value for an error message: a number or short text as it is, and the rest by its type."""
    if isinstance(value, str) and len(value) < ROOT_CHARS_MIN:  # Longer text may be a misplaced access token.
        return quoted(value)
    if isinstance(value, float) or (type(value) is int and value.bit_length() <= 64):
        return str(value)
    return _kind(value)
