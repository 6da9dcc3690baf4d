"""Searches for a serial order of transactions over registers.

It works like the module ``search``: it goes through the events in order, and keeps every possible configuration. Here a
configuration is the values of all keys, together with the unfinished transactions that are *placed* (have taken
effect).

A search is needed because, unlike reads of lists, reads of registers do not reveal the order of the writes. The
following rules keep the search small. Each is safe because any valid order can be rearranged into one that obeys it:

- A read-only transaction is placed as soon as its reads match the state.
- When a transaction returns, other transactions are placed before it only if they share keys with it, directly or
  through further transactions.
- A value is not overwritten if a transaction must still read it and no transaction can write it again.
- All values that are never read are treated as the same value.
- A key is dropped from the state when its last reader has returned.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from dkv_harness.checker.actions import Action
from dkv_harness.checker.search import WIDTH_MAX
from dkv_harness.checker.transactions import UNREAD
from dkv_harness.checker.verdicts import Outcome

STEP_COST = 5
"""The number of search steps that one visited configuration (candidate state) counts as.

A visit here takes this many times as long as one in the module ``search``, which counts as one step.
"""
Element = tuple[Any, Any]
"""A key and one of its values."""
State = tuple[Any, ...]
"""The current values of the keys that the search still tracks. ``Serial._slot`` gives each key's index."""
Configuration = tuple[State, int]
UNREAD_VALUE = object()
ANYTHING = object()
"""The placeholder in a state for a key's unknown initial value.

Another placeholder, UNREAD_VALUE, stands for any value that is never read.
"""


