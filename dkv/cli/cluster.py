"""The commands that show the cluster or change its members: status, nodes, leader, leave, remove and transfer."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from dkv.cli.commands import Options, client_command, exit_code, print_line, rows_of
from dkv.cli.removal import TIMEOUT_HELP, Removal
from dkv.cli.shards import shard_commands
from dkv.cli.tolerance import ask_tolerance
from dkv.cli.views import informed_client, rank, warn_of_view
from dkv.client.kernel.retry import Retry
from dkv.errors import DkvError, Unreachable
from dkv.runtime.memory import format_size

STATUS_COLUMNS = frozenset(
    {
        "node",
        "id",
        "role",
        "leads",
        "term",
        "gossip",
        "commit_index",
        "applied_index",
        "keys",
        "memory",
        "version",
        "phase",
        "uptime_s",
        "pid",
        "error",
    }
)
"""The fields of ``/status`` that the table shows. ``-o json`` shows all."""


def cluster_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [_status, _nodes, _leader, _leave, _remove, _transfer, *shard_commands()]


def member_rows(nodes: Any) -> list[dict[str, Any]]:
    """Return the table rows for ``/nodes``: each member with its gossip status, then nodes known only to gossip."""
    members = [_with_gossip(row, lambda gossip: gossip.get("status")) | _gossiped_fields(row) for row in rows_of(nodes)]
    others = nodes.get("others", []) if isinstance(nodes, dict) else []
    return members + [{"id": other.get("name"), "gossip": other.get("status")} for other in others]


def status_rows(answers: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the table rows for several nodes' ``/status``, with gossip summarized as "4 alive, 1 failed"."""
    return [
        _with_gossip(row, lambda gossip: _counted(gossip.get("members", {}))) | _memory(row) | _leads(row)
        for row in answers
    ]


