"""The commands for single keys: ``dkv get``, ``set``, ``incr``, ``renew``, ``delete`` and ``wait``."""

import sys
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

import click

from dkv.cli.commands import (
    STDIN_BYTES_MAX,
    TIMEOUT_S,
    Options,
    client_command,
    complain,
    json_value,
    level_option,
    print_json,
    print_value,
    value_limit,
)
from dkv.cli.moments import Moment
from dkv.cli.parsing import TakesNegativeNumbers
from dkv.client.requests import arguments
from dkv.errors import ClientExit, Compacted, DkvError, NotAnInteger
from dkv.notation import quoted
from dkv.runtime.command_line import Time
lazy from dkv.cli.listings import read_past_row


def key_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [_get, _set, _incr, _renew, _delete, _wait]


_TTL = Time(0, arguments.TTL_S_MAX, min_open=True)
_cas = click.option(
    "--cas",
    type=click.IntRange(min=0, max=arguments.REVISION_MAX),
    metavar="REVISION",
    help="Write only if the key is at this revision; 0: only if it is absent.",
)


@client_command("get", answers_no=True)
@click.argument("key")
@level_option
@click.option("--meta", is_flag=True, help="With -o json: include the creation revision and the remaining TTL.")
@click.option("--at", type=Moment(), help="A kept key's value just before this time: an age such as 10m, or ISO 8601.")
def _get(options: Options, key: str, level: arguments.ReadLevel, meta: bool, at: datetime | None) -> None:
    """Print the value of KEY. Exit code 1 if it has none, and 4 if the cluster cannot tell.

    A file or a pipe gets the value and nothing else; in a terminal a line end follows, and control characters are shown
    as \\x1b.

    \b
    Examples:
      dkv get greeting
      dkv get greeting --level none -o json
      dkv get config > config.json
      dkv get config/checkout --at 10m
      dkv get -- -1              a key that begins with a dash
    """
    with options.client(level) as client:
        try:
            row = client.get_row(key, meta=meta) if at is None else read_past_row(client, key, at)
        except Compacted as error:  # Its usual exit code would mean that the key had no value.
            complain(f"{error.message} [{error.code}]")
            raise click.exceptions.Exit(ClientExit.UNREACHABLE) from None
    if row is None:
        absence = "has no value" if at is None else "had no value, or one whose TTL has run out since"
        complain(f"key {quoted(key)} {absence} [KEY_NOT_FOUND]")
        raise click.exceptions.Exit(ClientExit.REFUSED)
    if options.json:
        more = {"created": row.created, "ttl": row.ttl} if meta else {}
        print_json({"key": key, **json_value(row.value), "revision": row.revision, **more})
    else:
        print_value(row.value)


@client_command("set", cls=TakesNegativeNumbers)
@click.argument("key")
@click.argument("value")
@_cas
@click.option("--ttl", type=_TTL, help="The key expires after this time, such as 30s or 5m.")
@click.option(
    "--keep-ttl",
    is_flag=True,
    help="Keep the key's current expiry time. If the key is absent or has just expired, it is created without a TTL; "
    "add --cas to prevent that.",
)
def _set(options: Options, key: str, value: str, cas: int | None, ttl: float | None, keep_ttl: bool) -> None:
    """Write VALUE to KEY.

    "-" reads the value, to its last byte, from standard input, and stores it as bytes if it is not UTF-8.

    \b
    Examples:
      dkv set greeting hello
      dkv set lock me --cas 0 --ttl 30s    only if nobody has it; for 30 seconds
      dkv set offset -5
      dkv set config - < config.json
      dkv set logo - < logo.png
    """
    text = _from_stdin(options) if value == "-" else value
    with options.changing() as client:
        revision = client.set(key, text, cas=cas, ttl=ttl, keep_ttl=keep_ttl)
    options.say(f"ok, revision {revision}", {"key": key, "revision": revision})


def _from_stdin(options: Options) -> str | bytes:
    if sys.stdin is None:
        raise click.UsageError("standard input is closed; nothing was sent")
    try:
        data = sys.stdin.buffer.read(STDIN_BYTES_MAX + 1)
    except OSError as error:  # For example, it is a directory.
        raise click.UsageError(f"standard input cannot be read: {error.strerror}; nothing was sent") from error
    if len(data) > STDIN_BYTES_MAX:
        with options.client() as client:
            raise click.UsageError(f"standard input is too large: {value_limit(client)}; nothing was sent")
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


