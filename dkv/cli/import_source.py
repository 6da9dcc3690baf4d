"""Finds the format of the input of ``dkv import``, and provides that input as the lines of a dkv export."""

from codecs import BOM_UTF8
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO, Final

from dkv.cli.commands import complain
from dkv.cli.foreign_exports import ExportReader, reader_for
from dkv.cli.foreign_formats import refuse_foreign
from dkv.cli.import_files import command_of, lines_of
from dkv.errors import BadRequest
from dkv.notation import counted

SAMPLE_BYTES: Final = 64 * 1024
"""How many bytes at the start of a file are searched for signs of another format.

These signs occur before the file's first value.
"""


@dataclass(frozen=True, slots=True)
class ImportSource:
    """The ``lines`` to import. ``foreign_store`` names the store whose export they were made from, if any.

    ``leased_keys`` have a lease or a session in that store, and must be neither written nor deleted.
    """

    lines: Iterator[bytes]
    foreign_store: str | None = None
    leased_keys: frozenset[str] = frozenset()


def read_source(file: BinaryIO, *, overwrites: bool, deletes: bool) -> ImportSource:
    """Raises ``ForeignFile`` or ``BadRequest``. The flags say what the import may do to existing keys.

    An export of dkv is read as its lines are used, and one of another store is read whole.
    """
    lines = lines_of(file)
    head = _read_head(lines)
    if not head or _is_export_line(head[-1]):
        return ImportSource(chain(head, lines))
    sample = _read_sample(head, lines)
    if reader := reader_for(sample):
        document = b"".join(chain(head, lines)).removeprefix(BOM_UTF8)
        return _convert(reader, document, overwrites=overwrites, deletes=deletes)
    refuse_foreign(sample)
    return ImportSource(chain(head, lines))


def _read_head(lines: Iterator[bytes]) -> list[bytes]:
    """Read up to the first line that is not blank."""
    head = []
    for line in lines:
        head.append(line)
        if line.removeprefix(BOM_UTF8).strip():
            break
    return head


def _is_export_line(line: bytes) -> bool:
    try:
        command_of(line.removeprefix(BOM_UTF8))
    except ValueError:
        return False
    return True


def _read_sample(head: list[bytes], lines: Iterator[bytes]) -> bytes:
    """Return the file's first ``SAMPLE_BYTES``. The ``lines`` that are read for that are appended to ``head``."""
    size_bytes = sum(map(len, head))
    while size_bytes < SAMPLE_BYTES and (line := next(lines, b"")):
        head.append(line)
        size_bytes += len(line)
    return b"".join(head)[:SAMPLE_BYTES].removeprefix(BOM_UTF8)


def _convert(reader: ExportReader, document: bytes, *, overwrites: bool, deletes: bool) -> ImportSource:
    try:
        export = reader.read(document)
    except (ValueError, RecursionError) as error:
        raise BadRequest(
            f"The file looks like an export of {reader.store}, but cannot be imported: {error}. Nothing was changed. "
            "Correct the file, or repeat the export."
        ) from None
    if export.may_lack_values and overwrites:
        raise BadRequest(
            "No key of the file has a value, as after etcdctl get --keys-only. Nothing was changed. Repeat the export "
            "with the values. If they really are all empty, import the file with --keep."
        )
    if export.is_partial:
        partial = 'The file says "more": true, so it has only a part of the keys.'
        if deletes:
            raise BadRequest(
                f"{partial} --replace would delete the others. Nothing was changed. Repeat the export without --limit."
            )
        complain(f"warning: {partial} To get the others, repeat the export without --limit.")
    leased_keys = export.leased_keys
    if leased_keys:
        complain(
            f"skipping {counted(len(leased_keys), 'key')} with a lease or a session in {reader.store}. "
            "Such a key would never expire here, so its owner must set it again."
        )
    return ImportSource(export.lines(), reader.store, leased_keys)
