"""Recognises input of ``dkv import`` that has a format that it cannot read, and suggests how to convert it.

Invariant: a suggested command has no pipe. It converts into a file, and imports only if that has succeeded. A converter
that fails midway would otherwise pass on a part of the keys, and ``--replace`` would delete the others.
"""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final


@dataclass(frozen=True, slots=True)
class Format:
    """A format other than a dkv export. Its ``pattern`` cannot match inside a value, where quotes are escaped.

    ``command`` is a shell command that prints a file for ``dkv import``. If it ``reads_file``, it converts its standard
    input. Otherwise it exports the keys from their store again.
    """

    pattern: bytes
    advice: str
    command: str
    reads_file: bool = True

    def suggestion(self, path: str, options: Sequence[str]) -> str:
        """Return the shell command that converts the file ``path``, and imports the result with ``options``."""
        name = PurePath(path).name
        if self.reads_file:
            command = f"{self.command} < {shlex.quote(path)}"
            target = f"./{name}.dkv.jsonl"
        else:
            command = self.command
            target = f"./{name}.export.json"
        return f"{command} > {shlex.quote(target)} && {shlex.join(['dkv', 'import', *options, target])}"


class ForeignFile(Exception):
    """The input has another format, so none of it was written."""

    def __init__(self, format: Format) -> None:
        super().__init__(format.advice)
        self.format = format


_ETCDCTL: Final = "etcdctl get '' --prefix -w json"

_FORMATS: Final = (
    Format(rb"\A\x1f\x8b", "compressed by gzip. Unpack it", "gunzip"),
    Format(
        rb"(?s)\A.{16}\xed\xda\x0c\xed",
        "a snapshot of etcd. Restore it to an etcd, and then run",
        _ETCDCTL,
        reads_file=False,
    ),
    Format(
        rb'"(create|mod)_revision"\s*:|"action"\s*:\s*"get"',
        "etcd's keys in a form that dkv does not read. Export them by",
        _ETCDCTL,
        reads_file=False,
    ),
    Format(
        rb'"LockIndex"\s*:|"flags"\s*:\s*\d+\s*,\s*"value"\s*:',
        "Consul's keys in a form that dkv does not read. Export them by",
        "consul kv export",
        reads_file=False,
    ),
    Format(rb"\A\s*\[\s*\{", "a JSON array. Make a line of each element", "jq -c '.[]'"),
    Format(
        # An object that continues on the next line, in a file that has the fields of an export.
        rb'\A(?=[\s\S]*"(key|val)"\s*:)\s*\{(.*[,{\[])?[ \t\r]*\n[ \t"]',
        "indented JSON, which is not JSON Lines. Put each object on one line",
        "jq -c .",
    ),
    Format(rb"\}\r\{", "text whose lines end with CR alone. Convert it", r"tr '\r' '\n'"),
)


def refuse_foreign(sample: bytes) -> None:
    """Raise ``ForeignFile`` if the file that begins with ``sample`` has a known format."""
    for format in _FORMATS:
        if re.search(format.pattern, sample):
            raise ForeignFile(format)
