"""The ``dkv shards`` commands, which show and change how keys are spread over Raft groups and nodes."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from dkv.cli.commands import Options, client_command, print_line
from dkv.cli.tolerance import ask_tolerance
from dkv.cli.views import informed_client, warn_of_view
from dkv.errors import exit_codes
from dkv.notation import counted, quoted
from dkv.runtime.command_line import CommandsByTask
from dkv.slots import HOME, SLOTS, slot_of

DECISIONS_SHOWN = 3

_HELP = """Show or change how keys are spread over Raft groups and nodes. Without a command: show.

A key belongs to one of 256 slots for ever, a slot to one group, and a group has replicas on several nodes, of which one
leads. The cluster evens these out by itself; "set --balance off" leaves them where you put them.
All commands take --nodes, or DKV_NODES.

\b
Examples:
  dkv shards
  dkv shards locate cart/42
  dkv shards set --groups 6 --replicas 3
"""

_GROUP = click.argument("group", type=click.IntRange(min=1))


class _Shards(CommandsByTask):
    """The group ``dkv shards``, which runs ``show`` if no subcommand is named."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] not in context.help_option_names):
            args = ["show", *args]
        return super().parse_args(context, args)


def shard_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    commands = [_show, _locate, _set, _move_slots, _move_replica, _transfer]
    return [_Shards("shards", commands, help=_HELP, epilog=exit_codes("dkv"))]


def _group_rows(table: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "group": group["id"],
            **_place(group),
            "slots": group["slots"],
            "keys": group.get("keys"),
            "requests/s": None if group.get("requests_per_s") is None else round(group["requests_per_s"]),
        }
        for group in table["groups"]
    ]


def _place(group: Mapping[str, Any]) -> dict[str, Any]:
    signs = dict.fromkeys(group["replicas"], "")
    signs |= dict.fromkeys(group["adding"], "+") | dict.fromkeys(group["removing"], "-")
    return {"leader": _leader_of(group), "replicas": " ".join(signs[name] + name for name in sorted(signs))}


def _leader_of(group: Mapping[str, Any]) -> str | None:
    return str(group["leader"]["id"]) if group["leader"] else None


def _node_rows(table: Mapping[str, Any]) -> list[dict[str, Any]]:
    total_per_s = sum(node["requests_per_s"] or 0 for node in table["nodes"])
    rows = []
    for node in table["nodes"]:
        per_s = node["requests_per_s"]
        rows.append(
            {
                "node": node["id"],
                "zone": node["zone"] or None,
                "replicas": sum(node["id"] in group["replicas"] for group in table["groups"]),
                "leads": sum(node["id"] == _leader_of(group) for group in table["groups"]),
                "requests/s": None if per_s is None else round(per_s),
                "share %": None if per_s is None or not total_per_s else round(100 * per_s / total_per_s),
            }
        )
    return rows


def _remarks(table: Mapping[str, Any]) -> Iterator[str]:
    state = "settled" if table["settled"] else "not settled yet"
    if table["version"]:
        yield f"{state}, balance {'on' if table['balance'] else 'off'}"
    else:
        yield "not sharded (see dkv shards set --help)"
    for group in table["groups"]:
        if group["leader"] is None:
            yield f"{table['node']} knows no leader of group {group['id']}, which has {counted(group['slots'], 'slot')}"
        elif group["keys"] is None:
            yield f"{_leader_of(group)} was last known to lead group {group['id']}, but has not confirmed it"
    if move := table["move"]:
        slots = counted(len(move["slots"]), "slot")
        yield f"moving {slots} from group {move['from']} to group {move['to']}, because {move['reason']}"
    for decision in table["decisions"][-DECISIONS_SHOWN:]:
        yield f"lately: {decision['decision']}, because {decision['reason']}"


def _warn_without_leader(table: Mapping[str, Any]) -> None:
    if any(group["id"] == HOME and group["leader"] is None for group in table["groups"]):
        warn_of_view(table["node"])


@client_command("show")
def _show(options: Options) -> None:
    """List groups and nodes with their load, what is moving, and why. +n4 is getting a replica, -n2 giving one up.

    \b
    Example:
      dkv shards show -o json
    """
    with informed_client(options) as client:
        table = client.shards(figures=True)
        _warn_without_leader(table)
        options.show(table, rows=_group_rows)
        if options.json:
            return
        if table["version"]:  # The cluster is sharded; otherwise nodes do not count their load.
            print_line("")
            options.show(table, rows=_node_rows)
        for line in ("", ask_tolerance(client), *_remarks(table)):
            print_line(line)


