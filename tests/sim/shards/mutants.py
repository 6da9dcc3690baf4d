"""Each mutant changes a few words of the product, and must break the invariant it names."""

import __future__

import argparse
import inspect
import logging
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from dkv.kv.idempotency import IdempotencyTable, _Queue
from dkv.kv.sharded import migration, votes
from dkv.kv.sharded.migration import Migration
from dkv.kv.sharded.state import Shard
from dkv.kv.state_machine import KeyValue
from dkv.placement import planner, replicas, slots
from dkv.sharding.reconciler import LeaderDuties, Reconciler
from dkv.sharding.snapshot_reads import SnapshotReads
from dkv.sharding.two_phase_commit import Coordinator
from dkv.slots import HOME
from dkv.watch.merge import Merge
from tests.sim.shards.rules import Broken, Rule
from tests.sim.shards.storage import Storage
from tests.sim.shards.world import World

BUSY = {"nodes": 2, "replicas": 1, "change": "", "blows": 0, "harm": 0.0, "delay_s": 0.005, "bursts_per_s": 25.0}
"""Worlds that are cheap, and in which requests meet often."""


class Mutant:
    """In ``function``, the text ``old`` becomes ``new``. It is looked for in worlds whose clients ask for these
    ``kinds``, and whose profile is ``fixed`` so."""

    def __init__(
        self, rule: Rule, name: str, function: Callable[..., Any], old: str, new: str, kinds: str = "get", **fixed: Any
    ) -> None:
        self.rule, self.name, self._function, self._old, self._new = rule, name, function, old, new
        self._fixed = BUSY | {"kinds": tuple(kinds.split()), "is_watched": False, "ids_max": None}
        self._fixed |= {"has_transient_ids": False, "keeps_history": False} | fixed

    @contextmanager
    def applied(self) -> Iterator[None]:
        function, names = self._function, {}
        source, code = textwrap.dedent(inspect.getsource(function)), function.__code__
        assert source.count(self._old) == 1, f"{function.__qualname__} has changed: adapt the mutant {self.name!r}"
        changed = compile(source.replace(self._old, self._new), self.name, "exec", __future__.annotations.compiler_flag)
        exec(changed, function.__globals__, names)
        function.__code__ = names[function.__name__].__code__
        try:
            yield
        finally:
            function.__code__ = code

    def caught(self, seeds: Iterable[int]) -> tuple[int, Broken] | None:
        """By the first world that breaks the mutant's own invariant, and is whole without the mutant."""
        for seed in seeds:
            with self.applied():
                error = self._failure(seed)
            if isinstance(error, Broken) and error.rule is self.rule:
                World(seed, **self._fixed).run()
                return seed, error
        return None

    def _failure(self, seed: int) -> Exception | None:
        try:
            World(seed, **self._fixed).run()
        except Exception as error:
            return error
        return None


