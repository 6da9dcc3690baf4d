"""``perform`` runs one operation with a system's client and records it. All of the testbed's own clients call it.

Append, add and increment are implemented as loops of a read and a cas (compare-and-set). The history records such a
loop as one operation, without its reads. Only an ``IncrClient`` increments by one request.
"""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.faults.plan.workloads import BANK, LIST_APPEND, STORE, TXN, Workload
from dkv_harness.history.events import EventType
from dkv_harness.interfaces import Client, Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.clients.dkv_incr import IncrClient
from dkv_harness.systems.clients.dkv_txn import PARTS, TxnClient
from dkv_harness.workloads import bank, list_append, transactions
from dkv_harness.workloads.recorder import Actor
from dkv_harness.workloads.revision_order import Order

ATTEMPTS_MAX = 20
"""The most attempts of a read-and-cas loop. If all fail, the operation ends with CONTENTION and was not applied."""
CONTENTION = "CONTENTION"
CAS_MISMATCH = "CAS_MISMATCH"
ABSENT: Final = Version(None, 0)


@dataclass
class Known:
    """The latest version of each key that any client has seen. The next compare-and-set on the key expects that
    version.

    All clients share this object. Otherwise their compare-and-set operations would hardly ever succeed. ``order``
    checks that the writes' revisions increase in real-time order. If ``cas_creates`` is false, a compare-and-set on a
    key that is believed to be absent becomes a plain write.
    """

    versions: dict[str, Version] = field(default_factory=dict)
    order: Order = field(default_factory=Order)
    cas_creates: bool = True

    def saw(self, key: str, version: Version) -> None:
        if version.token >= self.versions.get(key, ABSENT).token or version.value is None:
            self.versions[key] = version


class Call:
    """An operation that is ready to run.

    ``invoked`` is the value that the history records for the invocation, and ``run`` returns the value for the
    completion. ``effect`` is whether the operation may change the store.
    """

    def __init__(self, invoked: Any, run: Callable[[], Awaitable[Any]], effect: bool = True) -> None:
        self.invoked = invoked
        self.run = run
        self.effect = effect


async def perform(operation: PlannedOperation, model: str, client: Client, actor: Actor, known: Known) -> EventType:
    """Run one operation, record it, and return how it ended. Only ``NotApplied`` and ``Unknown`` are caught."""
    f = operation.f
    key = operation.key
    if model == "store":
        f, call = _store_call(operation, client, known)
    elif model == "bank":
        call = _bank_call(operation, client)
    elif model == "transactions":
        f = "txn"
        call = _list_append_call(operation, client)
    else:
        if f == "cas" and not known.cas_creates and known.versions.get(key, ABSENT).value is None:
            f = "write"
        call = _call(f, operation, model, client, known)
    actor.invoke(f, key, call.invoked)
    try:
        value = await call.run()
    except NotApplied as error:
        code = CAS_MISMATCH if isinstance(error, Mismatch) else error.code
        return actor.end(EventType.FAIL, f, key, call.invoked, error.node or client.node, code)
    except Unknown as error:
        # A read changes nothing, so one without an answer can be recorded as failed.
        end = EventType.INFO if call.effect else EventType.FAIL
        return actor.end(end, f, key, call.invoked, error.node or client.node, error.code)
    return actor.end(EventType.OK, f, key, value, client.node)


def _call(f: str, operation: PlannedOperation, model: str, client: Client, known: Known) -> Call:
    key = operation.key
    value = operation.value
    if f == "read":
        return Call(None, lambda: _read(client, key, model, known), effect=False)
    if f == "delete":
        return Call(None, lambda: _delete(client, key, known))
    if f == "write":
        return Call(value, lambda: _write(client, key, str(value), known))
    if f == "cas":
        expected = known.versions.get(key, ABSENT)
        return Call([expected.value, value], lambda: _cas(client, key, expected, str(value), known))
    if isinstance(client, IncrClient):
        return Call(value, lambda: _increment(client, key, int(str(value)), known))
    change = _CHANGES[f]
    return Call(value, lambda: _loop(client, key, value, change, known))


def stored_keys(key: str, workload: Workload) -> list[str]:
    """Return the keys of the store that one key of the plan stands for in this workload."""
    names = {TXN: PARTS, STORE: transactions.NAMES, BANK: bank.ACCOUNTS, LIST_APPEND: list_append.LISTS}
    return [f"{key}/{name}" for name in names.get(workload, ())] or [key]


