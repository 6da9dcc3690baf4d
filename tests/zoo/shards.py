"""Mutants of a sharded cluster: one or more for each invariant in ``dkv/docs/internals/groups.md``, in order."""

from functools import partial

from dkv.kv.sharded.entries import Part
from dkv.kv.sharded.migration import Migration
from dkv.placement import slots
from dkv.sharding import reconciler
from dkv.sharding.reconciler import Reconciler
from dkv.sharding.snapshot_reads import SnapshotReads
from dkv.sharding.two_phase_commit import Coordinator
from tests.zoo.mutant import Mutant, edit, put

_sharded = partial(Mutant, groups=3, faults="move-slots")

SHARDS = (
    _sharded(
        "two-owners",
        "A group goes on serving the slots that it has given away: whoever has an old table reads and writes there.",
        (edit(Migration, "_freeze", ("owned=self._owning(False), ", "")),),
    ),
    _sharded(
        "move-loses-writes",
        "What is written while a slot is copied does not follow it: acknowledged writes are gone after the move.",
        (edit(Migration, "note", ("if slot_of(key) in self.moving:", "if False:")),),
    ),
    _sharded(
        "revision-falls",
        "A group goes on counting as before when a slot arrives: a key's revision falls, and an old cas may succeed.",
        (edit(Migration, "close", ("revision_offset=revision_offset, ", "")),),
    ),
    _sharded(
        "replica-closed-early",
        "A node closes a replica that is to move while it still votes: the group may lose its majority for good.",
        tuple(edit(Reconciler, name, (".hosts", ".replicas")) for name in ("_poll", "_is_confirmed_host")),
        faults="move-replica",
        replicas=2,
        time_s_max=5.0,
    ),
    _sharded(
        "orphan-aborted",
        "A transaction without its coordinator is given up, although some groups have committed it: money is lost.",
        (edit(Coordinator, "settle", ("verdict_of(votes.values())", "Verdict(Branch.NONE)")),),
        faults="kill-group-leader,pause-group-leader",
        workload="bank",
    ),
    _sharded(
        "orphan-left",
        "Nobody finishes a transaction whose coordinator has died: its keys can never be read or written again.",
        (put(reconciler, "ORPHANED_S", float("inf")),),
        faults="kill-group-leader",
        workload="bank",
        time_s_max=12.0,
    ),
    _sharded(
        "attempts-overlap",
        "Two attempts of a transaction do not exclude each other in the group that keeps its id: both are applied.",
        (edit(Part, "key_set", ('text_of(self.anchor.id) if self.anchor else ""', '""')),),
        faults="move-leader",
    ),
    _sharded(
        "torn-cut",
        "The groups are read one by one and not asked again: a page or a batch shows half of a transaction.",
        (edit(SnapshotReads, "verify", ("len(versions) > 1", "False")),),
        faults="delay",
        workload="bank",
    ),
    _sharded(
        "ids-stay-behind",
        "Idempotency ids do not move with their slot: a write that is sent again after a move is applied twice.",
        (edit(Migration, "_take_copy", ("in copy.answers:", "in ():")),),
    ),
    _sharded(
        "moved-key-never-expires",
        "A key loses its time to live when its slot moves: a lease or a session stays for ever.",
        (edit(Migration, "_take_copy", ("clock_ms + row.expires_ms", "0")),),
        time_s_max=15.0,
    ),
    _sharded(
        "uneven-slots",
        "The balancer is content when every group has some slots: one group keeps more than its share of the load.",
        (edit(slots, "even", ("if not surplus[source]:", "if set(groups) == set(table.slots):")),),
        time_s_max=8.0,
    ),
)