def remarks(answers: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the notes below the status table: each node's ``troubles``, and the members' versions if they differ."""
    lines: list[str] = []
    heard: dict[str, str] = {}
    own: dict[str, str] = {}
    for answer in answers:
        lines += [f"{trouble['code']}: {trouble['message']}" for trouble in answer.get("troubles", ())]
        heard |= {name: version for name, version in answer.get("versions", {}).items() if version}
        if "version" in answer:
            own[answer["id"]] = answer["version"]
    runners: dict[str, list[str]] = {}
    for name, version in sorted((heard | own).items()):
        runners.setdefault(version, []).append(name)
    if len(runners) > 1:
        lines.append("versions differ: " + "; ".join(f"{each} at {', '.join(at)}" for each, at in runners.items()))
    return list(dict.fromkeys(lines))


def sizes_differ(answers: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a warning if the nodes disagree on ``--cluster-size``, and otherwise None.

    It also counts as disagreement if only some nodes have the option set.
    """
    nodes: dict[int | None, list[str]] = {}
    for answer in answers:
        if "config" in answer:
            nodes.setdefault(answer["config"].get("cluster_size"), []).append(answer["id"])
    if len(nodes) <= 1:
        return None
    which = "; ".join(f"{size or 'not set'} at {', '.join(names)}" for size, names in nodes.items())
    return f"--cluster-size differs: {which}. The leader's value decides removals, so give all nodes the same"


def removal_advice(status: Mapping[str, Any], nodes: Mapping[str, Any]) -> list[str]:
    """Return a line that advises removal for each dead voter, given one node's ``/status`` and ``/nodes``.

    No advice is given if the autopilot will remove dead voters once they are replaced. Nor is any given without a
    leader, since a removal needs one.
    """
    if not status.get("leader") or status.get("config", {}).get("cluster_size"):
        return []
    unreached = [member for member in nodes["members"] if member.get("voter") and not member["reachable"]]
    dead = [member["id"] for member in unreached if (member.get("gossip") or {}).get("status") in ("failed", None)]
    return [
        f"{name} is down and still counts as a voter. If it will not return, run: dkv remove {name}" for name in dead
    ]


def clusters_differ(answers: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a warning if the nodes' ``/status`` replies show that they belong to different clusters, or else None.

    No single node can detect that by itself.
    """
    nodes: dict[str, list[str]] = {}
    for answer in answers:
        if cluster := answer.get("cluster"):
            nodes.setdefault(cluster, []).append(f"{answer['id']} ({answer['node']})")
    if len(nodes) <= 1:
        return None
    which = "; ".join(f"{cluster} at {', '.join(names)}" for cluster, names in nodes.items())
    return (
        f"these nodes belong to {len(nodes)} clusters, which do not share their data: {which}. "
        'Keep clients away from all but one, and see the runbook "The nodes form two clusters"'
    )


def _gossiped_fields(member: Mapping[str, Any]) -> dict[str, str]:
    """Return the version and memory limit that a member announces in gossip. Older versions announce less."""
    gossip = member.get("gossip") or {}
    fields = {"version": gossip["version"]} if gossip.get("version") else {}
    if limit_bytes := gossip.get("state_bytes_max"):
        fields["memory_max"] = format_size(limit_bytes)
    return fields


def _leads(answer: Mapping[str, Any]) -> dict[str, str]:
    """Return the status table's column ``leads``, such as "2 of 4": how many of its Raft groups a node leads.

    The result is empty if the node has only one group. The column ``role`` is not enough, since it describes only group
    1.
    """
    if len(groups := answer.get("groups", ())) <= 1:
        return {}
    return {"leads": f"{sum(group['role'] == 'leader' for group in groups)} of {len(groups)}"}


def _memory(answer: Mapping[str, Any]) -> dict[str, str]:
    if (memory := answer.get("memory")) is None:
        return {}
    return {"memory": f"{100 * memory['used_bytes'] // memory['limit_bytes']}% of {format_size(memory['limit_bytes'])}"}


def _with_gossip(row: Mapping[str, Any], shown: Callable[[Any], Any]) -> dict[str, Any]:
    gossip = row.get("gossip")
    return {**row, "gossip": shown(gossip)} if isinstance(gossip, dict) else dict(row)


def _counted(members: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {status}" for status, count in members.items() if count)


@client_command("status")
def _status(options: Options) -> None:
    """Show the health of nodes, and how many the cluster can lose.

    Each of --nodes is shown as it sees itself: role, indices, memory, version and problems. The command fails if they
    belong to different clusters.

    \b
    Example:
      dkv status -n 127.0.0.1:30001,127.0.0.1:30002,127.0.0.1:30003
    """
    rows: list[dict[str, Any]] = []
    errors: list[DkvError] = []
    with options.client(retry=Retry(max_attempts=1)) as client:
        for node in options.nodes:
            try:
                rows.append({"node": node, **client.status(node)})
            except DkvError as error:
                errors.append(error)
                rows.append({"node": node, "error": error.message})
    if split := clusters_differ(rows):
        for row in rows:
            row.setdefault("troubles", []).insert(0, {"code": "clusters_differ", "message": split, "check": None})
    options.show(rows, rows=status_rows, only=STATUS_COLUMNS)
    if not options.json:
        for line in remarks(rows):
            print_line(line)
        if warning := sizes_differ(rows):
            print_line(warning)
        members = [row for row in rows if row.get("voters")]
        if members and not split:
            witness = max(members, key=rank)
            with replace(options, nodes=[witness["node"]]).client(retry=Retry(max_attempts=1)) as client:
                with suppress(DkvError):  # The next line reports an error.
                    for line in removal_advice(witness, client.nodes()):
                        print_line(line)
                print_line(ask_tolerance(client))
            if not witness.get("leader"):
                warn_of_view(witness["id"])
    if split:
        raise click.exceptions.Exit(1)
    if len(errors) == len(rows):
        if options.where_else and all(isinstance(error, Unreachable) for error in errors):
            click.echo(options.where_else.strip(), err=True)
        raise click.exceptions.Exit(max(exit_code(error, answers_no=True) for error in errors))


@client_command("nodes")
def _nodes(options: Options) -> None:
    """List the members and voters of the cluster.

    The list includes versions and memory limits. It comes from one of --nodes, preferably one that has a leader.

    \b
    Example:
      dkv nodes -o json
    """
    with informed_client(options) as client:
        nodes = client.nodes()
        options.show(nodes, rows=member_rows)
        if not options.json and "voters" in nodes:
            print_line(ask_tolerance(client))
    if "voters" in nodes and not any(member["leader"] for member in nodes["members"]):
        warn_of_view(nodes["node"])


@client_command("leader")
def _leader(options: Options) -> None:
    """Show the current leader.

    \b
    Example:
      dkv leader
    """
    with informed_client(options) as client:
        options.show(client.leader())


@client_command("leave", timeout_help=TIMEOUT_HELP)
@click.argument("name")
def _leave(options: Options, name: str) -> None:
    """Let the node NAME leave the cluster gracefully. It must be alive; for a dead one see "dkv remove".

    \b
    Example:
      dkv leave n4
    """
    with options.changing() as client:
        reply = Removal(options, name).run(lambda timeout_s: client.leave(name, timeout=timeout_s), {"left": True})
        options.say(f"ok, {name} leaves", reply)


@client_command("remove", timeout_help=TIMEOUT_HELP)
@click.argument("name")
def _remove(options: Options, name: str) -> None:
    """Remove the node NAME, which may be dead, from the cluster. It no longer counts towards a quorum.

    \b
    Example:
      dkv remove n4
    """
    with options.changing() as client:
        success = {"node": name, "removed": True}
        reply = Removal(options, name).run(lambda timeout_s: client.remove(name, timeout=timeout_s), success)
        options.say(f"ok, {name} is removed", reply)


@client_command("transfer")
@click.argument("name", required=False)
def _transfer(options: Options, name: str | None) -> None:
    """Transfer leadership to the node NAME, or to the healthiest follower.

    \b
    Example:
      dkv transfer n2
    """
    with options.changing() as client:
        options.say("ok, leadership was transferred", client.transfer(name, timeout=options.change_timeout))
