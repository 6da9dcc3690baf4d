"""Checks lists and sets in which each element is added once. It needs no search, however many operations overlap.

Every read shows a *stage* of the growing list or set, and the stages are ordered by size. From this, each operation
gets a *rank*:

- A read has the rank of the stage that it saw.
- An addition ranks between the last stage without its element and the first stage with it. In a list, it also ranks
  after the addition of the preceding element.
- An addition that no read saw ranks after all stages. If its outcome is unknown, it is left out.

A linearization must follow the ranks, and any order that follows them explains every result. So the history is
linearizable exactly if no operation ended before another one of lower rank began.

For growing values that have no ranks, such as counters, ``refute_growth`` finds the most common violations.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import accumulate, pairwise

from dkv_harness.checker.actions import Action, Kind, Model
from dkv_harness.checker.models import APPEND, COUNTER, KV, RISING, SET

Rank = tuple[int, int, int]
UNSEEN = 1 << 60
LETTERS_MAX = 10_000
"""The length limit for each piece that is appended to a string, if the string is to be checked as a list of pieces."""


class Flaw(Enum):
    """The reason why the history of a list or set is not linearizable."""

    THIN_AIR = "thin air"
    """The read ``Refutation.first`` returned an element that was never added, or more copies than were added."""
    DIVERGED = "diverged"
    """Two reads returned incompatible values: neither value can be produced by adding elements to the other."""
    ORDER = "order"
    """The action ``Refutation.first`` ended before ``second`` began, but must have taken effect after it.

    ``witness`` is a read whose result shows the required order.
    """


@dataclass(frozen=True, slots=True)
class Refutation:
    """The proof that a history is not linearizable: the kind of flaw, and the actions that contradict each other.

    If the flaw is ``THIN_AIR`` (a read returned an element that was not added), ``element`` is that element.
    """

    flaw: Flaw
    first: Action
    second: Action | None = None
    witness: Action | None = None
    element: object = None


def applies(model: Model, actions: Sequence[Action]) -> bool:
    """Whether ``refute`` can decide this key: it is a list or set, and no element is added twice."""
    if model is not APPEND and model is not SET:
        return False
    added = [action.gives for action in actions if action.kind is Kind.STEPS]
    return len(set(added)) == len(added) and all(action.kind in (Kind.SEES, Kind.STEPS) for action in actions)


def spelled(model: Model, actions: Sequence[Action]) -> tuple[Model, Sequence[Action]]:
    """Convert the history of an append-only string into the history of a list, which ``refute`` can check.

    This needs an unambiguous way to split each string that was read into the appended pieces. So no piece may be a
    prefix of another, and each piece must have been appended only once. Any other history is returned unchanged.
    """
    if model is not KV or any(action.kind not in (Kind.SEES, Kind.STEPS) for action in actions):
        return model, actions
    pieces = sorted(action.gives for action in actions if action.kind is Kind.STEPS)
    if any(later.startswith(piece) for piece, later in pairwise(pieces)) or any(
        len(piece) not in range(1, LETTERS_MAX) for piece in pieces
    ):
        return model, actions
    listed = []
    for action in actions:
        if action.kind is Kind.SEES:
            parts = _spell(action.need, pieces)
            if parts is None:
                return model, actions
            action = replace(action, need=parts)
        listed.append(action)
    return APPEND, listed


def _spell(text: str, pieces: Sequence[str]) -> tuple[str, ...] | None:
    parts = []
    place = 0
    while place < len(text):
        # No piece is a prefix of another. So if the remaining text begins with a piece, that piece is the last one that
        # sorts before it.
        found = bisect_right(pieces, text[place : place + LETTERS_MAX]) - 1
        if found < 0 or not text.startswith(pieces[found], place):
            return None
        parts.append(pieces[found])
        place += len(pieces[found])
    return tuple(parts)


def refute(model: Model, actions: Sequence[Action]) -> Refutation | None:
    """Return the proof that the actions are not linearizable, or None if they are. ``applies`` must hold."""
    adders = {action.gives: action for action in actions if action.kind is Kind.STEPS}
    reads = sorted((action for action in actions if action.kind is Kind.SEES), key=lambda action: len(action.need))
    ranks: dict[Action, Rank] = {}
    stage = -1
    shown = 0
    so_far = model.initial
    witness: dict[object, Action] = {}  # Maps each element to a read of the first stage that has it.
    before: Action | None = None
    for read in reads:
        if before is None or read.need != before.need:
            assert model.precedes is not None
            if before is not None and not model.precedes(before.need, read.need):
                return Refutation(Flaw.DIVERGED, before, read)
            stage += 1
            fresh: Iterable[object] = read.need[len(so_far) :] if model is APPEND else read.need - so_far
            for element in fresh:
                adder = adders.get(element)
                if adder is None or element in witness:
                    return Refutation(Flaw.THIN_AIR, read, adder, witness.get(element), element)
                shown += 1
                witness[element] = read
                ranks[adder] = (stage, 0, shown if model is APPEND else 0)
            so_far = read.need
        before = read
        ranks[read] = (stage, 1, 0)
    return _out_of_order(actions, ranks, reads)


def _out_of_order(actions: Sequence[Action], ranks: dict[Action, Rank], reads: Sequence[Action]) -> Refutation | None:
    unseen = (UNSEEN, 0, 0)
    judged = [action for action in actions if action.known or action in ranks]
    begun = sorted(judged, key=lambda action: action.operation.invoked)
    ended = sorted(judged, key=lambda action: action.operation.returned)
    highest: tuple[Rank, Action] | None = None
    done = 0
    for action in begun:
        while ended[done].operation.returned < action.operation.invoked:
            rank = ranks.get(ended[done], unseen)
            if highest is None or rank > highest[0]:
                highest = rank, ended[done]
            done += 1
        rank = ranks.get(action, unseen)
        if highest is not None and highest[0] > rank:
            witness = None
            if action.kind is Kind.STEPS:  # Find the first read that shows this addition.
                witness = next(read for read in reads if action.gives in read.need)
            return Refutation(Flaw.ORDER, highest[1], action, witness)
    return None


# ---- growing values without ranks: counters, and elements that are added twice


@dataclass(frozen=True, slots=True)
class Decline:
    """A violation in a value that may only grow: a later read returned a value that does not extend an earlier one.

    The read ``later`` began after the read ``earlier`` had ended.
    """

    earlier: Action
    later: Action


@dataclass(frozen=True, slots=True)
class OutOfBounds:
    """A read of a counter whose result is not between ``low`` and ``high``, as it must be."""

    read: Action
    low: int
    high: int


def refute_growth(model: Model, actions: Sequence[Action]) -> Decline | OutOfBounds | None:
    """Look for a simple linearizability violation in the history of a value that only grows.

    Two rules are checked. First, a later read must not return an older value than an earlier read. Second, a read of a
    counter that is never decremented must lie between two sums: the increments acknowledged before the read began, and
    the increments invoked before it ended.

    The result None means only that these rules hold. It does not prove that the history is linearizable.
    """
    if any(action.kind not in (Kind.SEES, Kind.STEPS) for action in actions):
        return None
    steps = [action for action in actions if action.kind is Kind.STEPS]
    if model is COUNTER:
        if any(step.gives < 0 for step in steps):
            return None
        model = RISING
    return _decline(model, actions) or (_bounds(actions, steps) if model is RISING else None)


def _decline(model: Model, actions: Sequence[Action]) -> Decline | None:
    if model.precedes is None:
        return None
    reads = [action for action in actions if action.kind is Kind.SEES]
    ended = sorted(reads, key=lambda action: action.operation.returned)
    newest: Action | None = None
    done = 0
    for read in sorted(reads, key=lambda action: action.operation.invoked):
        while ended[done].operation.returned < read.operation.invoked:
            if newest is None or model.precedes(newest.need, ended[done].need):
                newest = ended[done]
            done += 1
        if newest is not None and not model.precedes(newest.need, read.need):
            return Decline(newest, read)
    return None


def _bounds(actions: Sequence[Action], steps: Sequence[Action]) -> OutOfBounds | None:
    ended = sorted((step.operation.returned, step.gives) for step in steps if step.known)
    begun = sorted((step.operation.invoked, step.gives) for step in steps)
    low = [0, *accumulate(by for _, by in ended)]
    high = [0, *accumulate(by for _, by in begun)]
    for action in actions:
        if action.kind is Kind.SEES:
            least = low[bisect_left(ended, (action.operation.invoked, 0))]
            most = high[bisect_left(begun, (action.operation.returned, 0))]
            if not least <= action.need <= most:
                return OutOfBounds(action, least, most)
    return None
