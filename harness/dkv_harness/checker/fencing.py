"""The lock model: a lock with a lease, whose holders get increasing fencing tokens.

A lease may expire at any moment, so the lock may be acquired again without a release. From then on the former holder
can neither renew nor release it. The resource that the lock protects accepts no write with a lower token than that of
an earlier write.

Operations of unknown outcome are left out, because no answered operation can depend on one: if an acquire was not
answered, then no client knows its token.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from dkv_harness.checker.actions import Model
from dkv_harness.checker.machine import Finding, Machine
from dkv_harness.checker.orders import Move, Orders
from dkv_harness.checker.words import answerer, interval, shown
from dkv_harness.history.operations import HistoryError, Operation

PAST_TENSE = {
    "acquire": "acquired the lock",
    "renew": "renewed the lock",
    "release": "released the lock",
    "write": "wrote",
}
MEANING_OF_OUTDATED = {
    "acquire": "tokens went back",
    "renew": "the lock had two holders",
    "release": "the lock had two holders",
    "write": "a former holder was not fenced off",
}
"""For each kind of operation, the explanation of what went wrong if it succeeded with an outdated fencing token."""


class _State(NamedTuple):
    """A lock's state: the last ``granted`` fencing token, whether it is still ``held``, and the last write's token."""

    granted: int = -1
    held: bool = False
    written: int = -1


class FencedLock(Machine):
    """Judges the history of one lock. An operation that names no token uses the last one that its process got."""

    NAMES = tuple(PAST_TENSE)

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        self._tokens: dict[Operation, int] = {}
        """The token of each answered operation, in the order of invocation."""
        self._acquires: dict[int, Operation] = {}
        """The first acquire that returned each token."""
        last_token_of: dict[int, int] = {}
        for operation in (each for each in self.operations if each.known):
            if operation.f == "acquire":
                token = last_token_of[operation.process] = operation.result
            else:
                token = last_token_of.get(operation.process) if operation.value is None else operation.value
            if type(token) is not int or token < 0:
                raise HistoryError(
                    f"event {operation.returned + 1}: this {operation.f} has {shown(token)} for its fencing token, "
                    "which must be a whole number from 0 up. For a lock without tokens, use --model mutex"
                )
            self._tokens[operation] = token
            if operation.f == "acquire":
                self._acquires.setdefault(token, operation)

    def flaw(self) -> Finding | None:
        """Return a violation that is evident from the fencing tokens alone, or None.

        That is the first operation with a duplicate or outdated token or, if there is none, one with a token that no
        acquire returned.
        """
        for operation, highest in self._with_highest_before():
            if finding := self._duplicate_token(operation) or self._outdated_token(operation, highest):
                return finding
        return self._unknown_token()

    def _with_highest_before(self) -> Iterator[tuple[Operation, Operation | None]]:
        """Yield each operation, paired with the earlier operation that sets the minimum for its fencing token, or None.

        Only operations that ended before this one began count as earlier. Normally the partner is the earlier acquire
        with the highest token. For a write it is the earlier write with the highest token, because the protected
        resource sees only the tokens of writes.
        """
        unfinished = sorted(self._tokens, key=lambda each: -each.returned)
        highest: dict[str, Operation] = {}
        for operation in self._tokens:
            while unfinished[-1].returned < operation.invoked:
                finished = unfinished.pop()
                if finished.f not in highest or self._tokens[finished] > self._tokens[highest[finished.f]]:
                    highest[finished.f] = finished
            yield operation, highest.get("write" if operation.f == "write" else "acquire")

    def _duplicate_token(self, operation: Operation) -> Finding | None:
        """Find an acquire that got the same token as an earlier one."""
        if operation.f != "acquire":
            return None
        token = self._tokens[operation]
        first = self._acquires[token]
        if first is operation:
            return None
        return Finding(f"{answerer(first)} and {answerer(operation)} both got token {token}", [first, operation])

    def _outdated_token(self, operation: Operation, highest: Operation | None) -> Finding | None:
        """Find an operation that succeeded although ``highest`` had already succeeded with a higher token."""
        token = self._tokens[operation]
        if highest is None or self._tokens[highest] <= token:
            return None
        acquire = self._acquires.get(token, operation)
        if acquire.invoked > operation.invoked:  # A later acquire explains nothing.
            acquire = operation
        return Finding(
            f"{self._in_words(operation)}, although {self._in_words(highest)} {interval(highest, operation)}before "
            f"that began: {MEANING_OF_OUTDATED[operation.f]}",
            [acquire, highest, operation],
        )

    def _unknown_token(self) -> Finding | None:
        """Find an operation with a token that no acquire returned."""
        for operation, token in self._tokens.items():
            if token not in self._acquires:
                return Finding(f"{self._in_words(operation)}, which nobody was given", [operation])
        return None

    def _in_words(self, operation: Operation) -> str:
        return f"{answerer(operation)} {PAST_TENSE[operation.f]} with token {self._tokens[operation]}"

    def search(self) -> Orders:
        return Orders(_State(), [Move.of(each, partial(_step, each.f, token)) for each, token in self._tokens.items()])

    def describe(self, state: _State) -> str:
        if state.granted < 0:
            return "a lock that nobody has acquired"
        return f"a lock that {'is held' if state.held else 'was released'} with token {state.granted}"


def _step(f: str, token: int, state: _State) -> Iterator[_State]:
    """Yield the state after the operation ``f`` with this token, or nothing if it cannot succeed in ``state``."""
    if f == "acquire":
        if token > state.granted:
            yield state._replace(granted=token, held=True)
    elif f == "write":
        if state.written <= token <= state.granted:
            yield state._replace(written=token)
    elif state.held and token == state.granted:
        yield state._replace(held=f == "renew")


LOCK = Model("lock", None, {}, machine=FencedLock)