class Serial:
    """The search for a serial order of transactions. Call ``advance`` until ``outcome`` is no longer RUNNING.

    The initial value of a key is its entry in ``initials``, or ``initial`` if it has no entry. If that value is None,
    the first value that is read from the key is taken as its initial value.
    """

    def __init__(
        self,
        actions: Sequence[Action],
        initial: Any = None,
        width_max: int = WIDTH_MAX,
        initials: Mapping[str, Any] | None = None,
    ) -> None:
        self._initials = initials or {}
        self._initial = ANYTHING if initial is None else initial
        self._width_max = width_max
        read = {
            (key, value) for action in actions for f, key, value in action.gives if f == "r" and value is not UNREAD
        }
        self.actions = [
            action
            for action in actions
            if action.known or any(f == "w" and (key, value) in read for f, key, value in action.gives)
        ]
        self.outcome = Outcome.RUNNING
        self.position = self.width = self.steps = 0
        timed = [(action.operation.invoked, index + 1) for index, action in enumerate(self.actions)]
        timed += [(action.operation.returned, -index - 1) for index, action in enumerate(self.actions) if action.known]
        self._events = [signed_index for _, signed_index in sorted(timed)]
        self._reads_only = [action.known and all(f == "r" for f, _, _ in action.gives) for action in self.actions]
        self._touches = [frozenset(key for _, key, _ in action.gives) for action in self.actions]
        self._needs = [frozenset(_needs(action)) for action in self.actions]
        self._readers: dict[Element, set[int]] = {}
        self._makers: dict[Element, set[int]] = {}
        self._waited: dict[Any, int] = {}
        for index, action in enumerate(self.actions):
            for element in self._needs[index]:
                self._readers.setdefault(element, set()).add(index)
            for key in {key for key, _ in self._needs[index]}:
                self._waited[key] = self._waited.get(key, 0) + 1
            for f, key, value in action.gives:
                if f == "w":
                    self._makers.setdefault((key, value), set()).add(index)
        self._slot: dict[Any, int] = {}
        self._free: list[int] = []
        self._bit: dict[int, int] = {}
        self._bits: list[int] = []
        self._configurations: set[Configuration] = {((), 0)}

    def advance(self, steps: int) -> Outcome:
        """Continue for about ``steps`` steps. The visit of one configuration counts as ``STEP_COST`` steps."""
        limit = self.steps + steps
        while self.outcome is Outcome.RUNNING and self.steps < limit:
            if self.position == len(self._events):
                self.outcome = Outcome.LINEARIZABLE
                break
            event = self._events[self.position]
            if event > 0:
                self._invoke(event - 1)
            else:
                self._return(-event - 1)
            self.position += 1
        return self.outcome

    def moment(self) -> tuple[int, float]:
        """Return the search's progress: how many events it has processed, and the time that it has reached."""
        position = min(self.position, len(self._events) - 1)
        operation = self.actions[abs(self._events[position]) - 1].operation
        return position, (operation.invoke_s if self._events[position] > 0 else operation.return_s) or 0.0

    def reached(self) -> int:
        """Return how far the search has got, as the position in the history of the next unprocessed event.

        If the search has failed at the return of a transaction, that is the event after this return.
        """
        signed_index = self._events[min(self.position, len(self._events) - 1)]
        operation = self.actions[abs(signed_index) - 1].operation
        return operation.invoked if signed_index > 0 else operation.returned

    # ---- events

    def _invoke(self, index: int) -> None:
        self._bit[index] = self._bits.pop() if self._bits else 1 << len(self._bit)
        for _, key, _ in self.actions[index].gives:
            if key in self._slot or not self._waited.get(key):
                continue
            initial = self._initials.get(str(key), self._initial)
            if self._free:
                slot = self._slot[key] = self._free.pop()
                self._set(slot, initial)
            else:
                self._slot[key] = len(self._slot)
                self._configurations = {((*state, initial), mask) for state, mask in self._configurations}

    def _set(self, slot: int, value: Any) -> None:
        self._configurations = {
            ((*state[:slot], value, *state[slot + 1 :]), mask) for state, mask in self._configurations
        }

    def _return(self, index: int) -> None:
        if not _consistent(self.actions[index]):
            self.outcome = Outcome.NOT
            return
        bit = self._bit[index]
        starts = set(map(self._with_reads_placed, self._configurations))
        done = {found for found in starts if found[1] & bit}
        waiting = list(starts - done)
        near = self._connected(index)
        seen = set(waiting)
        while waiting:
            state, mask = waiting.pop()
            self.steps += STEP_COST
            for other in near:
                if mask & self._bit[other]:
                    continue
                after = self._after(state, mask, other)
                if after is None:
                    continue
                found = self._with_reads_placed((after, mask | self._bit[other]))
                if found[1] & bit:
                    done.add(found)
                elif found not in seen:
                    seen.add(found)
                    waiting.append(found)
            if len(seen) + len(done) > self._width_max:
                self.outcome = Outcome.TOO_WIDE
                return
        if not done:
            self.outcome = Outcome.NOT
            return
        self._configurations = {(state, mask ^ bit) for state, mask in done}
        self.width = max(self.width, len(done))
        self._forget(index)

    def _forget(self, index: int) -> None:
        self._bits.append(self._bit.pop(index))
        for element in self._needs[index]:
            self._readers[element].discard(index)
        for f, key, value in self.actions[index].gives:
            if f == "w":
                self._makers[key, value].discard(index)
        for key in {key for key, _ in self._needs[index]}:
            self._waited[key] -= 1
            if not self._waited[key]:
                slot = self._slot.pop(key)
                self._free.append(slot)
                self._set(slot, UNREAD_VALUE)

    # ---- placing

    def _connected(self, index: int) -> list[int]:
        """Return the open transactions that share keys with transaction ``index``, directly or through others."""
        near = [index]
        keys = set(self._touches[index])
        grown = True
        while grown:
            more = [other for other in self._bit if other not in near and self._touches[other] & keys]
            grown = bool(more)
            near += more
            keys.update(*(self._touches[other] for other in more))
        return near

    def _with_reads_placed(self, configuration: Configuration) -> Configuration:
        """Return the search ``configuration`` after applying every read-only transaction whose reads match
        its state.
        """
        state, mask = configuration
        for index, bit in self._bit.items():
            if not mask & bit and self._reads_only[index] and self._apply(state, index) == state:
                mask |= bit
        return state, mask

    def _after(self, state: State, mask: int, index: int) -> State | None:
        """Return the state after a transaction, or None if the transaction cannot come next."""
        after = self._apply(state, index)
        if after is None:
            return None
        mask |= self._bit[index]
        for key, slot in self._slot.items():
            left = (key, state[slot])
            if state[slot] is ANYTHING or state[slot] == after[slot]:
                continue
            if self._pending(left, self._readers, mask) and not self._pending(left, self._makers, mask):
                return None
        return after

    def _pending(self, element: Element, whom: dict[Element, set[int]], mask: int) -> bool:
        return any(not mask & self._bit.get(index, 0) for index in whom.get(element, ()))

    def _apply(self, state: State, index: int) -> State | None:
        after = list(state)
        written = {}
        for f, key, value in self.actions[index].gives:
            slot = self._slot.get(key)
            if slot is None:
                continue
            if f == "w":
                after[slot] = written[key] = value
            elif value is not UNREAD:
                if after[slot] is ANYTHING:
                    after[slot] = value
                elif after[slot] != value:
                    return None
        for key, value in written.items():
            if (key, value) not in self._readers:
                after[self._slot[key]] = UNREAD_VALUE
        return tuple(after)


def _needs(action: Action) -> Iterator[Element]:
    """Yield the (key, value) pairs that a transaction read, except for keys that it had already written itself."""
    if not action.known:
        return
    own = set()
    for f, key, value in action.gives:
        if f == "w":
            own.add(key)
        elif key not in own:
            yield key, value


def _consistent(action: Action) -> bool:
    """Whether a transaction's reads agree with its own earlier writes."""
    own: dict[Any, Any] = {}
    for f, key, value in action.gives:
        if f == "w":
            own[key] = value
        elif own.get(key, value) != value:
            return False
    return True
