"""Checks of a sharded cluster: of its shard table at any time (``Epochs``), and of its groups at rest (``at_rest``).

The shard table assigns each of the 256 slots of keys to a Raft group, and each group to nodes. A slot's epoch is a
counter that grows when the slot moves. ``ShardAudit`` uses ``Epochs`` during a chaos run, and the final phase uses
``at_rest``. No I/O.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from dkv.notation import counted
from dkv.slots import HOME
from dkv_harness.history.records import Check, NodeSample, ReplicaSample, Validity, declare_check
from dkv_harness.survey.shards import Table

EPOCHS = declare_check("slot epochs", "all nodes agree on the sequence of groups that have owned each slot")
OWNERS = declare_check("one owner a slot", "at the end, each group owns the slots that the routing table assigns to it")
PLACEMENT = declare_check("even placement", "at the end, slots, replicas and leaderships are spread evenly")
PREPARED = declare_check("no transaction left", "at the end, no unfinished transaction holds keys")
REPLICAS = declare_check("equal replicas", "at the end, all replicas of a group have the same state")
SHOWN_MAX = 3

Replicas = Mapping[int, Mapping[str, ReplicaSample]]
"""The samples of all replicas, by group and then by node."""


@dataclass
class Epochs:
    """Checks the epochs in the nodes' shard tables. An epoch is a counter that grows whenever a slot of keys moves.

    All nodes must agree on which Raft group owns a slot in a given epoch, and an epoch must never decrease.
    """

    violation: Check | None = None
    first: Table | None = None
    newest: Table | None = None
    _owners: dict[tuple[int, int], int] = field(default_factory=dict)

    def feed(self, table: Table, time_s: float) -> None:
        self.first = self.first or table
        older, self.newest = sorted((self.newest or table, table), key=lambda each: each.version)
        if self.violation is None and (sentence := next(self._flaws(table, older, self.newest), "")):
            self.violation = Check(name=EPOCHS, validity=Validity.INVALID, sentence=sentence, time_s=time_s)

    def _flaws(self, table: Table, older: Table, newer: Table) -> Iterator[str]:
        for slot, (group, epoch) in enumerate(zip(table.slots, table.epochs, strict=True)):
            if (owner := self._owners.setdefault((slot, epoch), group)) != group:
                yield f"slot {slot} belongs to group {owner} and, says {table.node}, to group {group} in epoch {epoch}"
        for slot, (was, now) in enumerate(zip(older.epochs, newer.epochs, strict=False)):
            if now < was and older.version < newer.version:
                fell = f"the epoch of slot {slot} fell from {was} to {now} with version {newer.version} of the table"
                yield f"{fell}, say {older.node} and {newer.node}"

    def check(self) -> Check:
        if self.first is None or self.newest is None:
            return Check(name=EPOCHS, validity=Validity.UNKNOWN, sentence="no node ever showed its table")
        detail = {
            "slots_moved": sum(was != now for was, now in zip(self.first.epochs, self.newest.epochs, strict=True))
        }
        return self.violation or Check(name=EPOCHS, validity=Validity.VALID, detail=detail)


def by_group(samples: Sequence[NodeSample]) -> dict[int, dict[str, NodeSample | ReplicaSample]]:
    """Return one poll's samples by group and node. An unsharded cluster has only the first group."""
    groups: dict[int, dict[str, NodeSample | ReplicaSample]] = {HOME: {}}
    for sample in samples:
        for replica in sample.replicas:
            groups.setdefault(replica.group, {})[sample.node] = replica
        groups[HOME][sample.node] = sample
    return groups


def at_rest(table: Table, samples: Sequence[NodeSample], after_s: float, *, has_zones: bool = False) -> list[Check]:
    """Run the final checks of an idle sharded cluster, and return their results.

    They cover leftover prepared transactions, the owners of slots, the placement of replicas, and equal data in each
    group's replicas. ``after_s`` is the time since all faults were ended.

    Replicas and leaders must normally be spread evenly over the nodes. With ``has_zones`` this is not required, because
    the spread over zones takes precedence. Leaders may also be spread unevenly while the balancer avoids a node that
    was slow or unstable, which it does for up to ten minutes.
    """
    replicas: dict[int, dict[str, ReplicaSample]] = {group.id: {} for group in table.groups}
    for sample in samples:
        for replica in sample.replicas:
            replicas.setdefault(replica.group, {})[sample.node] = replica
    avoids = any(sample.avoided for sample in samples)
    found = {
        PREPARED: _prepared(replicas),
        OWNERS: _owners(table, replicas),
        PLACEMENT: [*_misplaced(table, replicas)] or _uneven(table, replicas, has_zones=has_zones, avoids=avoids),
        REPLICAS: _unequal(replicas),
    }
    return [_check(name, list(dict.fromkeys(flaws)), after_s) for name, flaws in found.items()]


