"""A Raft group's role as a participant in two-phase commit: its votes, and the keys that it keeps locked.

Invariant: a group votes only once on a transaction, even after it has dropped its record of that transaction. Each
coordinator numbers its transactions, and the group remembers the highest number that it has dropped, called the
coordinator's *floor*. The group refuses to vote anew on a transaction at or below the floor. So a delayed ``Prepare``
does no harm, and no clock is needed.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dkv.kv.sharded.entries import Placed, Record, TxnId, Verdict, Vote, VoteKind
from dkv.kv.sharded.key_sets import KeySet

KEPT_VALUE_BYTES_MAX: Final = 64 * 1024
"""The size limit for keeping the values that a transaction has read, after the transaction has finished.

A Raft group keeps these values in case the coordinator missed the result and asks again. If they exceed this size, they
are dropped, and the repeated result has None in their place.
"""


class Prepared:
    """The two-phase commit transactions that a Raft group has voted on and not yet forgotten.

    ``records`` and ``floors`` are replicated state. ``taken`` maps a transaction's id to the keys that it currently
    locks.
    """

    def __init__(self) -> None:
        self.records: dict[TxnId, Record] = {}
        self.floors: dict[str, int] = {}
        self.taken: dict[TxnId, KeySet] = {}
        self._finished: list[TxnId] = []

    def blocks(self, key_set: KeySet) -> bool:
        return any(map(key_set.meets, self.taken.values()))

    def vote_on(self, txn: TxnId) -> Vote | None:
        """Return this Raft group's vote on the transaction, or None if it has not voted yet.

        If the transaction is so old that the group may have dropped its vote, the result is a ``FORGOTTEN`` vote.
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
        """Unlock the keys of the transactions that finished in the current log entry. Call this at the end of the
        entry.

        If the keys were unlocked earlier, another request in the same entry could write one of them. Its write and the
        transaction's write would then have the same revision.
        """
        while self._finished:
            del self.taken[self._finished.pop()]

    def forget(self, txns: Iterable[TxnId]) -> None:
        for txn in txns:
            record = self.records.get(txn)
            if record is None or record.part is None:
                self.records.pop(txn, None)
                self.floors[txn.node] = max(txn.number, self.floors.get(txn.node, -1))
