"""The command ``dkv watch`` prints changes as they happen, until it is interrupted or its output pipe is closed."""

import select
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
lazy import logging

import click

from dkv.cli.commands import (
    Options,
    Unwritten,
    client_command,
    complain,
    json_line,
    json_value,
    print_line,
    write_bytes,
)
from dkv.client.watches.watch_sync import Watch
from dkv.client.watches.watching import WatchEvent
from dkv.errors import ClientExit, Compacted

POLL_INTERVAL_S = 0.5
"""How often ``Watch.trouble`` is checked, to report a watch that no node is serving."""


@client_command("watch", answers_no=True, timeout_help="How long to watch. [forever]")
@click.argument("prefix", default="")
@click.option(
    "--from",
    "token",
    metavar="TOKEN",
    help="Resume after this token, taken from an earlier event or scan, instead of watching from now.",
)
@click.option("--key", "is_key", is_flag=True, help="Treat PREFIX as one exact key.")
def watch_command(options: Options, prefix: str, token: str | None, is_key: bool) -> None:
    """Print every change of the keys that begin with PREFIX, one per line.

    The watch reconnects automatically, and warns on standard error if no node is available. It ends on Ctrl-C, after
    --timeout, or with an error if changes were missed or the cluster was replaced. With -o json each line has a token,
    from which --from resumes, and has "more" unless it ends its batch.

    \b
    Examples:
      dkv watch config/
      dkv watch db/host --key --timeout 60
      dkv watch -o json | while read -r event; do ...; done
      dkv watch config/ --from lAHO5TPmS5GTAQQAwA
    """
    has_left = threading.Event()
    show = _show_json if options.json else _show
    prefix, key = ("", prefix) if is_key else (prefix, None)
    try:
        with (
            options.client() as client,
            client.watch(prefix, token=token, key=key, timeout=options.timeout) as events,
            _reporting_trouble(events),
        ):

            def end() -> None:
                has_left.set()
                events.close()

            _when_reader_leaves(end)
            for event in events:
                show(event)
    except KeyboardInterrupt:
        raise click.exceptions.Exit(ClientExit.INTERRUPTED) from None
    except Compacted as error:
        if oldest := error.details.get("oldest"):
            complain(f"the oldest token from which a watch can begin is {oldest}")
        raise
    if has_left.is_set():
        raise Unwritten(BrokenPipeError())


def _show(event: WatchEvent) -> None:
    if event.val is None:
        print_line(f"{event.kind} {event.key}")
    else:
        value = event.val if isinstance(event.val, str) else f"({len(event.val)} bytes)"
        print_line(f"{event.kind} {event.key} {value}")


def _show_json(event: WatchEvent) -> None:
    value = {} if event.val is None else json_value(event.val)
    document = {"kind": event.kind, "key": event.key, **value, "revision": event.revision, "token": event.token}
    if event.more:
        document["more"] = True
    write_bytes(json_line(document))


@contextmanager
def _reporting_trouble(events: Watch) -> Iterator[None]:
    """Report on standard error when the watch stalls and recovers. Otherwise it would look as if no key changed."""
    ended = threading.Event()
    logger = logging.getLogger("dkv.client")
    was_disabled, logger.disabled = logger.disabled, True  # It would report the same outage again.

    def report_changes() -> None:
        was_troubled = False
        while not ended.wait(POLL_INTERVAL_S):
            trouble = events.trouble
            if trouble is not None and not was_troubled:
                complain(f"the watch may be behind, and keeps trying: {trouble.message}")
            elif trouble is None and was_troubled:
                complain("the watch has resumed, and has missed nothing")
            was_troubled = trouble is not None

    thread = threading.Thread(target=report_changes, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        logger.disabled = was_disabled


def _when_reader_leaves(tell: Callable[[], None]) -> None:
    """Call the callback ``tell`` as soon as the pipe on standard output is closed, as by ``| head``.

    Without this, the command would notice only at its next write, which might be a day later.
    """
    try:
        descriptor = sys.stdout.fileno()
    except AttributeError, OSError, ValueError:  # Standard output is closed, or is not a real file.
        return

    def wait() -> None:
        poll = select.poll()
        poll.register(descriptor, 0)  # Wait only for errors and hang-ups.
        if any(events != select.POLLNVAL for _, events in poll.poll()):  # POLLNVAL: macOS cannot poll a terminal.
            tell()

    threading.Thread(target=wait, daemon=True).start()
