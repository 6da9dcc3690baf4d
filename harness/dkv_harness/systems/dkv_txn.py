"""dkv's transactions and pages: as they are for the store workload, and as registers of three keys for txn.

Every write sets the three keys of a register to one value in one transaction; a read takes them from one page of a
scan, or from one batch. So all that the testbed knows of registers judges transactions as well. If a transaction took
effect in part, or a page were of two states, a read would see different values: it returns all of them, which nobody
wrote.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count
from typing import Any, TypeVar

from dkv.client import Answer, Delete, DkvError, Get, Item, Set, TxnFailed
from dkv_harness.history.requests import LOST
from dkv_harness.system import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Conflict, Transaction
from dkv_harness.systems.dkv_client import DkvClient

T = TypeVar("T")

ABSENT = Version(None, 0)
PARTS = ("a", "b", "c")
CAS_MISMATCH = "CAS_MISMATCH"
PAGE_KEYS = 100
"""It is more than any prefix of a workload has."""
Transacted = tuple[dict[str, Any], dict[str, Version]]
"""The answer as a history writes it, and the new versions of the keys that were changed."""


class TxnClient(DkvClient):
    """See ``system.Client``."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._turns = count()

    async def read(self, key: str) -> Version:
        return whole(await self.snapshot(f"{key}/", parts_of(key)))

    async def snapshot(self, prefix: str, keys: Sequence[str]) -> list[Version]:
        """Keys under one prefix as of one moment, in turn from a page and from a batch."""
        if next(self._turns) % 2:
            return await self.versions(keys)
        self.node = None  # a page does not tell who gave it
        items = await self._do(self._scan(prefix))
        return [Version(str(items[key].value), items[key].revision) if key in items else ABSENT for key in keys]

    async def versions(self, keys: Sequence[str]) -> list[Version]:
        """From one batch."""

        async def ask() -> list[Version]:
            return [_told(answer) for answer in await self._client.batch([Get(key) for key in keys])]

        return await self._do(ask())

    async def _scan(self, prefix: str) -> dict[str, Item]:
        return {item.key: item async for item in self._client.scan(prefix)}

    async def write(self, key: str, value: str) -> Version:
        done = await self._do(self._client.txn().then(*_sets(key, value)).commit())
        return Version(value, done.answers[0].revision)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        first = parts_of(key)[0]
        txn = self._client.txn().compare(first, revision=expected.token)
        done = await self._do(txn.then(*_sets(key, value)).otherwise(Get(first)).commit())
        if not done:
            raise Mismatch(CAS_MISMATCH, self.node)
        return Version(value, done.answers[0].revision)

    async def delete(self, key: str) -> bool | None:
        parts = parts_of(key)
        txn = self._client.txn().compare(parts[-1], exists=True)
        done = await self._do(txn.then(*map(Delete, parts)).otherwise(Get(parts[0])).commit())
        return done.succeeded

    async def page(self, prefix: str, after: str = "", limit: int = PAGE_KEYS) -> list[tuple[str, Version]]:
        """The first page of a scan, which is one state."""

        async def first() -> list[tuple[str, Version]]:
            items = []
            async for item in self._client.scan(prefix, after=after, page_size=limit):
                items.append((item.key, Version(str(item.value), item.revision)))
                if len(items) == limit:
                    break
            return items

        self.node = None
        return await self._do(first())

    async def delete_prefix(self, prefix: str) -> int:
        """Returns how many keys went."""
        self.node = None
        return await self._do(self._client.delete_prefix(prefix))

    async def transact(self, asked: Mapping[str, Any], revisions: Mapping[str, int]) -> Transacted:
        """Send a transaction as a history writes it. The keys in ``revisions`` are compared by these."""
        self.node = None
        return await self._do(self._transact(asked, revisions))

    async def in_transaction(self, body: Callable[[Transaction], Awaitable[T]], *, mutates: bool = True) -> T:
        """See ``adapter.Transactor``."""
        transaction = _Optimistic(self)
        try:
            result = await body(transaction)
        except Unknown as error:  # Nothing was written yet.
            raise NotApplied(error.code, error.node) from error
        await transaction.commit()
        return result

    async def _transact(self, asked: Mapping[str, Any], revisions: Mapping[str, int]) -> Transacted:
        txn = self._client.txn().then(*map(_command, asked["then"]))
        if "else" in asked:
            txn = txn.otherwise(*map(_command, asked["else"]))
        for key, relation, value in asked.get("compare", ()):
            if key in revisions:
                txn = txn.compare(key, relation, revision=revisions[key])
            elif value is None:
                txn = txn.compare(key, exists=relation == "!=")
            else:
                txn = txn.compare(key, relation, value=value)
        try:
            done = await txn.commit()
        except TxnFailed:
            return {"succeeded": False, "results": []}, {}
        results, changed = list[Any](), {}
        for (f, key, *value), answer in zip(asked.get("then" if done else "else", ()), done.answers, strict=False):
            if f == "r":
                results.append(LOST if answer.is_lost else answer.val)
            else:
                results.append(answer.found if f == "d" else None)
                changed[key] = Version(None, 0) if f == "d" else Version(value[0], answer.revision)
        return {"succeeded": done.succeeded, "results": results}, changed


class _Optimistic(Transaction):
    """Keeps its writes until the commit, which succeeds if no key that was read has changed since."""

    def __init__(self, client: TxnClient) -> None:
        self._client = client
        self._read: dict[str, Version] = {}
        self._written: dict[str, str] = {}

    async def read(self, key: str) -> str | None:
        if key in self._written:
            return self._written[key]
        if key not in self._read:
            (self._read[key],) = await self._client.versions([key])
        return self._read[key].value

    async def write(self, key: str, value: str) -> None:
        self._written[key] = value

    async def commit(self) -> None:
        then = [["w", key, value] for key, value in self._written.items()] or [["r", min(self._read)]]
        asked = {"compare": [[key, "=", None] for key in self._read], "then": then}
        answer, _ = await self._client.transact(asked, {key: its.token for key, its in self._read.items()})
        if not answer["succeeded"]:
            raise Conflict(node=self._client.node)


def _command(told: Sequence[str]) -> dict[str, Any]:
    f, key, *value = told
    return Set(key, value[0]) if f == "w" else Get(key) if f == "r" else Delete(key)


def parts_of(key: str) -> list[str]:
    """The keys of one register."""
    return [f"{key}/{part}" for part in PARTS]


def _sets(key: str, value: str) -> list[dict[str, Any]]:
    return [Set(part, value) for part in parts_of(key)]


def _told(answer: Answer | DkvError) -> Version:
    if isinstance(answer, DkvError):
        raise answer
    return ABSENT if answer.val is None else Version(str(answer.val), answer.revision)


def whole(found: Sequence[Version]) -> Version:
    """Of equal parts their value; else all of them, as no write has it.

    The revision is the first part's: parts in different groups have different ones.
    """
    if len({each.value for each in found}) == 1:
        return found[0]
    return Version("|".join("nothing" if each.value is None else each.value for each in found), 0)
