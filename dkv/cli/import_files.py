"""Reads the lines of an export, which are the input of ``dkv import``, in UTF-8 or UTF-16."""

import codecs
import io
import json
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

BUFFER_BYTES: Final = 64 * 1024

INCOMPLETE: Final = b',"incomplete_export":true}'
"""The end of the last line of an export that has failed or was interrupted.

Every version of ``dkv import`` refuses the field. It is in a key's line, because programs expect a key in each line.
"""

LINE_FORM: Final = 'Each line must have the form {"key": "app/colour", "val": "green"}.'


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


def ends_incomplete_export(raw: bytes) -> bool:
    """Whether this line says that the export is incomplete. A signal may have cut off another line in front of it."""
    return raw.rstrip().endswith(INCOMPLETE)


def lines_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines in UTF-8, cut off beyond ``LINE_BYTES_MAX``. The encoding is detected as for JSON.

    Undecodable input becomes invalid UTF-8, so that its line is refused instead of being stored altered.
    """
    head = file.read(4)
    encoding = json.detect_encoding(head)
    whole = io.BufferedReader(_Rejoined(head, file), BUFFER_BYTES)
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
