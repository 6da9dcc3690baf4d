"""A client for dkv's transactions and scans, for the workloads ``store`` and ``txn``.

``store`` uses transactions, scans and batches directly. ``txn`` stores each register in three keys. A write sets all
three to the same value in one transaction. A read gets all three from one page of a scan, or from one batch.

If a transaction was applied only in part, or a page mixed two states, a read sees different values in the three keys.
It then returns them joined, which is a value that was never written. So the testbed's ordinary checks of registers also
detect broken transactions.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count
from typing import Any

from dkv.client import Answer, Delete, DkvError, Get, Set, TxnFailed
from dkv.client.requests.txn import Txn
from dkv_harness.history.requests import LOST
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import Conflict, Transaction
from dkv_harness.systems.clients.dkv_client import DkvClient

ABSENT = Version(None, 0)
PARTS = ("a", "b", "c")
CAS_MISMATCH = "CAS_MISMATCH"
PAGE_KEYS = 100
"""The default page size of a scan. No workload has that many keys under one prefix."""
Transacted = tuple[dict[str, Any], dict[str, Version]]
"""A transaction's answer in the history's format, and the new versions of the keys that it changed."""


class TxnClient(DkvClient):
    """An ``interfaces.Client`` whose registers are three keys each. It also offers dkv's transactions and scans."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._rotation = count()

    async def read(self, key: str) -> Version:
        return whole(await self.snapshot(f"{key}/", parts_of(key)))

    async def snapshot(self, prefix: str, keys: Sequence[str]) -> list[Version]:
        """Read ``keys``, which lie under ``prefix``, atomically. Calls alternate between a scan's page and a batch."""
        if next(self._rotation) % 2:
            return await self.versions(keys)
        found = dict(await self.page(prefix))
        return [found.get(key, ABSENT) for key in keys]

    async def versions(self, keys: Sequence[str]) -> list[Version]:
        """Read these keys in one batch."""

        async def ask() -> list[Version]:
            return [_version(answer) for answer in await self._batch([Get(key) for key in keys])]

        return await self._do(ask())

    async def batch(self, commands: Sequence[Sequence[str]]) -> list[list[Any]]:
        """Send gets and writes as one batch, and return each command with its result. Both use the history's format.

        A get whose answer was lost is returned without a result, because it is not even known whether the key existed.
        """
        results = list[list[Any]]()
        self.node = None
        answers = await self._do(self._batch([*map(_command, commands)]))
        for (f, key, *value), answer in zip(commands, answers, strict=True):
            if isinstance(answer, DkvError) and f != "r":
                raise Unknown(answer.code, self.node)
            if f == "w" or isinstance(answer, DkvError) or answer.is_lost:
                results.append([f, key, *value])
            else:
                results.append([f, key, answer.val if f == "r" else answer.found])
        return results

    async def _batch(self, commands: Sequence[dict[str, Any]]) -> Sequence[Answer | DkvError]:
        return await self._client.batch(commands)

    def _txn(self) -> Txn[Any]:
        return self._client.txn()

    async def write(self, key: str, value: str) -> Version:
        done = await self._do(self._txn().then(*_sets(key, value)).commit())
        return Version(value, done.answers[0].revision)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        first = parts_of(key)[0]
        txn = self._txn().compare(first, revision=expected.token)
        done = await self._do(txn.then(*_sets(key, value)).otherwise(Get(first)).commit())
        if not done:
            raise Mismatch(CAS_MISMATCH, self.node)
        return Version(value, done.answers[0].revision)

    async def delete(self, key: str) -> bool | None:
        parts = parts_of(key)
        txn = self._txn().compare(parts[-1], exists=True)
        done = await self._do(txn.then(*map(Delete, parts)).otherwise(Get(parts[0])).commit())
        return bool(done)

    async def page(self, prefix: str, after: str = "", limit: int = PAGE_KEYS) -> list[tuple[str, Version]]:
        """Return the first page of a scan, which shows one state of the store."""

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
        """Delete all keys under a prefix, and return how many there were."""
        self.node = None
        return await self._do(self._client.delete_prefix(prefix))

    async def transact(self, asked: Mapping[str, Any], revisions: Mapping[str, int]) -> Transacted:
        """Send a transaction given in the history's format. The keys in ``revisions`` are compared by revision."""
        self.node = None
        return await self._do(self._transact(asked, revisions))

    async def in_transaction[T](self, body: Callable[[Transaction], Awaitable[T]], *, mutates: bool = True) -> T:
        """Run ``body`` in an optimistic transaction and commit (``adapter.Transactor``)."""
        transaction = _Optimistic(self)
        try:
            result = await body(transaction)
        except Unknown as error:  # Nothing was written yet.
            raise NotApplied(error.code, error.node) from error
        await transaction.commit()
        return result

    async def _transact(self, asked: Mapping[str, Any], revisions: Mapping[str, int]) -> Transacted:
        txn = self._txn().then(*map(_command, asked["then"]))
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
        results = list[Any]()
        changed = {}
        for (f, key, *value), answer in zip(asked.get("then" if done else "else", ()), done.answers, strict=False):
            if f == "r":
                results.append(LOST if answer.is_lost else answer.val)
            else:
                results.append(answer.found if f == "d" else None)
                changed[key] = Version(None, 0) if f == "d" else Version(value[0], answer.revision)
        return {"succeeded": done.succeeded, "results": results}, changed


class _Optimistic(Transaction):
    """A transaction that buffers its writes. The commit succeeds if no key that was read has changed since."""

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


def _command(micro: Sequence[str]) -> dict[str, Any]:
    f, key, *value = micro
    return Set(key, value[0]) if f == "w" else Get(key) if f == "r" else Delete(key)


def parts_of(key: str) -> list[str]:
    """Return the three keys of a register."""
    return [f"{key}/{part}" for part in PARTS]


def _sets(key: str, value: str) -> list[dict[str, Any]]:
    return [Set(part, value) for part in parts_of(key)]


def _version(answer: Answer | DkvError) -> Version:
    if isinstance(answer, DkvError):
        raise answer
    return ABSENT if answer.val is None else Version(str(answer.val), answer.revision)


def whole(found: Sequence[Version]) -> Version:
    """Combine the versions of a register's three keys into one version.

    If the keys have the same value, that is the result. Otherwise the values are joined, which gives a value that was
    never written, so the checker reports it. The revision is that of the first key, because keys in different Raft
    groups have different revisions.
    """
    if len({each.value for each in found}) == 1:
        return found[0]
    return Version("|".join("nothing" if each.value is None else each.value for each in found), 0)
