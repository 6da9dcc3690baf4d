"""Turns a history into *footprints*, the form in which weaker consistency models are checked.

A transaction's footprint is its write set and its read set: the keys that it wrote, and the writes that each of its
reads may have seen (the read's *sources*). An operation on one key is a transaction of its own. A read that no
committed write explains is reported here already, as ``BadRead``.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import Any

from dkv_harness.checker.actions import Model, value_of
from dkv_harness.checker.programs import Observation, Program, Put, programs_of
from dkv_harness.checker.transactions import READS, appends_only, is_transactional
from dkv_harness.checker.words import answerer, reading, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.requests import WIDE

SOURCES_MAX = 5_000_000
"""The limit on the number of (read, write that it may have seen) pairs in a history. This many take seconds."""
ABORTED = "G1a (aborted read)"
INTERMEDIATE = "G1b (intermediate read)"
GARBAGE = "garbage read"
INTERNAL = "internal inconsistency"
INCOMPATIBLE = "incompatible order"
DUPLICATE = "duplicate elements"
REASONS = {
    ABORTED: "but the transaction that wrote it failed",
    INTERMEDIATE: "which shows only a part of what one transaction did to that key",
    GARBAGE: "but nobody else wrote that, and it was not given as an initial value",
    INTERNAL: "which contradicts the rest of the same transaction",
    INCOMPATIBLE: "which does not fit the order of its elements elsewhere",
    DUPLICATE: "which has an element twice that was appended once",
}


@dataclass(slots=True, eq=False)
class Read:
    """A transaction's read of one key.

    ``sources`` are the transactions that may have written the value, with None for the initial value. If the value is a
    list, ``earlier`` has the transactions that appended its earlier elements. ``words`` is a description of the read
    for an explanation.
    """

    key: Any
    sources: Sequence[Transaction | None]
    words: str
    earlier: Sequence[Transaction] = ()


@dataclass(slots=True, eq=False)
class Transaction:
    """The writes and reads of one operation.

    If it is not ``certain`` to have committed, it counts as committed only if another transaction read its writes.
    """

    operation: Operation
    certain: bool
    writes: dict[Any, Any]
    reads: list[Read] = field(default_factory=list)


@dataclass(slots=True)
class Footprints:
    """The transactions of a history, each with its reads and writes.

    ``lists`` has for each key the transactions that appended to it, in the order that reads revealed. If ``exact`` is
    false, some of the history's information is left out. The footprints can then prove that a consistency model is
    violated, but not that it holds.
    """

    transactions: Sequence[Transaction]
    lists: dict[Any, list[Transaction]] = field(default_factory=dict)
    exact: bool = True

    def reads(self, *, ambiguous: bool = True) -> dict[Transaction, list[Read]]:
        """Return each transaction's reads, except those whose value may come from a transaction outside this set.

        If the set is only a part of a history, such reads could look like violations although they are not. If
        ``ambiguous`` is false, reads with several possible writers are left out too.
        """
        here = {None, *self.transactions}
        return {
            each: [
                read for read in each.reads if (ambiguous or len(read.sources) == 1) and here.issuperset(read.sources)
            ]
            for each in self.transactions
        }

    def versions(self) -> Iterator[tuple[Transaction, Transaction, Any]]:
        """Yield (earlier, later, key) for the transactions whose appends to ``key`` are known to be in that order.

        An append that was never read comes after all appends that were read.
        """
        here = set(self.transactions)
        chains = {key: [each for each in chain if each in here] for key, chain in self.lists.items()}
        seen = {key: set(chain) for key, chain in chains.items()}
        for key, chain in chains.items():
            yield from ((first, second, key) for first, second in pairwise(chain) if first is not second)
        for each in self.transactions:
            yield from ((chains[key][-1], each, key) for key in each.writes if seen.get(key) and each not in seen[key])


class BadRead(Exception):
    """Raised for a read that violates every consistency model, whatever the order of the transactions was."""

    def __init__(self, name: str, words: str, reader: Operation, *others: Operation) -> None:
        super().__init__(f"{answerer(reader)} {words}, {REASONS[name]}")
        self.name = name
        self.operations = (*others, reader)


def footprints_of(model: Model, operations: Sequence[Operation]) -> Footprints:
    """Return the read and write sets of a history's transactions.

    Raises BadRead for a read that no committed write explains, and HistoryError if the history does not show which
    write each read saw.
    """
    if model.name == "append" or (is_transactional(model) and appends_only(operations)):
        return _Lists(operations).footprints()
    if model.name == "kv":
        if any(each.f == "append" or (each.f != "put" and each.known and each.result is None) for each in operations):
            raise HistoryError(
                "weaker consistency models cannot be checked for strings that are appended to, or are read as null"
            )
    elif model.name not in ("register", "transactions", "store"):
        raise HistoryError(
            "weaker consistency models can be checked only for registers and lists, but this history is checked with "
            f"the {model.name} model"
        )
    return _Registers(model, operations).footprints()


def _stores(operations: Sequence[Operation]) -> dict[str | None, list[Operation]]:
    found = defaultdict(list)
    for operation in operations:
        found[operation.key if operation.f in WIDE else None].append(operation)
    return found


def _claim(owners: dict[Any, str | None], key: Any, operation: Operation) -> None:
    store = operation.key if operation.f in WIDE else None
    if owners.setdefault(key, store) != store:
        raise HistoryError(
            f"the key {shown(key)} is used by operations with different `key` fields, which are checked as two stores "
            "that share no data: rename it in one of them"
        )


class _Registers:
    """Derives the transactions' read and write sets (``Footprints``) from a history of registers."""

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        self._model = model
        self._exact = True
        self._compared = 0
        self._programs: dict[Operation, list[Program]] = {}
        for part in _stores(operations).values():
            self._programs |= programs_of(part, model.initials if model.name == "store" else ())
        self._writers: dict[Any, dict[Any, list[Transaction]]] = defaultdict(lambda: defaultdict(list))
        self._transactions: dict[Transaction, Program] = {}
        self._owners: dict[Any, str | None] = {}
        for operation in (each for each in operations if each.answered or each.type is EventType.INFO):
            before = len(self._transactions)
            for program in self._programs[operation]:
                self._add(operation, program)
            # Both branches were added as transactions, but only one of them can have run.
            self._exact &= len(self._transactions) <= before + 1

    def _add(self, operation: Operation, program: Program) -> None:
        writes = {step.key: step.value for step in program if isinstance(step, Put)}
        transaction = Transaction(operation, operation.answered, writes)
        if writes or operation.answered:
            self._transactions[transaction] = program
        for key, value in writes.items():
            _claim(self._owners, key, operation)
            self._writers[key][value].append(transaction)

    def footprints(self) -> Footprints:
        for transaction, program in self._transactions.items():
            own = {}
            for step in program:
                if isinstance(step, Put):
                    own[step.key] = step.value
                elif step.least > min(step.most, len(step.conditions)):
                    raise BadRead(GARBAGE, step.words, transaction.operation)
                elif len(step.conditions) != 1:
                    self._exact &= not step.conditions
                elif (key := step.conditions[0].key) not in own:
                    _claim(self._owners, key, transaction.operation)
                    transaction.reads.append(self._read(transaction, step))
                elif step.conditions[0].holds(own[key]) != step.least:
                    raise BadRead(INTERNAL, step.words, transaction.operation)
        return Footprints(list(self._transactions), exact=self._exact)

    def _read(self, reader: Transaction, observer: Observation) -> Read:
        (condition,) = observer.conditions
        wanted = bool(observer.least)
        key = condition.key
        writers = self._writers[condition.key]
        if wanted and condition.relation == "=":
            values = [condition.operand]
        else:
            values = [value for value in writers if condition.holds(value) is wanted]
        sources: list[Transaction | None] = [None] * (condition.holds(self._model.initial_of(key)) is wanted)
        sources += [each for value in values for each in writers.get(value, ()) if each is not reader]
        self._compared += len(sources)
        if self._compared > SOURCES_MAX:
            raise HistoryError(
                "too many writes have the same value to tell which one each read saw: make the workload write each "
                "value once"
            )
        if sources or not reader.certain:
            return Read(key, sources, observer.words)
        for other, programs in self._programs.items():
            puts = (step for program in programs for step in program if isinstance(step, Put) and step.key == key)
            if other is not reader.operation and any(condition.holds(put.value) is wanted for put in puts):
                raise BadRead(
                    ABORTED if other.type is EventType.FAIL else INTERMEDIATE, observer.words, reader.operation, other
                )
        raise BadRead(GARBAGE, observer.words, reader.operation)


