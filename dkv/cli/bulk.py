"""The commands for many keys at once: ``dkv scan`` lists keys, ``dkv export`` writes them down, and ``dkv import`` sets
them.

An export is lines of JSON, a key each, all of one state. Invariants: a line is written whole or not at all; an import
stores lines in their order, so that whatever ends it, there is one line from which it can go on.
"""

from __future__ import annotations

import signal
import sys
import time
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, BinaryIO, Final

import click
import msgspec

from dkv.cli.commands import (
    Options,
    client_command,
    json_line,
    level_option,
    visible,
    write_bytes,
)
from dkv.client import arguments
from dkv.client.calls import Command
from dkv.client.scans import PAGE_KEYS_MAX, Item
from dkv.client.sync import Client
from dkv.errors import BadRequest, CasMismatch, ClientExit, DkvError, Outcome, TooLarge, UnknownOutcome

WRITTEN_BYTES: Final = 64 * 1024
"""Lines are written together up to about so many bytes."""

BATCH_LINES_MAX: Final = 1000
BATCH_BYTES_MAX: Final = 1024 * 1024
"""Of lines sent at once: what a node takes, with room for what JSON adds."""

LINE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest value is 6 MiB of JSON where each of its characters is an escape; whatever is longer is no export."""

PROGRESS_S: Final = 0.2


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """One key of an export; also one of ``items`` of ``GET /v1/kv``. ``revision`` belongs to the cluster that it came
    from, and is ignored."""

    key: str
    val: str
    ttl: float | None = None
    revision: int | None = None
    encoding: str | None = None
    type: str | None = None


_decode = msgspec.json.Decoder(Line).decode


def bulk_commands() -> list[click.Command]:
    """All of them, for a ``click.Group`` to attach."""
    return [_scan, _export, _import]


class Progress:
    """A count on the terminal of whoever waits, on a line of its own; nothing where there is none."""

    def __init__(self, verb: str) -> None:
        self._verb = verb
        self._shown_at = float("-inf")
        # Where the data go to the same terminal, the count would stand in them.
        self._is_shown = sys.stderr is not None and sys.stderr.isatty() and not sys.stdout.isatty()

    def show(self, count: int, *, last: bool = False) -> None:
        now = time.monotonic()
        if self._is_shown and (last or now - self._shown_at >= PROGRESS_S):
            self._shown_at = now
            click.echo(f"\r{count:,} keys {self._verb}", err=True, nl=last)


@client_command("scan")
@click.argument("prefix", default="")
@click.option("--keys", is_flag=True, help="Without the values.")
@click.option("--limit", type=click.IntRange(min=1), metavar="COUNT", help="No more than so many.")
@click.option("--after", default="", metavar="KEY", help="Only keys behind this one.")
@click.option("--snapshot", is_flag=True, help="All of one state, also beyond a thousand keys.")
@level_option
def _scan(options: Options, prefix: str, keys: bool, limit: int | None, after: str, snapshot: bool, level: str) -> None:
    """List the keys that begin with PREFIX, and their values, in order.

    A line has the key, a tab and the value; control characters in them are shown as \\x1b. With -o json each line is a
    JSON object.

    \b
    Examples:
      dkv scan app/
      dkv scan --keys | wc -l
      dkv scan app/ -o json | jq -r .val
    """
    size = min(limit or PAGE_KEYS_MAX, PAGE_KEYS_MAX)
    with options.client(level) as client:
        lines: Iterator[bytes]
        if keys:
            names = client.keys(prefix, after=after, snapshot=snapshot, page_size=size)
            lines = (_shown({"key": name}, options, name) for name in islice(names, limit))
        else:
            items = client.scan(prefix, after=after, snapshot=snapshot, page_size=size)
            lines = (_shown(_document(item), options, item.key, _text(item.value)) for item in islice(items, limit))
        _write_lines(lines, Progress("listed"))


def _shown(document: dict[str, Any], options: Options, *fields: str) -> bytes:
    return json_line(document) if options.json else "\t".join(map(visible, fields)).encode() + b"\n"


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode(errors="backslashreplace")


def _document(item: Item) -> dict[str, Any]:
    """As a node tells it: a value that is bytes in base64, and marked."""
    document: dict[str, Any] = {"key": item.key, "val": item.value, "revision": item.revision}
    if item.ttl is not None:
        document["ttl"] = item.ttl
    if isinstance(item.value, bytes):
        document.update(val=b64encode(item.value).decode(), encoding="base64", type="bytes")
    return document


@client_command("export")
@click.argument("prefix", default="")
def _export(options: Options, prefix: str) -> None:
    """Write all keys that begin with PREFIX to standard output, as they were at one moment.

    Each line is a JSON object with key, val and, where the key expires, ttl in seconds. Exit code 0 means that all of
    them were written.

    \b
    Examples:
      dkv export > all.jsonl
      dkv export app/ | gzip > app.jsonl.gz
    """
    with options.client() as client:
        items = client.scan(prefix, snapshot=True)
        try:
            _write_lines((_exported(item) for item in items), Progress("exported"))
        except DkvError as error:
            error.message = f"{error.message} What was written is not all."
            raise


def _exported(item: Item) -> bytes:
    document = _document(item)
    del document["revision"]
    return json_line(document)


def _write_lines(lines: Iterable[bytes], progress: Progress) -> None:
    """Whole lines, whatever happens; after an interruption exit code 130."""
    waiting, waiting_bytes, count = [], 0, 0
    with _interrupted_between_writes() as interrupted:
        for line in lines:
            waiting.append(line)
            waiting_bytes += len(line)
            if waiting_bytes >= WRITTEN_BYTES or interrupted:
                write_bytes(b"".join(waiting))
                count += len(waiting)
                waiting, waiting_bytes = [], 0
                progress.show(count)
            if interrupted:
                raise click.exceptions.Exit(ClientExit.INTERRUPTED)
        write_bytes(b"".join(waiting))
    progress.show(count + len(waiting), last=True)


@contextmanager
def _interrupted_between_writes() -> Iterator[list[int]]:
    """The first Ctrl-C is only noted, lest it cut a line in two; the second one ends the program at once. SIGTERM and
    SIGHUP end it at once too, but by way of the client's ``close``, which frees the state that a node keeps."""
    noted: list[int] = []

    def note(number: int, frame: object) -> None:
        if number != signal.SIGINT:
            raise SystemExit(128 + number)
        if noted:
            raise KeyboardInterrupt
        noted.append(number)

    ending = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is signal.SIG_DFL]
    before = {number: signal.signal(number, note) for number in (signal.SIGINT, *ending)}
    try:
        yield noted
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@client_command("import")
@click.argument("file", type=click.File("rb"), default="-")
@click.option("--keep", is_flag=True, help="Leave keys as they are that have a value already.")
@click.option(
    "--from-line", "first", type=click.IntRange(min=1), default=1, metavar="NUMBER", help="Pass over the lines before."
)
def _import(options: Options, file: BinaryIO, keep: bool, first: int) -> None:
    """Set the keys of FILE, which "dkv export" wrote; "-" or nothing: of standard input.

    Lines are stored in order, some hundreds at a time. If it ends early, it says from which line to go on.

    \b
    Examples:
      dkv import all.jsonl
      gunzip < app.jsonl.gz | dkv import --keep
    """
    progress = Progress("imported")
    with options.client() as client:
        importer = Importer(client, keep=keep, first=first)
        try:
            for _ in importer.run(file):
                progress.show(importer.stored)
        except KeyboardInterrupt:
            raise UnknownOutcome(f"Interrupted. {importer.where_it_stands(Outcome.UNKNOWN)}") from None
    progress.show(importer.stored, last=True)
    kept = f"; {importer.kept} had a value already" if keep else ""
    options.say(f"ok, {importer.stored} keys{kept}", {"keys": importer.stored, "kept": importer.kept})


