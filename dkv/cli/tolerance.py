"""Reports how many more nodes the cluster can lose, for ``dkv status``, ``dkv nodes`` and ``dkv shards``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dkv.client.sync import Client
from dkv.errors import DkvError, RouteNotFound
from dkv.slots import HOME


def tolerance(nodes: Mapping[str, Any], table: Mapping[str, Any]) -> str:
    """Return a sentence on how many nodes can be lost, given the replies of ``/nodes`` and ``/v1/shards?figures``.

    The Raft group with the fewest spare voters decides. Voters that are unreachable or falling behind count as lost.
    ``docs/deploy/roll-out.sh`` reads this sentence.
    """
    reached = {member["id"] for member in nodes["members"] if member["reachable"]}
    groups = {group["id"]: group["replicas"] for group in table.get("groups", ())} | {HOME: nodes["voters"]}
    behind = {group["id"]: group.get("falling_behind", ()) for group in table.get("groups", ())}
    spare: dict[int, int] = {}
    stragglers: set[str] = set()
    for group, voters in groups.items():
        alive = reached.intersection(voters)
        late = alive.intersection(behind.get(group) or ())
        stragglers |= late
        spare[group] = len(alive) - len(voters) // 2 - 1
        if spare[group] > 0:  # A voter that is behind still votes, so the majority is not lost by it.
            spare[group] = max(0, spare[group] - len(late))
    seen = _losses(nodes["node"], [name for name in nodes["voters"] if name not in reached], sorted(stragglers))
    more = " more" if seen else ""
    if (least := min(spare.values())) >= 0:
        bound = "at most " if least and None in behind.values() else ""  # A group's leader has not reported.
        return f"{seen}the cluster can lose {bound}{least or 'no'}{more} node{'s' * (least != 1)}"
    stopped = [str(group) for group, count in spare.items() if count < 0]
    where = f" in group{'s' * (len(stopped) > 1)} {', '.join(stopped)}" if len(groups) > 1 else ""
    return f"{seen}no majority is left{where}"


def _losses(witness: str, unreached: list[str], stragglers: list[str]) -> str:
    """Return the beginning of the sentence, which names the voters that count as lost."""
    clauses = []
    if unreached:
        clauses.append(f"{witness} does not reach {', '.join(unreached)}")
    if stragglers:
        verb = "is" if len(stragglers) == 1 else "are"
        clauses.append(f"{', '.join(stragglers)} {verb} falling behind")
    return f"{', and '.join(clauses)}: " if clauses else ""


def ask_tolerance(client: Client) -> str:
    """Ask the cluster, and return the sentence of ``tolerance``.

    An error is returned as a sentence too, so that the command does not fail after it has printed its main output.
    """
    try:
        nodes = client.nodes()
        try:
            return tolerance(nodes, client.shards(figures=True))
        except RouteNotFound:  # Versions without sharding have one group.
            return tolerance(nodes, {})
    except DkvError as error:
        return f"what the cluster can lose is not known: {error.message}"