def _micros(operation: Operation) -> Iterator[tuple[bool, Any, Any]]:
    """Yield (is_append, key, value) for each append and each answered read in an operation.

    The value is the appended element, or the list that was read.
    """
    payload = operation.result if operation.known and operation.result is not None else operation.value
    for f, key, value in (payload or ()) if operation.f == "txn" else [(operation.f, operation.key, payload)]:
        if f not in READS:
            yield True, value_of(key), value_of(value)
        elif operation.known:
            if not isinstance(value, list | tuple | None):
                raise HistoryError(f"expected a list, got {shown(value)}")
            yield False, value_of(key), tuple(map(value_of, value or ()))


class _Lists:
    """Derives the transactions' read and write sets (``Footprints``) from a history of lists."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._transactions = [Transaction(each, each.known, {}) for each in operations]
        self._makers: dict[tuple[Any, Any], Transaction] = {}
        self._longest: dict[Any, tuple[tuple[Any, ...], Operation]] = {}
        owners: dict[Any, str | None] = {}
        for each in sorted(self._transactions, key=lambda each: each.operation.type is EventType.FAIL):
            for appends, key, value in _micros(each.operation):
                _claim(owners, key, each.operation)
                if appends:
                    if (key, value) in self._makers and each.operation.type is not EventType.FAIL:
                        raise HistoryError(f"{shown(value)} was appended twice, so its writer cannot be identified")
                    self._makers.setdefault((key, value), each)
                    each.writes[key] = (*each.writes.get(key, ()), value)
                elif key not in self._longest or len(value) > len(self._longest[key][0]):
                    self._longest[key] = value, each.operation

    def footprints(self) -> Footprints:
        chains = {key: self._chain(key, *longest) for key, longest in self._longest.items()}
        for each in self._transactions:
            own: dict[Any, tuple[Any, ...]] = defaultdict(tuple)
            for appends, key, value in _micros(each.operation):
                if appends:
                    own[key] += (value,)
                else:
                    each.reads.append(self._read(each, key, value, own[key], chains[key]))
        lists = {key: [each for each, _ in groupby(chain)] for key, chain in chains.items()}
        return Footprints([each for each in self._transactions if each.certain], lists)

    def _chain(self, key: Any, elements: tuple[Any, ...], reader: Operation) -> list[Transaction]:
        """Return the transaction that appended each element of a list that was read, and mark them as committed."""
        words = reading(key, elements)
        chain = []
        if len(set(elements)) < len(elements):
            raise BadRead(DUPLICATE, words, reader)
        parts: dict[Transaction, tuple[Any, ...]] = defaultdict(tuple)
        for element in elements:
            maker = self._makers.get((key, element))
            if maker is None:
                raise BadRead(GARBAGE, f"read {shown(element)} in key {shown(key)}", reader)
            if maker.operation.type is EventType.FAIL:
                raise BadRead(ABORTED, f"read {shown(element)} in key {shown(key)}", reader, maker.operation)
            maker.certain = True
            parts[maker] += (element,)
            chain.append(maker)
        for maker, part in parts.items():
            whole = maker.writes[key]
            if part != (whole[: len(part)] if maker is chain[-1] else whole):
                raise BadRead(INTERMEDIATE if len(part) < len(whole) else INCOMPATIBLE, words, reader, maker.operation)
        return chain

    def _read(
        self, reader: Transaction, key: Any, elements: tuple[Any, ...], own: tuple[Any, ...], chain: list[Transaction]
    ) -> Read:
        words = reading(key, elements)
        longest, other = self._longest[key]
        if longest[: len(elements)] != elements:
            # This raises if an element was aborted or never written, which is a better explanation.
            self._chain(key, elements, reader.operation)
            raise BadRead(INCOMPATIBLE, words, reader.operation, other)
        length = len(elements) - len(own)
        if length < 0 or elements[length:] != own or reader in chain[:length]:
            raise BadRead(INTERNAL, words, reader.operation)
        if not length:
            return Read(key, [None], words)
        source = chain[length - 1]
        if source.writes[key][-1] != elements[length - 1]:
            raise BadRead(INTERMEDIATE, words, reader.operation, source.operation)
        return Read(key, [source], words, chain[: length - 1])