def _list_append_call(operation: PlannedOperation, client: Client) -> Call:
    steps = list_append.draw(operation)
    return Call(steps, lambda: list_append.transact(client, steps), effect=list_append.mutates(steps))


def _bank_call(operation: PlannedOperation, client: Client) -> Call:
    if operation.f == "read":
        return Call(None, lambda: bank.balances(client, operation.key), effect=False)
    asked = bank.draw(operation)
    return Call(asked, lambda: bank.transfer(client, operation.key, asked))


def _store_call(operation: PlannedOperation, client: Client, known: Known) -> tuple[str, Call]:
    assert isinstance(client, TxnClient), "the store workload is planned only for a system with transactions"
    f, asked, revisions = transactions.draw(operation, known.versions)

    async def scan() -> Any:
        page = await client.page(**asked)
        for key, version in page:
            known.saw(key, version)
        return [[key, version.value] for key, version in page]

    async def transact() -> Any:
        before = {key: known.order.before(key) for key in stored_keys(operation.key, STORE)}
        answer, changed = await client.transact(asked, revisions)
        for key, version in changed.items():
            known.saw(key, version)
            if version.token:
                known.order.acknowledged(before[key], key, version.token, client.node)
        return answer

    if operation.f == "batch":
        return f, Call(asked, lambda: client.batch(asked))
    if f == "scan":
        return f, Call(asked, scan, effect=False)
    return f, Call(asked, transact if f == "txn" else lambda: client.delete_prefix(asked))


async def _read(client: Client, key: str, model: str, known: Known) -> Any:
    version = await client.read(key)
    known.saw(key, version)
    return shown(version.value, model)


async def _write(client: Client, key: str, value: str, known: Known) -> Any:
    before = known.order.before(key)
    version = await client.write(key, value)
    known.order.acknowledged(before, key, version.token, client.node)
    known.saw(key, version)
    return value


async def _cas(client: Client, key: str, expected: Version, value: str, known: Known) -> Any:
    before = known.order.before(key)
    try:
        version = await client.cas(key, expected, value)
    except Mismatch as error:
        mismatch = error
    else:
        known.order.acknowledged(before, key, version.token, client.node)
        known.saw(key, version)
        return [expected.value, value]
    # The stored version is stale. Read the key again, or the next cas would fail too.
    if known.versions.get(key, ABSENT) == expected:
        known.saw(key, await _seen(client, key, expected))
    raise mismatch


async def _seen(client: Client, key: str, otherwise: Version) -> Version:
    try:
        return await client.read(key)
    except NotApplied, Unknown:
        return otherwise


async def _delete(client: Client, key: str, known: Known) -> Any:
    there = await client.delete(key)
    known.versions[key] = ABSENT
    return there


async def _increment(client: IncrClient, key: str, by: int, known: Known) -> Any:
    before = known.order.before(key)
    revision = await client.increment(key, by)
    known.order.acknowledged(before, key, revision, client.node)
    return by


async def _loop(client: Client, key: str, value: Any, change: Callable[[str | None, Any], str], known: Known) -> Any:
    for _ in range(ATTEMPTS_MAX):
        before = known.order.before(key)
        try:
            version = await client.read(key)
        except Unknown as error:  # Nothing was written yet.
            raise NotApplied(error.code, error.node) from error
        try:
            written = await client.cas(key, version, change(version.value, value))
        except Mismatch:
            continue
        known.order.acknowledged(before, key, written.token, client.node)
        return value
    raise NotApplied(CONTENTION, client.node)


def _appended(text: str | None, element: Any) -> str:
    return json.dumps([*(json.loads(text) if text else []), element], separators=(",", ":"))


def _incremented(text: str | None, by: int) -> str:
    return str(int(text or 0) + by)


_CHANGES: dict[str, Callable[[str | None, Any], str]] = {
    "append": _appended,
    "add": _appended,
    "increment": _incremented,
}


def shown(text: str | None, model: str) -> Any:
    """Convert a stored value to the form that the checker's models use: a list, a number, or the text itself."""
    if model in ("append", "set"):
        return json.loads(text) if text else []
    return int(text or 0) if model == "counter" else text
