"""A Raft group's role as a participant in two-phase commit: its votes, and the keys that it keeps locked.

Invariant: a group votes only once on a transaction. For each coordinator, the group keeps a *floor*: the highest number
of any transaction of that coordinator that it has forgotten. It refuses all transactions of that coordinator whose
number is at or below the floor. So a delayed ``Prepare`` does no harm, and no clock is needed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dkv.kv.sharded.entries import Placed, Record, TxnId, Verdict, Vote, VoteKind
from dkv.kv.sharded.key_sets import KeySet

KEPT_VALUE_BYTES_MAX: Final = 64 * 1024
"""The maximum size of the read values that a Raft group keeps after it has finished a transaction.

They are kept in case the coordinator missed the result and asks again. If the values are larger, the repeated result
has None in their place.
"""


class Prepared:
    """The two-phase commit transactions that a Raft group has voted on and not yet forgotten.

    ``records`` and ``floors`` are replicated state. ``taken`` maps each transaction that currently locks keys to those
    keys.
    """

    def __init__(self) -> None:
        self.records: dict[TxnId, Record] = {}
        self.floors: dict[str, int] = {}
        self.taken: dict[TxnId, KeySet] = {}
        self._finished: list[TxnId] = []

    def blocks(self, key_set: KeySet) -> bool:
        return any(map(key_set.meets, self.taken.values()))

    def vote_on(self, txn: TxnId) -> Vote | None:
        """Return this group's vote on the transaction, or None if the group has not voted yet and is still
        allowed to.
        """
        if (record := self.records.get(txn)) is not None:
            return record.vote
        floor = self.floors.get(txn.node, -1)
        return Vote(VoteKind.FORGOTTEN, floor=floor) if txn.number <= floor else None

    def add(self, record: Record, key_set: KeySet | None = None) -> Vote:
        assert record.txn not in self.records, f"a second vote on {record.txn}"
        self.records[record.txn] = record
        if record.part is not None:
            self.taken[record.txn] = key_set or record.part.key_set()
        return record.vote

    def finish(self, record: Record, verdict: Verdict, results: Placed) -> None:
        sizes = {place: len(result.value) for place, result in results if isinstance(result.value, str | bytes)}
        if sum(sizes.values()) > KEPT_VALUE_BYTES_MAX:
            results = [(place, replace(each, value=None) if sizes.get(place) else each) for place, each in results]
        self.records[record.txn] = replace(record, part=None, results=results, verdict=verdict)
        self._finished.append(record.txn)

    def close(self) -> None:
        """Unlock the keys of the transactions that finished in the current log entry. Call this at the entry's end.

        The keys are not unlocked earlier, because another write of such a key in the same entry would get the same
        revision.
        """
        while self._finished:
            del self.taken[self._finished.pop()]

    def forget(self, txns: Iterable[TxnId]) -> None:
        for txn in txns:
            record = self.records.get(txn)
            if record is None or record.part is None:
                self.records.pop(txn, None)
                self.floors[txn.node] = max(txn.number, self.floors.get(txn.node, -1))
