"""The bank model: transfers between accounts, and reads of all balances.

Jepsen's bank test requires that every read has the same total and no negative balance. This model also requires an
order of the transfers that produces the balances of each read. If the initial balances were not given, they are derived
from the first read in that order.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from dkv_harness.checker.actions import Model
from dkv_harness.checker.machine import Finding, Machine
from dkv_harness.checker.orders import Move, Orders
from dkv_harness.checker.words import answerer, shown
from dkv_harness.history.operations import HistoryError, Operation


class _Balances(NamedTuple):
    """The bank's state in the search: one balance for each account.

    If no initial balances were given, the balances are unknown until the first read. Until then, ``balances`` holds
    each account's net change since the beginning, and ``lows`` holds the lowest value that this change has had. The
    first read reveals the initial balances, and ``lows`` then shows whether an account was overdrawn. Once the balances
    are known, ``lows`` is None.
    """

    balances: tuple[int, ...]
    lows: tuple[int, ...] | None = None


class Bank(Machine):
    """Judges the history of a bank. ``overdrafts`` allows negative balances."""

    NAMES = ("read", "transfer")

    def __init__(self, model: Model, operations: Sequence[Operation], *, overdrafts: bool = False) -> None:
        super().__init__(model, operations)
        self._overdrafts = overdrafts
        self._reads = {each: _balances(each) for each in self.operations if each.f == "read" and each.known}
        self._transfers = {each: _transfer(each) for each in self.operations if each.f == "transfer"}
        if not all(type(balance) is int for balance in model.initials.values()):
            raise HistoryError("the initial balances of a bank must be whole numbers")
        named = (account for transfer in self._transfers.values() for account in transfer[:2])
        self._accounts = sorted({*model.initials, *named}.union(*self._reads.values()))

    def wrong_total(self) -> Finding | None:
        """Find a read whose balances do not add up to the bank's total. No order of the transfers can explain such a
        read.
        """
        first = [] if self.model.initials else list(self._reads)[:1]
        total = sum((self._reads[first[0]] if first else self.model.initials).values())
        for read, balances in self._reads.items():
            who = answerer(read)
            if (found := sum(balances.values())) != total:
                other = f"{answerer(first[0])} had read" if first else "the bank began with"
                return Finding(f"{who} read balances with a total of {found}, although {other} {total}", [*first, read])
        return None

    def flaw(self) -> Finding | None:
        if found := self.wrong_total():
            return found
        for read, balances in self._reads.items():
            who = answerer(read)
            for account, balance in balances.items():
                if balance < 0 and not self._overdrafts:
                    hint = "if this bank permits that, use --allow-negative-balances"
                    return Finding(f"{who} read a balance of {balance} for account {account} ({hint})", [read])
        return None

    def search(self) -> Orders:
        moves = [Move.of(each, partial(self._move, *transfer)) for each, transfer in self._transfers.items()]
        settled = -1 if self.model.initials else min((read.returned for read in self._reads), default=-1)
        for read, balances in self._reads.items():
            moves.append(Move.of(read, partial(self._read, self._row(balances)), is_read_only=read.invoked > settled))
        start = self._row(self.model.initials)
        return Orders(_Balances(start, None if self.model.initials else start), moves)

    def describe(self, state: _Balances) -> str:
        amounts = ", ".join(f"{each}: {amount}" for each, amount in zip(self._accounts, state.balances, strict=True))
        return f"{'balances' if state.lows is None else 'changes'} of {{{amounts}}}"

    def _row(self, balances: Mapping[str, int]) -> tuple[int, ...]:
        return tuple(balances.get(account, 0) for account in self._accounts)

    def _move(self, source: str, target: str, amount: int, books: _Balances) -> Iterator[_Balances]:
        balances = tuple(
            balance + amount * ((account == target) - (account == source))
            for account, balance in zip(self._accounts, books.balances, strict=True)
        )
        if self._overdrafts:
            yield _Balances(balances, books.lows)
        elif books.lows is not None:
            yield _Balances(balances, tuple(map(min, books.lows, balances)))
        elif min(balances) >= 0:
            yield _Balances(balances)

    def _read(self, seen: tuple[int, ...], books: _Balances) -> Iterator[_Balances]:
        if books.lows is None:
            fits = seen == books.balances
        else:
            accounts = zip(seen, books.balances, books.lows, strict=True)
            fits = self._overdrafts or all(balance - change + low >= 0 for balance, change, low in accounts)
        if fits:
            yield _Balances(seen)


def _balances(read: Operation) -> dict[str, int]:
    """Return the balances that a read found. Account names are converted to strings, as they are in JSON's keys."""
    balances = dict(enumerate(read.result)) if isinstance(read.result, list | tuple) else read.result
    if not isinstance(balances, Mapping) or not all(each is None or type(each) is int for each in balances.values()):
        raise HistoryError(f"a read of a bank must return a whole number for each account, not {shown(balances)}")
    return {str(account): balance or 0 for account, balance in balances.items()}


def _transfer(operation: Operation) -> tuple[str, str, int]:
    transfer = operation.value
    if (
        not isinstance(transfer, Mapping)
        or not {"from", "to"} <= transfer.keys()
        or type(transfer.get("amount")) is not int
    ):
        raise HistoryError(f"a transfer of a bank needs from, to and a whole amount, got {shown(transfer)}")
    return str(transfer["from"]), str(transfer["to"]), transfer["amount"]


BANK = Model("bank", None, {}, machine=Bank)
BANK_WITH_OVERDRAFTS = Model("bank", None, {}, machine=partial(Bank, overdrafts=True))
