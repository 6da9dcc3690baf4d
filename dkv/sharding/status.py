"""Describes the groups for ``GET /v1/shards``, ``/status`` and the metrics."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from dkv.directory import name_in
from dkv.kv.state_machine import KeyValue
from dkv.placement.reports import NodeReport, load_of, newest
from dkv.placement.table import PER_NODE, Table, unsharded
from dkv.raft.contracts import GroupId, NodeId
from dkv.runtime.metrics import GroupFigures
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import Routing
from dkv.slots import HOME, SLOTS


def table_of(routing: Routing) -> Table:
    """Return the placement table, with the current voters of the home group (group 1).

    The stored table shows a change of these voters only a moment later.
    """
    alone = unsharded(routing.home.replica.voters, routing.home.replica.leader)
    return replace(routing.table, groups=routing.table.groups | alone.groups) if routing.table.version else alone


def can_lose(routing: Routing) -> int:
    """Return how many nodes may fail, whichever they are, without any key becoming unavailable."""
    table = table_of(routing)
    return min(table.groups[group].can_lose for group in (HOME, *table.owners()))


def shards(routing: Routing) -> dict[str, Any]:
    table = table_of(routing)
    move = table.move
    return {
        "node": name_in(routing.me),
        "version": table.version,
        "settled": table.settled_for == table.groups[HOME].replicas,
        "balance": table.settings.balance,
        "per_node": table.settings.groups == PER_NODE,
        "replicas": table.settings.replicas,
        "can_lose": can_lose(routing),
        "slots": table.slots,
        "epochs": table.epochs,
        "groups": [_group(routing, table, group) for group in sorted(table.groups)],
        "move": move
        and {"slots": move.slots, "from": move.source, "to": move.target, "epoch": move.epoch, "reason": move.reason},
        "decisions": [
            {"at": _time(each.at_ms), "decision": each.decision, "reason": each.reason} for each in table.decisions
        ],
    }


def with_figures(document: dict[str, Any], reports: Mapping[NodeId, NodeReport]) -> dict[str, Any]:
    """Add the load and the other measurements in the nodes' ``reports`` to a reply of ``GET /v1/shards``.

    Request rates are available only once the cluster is sharded.
    """
    led = newest(reports.values())
    load = load_of(reports.values())
    for shown in document["groups"]:
        report = led.get(shown["id"])
        rate = sum(each for each, group in zip(load, document["slots"], strict=True) if group == shown["id"])
        shown["keys"] = report and report.keys
        shown["voters"] = report and _names(report.voters)
        shown["falling_behind"] = report and _names(report.stragglers)
        shown["requests_per_s"] = round(rate, 1) if report and document["version"] else None
    nodes = [
        {
            "id": name_in(node),
            "zone": report.zone,
            "requests_per_s": round(sum(report.load.values()), 1),
            "unreached": _names(report.unreached),
            "links_down": _names(report.cut),
        }
        for node, report in sorted(reports.items())
    ]
    return document | {"nodes": nodes if document["version"] else [each | {"requests_per_s": None} for each in nodes]}


def replica_status(local: LocalGroup) -> dict[str, Any]:
    status = local.replica.status()
    machine = local.replica.machine
    return {
        "id": local.id,
        "role": status.role,
        "term": status.term,
        "leader": status.leader and name_in(status.leader),
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "last_index": status.last_index,
        "voters": _names(status.voters),
        "falling_behind": _names(status.stragglers),
        "slots": SLOTS if local.id == HOME and machine.shard is None else sum(local.ownership.owned),
        "keys": machine.count,
        "state_bytes": machine.size_bytes,
        "prepared": _prepared_count(machine),
    }


def _prepared_count(machine: KeyValue) -> int:
    return 0 if machine.shard is None else len(machine.shard.prepared.taken)


def _group(routing: Routing, table: Table, group: GroupId) -> dict[str, Any]:
    placement = table.groups[group]
    leader = routing.directory.hint(routing.leader(group))
    return {
        "id": group,
        "leader": leader and {"id": leader.id, "rest": leader.rest},
        "replicas": _names(placement.replicas),
        "adding": _names(placement.adding),
        "removing": _names(placement.removing),
        "slots": table.slots.count(group),
    }


def _names(nodes: Iterable[NodeId]) -> list[str]:
    return sorted(map(name_in, nodes))


def _time(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")


def group_figures(routing: Routing, is_up: Callable[[NodeId], bool]) -> list[GroupFigures]:
    """The metrics of all groups in the table, so that a group is still reported when all of its nodes are down."""
    table = table_of(routing)
    found = []
    for group, placement in sorted(table.groups.items()):
        local = routing.serving(group)
        voters = local.replica.voters if local else [node for node in placement.hosts if node not in placement.adding]
        reachable = sum(node == routing.me or is_up(node) for node in voters)
        figures = GroupFigures(group, table.slots.count(group), len(voters), reachable)
        if local is not None:
            status = local.replica.status()
            machine = local.replica.machine
            figures = replace(
                figures,
                has_leader=status.leader is not None,
                is_leader=status.leader == status.me,
                term=status.term,
                commit_index=status.commit_index,
                applied_index=status.applied_index,
                log_bytes=status.log_bytes,
                keys=machine.count,
                state_bytes=machine.size_bytes,
                prepared=_prepared_count(machine),
                proposals_pending=local.store.pending,
                proposals_committed=local.store.committed_count,
                proposals_failed=local.store.failed_count,
                proposals_applied=status.applied_count,
            )
        found.append(figures)
    return found


class Totals:
    """Sums of the groups' counters that, unlike a plain sum, do not decrease when a replica leaves the node.

    Prometheus would interpret a decrease as a restart.
    """

    def __init__(self) -> None:
        self._last: dict[tuple[int, str], int] = {}
        self._sums: dict[str, int] = {}

    def of(self, name: str, groups: Iterable[GroupFigures]) -> int:
        """Update and return the sum of the counter ``name``. If a replica leaves the node, whatever it counted since
        the previous call is lost.
        """
        total = self._sums.get(name, 0)
        for group in groups:
            count = getattr(group, name) or 0
            last = self._last.get((group.id, name), 0)
            total += count - last if count >= last else count
            self._last[group.id, name] = count
        self._sums[name] = total
        return total
