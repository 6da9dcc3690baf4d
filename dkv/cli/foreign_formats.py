"""Recognises input of ``dkv import`` that has another format, such as etcd's, and suggests how to convert it.

Invariant: a suggested command has no pipe. It converts into a file, and imports only if that has succeeded. A converter
that fails midway would otherwise pass on a part of the keys, and ``--replace`` would delete the others.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

SAMPLE_BYTES: Final = 64 * 1024
"""How many bytes at the start of a file are searched for signs of another format.

These signs occur before the file's first value.
"""


@dataclass(frozen=True, slots=True)
class Format:
    """A format other than a dkv export. Its ``pattern`` cannot match inside a value, where quotes are escaped.

    ``converter`` is a shell command that turns its standard input into lines for ``dkv import``. If the file itself
    cannot be converted, ``exporter`` is the shell command that prints the converter's input.
    """

    pattern: bytes
    advice: str
    converter: str
    exporter: str = ""

    def suggestion(self, path: str, options: Sequence[str]) -> str:
        """Return the shell command that converts the file ``path``, and imports the result with ``options``."""
        stem = f"./{PurePath(path).name}"
        source = shlex.quote(f"{stem}.export.json" if self.exporter else path)
        target = shlex.quote(f"{stem}.dkv.jsonl")
        steps = [f"{self.exporter} > {source}"] if self.exporter else []
        steps.append(f"{self.converter} < {source} > {target}")
        steps.append(f"{shlex.join(['dkv', 'import', *options])} {target}")
        return " && ".join(steps)


class ForeignFile(Exception):
    """The input has another format, so none of it was written."""

    def __init__(self, format: Format) -> None:
        super().__init__(format.advice)
        self.format = format


_TO_LINE: Final = 'val: (.value // ""), encoding: "base64", type: "text"'
_FROM_ETCD: Final = f"jq -c '.kvs[] | {{key: (.key | @base64d), {_TO_LINE}}}'"
_FROM_CONSUL: Final = f"jq -c '.[] | {{key, {_TO_LINE}}}'"
_ETCDCTL: Final = "etcdctl get '' --prefix -w json"

_FORMATS: Final = (
    Format(rb"\A\x1f\x8b", "compressed by gzip. Unpack it", "gunzip"),
    Format(
        rb"(?s)\A.{16}\xed\xda\x0c\xed", "a snapshot of etcd. Restore it to an etcd, and then run", _FROM_ETCD, _ETCDCTL
    ),
    Format(rb'"header"\s*:\s*\{\s*"cluster_id"|"kvs"\s*:\s*\[', "an export of etcd. Convert it", _FROM_ETCD),
    Format(
        rb'"(create|mod)_revision"\s*:|"action"\s*:\s*"get"',
        "an export of etcd. Take its keys by",
        _FROM_ETCD,
        _ETCDCTL,
    ),
    Format(rb'"LockIndex"\s*:', "an answer of Consul's HTTP API. Take its keys by", _FROM_CONSUL, "consul kv export"),
    Format(
        rb'"flags"\s*:\s*\d+\s*,\s*("value"\s*:|\Z)',  # The sample may end before a long value.
        "an export of Consul. Convert it",
        _FROM_CONSUL,
    ),
    Format(rb"\A(\xef\xbb\xbf)?\s*\[\s*\{", "a JSON array. Make a line of each element", "jq -c '.[]'"),
    Format(
        # An object that continues on the next line, in a file that has the fields of an export.
        rb'\A(?=[\s\S]*"(key|val)"\s*:)(\xef\xbb\xbf)?\s*\{(.*[,{\[])?[ \t\r]*\n[ \t"]',
        "indented JSON, which is not JSON Lines. Put each object on one line",
        "jq -c .",
    ),
    Format(rb"\}\r\{", "text whose lines end with CR alone. Convert it", r"tr '\r' '\n'"),
)


def refuse_foreign(lines: Iterable[bytes]) -> None:
    """Raise ``ForeignFile`` if the file that begins with ``lines`` has a known format. Reads only the first lines."""
    sample = bytearray()
    for line in lines:
        sample += line[: SAMPLE_BYTES - len(sample)]
        if len(sample) == SAMPLE_BYTES:
            break
    for format in _FORMATS:
        if re.search(format.pattern, sample):
            raise ForeignFile(format)