class Importer:
    """Lines → batches of sets. ``next_line``: all before it are dealt with."""

    def __init__(self, client: Client, *, keep: bool, first: int) -> None:
        self._client = client
        self._keep = keep
        self.next_line = first
        self.stored = self.kept = 0

    def run(self, file: BinaryIO) -> Iterator[None]:
        """Yields after each batch. Raises ``DkvError`` with the line from which to go on."""
        batch: list[tuple[int, Command]] = []
        batch_bytes = 0
        for number, raw in enumerate(iter(lambda: file.readline(LINE_BYTES_MAX + 1), b""), 1):
            if number < self.next_line or not raw.strip():
                continue
            try:
                command = self._command(raw)
            except ValueError as error:
                self._send(batch)
                raise BadRequest(f"Line {number} is no key of an export: {error}. {self.where_it_stands()}") from None
            if len(batch) == BATCH_LINES_MAX or (batch and batch_bytes + len(raw) > BATCH_BYTES_MAX):
                self._send(batch)
                yield
                batch, batch_bytes = [], 0
            batch.append((number, command))
            batch_bytes += len(raw)
        self._send(batch)

    def _command(self, raw: bytes) -> Command:
        """Raises ``ValueError``."""
        if len(raw) > LINE_BYTES_MAX:
            raise ValueError(f"it has more than {LINE_BYTES_MAX} bytes")
        try:
            line = _decode(raw)
            command: Command = {"cmd": "set", "key": line.key, "val": line.val}
            if line.type == "bytes" and line.encoding is None:
                raise ValueError('its type is bytes, which need "encoding": "base64"')
            if line.type == "text" and line.encoding == "base64":
                command["val"] = b64decode(line.val, validate=True).decode()
            elif line.encoding is not None:
                command["encoding"] = line.encoding
            if line.ttl is not None:
                command["ttl"] = arguments.ttl("ttl", line.ttl)
        except (ValueError, DkvError) as error:  # msgspec's errors, and UnicodeDecodeError
            cut = "" if raw.endswith(b"\n") else "; it has no end, as if the file had been cut off there"
            raise ValueError(f"{str(error).rstrip('.')}{cut}") from None
        return {**command, "cas": 0} if self._keep else command

    def _send(self, batch: Sequence[tuple[int, Command]]) -> None:
        if not batch:
            return
        try:
            answers = self._client.batch([command for _, command in batch])
        except (BadRequest, TooLarge) as error:
            if len(batch) > 1:  # one of them is at fault, and the node does not say which
                for line in batch:
                    self._send([line])
                return
            raise type(error)(f"Line {batch[0][0]} is refused: {error.message} {self.where_it_stands()}") from error
        except DkvError as error:
            error.message = f"{error.message} {self.where_it_stands(error.outcome)}"
            raise
        for (number, _), answer in zip(batch, answers, strict=True):
            if isinstance(answer, CasMismatch):
                self.kept += 1
            elif isinstance(answer, DkvError):
                answer.message = f"{answer.message} {self.where_it_stands()}"
                raise answer
            else:
                self.stored += 1
            self.next_line = number + 1

    def where_it_stands(self, outcome: Outcome = Outcome.NOT_APPLIED) -> str:
        """For whoever wants to go on."""
        doubt = ", and perhaps some behind them" if outcome is Outcome.UNKNOWN else ""
        return f"The lines before {self.next_line} are stored{doubt}; go on with --from-line {self.next_line}."