@client_command("locate")
@click.argument("keys", metavar="KEY...", nargs=-1, required=True)
def _locate(options: Options, keys: Sequence[str]) -> None:
    """Say which slot, group and nodes each KEY has, whether or not it has a value. Keys with one {tag} share a slot.

    \b
    Example:
      dkv shards locate greeting 'cart/{42}' 'orders/{42}/1'
    """
    try:
        slots = [slot_of(key) for key in keys]
    except UnicodeEncodeError:
        raise click.UsageError("a key must be UTF-8") from None
    with informed_client(options) as client:
        table = client.shards()
    _warn_without_leader(table)
    groups = {group["id"]: group for group in table["groups"]}
    found = []
    for key, slot in zip(keys, slots, strict=True):
        group = groups[table["slots"][slot]]
        found.append(
            {"key": key, "slot": slot, "group": group["id"], "leader": group["leader"], "replicas": group["replicas"]}
        )
    options.show(found, rows=lambda rows: [row | _place(groups[row["group"]]) for row in rows])


def _parse_groups(context: click.Context, parameter: click.Parameter, text: str | None) -> int | str | None:
    if text is None or text == "per-node":
        return text
    if not re.fullmatch(r"auto|[1-9][0-9]{0,8}", text):
        raise click.BadParameter(f"{quoted(text)} is neither a number of groups nor 'per-node' nor 'auto'")
    return 0 if text == "auto" else int(text)


@client_command("set")
@click.option(
    "--groups",
    metavar="COUNT|per-node|auto",
    callback=_parse_groups,
    help="The number of Raft groups. per-node keeps one group per node as the cluster grows. auto uses 6 groups, or "
    "12 with more than six nodes.",
)
@click.option(
    "--replicas",
    type=click.IntRange(min=1),
    metavar="COUNT",
    help="Replicas per group: 5 tolerate two failed nodes, 3 only one.",
)
@click.option(
    "--balance",
    type=click.Choice(["on", "off"]),
    help="Automatic rebalancing. off: the cluster only replaces lost replicas.",
)
def _set(options: Options, groups: int | str | None, replicas: int | None, balance: str | None) -> None:
    """Shard a running cluster, or change its settings. The number of groups can only grow.

    The command returns immediately. Slots and replicas then move in the background, until "dkv shards" says settled.

    \b
    Example:
      dkv shards set --groups per-node --replicas 3
    """
    if groups is None and replicas is None and balance is None:
        raise click.UsageError("give --groups, --replicas or --balance; nothing was changed")
    with options.changing() as client:
        table = client.set_shards(
            groups=groups,
            replicas=replicas,
            balance=None if balance is None else balance == "on",
            timeout=options.change_timeout,
        )
    options.say('ok, run "dkv shards" to follow the rebalancing', table)


def _parse_slots(context: click.Context, parameter: click.Parameter, text: str) -> list[int]:
    slots: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r"([0-9]{1,3})(?:-([0-9]{1,3}))?", part.strip())
        if match is None or not (first := int(match[1])) <= (last := int(match[2] or match[1])) < SLOTS:
            raise click.BadParameter(f"{quoted(part)} is not a slot from 0 to {SLOTS - 1}, nor a range such as 0-15")
        slots.update(range(first, last + 1))
    return sorted(slots)


@client_command("move-slots")
@click.argument("slots", callback=_parse_slots)
@_GROUP
def _move_slots(options: Options, slots: list[int], group: int) -> None:
    """Move SLOTS with their keys to GROUP, and wait until they are there. Reads and writes continue.

    \b
    Example:
      dkv shards move-slots 7,32-47 3
    """
    with options.changing() as client:
        table = client.move_slots(slots, group, timeout=options.change_timeout)
    _say_moved(options, f"{counted(len(slots), 'slot')} moved to group {group}", table)


@client_command("move-replica")
@_GROUP
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
def _move_replica(options: Options, group: int, source: str, target: str) -> None:
    """Move a replica of GROUP from the node FROM to the node TO. The new replica is added before the old is removed.

    \b
    Example:
      dkv shards move-replica 3 n2 n5
    """
    with options.changing() as client:
        table = client.move_replica(group, source, target, timeout=options.change_timeout)
    _say_moved(options, f"{target} has a replica of group {group} in place of {source}", table)


@client_command("transfer")
@_GROUP
@click.argument("name")
def _transfer(options: Options, group: int, name: str) -> None:
    """Transfer leadership of GROUP to the node NAME, which must have a replica of it.

    \b
    Example:
      dkv shards transfer 3 n5
    """
    with options.changing() as client:
        table = client.transfer_group(group, name, timeout=options.change_timeout)
    _say_moved(options, f"{name} leads group {group}", table)


def _say_moved(options: Options, what: str, table: Mapping[str, Any]) -> None:
    options.say(f"ok, {what}" + ("; balance is on, so others may move in return" if table["balance"] else ""), table)
