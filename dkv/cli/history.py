"""The commands ``dkv history``, which show and undo the changes of kept keys, and say which prefixes are kept."""

import shlex
from datetime import datetime

import click
import msgspec

from dkv.cli.change_output import print_changes, print_undo
from dkv.cli.commands import Options, client_command, complain, is_terminal, print_json, print_line
from dkv.cli.listings import check_not_meant_as_prefix, corrected_command, how_to_keep
from dkv.cli.moments import Moment
from dkv.cli.parsing import RemembersOptions
from dkv.cli.recent_changes import read_recent
from dkv.client import tooling
from dkv.client.requests import changes
from dkv.client.requests.arguments import TTL_S_MAX
from dkv.client.undo import how_to_finish, planning, writing
from dkv.errors import BadRequest, ClientExit, UnknownOutcome, exit_codes
from dkv.kv.features import SPARSE_HISTORY
from dkv.notation import counted, duration_text, keys_text, local_text, quoted, quoted_list
from dkv.protocol.changes import ChangePage, HistoryRule, KeptReply
from dkv.runtime.command_line import CommandsByTask, Time

_HELP = """Show who changed a key, when, and from what, and undo a change.

The history is kept only for the prefixes for which an admin has turned it on.

\b
Examples:
  dkv history on config/ --keep 30d
  dkv history show config/ --prefix
  dkv history undo config/checkout
  dkv export config/ --at 10m > then.jsonl && dkv import --replace config/ then.jsonl
"""

_prefix_option = click.option("--prefix", "is_prefix", is_flag=True, help="All keys that begin with KEY.")


def history_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    commands = [_show, _undo, _on, _off, _rules, _purge]
    return [CommandsByTask("history", commands, help=_HELP, epilog=exit_codes("dkv"))]


@client_command(
    "show",
    answers_no=True,
    timeout_help="The timeout of each page of 1000 changes, with all retries.",
    cls=RemembersOptions,
)
@click.argument("key")
@_prefix_option
@click.option("--since", type=Moment(), help="Only changes from this time on: an age such as 10m, or ISO 8601.")
@click.option("--limit", type=click.IntRange(min=1), metavar="COUNT", help="Only the newest COUNT changes.")
def _show(options: Options, key: str, is_prefix: bool, since: datetime | None, limit: int | None) -> None:
    """List the changes of KEY, newest first. Exit code 1 if it has none, and its history is not kept.

    A time in the list selects that request for "dkv history undo --at", and the state just before it for "dkv get --at"
    and "dkv export --at".

    \b
    Examples:
      dkv history show config/checkout
      dkv history show config/ --prefix --since 2h
      dkv history show config/ --prefix -o json | jq -r '.[].author'
    """
    is_short = limit is None and is_terminal() and not options.json
    with options.bulk_client() as client:
        check_not_meant_as_prefix(client, key, is_prefix, "--prefix")
        recent = read_recent(client, key, is_prefix, since, limit, is_short=is_short, as_text=not options.json)
    found = recent.changes
    last = recent.page
    if options.json:
        print_json(found[:limit])
    elif found:
        print_changes(found, recent.total, limit, is_short=is_short)
    elif last.rules:
        print_line(f"No change is recorded{'' if since is None else f' since {local_text(since)}'}.")
    if not last.rules:
        complain(how_to_keep(key, is_prefix))
        if not found:
            raise click.exceptions.Exit(ClientExit.REFUSED)
    elif not options.json:
        _mention_purges(last)
    if recent.dropped and not options.json:
        complain(
            f"Older versions of {quoted_list(recent.dropped)} were dropped, after 100 newer ones or their retention."
        )


def _mention_purges(page: ChangePage) -> None:
    if len(page.purges) == 1:
        complain(f"Earlier changes of {keys_text(page.purges[0].key, page.purges[0].prefix)} were purged.")
    elif page.purges:
        complain(f"Earlier changes of {len(page.purges)} keys or prefixes were purged.")


@client_command("undo", timeout_help="The timeout of each request, with all retries.", cls=RemembersOptions)
@click.argument("key")
@_prefix_option
@click.option("--at", type=Moment(), help='The time of the request, exactly as "dkv history show" lists it.')
@click.option("--force", is_flag=True, help="Also overwrite keys that have changed since, or may have.")
@click.option("--dry-run", is_flag=True, help="Print what would be written, and change nothing.")
def _undo(options: Options, key: str, is_prefix: bool, at: datetime | None, force: bool, dry_run: bool) -> None:
    """Write back what one request changed in KEY: the newest request, or the one of --at.

    If a key no longer has the value that the request left, nothing is changed. Up to 128 keys and 2 MiB are written in
    one transaction. No key is revived whose TTL has run out. The undo is recorded too, so it can be undone.

    \b
    Examples:
      dkv history undo config/checkout
      dkv history undo config/ --prefix --at 2027-01-05T03:12:07.481516+01:00 --dry-run
    """
    with options.bulk_client() as client:
        check_not_meant_as_prefix(client, key, is_prefix, "--prefix")
        undo = tooling.run_calls(client, planning(tooling.session_of(client), key, is_prefix, at, force=force))
        if undo.expired:
            complain(f"not revived, because the TTL has run out: {quoted_list(undo.expired)}")
        if undo.may_be_partial:
            complain("The request may have changed more keys: no rule has recorded the whole prefix since its time.")
        if not (undo.changes or undo.expired):
            complain("That request changed nothing, or is undone already. To undo an earlier one, give it with --at.")
        if undo.transactions > 1:
            complain(f"The undo is not atomic: it takes {undo.transactions} transactions, and can be interrupted.")
            complain(how_to_finish(undo))
        if not dry_run:
            try:
                tooling.run_calls(client, writing(tooling.session_of(client), undo, force=force))
            except KeyboardInterrupt:
                raise UnknownOutcome(f"Interrupted. Keys may have been written back. {how_to_finish(undo)}") from None
    if options.json:
        print_json(undo)
        return
    print_undo(undo)
    keys = counted(len(undo.changes), "key")
    print_line(f"dry run: {keys} would be written back" if dry_run else f"ok, {keys} written back")


