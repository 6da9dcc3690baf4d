"""Mutants that answer wrongly: reads that are too old or too new, and a state machine that does something else."""

import sys
from collections.abc import Callable, Iterator
from unittest import mock

from dkv.api.routes.txn import TxnRoutes
from dkv.errors import DkvError
from dkv.kv import transactions
from dkv.kv.commands import Command, Op, Result, Row
from dkv.kv.idempotency import IdempotencyTable
from dkv.kv.locks import Locks
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.read_index import Readers
from dkv.raft.waiters import Waiter
from dkv.store.contract import InspectReply, ReadReply
from dkv.store.group import GroupStore, Read, Write
from tests.zoo.mutant import Mutant, edit, wrap

GoOn = Callable[[GroupStore, Read], None]
Transact = Callable[[KeyValue, Command], Result]
TakeServed = Callable[[Readers, int], list[tuple[Ticket, int]]]

LEADS = "(view := queue.view()).leader is not None and view.leader.id == view.node"
JOINED_INDEX = 30
"""Of the log by which a new cluster is complete: a node that reads too soon does not find itself among its members."""


class _Dirty:
    """In front of a read's ticket: what is in the log already counts as written."""

    def __init__(self, store: GroupStore, read: Read) -> None:
        self._store, self._keys, self._ticket = store, read.keys, read.ticket

    def complete(self, reply: ReadReply | InspectReply) -> None:
        if isinstance(reply, InspectReply):  # a page, which this bug leaves alone
            self._ticket.complete(reply)
            return
        waiting = self._store._host.waiters._waiting
        writes = [w for w in waiting if isinstance(w, Write) and w.appended and not w.done]
        pending = {command.key: command for write in writes for command in write.commands if command.op is Op.SET}
        rows = [
            Row(pending[key].value, reply.index + 1) if key in pending else row
            for key, row in zip(self._keys, reply.rows, strict=True)
        ]
        self._ticket.complete(ReadReply(rows, reply.index, reply.level))

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


def _with_uncommitted(finish_read: GoOn) -> GoOn:
    def dirty(self: GroupStore, read: Read) -> None:
        if not isinstance(read.ticket, _Dirty):
            read.ticket = _Dirty(self, read)
        finish_read(self, read)

    return dirty


def _without_ids(freeze: Callable[[KeyValue], Iterator[bytes]]) -> Callable[[KeyValue], Iterator[bytes]]:
    def frozen(self: KeyValue) -> Iterator[bytes]:
        # The blocks and their digest are fixed in this call, whenever they are written.
        answered, self._answered = self._answered, IdempotencyTable()
        try:
            return freeze(self)
        finally:
            self._answered = answered

    return frozen


def _at_once(take_served: TakeServed) -> TakeServed:
    def hasty(self: Readers, applied_index: int) -> list[tuple[Ticket, int]]:
        return take_served(self, sys.maxsize if applied_index > JOINED_INDEX else applied_index)

    return hasty


def _comparing_late(transact: Transact) -> Transact:
    first_failure, former = transactions.first_failure, dict[str, Row | None]()

    def late(self: KeyValue, command: Command) -> Result:
        stale = dict(former)
        former.clear()
        former.update((key, self.get(key)) for key in transactions.keys_written(command))
        with mock.patch.object(
            transactions, "first_failure", lambda these, get: first_failure(these, lambda key: stale.get(key, get(key)))
        ):
            return transact(self, command)

    return late


READS = (
    Mutant(
        "deposed-leader-answers-transactions",
        "A transaction that only reads returns old values from a leader that was paused or cut off.",
        (edit(TxnRoutes, "_read", ("Level.LINEARIZABLE", f"Level.WEAK if {LEADS} else Level.LINEARIZABLE")),),
        faults="isolate-leader,pause-followers",
    ),
    Mutant(
        "stale-leader-read",
        "A leader answers linearizable reads from its own state without asking anybody: one that was deposed and does "
        "not know it yet shows old values.",
        (
            edit(
                GroupStore,
                "_begin",
                ("is _LINEARIZABLE:", "is _LINEARIZABLE and not self._replica.is_leader:"),
            ),
        ),
        faults="isolate-leader,pause-followers",
    ),
    Mutant(
        "stale-follower-read",
        "Every node answers linearizable reads from its own state: a follower that is behind shows old values.",
        (edit(GroupStore, "_begin", ("is _LINEARIZABLE:", "is _LINEARIZABLE and not read.keys:")),),
    ),
    Mutant(
        "stale-page",
        "A page of a scan shows the state of the node that was asked, however old.",
        (edit(GroupStore, "inspect", ("return self._begin(read)", "return self.finish_read(read)")),),
        workload="txn",
    ),
    Mutant(
        "read-index-without-a-round",
        "The leader gives out its commit index as a read index without hearing from a majority that it still leads.",
        (),
        rule="a read needs a round",
        faults="isolate-leader,pause-followers",
    ),
    Mutant(
        "read-before-the-first-entry",
        "A new leader serves reads before an entry of its term is committed: it does not know yet what its predecessor "
        "has acknowledged.",
        (),
        rule="a read waits for the term's first entry",
        nodes=5,
        faults="slow-election,leader-hunt",
    ),
    Mutant(
        "read-before-applied",
        "A read does not wait until its index is applied here: it shows a value from before it began.",
        (wrap(Readers, "take_served", _at_once),),
        faults="late-entries",
    ),
    Mutant(
        "answer-to-an-earlier-life",
        "A restarted follower takes the answer to a question of its former life for the answer to its own: the index "
        "may be too old, and so is the read.",
        (),
        rule="an answer is one to a question of this life",
        faults="second-life",
    ),
    Mutant(
        "dirty-read",
        "The leader shows writes that are not committed yet: what was read may never have happened.",
        (wrap(GroupStore, "finish_read", _with_uncommitted),),
    ),
)

