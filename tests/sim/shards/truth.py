"""Looks at each entry when the first replica applies it, and compares that group with the model.

A request happens in the model when its entry is applied. One over several groups happens, as the client sent it, when
the first of them finishes it. The others then owe their part, and nobody may touch or see those keys meanwhile.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from dkv.kv.commands import Code, Command, Op, Result, Row, decode_batch, text_of
from dkv.kv.sharded import entries as steps
from dkv.kv.sharded.entries import Branch, Finish, Prepare, TxnId, VoteKind
from dkv.kv.state_machine import KeyValue
from dkv.placement import table as tables
from dkv.raft.contracts import GENESIS, Entry, GroupId, NodeId
from dkv.slots import HOME, SLOTS, slot_of
from tests.sim.shards.model import Model, Request, Version, is_same
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World

EARLY_S = 0.15
"""By so much a key may expire before its time, since clocks run up to a tenth too fast."""
DIGEST_EVERY = 8


@dataclass(slots=True)
class Group:
    """As committed. ``keys``: the clients' keys that it owns. ``held``: the transactions that it has to finish."""

    voters: set[NodeId]
    owned: bytes = bytes(SLOTS)
    revision_offset: int = 0
    keys: list[str] = field(default_factory=list)
    held: dict[TxnId, frozenset[str]] = field(default_factory=dict)
    entries: dict[int, object] = field(default_factory=dict)
    last: Entry = GENESIS[-1]
    leaders: dict[int, NodeId] = field(default_factory=dict)


