"""Mutants that were written after ``chaos --budget`` was designed, and for which nothing in it was tuned.

They are measured only by ``--blind``. Their faults and workloads are guesses of where each might show, and some may
show nowhere.
"""

from __future__ import annotations

from dkv.kv.locks import Locks
from dkv.kv.sharded.migration import Migration
from dkv.kv.state_machine import KeyValue
from dkv.raft.read_index import ReadRounds, RemoteReads
from tests.zoo.mutant import Mutant, edit

_MUTANTS = (
    Mutant(
        "create-overwrites",
        "A cas that expects no key succeeds although there is one.",
        (edit(KeyValue, "_set", ("if command.cas != revision", "if command.cas and command.cas != revision")),),
    ),
    Mutant(
        "delete-ignores-its-cas",
        "A conditional delete removes a newer value.",
        (edit(KeyValue, "_delete", ("command.cas not in (ANY_REVISION, revision)", "False")),),
        workload="store",
    ),
    Mutant(
        "only-the-first-comparison",
        "A transaction checks only the first of its comparisons.",
        (edit(KeyValue, "_transact", ("(transaction.compares,", "(transaction.compares[:1],")),),
        workload="bank",
    ),
    Mutant(
        "repeated-delete-runs-again",
        "The id of a delete is not remembered: its repetition removes a newer value.",
        (edit(KeyValue, "_execute_once", ("is not _BUSY", "is not _BUSY and op is not Op.DELETE")),),
        faults="rough",
    ),
    Mutant(
        "anybody-releases",
        "A release frees the lock whoever holds it.",
        (edit(Locks, "_release", (" and lock.holder.id == command.value", "")),),
        faults="rough",
        workload="lock",
    ),
    Mutant(
        "renewal-adds-no-time",
        "A renewal is acknowledged, but the lock expires as before.",
        (edit(Locks, "_renew", (", until_ms=clock_ms + command.ttl_ms", "")),),
        faults="rough,pause",
        workload="lock",
    ),
    Mutant(
        "late-readers-join-a-round",
        "Reads that came after a round began are served at that round's index.",
        (
            edit(
                ReadRounds,
                "begin",
                ("self._waiting.append", "(self._running[-1].readers if self._running else self._waiting).append"),
            ),
        ),
        faults="delay,jitter",
    ),
    Mutant(
        "any-read-index-will-do",
        "A follower takes the answer to an earlier question for that to its latest, and reads an old state.",
        (edit(RemoteReads, "answered", ("self._asked[0].ticket <= ticket", "ticket")),),
        faults="duplicate,reorder,delay",
    ),
    Mutant(
        "move-revives-deleted-keys",
        "A key that is deleted while its slot moves is back afterwards.",
        (edit(Migration, "_take_copy", ("self._rows.disown(key)", "pass")),),
        groups=3,
        faults="move-slots",
    ),
    Mutant(
        "move-ends-before-the-freeze",
        "A slot's copy counts as complete while its old group still takes writes.",
        (edit(Migration, "next_copy", (" and self.ownership.phase is Phase.FROZEN", "")),),
        groups=3,
        faults="move-slots",
    ),
)
HELD_OUT = {mutant.name: mutant for mutant in _MUTANTS}