# fmt: off
MUTANTS = (
    Mutant(Rule.OWNER, "the target serves before the source has frozen",
           Migration.next_copy, " and self.ownership.phase is Phase.FROZEN", ""),
    Mutant(Rule.OWNER, "a group writes keys that have left",
           Shard.admits_all, " and self.owns(keys)", "", "single", bursts_per_s=60.0),
    Mutant(Rule.DURABLE, "writes during a move stay behind",
           Shard.close, "self.migration.note(changed)", "pass", "single"),
    Mutant(Rule.DURABLE, "deletions during a move stay behind",
           Migration._take_copy, "self._rows.disown(key)", "pass", "single", delay_s=0.02),
    Mutant(Rule.DURABLE, "versions written during a move stay behind",
           KeyValue._execute_noted, "self.shard.migration.note(recorder.changed)", "pass", "single",
           keeps_history=True),
    Mutant(Rule.DURABLE, "a transaction over several groups loses its note",
           Shard._without_mark, "if note is None", "if True", "transaction", keeps_history=True),
    Mutant(Rule.DURABLE, "only home's log is flushed",
           Storage.commit, "self.disks.values()", f"[self.disks[{HOME}]]"),
    Mutant(Rule.FRESH, "revisions are not lifted when slots arrive",
           Migration.close, "revision_offset=revision_offset", "revision_offset=0", "single"),
    Mutant(Rule.FRESH, "a group answers reads of keys that have left",
           SnapshotReads._read_keys, " or not machine.shard.owns(request.keys)", ""),
    Mutant(Rule.FRESH, "a watch reads the target before the source",
           Merge._cross, "isinstance(barrier, Arrived)", "False", "single",
           is_watched=True, harm=0.05, bursts_per_s=60.0),
    Mutant(Rule.CLOSING, "the table drops a node that still votes",
           planner._observed, "report.is_steady and set(report.voters) == set(placement.replicas)", "True",
           nodes=3, replicas=2, delay_s=0.03, bursts_per_s=5.0),
    Mutant(Rule.ATOMIC, "one vote commits",
           votes.verdict_of, "any(vote.kind is not", "all(vote.kind is not", "batch"),
    Mutant(Rule.ATOMIC, "writes pass the locks of a transaction",
           Shard.admits_all, " and not self.prepared.taken", "", "single transaction"),
    Mutant(Rule.ATOMIC, "an orphan is given up without the votes",
           LeaderDuties.free, " and record.part.is_hold", "", "batch", orphaned_s=0.0),
    Mutant(Rule.ATOMIC, "orphans keep their locks",
           Reconciler._lead, "orphans[:SETTLED_MAX]", "()", "batch", blows=3),
    Mutant(Rule.ATOMIC, "a silent group counts as a vote against",
           Coordinator._prepare, "raise errors[0]", "pass", "batch",
           delay_s=0.02, balance=True, storm_s=3.0, bursts_per_s=5.0),
    Mutant(Rule.ATOMIC, "a group that was resolved may vote again",
           Shard.take, "self.prepared.add(against)", "against.vote", "batch", orphaned_s=0.0),
    Mutant(Rule.CUT, "groups are read once",
           SnapshotReads.verify, "len(versions) > 1", "False", "single batch audit"),
    Mutant(Rule.CUT, "readers pass the locks of a transaction",
           SnapshotReads.readable, "queued(key_set)", "queued(KeySet())", "transaction audit", harm=0.04),
    Mutant(Rule.CUT, "a page leaves out slots that are between groups",
           SnapshotReads.verify, "owners[slot] != 1", "False", "scan"),
    Mutant(Rule.ONCE, "ids stay behind when their slot moves",
           Migration._take_copy, "in copy.answers", "in ()", "single repeat"),
    Mutant(Rule.ONCE, "the id of a transaction is not looked up",
           Shard._prepare, "self._earlier_result(step.part.anchor, machine.clock_ms)", "None", "transaction repeat"),
    Mutant(Rule.ONCE, "a forgotten id does not raise the floor",
           _Queue.drop_oldest, "oldest.mark", "0", "single repeat", ids_max=2),
    Mutant(Rule.ONCE, "the floor stays behind when slots move",
           IdempotencyTable.inherit, "if floor:", "if False:", "single repeat", ids_max=2),
    Mutant(Rule.ONCE, "the floor of transient ids stays behind when slots move",
           Migration._take_copy, "copy.transient_floor", "0", "single repeat", ids_max=4, has_transient_ids=True),
    Mutant(Rule.ONCE, "ids arrive without their marks",
           IdempotencyTable.inherit, "note_mark(newest_mark)", "note_mark(0)", "single repeat", ids_max=5),
    Mutant(Rule.ONCE, "runs of ids stay behind when their slot moves",
           Migration._take_copy, "copy.runs", "[]", "single batch repeat", ids_max=100),
    Mutant(Rule.ONCE, "a vote does not look at the mark",
           Shard._earlier_result, "if has_expired", "if False", "transaction repeat", ids_max=2),
    Mutant(Rule.ONCE, "the id of a transaction is kept without its mark",
           Shard._finish, "self._answered.note(anchor.id)", "unmarked(anchor.id)", "transaction repeat", ids_max=2),
    Mutant(Rule.ATOMIC, "the marks of a batch are judged after its commit",
           Shard._result_of, "self._without_mark(command)", "command", "single batch", ids_max=2),
    Mutant(Rule.ONCE, "an id that is forgotten between vote and finish runs again",
           Shard._finish, "answered.get(place)", "None", "batch repeat repeat", ids_max=12, bursts_per_s=40.0),
    Mutant(Rule.ONCE, "a key that expired before the freeze lives again",
           Migration._freeze, "row.expires_ms <= clock_ms", "False", "lease", bursts_per_s=40.0),
    Mutant(Rule.ONCE, "a key moves with the time of its old group's clock",
           migration.with_time_left, "row.expires_ms - clock_ms", "row.expires_ms", "lease", bursts_per_s=10.0),
    Mutant(Rule.EVEN, "the source keeps the rows that have left",
           Migration._drop, "self._rows.disown(key)", "pass"),
    Mutant(Rule.EVEN, "slots are evened out only roughly",
           slots.even, "not surplus[source]", "surplus[source] < 8", balance=True),
    Mutant(Rule.EVEN, "a node may have two replicas more than another",
           replicas._shift_to_even_out, "most - 2", "most - 3", groups=3),
)
# fmt: on


def main() -> int:
    """Exit code 1 if a mutant survives."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.shards.mutants", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="worlds for each mutant at most (100)")
    parser.add_argument("--only", default="", help="a part of a mutant's name")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    survived = 0
    for mutant in [each for each in MUTANTS if arguments.only in each.name]:
        found = mutant.caught(range(arguments.seeds))
        survived += found is None
        verdict = f"seed {found[0]:3}: {found[1]!s:.90}" if found else f"SURVIVED {arguments.seeds} seeds"
        print(f"{mutant.rule.value} {mutant.name:56} {verdict}", flush=True)
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
