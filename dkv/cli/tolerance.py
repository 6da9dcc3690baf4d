"""Reports how many more nodes the cluster can lose, for ``dkv status``, ``dkv nodes`` and ``dkv shards``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dkv.client.sync import Client
from dkv.errors import DkvError, RouteNotFound
from dkv.slots import HOME


def tolerance(nodes: Mapping[str, Any], table: Mapping[str, Any]) -> str:
    """Return a sentence on how many nodes can be lost, given the replies of ``/nodes`` and ``/v1/shards``.

    The Raft group with the fewest spare voters decides, and unreachable nodes count as lost already.
    """
    reached = {member["id"] for member in nodes["members"] if member["reachable"]}
    groups = {group["id"]: group["replicas"] for group in table.get("groups", ())} | {HOME: nodes["voters"]}
    spare = {group: len(reached.intersection(voters)) - len(voters) // 2 - 1 for group, voters in groups.items()}
    lost = ", ".join(name for name in nodes["voters"] if name not in reached)
    seen, more = (f"{nodes['node']} does not reach {lost}: ", " more") if lost else ("", "")
    if (least := min(spare.values())) >= 0:
        return f"{seen}the cluster can lose {least or 'no'}{more} node{'s' * (least != 1)}"
    stopped = [str(group) for group, count in spare.items() if count < 0]
    where = f" in group{'s' * (len(stopped) > 1)} {', '.join(stopped)}" if len(groups) > 1 else ""
    return f"{seen}no majority is left{where}"


def ask_tolerance(client: Client) -> str:
    """Ask the cluster, and return the sentence of ``tolerance``.

    An error is returned as a sentence too, so that the command does not fail after it has printed its main output.
    """
    try:
        nodes = client.nodes()
        try:
            return tolerance(nodes, client.shards())
        except RouteNotFound:  # Versions without sharding have one group.
            return tolerance(nodes, {})
    except DkvError as error:
        return f"what the cluster can lose is not known: {error.message}"