DATA = (
    Mutant(
        "retry-applied-twice",
        "An id is not remembered: a write that is sent again after a lost answer is done twice, and undoes what came "
        "in between.",
        (),
        rule="an id takes effect once",
        faults="lost-answers",
        workload="append",
    ),
    Mutant(
        "increment-counts-twice",
        "An increment's id is not looked up: one that is sent again after a lost answer is added again.",
        (edit(KeyValue, "execute", ("id else self._change", "id and command.op is not Op.INCR else self._change")),),
        faults="rough,kill",
        workload="incr",
    ),
    Mutant(
        "timeout-told-as-refusal",
        "A write that ran out of time is reported as certainly not done, though it is in the log: it takes effect "
        "behind the user's back.",
        (edit(Waiter, "expire", ("if self.appended:", "if False:")),),
        faults="hasty-leader",
    ),
    Mutant(
        "lost-delete",
        "A delete says that it is done and deletes nothing.",
        (edit(KeyValue, "_delete", ("self._rows.remove(command.key)", "pass")),),
    ),
    Mutant(
        "cas-without-condition",
        "A compare-and-set stores its value whatever is there: of two users who both read and write, one loses.",
        (edit(KeyValue, "_set", ("if command.cas != revision:", "if False:")),),
    ),
    Mutant(
        "txn-without-comparison",
        "A transaction does not look at what it is to compare: it takes a seat that is taken.",
        (edit(KeyValue, "_transact", ("transactions.first_failure(transaction.compares, self.get)", "None")),),
        workload="txn",
    ),
    Mutant(
        "txn-in-part",
        "A transaction leaves its last command out: money is taken from one account and given to nobody.",
        (edit(KeyValue, "_transact", ("for each in branch]", "for each in (*branch[:-1], *branch[:1])]")),),
        workload="txn",
    ),
    Mutant(
        "txn-wrong-branch",
        "A transaction takes its then branch as soon as the first comparison holds: a second guard protects nothing.",
        (edit(KeyValue, "_transact", ("(transaction.compares, self.get)", "(transaction.compares[:1], self.get)")),),
        workload="store",
    ),
    Mutant(
        "txn-compares-stale-state",
        "A transaction compares with what the keys held before the transaction ahead of it: two users take one seat.",
        (wrap(KeyValue, "_transact", _comparing_late),),
        workload="store",
    ),
    Mutant(
        "txn-else-without-delete",
        "The else branch of a transaction answers its deletes and leaves them out: what was cleaned up is still there.",
        (
            edit(
                KeyValue,
                "_transact",
                (
                    "self.execute(each)",
                    "Result(_OK, 0, self.get(each.key) is not None) "
                    "if failed is not None and each.op is Op.DELETE else self.execute(each)",
                ),
            ),
        ),
        workload="store",
    ),
    Mutant(
        "lock-for-everybody",
        "Whoever asks for a lock is given it, though somebody else holds it: two do at once what only one may do.",
        (edit(Locks, "_acquire", ("elif lock.holder.id == claim.id:", "elif True:")),),
        workload="lock",
    ),
    Mutant(
        "snapshot-without-sessions",
        "A snapshot leaves the answered ids out: whoever starts from it does a repeated write a second time.",
        (wrap(KeyValue, "freeze", _without_ids),),
        faults="kill",
    ),
    Mutant(
        "apply-by-local-clock",
        "Each node takes its own clock for the entry's time: keys expire at different moments on different nodes, and "
        "a change of the leader brings some back.",
        (
            edit(
                KeyValue,
                "apply",
                ("self.applied_index = index", "import time\n    self.applied_index = index"),
                ("self.clock_ms = batch.time_ms", "self.clock_ms = time.time_ns() // 1_000_000"),
            ),
        ),
    ),
)

SERVING = (*READS, *DATA)
