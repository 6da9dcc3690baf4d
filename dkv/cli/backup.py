"""The command ``dkv backup`` saves the whole state of a running cluster in one file or pipe, or checks such a file."""

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click

from dkv.cli.commands import Options, client_command, complain, visible
from dkv.cli.download import Download, Unsaved
from dkv.cli.foreign_backups import KeptBackup
from dkv.errors import ClientExit, DkvError
from dkv.notation import counted
from dkv.protocol import backup_format
from dkv.protocol.backup_format import BadBackup, Checked

PROGRESS_S: Final = 0.1
"""The shortest interval between updates of the progress line."""


def backup_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [_backup]


def path_or_pipe(argument: str) -> Path | None:
    """Return the path, or None for ``-``. The argument is compared as text, because ``Path`` would turn ``./-`` into
    ``-``.
    """
    return None if argument == "-" else Path(argument)


@contextmanager
def reading(file: Path | None) -> Iterator[BinaryIO]:
    """Open a backup file, or standard input for None. Raises ``OSError`` or ``click.UsageError``."""
    if file is not None:
        with file.open("rb") as source:
            yield source
    elif sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("standard input is closed or a terminal: pipe a backup in, or name its file")
    else:
        yield sys.stdin.buffer


class StatusLine:
    """A progress line on standard error, which each update overwrites. It is shown only on a terminal."""

    def __init__(self) -> None:
        self._is_shown = sys.stderr is not None and sys.stderr.isatty()
        self._counted_at = float("-inf")

    def say(self, text: str) -> None:
        if self._is_shown:
            click.echo(f"\r\x1b[K{visible(text)}", err=True, nl=False)

    def count(self, verb: str, done: int, total: int) -> None:
        if time.monotonic() - self._counted_at >= PROGRESS_S:
            self._counted_at = time.monotonic()
            self.say(f"{verb}: {min(100, 100 * done // max(1, total))} %")


@contextmanager
def working() -> Iterator[StatusLine]:
    """Provide a status line for long work. SIGTERM then acts like Ctrl-C, so that half-written files are removed."""
    line = StatusLine()
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield line
    finally:
        signal.signal(signal.SIGTERM, before)
        line.say("")


@client_command(
    "backup",
    offline_flag="check",
    timeout_help="The timeout of the whole backup, such as 10m. By default there is none.",
)
@click.argument("file", type=click.Path(dir_okay=False, readable=False, allow_dash=True))
@click.option("--check", is_flag=True, help="Only verify FILE, without contacting a node.")
@click.option(
    "--direct",
    is_flag=True,
    help="Take the backup from the first of --nodes that can serve it, instead of preferring a follower.",
)
def _backup(options: Options, file: str, check: bool, direct: bool) -> None:
    """Save the state of a running cluster in FILE, for "dkv restore".

    The backup has every write acknowledged before the command began. FILE is replaced atomically, so a failure leaves
    an earlier backup intact. If FILE has a backup of another cluster, that one is kept as FILE.CLUSTER.

    A follower serves the backup if possible. Without --timeout, the command waits as long as that node makes progress.
    A secured cluster requires an admin token.

    FILE "-" is standard output, or standard input with --check. A failure leaves truncated output, which --check and
    "dkv restore" reject.

    \b
    Examples:
      dkv backup monday.backup
      dkv backup --check monday.backup
      dkv backup - | gzip > monday.backup.gz
    """
    path = path_or_pipe(file)
    checked = _check(path) if check else _save(options, path, direct)
    manifest = checked.manifest
    name = path or ("standard input" if check else "standard output")
    with redirect_stdout(sys.stdout if path or check else sys.stderr):
        options.say(
            f"ok, {name} holds {counted(manifest.keys, 'key')} at revision {manifest.revision} "
            f"({checked.size_bytes:,} bytes), from {manifest.node} of cluster {manifest.cluster} at {manifest.created}",
            {"file": click.format_filename(path or file), **checked.document()},
        )


def _check(file: Path | None) -> Checked:
    name = file or "standard input"
    try:
        with working() as line, reading(file) as source:
            return backup_format.Reader(source.read).check(partial(line.count, "checking"))
    except OSError as error:
        complain(f"{name} cannot be read: {error.strerror}.")
    except BadBackup as error:
        complain(f"{name} cannot be restored, because {error}.")
    raise click.exceptions.Exit(ClientExit.REFUSED)


def _save(options: Options, file: Path | None, direct: bool) -> Checked:
    if file is None and sys.stdout is not None and sys.stdout.isatty():
        raise click.UsageError("a backup is binary, and standard output is a terminal: redirect it, or name a file")
    if file is not None and os.path.exists(file) and not os.path.isfile(file):
        raise click.UsageError(
            f"{file} is not a regular file. To write to a pipe, use `dkv backup - | COMMAND`; nothing was saved"
        )

    def failed(error: DkvError) -> None:
        line.say("")
        complain(f"trying again after {error.node} failed: {error.message}")

    def kept(backup: KeptBackup) -> None:
        line.say("")
        if backup.cluster is None:
            complain(f"{file} could not be read, and may be another cluster's backup. It is kept as {backup.path}.")
        else:
            complain(
                f"{file} had a backup of another cluster, {backup.cluster}. It is kept as {backup.path}. "
                "If you did not expect a new cluster, the data may have been lost; restore that file."
            )

    try:
        with working() as line:
            return Download(
                options,
                waiting=lambda node: line.say(f"{node} prepares the backup"),
                progress=partial(line.count, "receiving"),
                failed=failed,
                kept=kept,
            ).save(file and Path(os.path.realpath(file)), direct=direct)
    except Unsaved as error:
        complain(f"{file or 'standard output'} cannot be written: {error}. No backup was saved.")
        raise click.exceptions.Exit(ClientExit.UNWRITTEN) from error
