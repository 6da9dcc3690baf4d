"""The lock model: a lock with a lease, whose holders get increasing fencing tokens.

A lease may expire at any moment, so the lock may be acquired again without a release. From then on the former holder
can neither renew nor release it. The resource that the lock protects accepts no write with a lower token than that of
an earlier write.

Operations of unknown outcome are left out, because no answered operation can depend on one: if an acquire was not
answered, then no client knows its token.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from dkv_harness.checker.actions import Model
from dkv_harness.checker.machine import Finding, Machine
from dkv_harness.checker.orders import Move, Orders
from dkv_harness.checker.words import answerer, interval, shown
from dkv_harness.history.operations import HistoryError, Operation

DID = {"acquire": "acquired the lock", "renew": "renewed the lock", "release": "released the lock", "write": "wrote"}


class _State(NamedTuple):
    """The last token that was ``granted``, whether the lock is still ``held``, and the token of the last write."""

    granted: int = -1
    held: bool = False
    written: int = -1


class FencedLock(Machine):
    """Judges the history of one lock. An operation that names no token uses the last one that its process got."""

    NAMES = tuple(DID)

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        self._tokens: dict[Operation, int] = {}
        own: dict[int, int] = {}
        for operation in (each for each in self.operations if each.known):
            if operation.f == "acquire":
                token = own[operation.process] = operation.result
            else:
                token = own.get(operation.process) if operation.value is None else operation.value
            if type(token) is not int or token < 0:
                raise HistoryError(
                    f"event {operation.returned + 1}: this {operation.f} has {shown(token)} for its fencing token, "
                    "which must be a whole number from 0 up. For a lock without tokens, use --model mutex"
                )
            self._tokens[operation] = token

    def flaw(self) -> Finding | None:
        grants = dict[int, Operation]()
        highest = dict[str, Operation]()
        coming = sorted(self._tokens, key=lambda each: -each.returned)
        for operation, token in self._tokens.items():
            while coming[-1].returned < operation.invoked:
                done = coming.pop()
                highest[done.f] = max(highest.get(done.f, done), done, key=self._tokens.__getitem__)
            if operation.f == "acquire" and (twin := grants.setdefault(token, operation)) is not operation:
                return Finding(f"{answerer(twin)} and {answerer(operation)} both got token {token}", [twin, operation])
            rival = highest.get("write" if operation.f == "write" else "acquire")
            if rival is not None and self._tokens[rival] > token:
                what = {"acquire": "tokens went back", "write": "a former holder was not fenced off"}
                return Finding(
                    f"{self._did(operation)}, although {self._did(rival)} {interval(rival, operation)}before that "
                    f"began: {what.get(operation.f, 'the lock had two holders')}",
                    [grants.get(token, operation), rival, operation],
                )
        for operation, token in self._tokens.items():
            if token not in grants:
                return Finding(f"{self._did(operation)}, which nobody was given", [operation])
        return None

    def _did(self, operation: Operation) -> str:
        return f"{answerer(operation)} {DID[operation.f]} with token {self._tokens[operation]}"

    def search(self) -> Orders:
        return Orders(_State(), [Move.of(each, partial(_step, each.f, token)) for each, token in self._tokens.items()])

    def describe(self, state: _State) -> str:
        if state.granted < 0:
            return "a lock that nobody has acquired"
        return f"a lock that {'is held' if state.held else 'was released'} with token {state.granted}"


def _step(f: str, token: int, state: _State) -> Iterator[_State]:
    if f == "acquire":
        if token > state.granted:
            yield state._replace(granted=token, held=True)
    elif f == "write":
        if state.written <= token <= state.granted:
            yield state._replace(written=token)
    elif state.held and token == state.granted:
        yield state._replace(held=f == "renew")


LOCK = Model("lock", None, {}, machine=FencedLock)
