"""One participant's side of two-phase commit: the group's votes, and the keys that it locks until the finish.

Invariant: a group votes once on a transaction. When the group forgets a transaction, it raises the *floor* of that
transaction's coordinator, and refuses all of the coordinator's transactions with a number up to the floor. So a late
prepare does no harm, and no clock is needed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dkv.kv.sharded.entries import Placed, Record, TxnId, Verdict, Vote, VoteKind
from dkv.kv.sharded.key_sets import KeySet

KEPT_VALUE_BYTES_MAX: Final = 64 * 1024
"""The size limit of the values read by a finished transaction that the group keeps, in case the coordinator missed the
answer and asks again. If the values are larger, a repeated answer has None in their place.
"""


class Prepared:
    """The transactions that a group has voted on and not yet forgotten.

    ``records`` and ``floors`` are replicated state. ``taken`` has the key set of each transaction that holds keys.
    """

    def __init__(self) -> None:
        self.records: dict[TxnId, Record] = {}
        self.floors: dict[str, int] = {}
        self.taken: dict[TxnId, KeySet] = {}
        self._finished: list[TxnId] = []

    def blocks(self, key_set: KeySet) -> bool:
        return any(map(key_set.meets, self.taken.values()))

    def vote_on(self, txn: TxnId) -> Vote | None:
        """The group's vote, or None if it has not voted and still may."""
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
        """Unlock the keys of the transactions that finished in this entry. That waits for the entry's end, because
        another write of such a key in the same entry would get the same revision.
        """
        while self._finished:
            del self.taken[self._finished.pop()]

    def forget(self, txns: Iterable[TxnId]) -> None:
        for txn in txns:
            record = self.records.get(txn)
            if record is None or record.part is None:
                self.records.pop(txn, None)
                self.floors[txn.node] = max(txn.number, self.floors.get(txn.node, -1))