def _check(name: str, flaws: Sequence[str], after_s: float) -> Check:
    if not flaws:
        return Check(name=name, validity=Validity.VALID, detail={"after_s": round(after_s, 1)})
    sentence = f"{after_s:.0f} s after everything was healed {'; '.join(flaws[:SHOWN_MAX])}"
    return Check(name=name, validity=Validity.INVALID, sentence=sentence, detail={"all": list(flaws)})


def _leaders(replicas: Replicas) -> Iterator[tuple[str, ReplicaSample]]:
    return ((node, replica) for its in replicas.values() for node, replica in its.items() if replica.role == "leader")


def _prepared(replicas: Replicas) -> Iterator[str]:
    for node, leader in _leaders(replicas):
        if leader.prepared:
            transactions = counted(leader.prepared, "prepared transaction")
            yield f"group {leader.group} still holds keys for {transactions}, says its leader {node}"


def _owners(table: Table, replicas: Replicas) -> Iterator[str]:
    if table.move is not None:
        return  # The placement check fails in this case, and reports what is still moving.
    for node, leader in _leaders(replicas):
        if leader.slots != (given := table.slots.count(leader.group)):
            owned = counted(leader.slots, "slot")
            yield f"group {leader.group} owns {owned}, and the table gives it {given} (its leader is {node})"


def _misplaced(table: Table, replicas: Replicas) -> Iterator[str]:
    if not table.settled:
        yield f"the table is not settled ({', '.join(table.moving()) or 'nothing moves'}), says {table.node}"
    members = {name for group in table.groups if group.id == HOME for name in group.replicas}
    for group in table.groups:
        its = replicas[group.id]
        named = ", ".join(sorted(group.replicas))
        leaders = [replica for replica in its.values() if replica.role == "leader"]
        if len(leaders) != 1:
            yield f"group {group.id} has {counted(len(leaders), 'leader')} among {named}"
        elif set(leaders[0].voters) != set(group.replicas):
            yield f"the voters of group {group.id} are {', '.join(leaders[0].voters)}, and the table names {named}"
        if its.keys() & members != set(group.replicas):
            yield f"group {group.id} is open at {', '.join(its) or 'no node'}, and the table names {named}"
        if group.id != HOME and len(group.replicas) != (wanted := min(table.replicas, len(members))):
            yield f"group {group.id} has {counted(len(group.replicas), 'replica')} and should have {wanted}: {named}"


def _uneven(table: Table, replicas: Replicas, *, has_zones: bool, avoids: bool) -> Iterator[str]:
    if not table.balance:
        return
    sharing = [group.id for group in table.groups if not table.per_node or group.id <= len(table.groups[0].replicas)]
    held = Counter(name for group in table.groups if group.id in sharing for name in group.replicas)
    if idle := sorted(set(table.slots) - set(sharing)):
        nodes = counted(len(held), "node")
        yield f"group {idle[0]} has slots, though there are only {nodes} to lead one each: {', '.join(held)}"
    led = Counter(node for node, replica in _leaders(replicas) if replica.group in sharing)
    counts = {"slot": {f"group {group}": table.slots.count(group) for group in sharing}}
    if not has_zones:
        counts["replica"] = held
    if not has_zones and not avoids:
        counts["leadership"] = {name: led[name] for name in held}
    for what, count in counts.items():
        least = min(count, key=count.__getitem__)
        most = max(count, key=count.__getitem__)
        if count[most] - count[least] > 1:
            source = f", says {table.node}" if what == "slot" else ""
            yield f"{most} has {counted(count[most], what)} and {least} has {count[least]}{source}"


def _unequal(replicas: Replicas) -> Iterator[str]:
    for name, leader in _leaders(replicas):
        for node, replica in replicas[leader.group].items():
            if replica.applied != leader.applied or not replica.digest:
                yield f"in group {leader.group} {node} is at index {replica.applied} and {name} at {leader.applied}"
            elif replica.digest != leader.digest:
                yield f"in group {leader.group} {node} and {name} hold different data at index {leader.applied}"
