"""Reads the input of ``dkv import`` in UTF-8 or UTF-16, and recognises files in other formats, such as etcd's."""

from __future__ import annotations

import codecs
import io
import json
import re
from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from typing import Any, BinaryIO, Final

import msgspec

from dkv.client.requests import arguments
from dkv.client.requests.calls import Command
from dkv.errors import DkvError
from dkv.notation import quoted

LINE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for one line. The largest value takes 12 MiB of JSON if every character is escaped."""

SAMPLE_BYTES: Final = 64 * 1024
"""How many bytes at the start of a file are searched for signs of another format.

These signs occur before the file's first value.
"""

_TO_LINE: Final = 'val: (.value // ""), encoding: "base64", type: "text"'
FROM_ETCD: Final = f".kvs[] | {{key: (.key | @base64d), {_TO_LINE}}}"
FROM_CONSUL: Final = f".[] | {{key, {_TO_LINE}}}"
"""jq programs that convert an export of etcd or Consul into lines for ``dkv import``."""

_BY_ETCDCTL: Final = f"etcdctl get '' --prefix -w json | jq -c '{FROM_ETCD}' | dkv import"
_BY_CONSUL: Final = f"consul kv export | jq -c '{FROM_CONSUL}' | dkv import"

_FOREIGN: Final = (
    (rb"\A\x1f\x8b", "compressed by gzip. Unpack it: gunzip < FILE | dkv import"),
    (rb"(?s)\A.{16}\xed\xda\x0c\xed", f"a snapshot of etcd. Restore it to an etcd, and then run: {_BY_ETCDCTL}"),
    (
        rb'"header"\s*:\s*\{\s*"cluster_id"|"kvs"\s*:\s*\[',
        f"an export of etcd. Convert it: jq -c '{FROM_ETCD}' FILE | dkv import",
    ),
    (rb'"(create|mod)_revision"\s*:|"action"\s*:\s*"get"', f"an export of etcd. Take its keys by: {_BY_ETCDCTL}"),
    (rb'"LockIndex"\s*:', f"an answer of Consul's HTTP API. Take its keys by: {_BY_CONSUL}"),
    (
        rb'"flags"\s*:\s*\d+\s*,\s*("value"\s*:|\Z)',  # The sample may end before a long value.
        f"an export of Consul. Convert it: jq -c '{FROM_CONSUL}' FILE | dkv import",
    ),
    (rb"\A(\xef\xbb\xbf)?\s*\[\s*\{", "a JSON array. Make a line of each element: jq -c '.[]' FILE | dkv import"),
    (
        rb'\A(\xef\xbb\xbf)?\s*\{(.*[,{\[])?[ \t\r]*\n[ \t"]',  # An object that continues on the next line.
        "indented JSON, which is not JSON Lines. Put each object on one line: jq -c . FILE | dkv import",
    ),
    (rb"\}\r\{", r"text whose lines end with CR alone. Convert it: tr '\r' '\n' < FILE | dkv import"),
)
"""Patterns that recognise files in formats other than a dkv export, each with advice on how to import such a file.

The patterns cannot match inside a value of a dkv export, because quotes are escaped there.
"""


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """One line of an export, which describes one key. An element of ``items`` in ``GET /v1/kv`` is accepted too.

    ``revision`` is ignored, because it is meaningful only in the cluster that the key came from.
    """

    key: str
    val: str
    ttl: float | None = None
    revision: int | None = None
    encoding: str | None = None
    type: str | None = None


_decode = msgspec.json.Decoder(Line).decode


def command_of(raw: bytes) -> Command:
    """Convert a line to a set command. Raises ``ValueError``."""
    try:
        line = _decode(raw)
        command: Command = {"cmd": "set", "key": line.key, "val": line.val}
        if line.encoding is not None:
            _add_encoding(command, line)
        elif line.type == "bytes":
            raise ValueError('it has "type": "bytes" but lacks "encoding": "base64", which a binary value requires')
        if line.ttl is not None:
            command["ttl"] = arguments.ttl("ttl", line.ttl)
    except (ValueError, DkvError) as error:  # msgspec's errors, and UnicodeDecodeError
        why = str(error).rstrip(".") if _is_utf8(raw) else "its encoding is neither UTF-8 nor UTF-16"
        cut = "" if raw.endswith(b"\n") else "; it has no line break, as if the file had been cut off there"
        raise ValueError(f"{why}{cut}") from None
    return command


def _add_encoding(command: Command, line: Line) -> None:
    """Apply a line's ``encoding`` to its command. Raises ``ValueError``."""
    if line.encoding != "base64":
        raise ValueError(f'the only encoding is "base64", not {quoted(line.encoding)}')
    data = b64decode(line.val, validate=True)
    if line.type == "text":
        command["val"] = data.decode()
    else:
        command["encoding"] = line.encoding


def _is_utf8(raw: bytes) -> bool:
    return raw.decode(errors="ignore").encode() == raw


def foreign_format(sample: bytes) -> str:
    """Return the format of a file that begins with ``sample`` and how to import it, or "" if it is unknown."""
    return next((what for pattern, what in _FOREIGN if re.search(pattern, sample[:SAMPLE_BYTES])), "")


def lines_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines in UTF-8, cut off beyond ``LINE_BYTES_MAX``. The encoding is detected as for JSON.

    Undecodable input becomes invalid UTF-8, so that its line is refused instead of being stored altered.
    """
    head = file.read(4)
    encoding = json.detect_encoding(head)
    whole = io.BufferedReader(_Rejoined(head, file), SAMPLE_BYTES)
    if encoding.startswith("utf-8") or not any(head):  # Four NUL bytes mean a binary file, not UTF-32.
        return iter(partial(whole.readline, LINE_BYTES_MAX + 1), b"")
    text = io.TextIOWrapper(whole, encoding, errors=_AS_SURROGATE)
    return (line.encode(errors="surrogatepass") for line in iter(partial(text.readline, LINE_BYTES_MAX + 1), ""))


_AS_SURROGATE: Final = "dkv-as-surrogate"
codecs.register_error(_AS_SURROGATE, lambda error: ("\udc00", getattr(error, "end", 0)))


class _Rejoined(io.RawIOBase):
    """A stream that returns the bytes ``head``, followed by the rest of the file ``rest``.

    It serves to put back bytes that were already read from a pipe, which cannot seek.
    """

    def __init__(self, head: bytes, rest: BinaryIO) -> None:
        self._head = head
        self._read = getattr(rest, "read1", rest.read)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._head or self._read(len(buffer))
        self._head = b""
        buffer[: len(data)] = data
        return len(data)