@client_command("renew", answers_no=True)
@click.argument("key")
@click.option("--ttl", type=_TTL, required=True, help="The new TTL, counted from now.")
@_cas
def _renew(options: Options, key: str, ttl: float, cas: int | None) -> None:
    """Give KEY a new time to live. Its value and revision stay. Exit code 1 if it has no value.

    \b
    Example:
      dkv renew session/4711 --ttl 30m
    """
    with options.changing() as client:
        found = client.renew(key, ttl, cas=cas)
    if not found:
        complain(f"key {quoted(key)} has no value, so there is nothing to renew [KEY_NOT_FOUND]")
        raise click.exceptions.Exit(ClientExit.REFUSED)
    options.say(f"ok, for {ttl:g} s", {"key": key, "ttl": ttl})


@client_command("delete")
@click.argument("key")
@_cas
@click.option("--prefix", is_flag=True, help="Atomically delete all keys that begin with KEY.")
def _delete(options: Options, key: str, cas: int | None, prefix: bool) -> None:
    """Delete KEY. A missing key is not an error.

    \b
    Examples:
      dkv delete greeting
      dkv delete --prefix app/
    """
    if prefix and cas is not None:
        raise click.UsageError("--cas works with a single key, not with --prefix; nothing was deleted")
    with options.changing() as client:
        if prefix:
            count = client.delete_prefix(key)
            options.say(f"ok, {count} deleted", {"prefix": key, "deleted": count})
            return
        found = client.delete(key, cas=cas)
    options.say("ok, deleted" if found else "ok, there was no such key", {"key": key, "found": found})


@client_command("incr", answers_no=True)
@click.argument("key")
@click.option("--by", type=int, default=1, metavar="NUMBER", help="What to add; may be negative. [1]")
@click.option("--ttl", type=_TTL, help="The TTL, if this creates the key.")
@click.option("--min", "least", type=int, metavar="NUMBER", help="Fail if the result would be below this.")
@click.option("--max", "most", type=int, metavar="NUMBER", help="Fail if the result would be above this.")
def _incr(options: Options, key: str, by: int, ttl: float | None, least: int | None, most: int | None) -> None:
    """Add to the integer in KEY, and print the sum. A missing key counts as 0. Exit code 1 if the sum is refused.

    \b
    Examples:
      dkv incr visits
      dkv incr stock --by -3 --min 0 && ./ship.sh       only if three are left
      dkv incr calls/alice --ttl 1m --max 100           at most 100 per minute
    """
    try:
        with options.changing() as client:
            total = client.incr(key, by, ttl=ttl, min=least, max=most)
    except NotAnInteger as refusal:
        # The node's refusal lacks the value, which a token that only writes must not see.
        with suppress(DkvError), options.client() as client:
            if (value := client.get(key)) is not None:
                refusal.message += f" The value is now {quoted(value)}."
        raise
    options.say(str(total), {"key": key, "val": str(total)})


@client_command("wait", answers_no=True, timeout_help="How long to wait, even through an outage. [forever]")
@click.argument("key")
@click.option("--gone", is_flag=True, help="Wait until the key has no value.")
@click.option(
    "--revision",
    type=click.IntRange(min=0, max=arguments.REVISION_MAX),
    metavar="REVISION",
    help="Wait until the key is no longer at this revision.",
)
def _wait(options: Options, key: str, gone: bool, revision: int | None) -> None:
    """Wait until KEY has a value, and print it as get does.

    Without --timeout it waits forever, even through outages. Exit code 1 on timeout.

    \b
    Examples:
      host=$(dkv wait db/host --timeout 1m)
      dkv wait maintenance --gone
      dkv wait config --revision 41 -o json
    """
    if gone and revision is not None:
        raise click.UsageError("--gone and --revision cannot be combined; give one of them")
    with replace(options, timeout=TIMEOUT_S).client() as client:
        row = client.wait(key, "gone" if gone else None, revision=revision, timeout=options.timeout)
    if options.json:
        value, at = (None, 0) if row is None else (row.value, row.revision)
        print_json({"key": key, **json_value(value), "revision": at})
    elif row is not None:
        print_value(row.value)