@client_command("on", cls=RemembersOptions)
@click.argument("prefix")
@click.option("--keep", required=True, type=Time(1, TTL_S_MAX), help="How long each change is kept, such as 30d.")
@click.option("--force", is_flag=True, help="Accept a PREFIX that ends in *, which is then a part of the keys.")
def _on(options: Options, prefix: str, keep: float, force: bool) -> None:
    """Record the changes of the keys that begin with PREFIX, or change how long they are kept.

    Whoever may read a key can then read its earlier values, also after its deletion. If all members are up and run
    dkv 0.20, the command raises the feature level to 9, so that the cluster cannot be rolled back to dkv 0.19.

    \b
    Example:
      dkv history on config/ --keep 30d
    """
    if prefix.endswith("*") and not force:
        raise BadRequest(
            f"* is no wildcard, so only keys that begin with {quoted(prefix)} would be kept. Nothing was changed. Add "
            f"--force if you mean that, or else run: {corrected_command(prefix.rstrip('*') or 'PREFIX')}"
        )
    with options.changing() as client:
        before = {rule.prefix: rule for rule in client.history_rules()}.get(prefix)
        kept = tooling.run_call(client, changes.keep(prefix, keep), None, options.change_timeout)
    if options.json:
        print_json(kept)
        return
    print_line(f"ok, the history of {prefix} is kept for {duration_text(kept.keep)}, from {_start(kept)} on")
    for remark in _consequences(kept, before):
        print_line(remark)


def _consequences(kept: KeptReply, before: HistoryRule | None) -> list[str]:
    remarks = []
    if before is None:
        remarks.append("Whoever may read one of these keys can read its earlier values, also after its deletion.")
    elif kept.keep < before.keep:
        remarks.append(_what_stays(kept.prefix))
    elif kept.keep > before.keep:
        remarks.append(f"The versions that are recorded already still expire after {duration_text(before.keep)}.")
    if kept.raised_feature_level:
        version = "0.19" if kept.feature_level >= SPARSE_HISTORY else "0.18"
        remarks.append(
            f"The cluster is now at feature level {kept.feature_level}, and cannot be rolled back to dkv {version}."
        )
    if kept.feature_level < SPARSE_HISTORY:
        remarks.append(
            "Sets of an unchanged value are recorded too, until you repeat this with all members up and on 0.20."
        )
    return remarks


def _what_stays(prefix: str) -> str:
    command = f"dkv history purge {shlex.quote(prefix)} --prefix"
    return f"The recorded versions stay for their old retention. To remove them: {command}"


def _start(rule: HistoryRule) -> str:
    return "(repeat dkv history on)" if rule.complete_from is None else local_text(rule.complete_from)


@client_command("off", answers_no=True, cls=RemembersOptions)
@click.argument("prefix")
def _off(options: Options, prefix: str) -> None:
    """Record no more changes under PREFIX. Exit code 1 if it has no rule.

    This ends --at of "dkv get" and "dkv export" for all times so far, even if the history is turned on again. It frees
    no memory: the recorded versions stay for their retention, and "dkv history show" and "undo" still use them.

    \b
    Example:
      dkv history off config/
    """
    with options.changing() as client:
        kept = [rule.prefix for rule in client.history_rules()]
        if prefix not in kept:  # A retried stop would say so too.
            meant = prefix.removesuffix("*")
            advice = (
                f"leave out the *: {corrected_command(meant)}" if meant in kept else "dkv history rules lists them."
            )
            complain(f"No rule has exactly the prefix {prefix}. Nothing was changed; {advice}")
            raise click.exceptions.Exit(ClientExit.REFUSED)
        client.stop_history(prefix, timeout=options.change_timeout)
    options.say(f"ok, changes under {prefix} are no longer recorded", {"prefix": prefix, "stopped": True})
    if not options.json:
        print_line("This ends --at of dkv get and dkv export for these keys. dkv history show and undo still work.")
        print_line(_what_stays(prefix))


@client_command("rules")
def _rules(options: Options) -> None:
    """List the kept prefixes, and how far back their histories are complete.

    \b
    Example:
      dkv history rules
    """
    with options.client() as client:
        rules = client.history_rules()
    if not rules:
        options.say("No history is kept. To keep one: dkv history on PREFIX --keep 30d", rules)
        return
    rows = [{"prefix": rule.prefix, "keep": duration_text(rule.keep), "complete_from": _start(rule)} for rule in rules]
    options.show(msgspec.to_builtins(rules), rows=lambda _: rows)


@client_command("purge", cls=RemembersOptions)
@click.argument("key")
@_prefix_option
def _purge(options: Options, key: str, is_prefix: bool) -> None:
    """Remove the recorded versions of KEY. The key itself stays.

    "dkv export --at" then no longer knows the key's past. To remove a secret, change it first, and then purge.
    Earlier backups, and for a while the nodes' own files, still hold the purged values.

    \b
    Examples:
      dkv history purge config/db-password
      dkv history purge config/ --prefix
    """
    with options.changing() as client:
        check_not_meant_as_prefix(client, key, is_prefix, "--prefix")
        count = client.purge_history(key, prefix=is_prefix, timeout=options.change_timeout)
    named = keys_text(key, True) if is_prefix else key
    options.say(f"ok, purged {counted(count, 'version')} of {named}", {"purged": count})