class Truth:
    """``requests``: by the value of any of their commands, which is unique."""

    def __init__(self, world: World, keys: list[str], founders: Sequence[NodeId]) -> None:
        self._world, self._counts, self._slots = world, world.counts, {key: slot_of(key) for key in keys}
        self.model = Model()
        self.requests: dict[str | bytes, Request] = {}
        self.groups = {HOME: Group(set(founders), b"\x01" * SLOTS, keys=keys)}
        self.table = tables.unsharded(founders, None)
        self.epochs = [0] * SLOTS
        self._named_at: dict[tuple[GroupId, NodeId], float] = {}
        self._prepared: dict[TxnId, Request] = {}
        self._branches: dict[TxnId, Branch] = {}
        self._owed: dict[str, tuple[TxnId, Version]] = {}
        self._rows: dict[str, Row | None] = {}
        self._revisions: dict[str, int] = defaultdict(int)
        self._suspect = Rule.DURABLE
        """The rule to blame if this entry leaves a wrong row."""

    def elected(self, group: GroupId, node: NodeId, term: int) -> None:
        self._world.note("elections", "group", group, "term", term, node)
        if (first := self.groups[group].leaders.setdefault(term, node)) != node:
            raise Broken(Rule.DURABLE, f"{first} and {node} both lead group {group} in term {term}")

    def committed(self, group: GroupId, entry: Entry) -> None:
        if entry.index > self.groups[group].last.index:
            self.groups[group].last = entry

    def applied(
        self, group: GroupId, machine: KeyValue, payload: bytes, results: list[Result], first: Callable[[], None]
    ) -> None:
        """``first`` is called if no replica has applied this entry before."""
        known, index = self.groups[group], machine.applied_index
        # Results are compared as they travel: those within another one come out of a checkpoint as plain lists.
        entry = (payload, msgspec.msgpack.encode(results), None if index % DIGEST_EVERY else machine.digest())
        if index in known.entries:
            if known.entries[index] != entry:
                raise Broken(Rule.DURABLE, f"replicas of group {group} differ at {index}")
            return
        known.entries[index], self._suspect = entry, Rule.DURABLE
        self._counts["entries"] += 1
        first()
        for key in known.keys:
            row = self._rows.get(key)
            if row and 0 < row.expires_ms <= machine.clock_ms and not any(key in each for each in known.held.values()):
                self._expire(key)
        for command, result in zip(decode_batch(payload).commands, results, strict=True):
            self._follow(group, index, command, result)
        if machine.shard is not None:
            self._follow_slots(group, machine.shard.migration.ownership)
        self._compare(group, machine)

    def _follow(self, group: GroupId, index: int, command: Command, result: Result) -> None:
        known, request = self.groups[group], self.requests.get(command.value)
        step = steps.step_of(command) if command.op is Op.SHARD else None
        if command.key != tables.KEY:
            self._world.tell("group", group, "entry", index, step or command, "→", result)
        if result.code in (Code.ELSEWHERE, Code.BUSY):
            self._counts["commands refused by a group"] += 1
        elif result.code is Code.MARK_EXPIRED:
            self._suspect = Rule.ONCE
        elif step is not None:
            self._step(known, step, result.value, index + known.revision_offset)
            self._world.misfortunes.at_step(group, step)
        elif command.key == tables.KEY and result.code is Code.OK:
            self._follow_table(tables.decode(command.value))
        elif request is not None and replace(command, id=text_of(command.id)) == request.commands[0]:
            for version in self._run(request):
                self._date(known, version, index + known.revision_offset)

    # ---- requests

    def _run(self, request: Request) -> list[Version]:
        if not request.attempts:
            raise Broken(Rule.ATOMIC, f"{request} happens, and its client was told that it would not")
        epochs = [self.epochs[slot_of(command.key)] for command in request.commands if command.key]
        if request.expected is not None:
            if not request.commands[0].id:
                raise Broken(Rule.ATOMIC, f"{request} happens twice")
            self._counts["ids repeated after a move"] += epochs != request.epochs
            self._suspect = Rule.ONCE
            return []
        request.epochs, made = epochs, self.model.run(request)
        if taken := [each.key for each in made if each.key in self._owed]:
            raise Broken(Rule.ATOMIC, f"{request} writes {taken} in the middle of a transaction")
        return made

    def _date(self, known: Group, version: Version, revision: int) -> None:
        if version.key not in known.keys:
            raise Broken(Rule.OWNER, f"{version} is written by a group that does not own it")
        if revision <= self._revisions[version.key]:
            raise Broken(Rule.FRESH, f"{version.key} goes from revision {self._revisions[version.key]} to {revision}")
        version.revision = self._revisions[version.key] = revision

    def _step(self, known: Group, step: steps.Step, answer: steps.Vote, revision: int) -> None:
        if isinstance(step, steps.MarkedCopy):
            self._counts["runs of ids moved"] += len(step.runs)
        if isinstance(step, Prepare) and answer.kind is VoteKind.READY:
            part, commands = step.part, step.part.commands()
            keys = [each.key for each in commands] + [each.key for _, each in part.compares]
            known.held[step.txn] = frozenset(keys + part.held_keys)
            self._counts["holds for readers"] += not keys
            if commands and commands[0].value in self.requests:
                self._prepared[step.txn] = self.requests[commands[0].value]
        elif isinstance(step, steps.Resolve):
            self._counts["transactions resolved with keys held"] += step.txn in known.held
        elif isinstance(step, Finish) and known.held.pop(step.txn, None) is not None:
            self._finish(known, step.txn, step.verdict.branch, revision)

    def _finish(self, known: Group, txn: TxnId, branch: Branch, revision: int) -> None:
        self._suspect = Rule.ATOMIC
        if txn not in self._prepared:  # It is a hold, or no group with commands has voted for it so far.
            return
        if txn not in self._branches:
            self._counts["transactions given up" if branch is Branch.NONE else "transactions committed"] += 1
            if branch is not Branch.NONE:
                request = self._prepared[txn]
                if request.expected is not None and len(request.commands) == 1:
                    raise Broken(Rule.ONCE, f"{request} is committed a second time, as {txn}")
                self._owed |= {version.key: (txn, version) for version in self._run(request)}
        if self._branches.setdefault(txn, branch) is not branch:
            raise Broken(Rule.ATOMIC, f"{txn} ends with {self._branches[txn].name} and with {branch.name}")
        for key in known.keys:
            if key in self._owed and self._owed[key][0] == txn:
                self._date(known, self._owed.pop(key)[1], revision)

    # ---- rows

    def _expire(self, key: str) -> None:
        if key in self._owed:
            return
        version, now = self.model.state[key], self._world.clock.time
        if version.ends_at is None or now < version.ends_at - EARLY_S:
            raise Broken(self._suspect, f"{version} is gone at {now:.3f}")
        self._counts["keys expired"] += 1
        self.model.expire(key)

    def _compare(self, group: GroupId, machine: KeyValue) -> None:
        for key in self.groups[group].keys:
            row = self._rows[key] = machine.get(key)
            if is_same(version := self.model.state.get(key), row) or key in self._owed:
                continue
            if row is None:
                self._expire(key)
                continue
            is_back = version is None and any(each.why == "expired" for each in self.model.versions[key][-1:])
            raise Broken(Rule.ONCE if is_back else self._suspect, f"group {group} has {key} as {row}, not as {version}")

    # ---- slots and replicas

    def _follow_slots(self, group: GroupId, ownership: steps.Holding) -> None:
        known = self.groups[group]
        known.revision_offset = ownership.revision_offset
        if ownership.owned == known.owned:
            return
        gained = [slot for slot in range(SLOTS) if ownership.owned[slot] > known.owned[slot]]
        for slot in gained:
            if others := [other for other, each in self.groups.items() if each.owned[slot]]:
                raise Broken(Rule.OWNER, f"slot {slot} is owned by group {group} and by {others}")
            if ownership.epoch <= self.epochs[slot]:
                raise Broken(Rule.OWNER, f"slot {slot} goes from epoch {self.epochs[slot]} to {ownership.epoch}")
            self.epochs[slot] = ownership.epoch
        keys = [key for key, slot in self._slots.items() if ownership.owned[slot]]
        if left := [key for key in known.keys if key not in keys and any(key in each for each in known.held.values())]:
            raise Broken(Rule.ATOMIC, f"{left} leave group {group} in the middle of a transaction")
        come = [self.model.state[key] for key in keys if key not in known.keys and key in self.model.state]
        self._counts["moves of slots"] += bool(gained)
        self._counts["keys moved"] += len(come)
        self._counts["keys moved with a time to live"] += sum(each.ends_at is not None for each in come)
        known.owned, known.keys = ownership.owned, keys

    def _follow_table(self, table: tables.Table) -> None:
        self._world.tell("table", table.version, table.groups, table.move, table.decisions[-1:])
        before, self.table = self.table, table
        if table.epochs != before.epochs and any(map(int.__lt__, table.epochs, before.epochs)):
            raise Broken(Rule.OWNER, f"an epoch falls with version {table.version} of the table")
        for group, placement in table.groups.items():
            self.groups.setdefault(group, Group(set(placement.founders)))
            self._follow_names(group)

    def changed_voters(self, group: GroupId, index: int, op: str, node: NodeId) -> None:
        known = self.groups[group]
        if index not in known.entries:
            known.entries[index] = (op, node)
            self._world.tell("group", group, "entry", index, op, node)
            self._counts["changes of voters"] += 1
            known.voters.add(node) if op == "add" else known.voters.discard(node)
            self._follow_names(group)

    def _follow_names(self, group: GroupId) -> None:
        for node in self._world.disks:
            if node in self.groups[group].voters or node in self.table.groups[group].hosts:
                self._named_at.setdefault((group, node), self._world.clock.time)
            else:
                self._named_at.pop((group, node), None)

    def closed(self, group: GroupId, node: NodeId, opened_at: float) -> None:
        """A node that is named anew while it closes cannot know that, and opens its replica again."""
        self._world.tell(node, "closes group", group)
        self._counts["replicas closed"] += 1
        if self._named_at.get((group, node), float("inf")) <= opened_at:
            voters, placement = sorted(self.groups[group].voters), self.table.groups[group]
            raise Broken(Rule.CLOSING, f"{node} closes group {group}, which has the voters {voters} and {placement}")

    def unfinished(self) -> list[TxnId]:
        return [txn for each in self.groups.values() for txn in each.held] + [txn for txn, _ in self._owed.values()]
