"""The command ``dkv backup``: the whole state of a running cluster, in one file."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import click

from dkv import backup_format
from dkv.backup_format import BadBackup, Checked
from dkv.client.backup_download import Download, Unsaved
from dkv.client.commands import Options, client_command, complain, visible
from dkv.errors import ClientExit, DkvError

PROGRESS_S: Final = 0.1
"""Between two counts on a terminal."""


def backup_commands() -> list[click.Command]:
    """For ``dkv`` to attach."""
    return [_backup]


def keys_text(count: int) -> str:
    return "1 key" if count == 1 else f"{count:,} keys"


class StatusLine:
    """One line on standard error that says how far the work is. It is shown only on a terminal."""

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
    """Long work on files. SIGTERM ends it as Ctrl-C does, so that what is half written is removed."""
    line, before = StatusLine(), signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield line
    finally:
        signal.signal(signal.SIGTERM, before)
        line.say("")


@client_command("backup")
@click.argument("file", type=click.Path(dir_okay=False, readable=False, path_type=Path))
@click.option("--check", is_flag=True, help="Only read FILE, and say whether it is whole. No node is asked.")
@click.option("--direct", is_flag=True, help="Ask --nodes in their order, and look for no follower.")
def _backup(options: Options, file: Path, check: bool, direct: bool) -> None:
    """Save the state of a running cluster in FILE, for "dkv restore".

    FILE holds all that was acknowledged before the command began. It gets its name only when it is whole, checked and
    on disk, so an earlier FILE outlives a failure. A follower makes it, or else any other node. Without --timeout the
    command waits for as long as that node works. Where the cluster asks for tokens, it takes an admin's.

    \b
    Examples:
      dkv backup monday.backup
      dkv backup --check monday.backup
    """
    checked = _check(file) if check else _save(options, file, direct)
    manifest = checked.manifest
    options.say(
        f"ok, {file} holds {keys_text(manifest.keys)} at revision {manifest.revision} "
        f"({checked.size_bytes:,} bytes), from {manifest.node} of cluster {manifest.cluster} at {manifest.created}",
        {"file": click.format_filename(file), **checked.document()},
    )


def _check(file: Path) -> Checked:
    try:
        with working() as line, file.open("rb") as source:
            return backup_format.Reader(source.read).check(partial(line.count, "checking"))
    except OSError as error:
        complain(f"{file} cannot be read: {error.strerror}.")
    except BadBackup as error:
        complain(f"{file} cannot be restored, because {error}.")
    raise click.exceptions.Exit(ClientExit.REFUSED)


def _save(options: Options, file: Path, direct: bool) -> Checked:
    if str(file) == "-" or (os.path.exists(file) and not os.path.isfile(file)):
        raise click.UsageError(f"{file} is no ordinary file. For a pipe, fetch GET /v1/backup; nothing was saved")

    def failed(error: DkvError) -> None:
        line.say("")
        complain(f"trying again after {error.node} failed: {error.message}")

    try:
        with working() as line:
            return Download(
                options,
                waiting=lambda node: line.say(f"{node} prepares the backup"),
                progress=partial(line.count, "receiving"),
                failed=failed,
            ).save(Path(os.path.realpath(file)), direct=direct)
    except Unsaved as error:
        complain(f"{file} cannot be written: {error}. No backup was saved.")
        raise click.exceptions.Exit(ClientExit.UNWRITTEN) from error
