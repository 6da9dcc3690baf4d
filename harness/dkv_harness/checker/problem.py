"""Prepares the actions of one key for ``search`` and ``depth_first``.

``Problem`` turns the actions into tables of small integers, and leaves out actions that cannot matter. ``Stays`` works
out how long values must last. ``Prospects`` tracks, during a search, which actions are open or still to come.

A state is a number, an action is an index, and an event is ``index + 1`` for an invocation or ``-(index + 1)`` for a
return. Times are positions (indexes of events) in the history. An action is *known* if it certainly took effect, and
*open* between its invocation and its return. The kinds of action, such as SEES and SWAPS, are explained in
``actions.Kind``, and the numbered rules in the module docstring of ``search``.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from dkv_harness.checker.actions import CHANGES, ENDS, SEES, SEES_NOT, SETS, STEPS, SWAPS, Action, Kind, Model
from dkv_harness.checker.models import COUNTER, KV, RISING
from dkv_harness.history.operations import NEVER, Operation

# ---- what can be concluded before the search


WITNESSES_MAX: Final = 50
"""To prove that a failed cas was possible, ``idle_actions`` examines at most this many other actions.

It looks for one that shows that the key had a different value than the cas expected. If none of the first this many
does, a later one hardly ever does.
"""
BEGINNING: Final = -1


def idle_actions(actions: Sequence[Action], initial: Collection[Any], used: Collection[Operation]) -> set[Action]:
    """Return the failed cas operations (SEES_NOT) that are possible in every order, and so can be left out of the
    search.

    A failed cas requires one moment, during its execution, at which the key did not have the expected value. Such a
    moment certainly exists if nothing can have written that value by then. It also exists if another action (a
    *witness*) proves that the key had a different value, either while the cas ran or after the last write of the
    expected value returned.

    ``actions`` are in the order of invocation. ``initial`` has the possible first states, and ``used`` has the
    operations that had already taken effect in those states.
    """
    mismatches = [action for action in actions if action.kind is SEES_NOT]
    if not mismatches:
        return set()
    makers: dict[Any, list[Operation]] = {}
    for action in actions:
        if action.kind in CHANGES:
            makers.setdefault(action.gives, []).append(action.operation)
    witnesses = [action for action in actions if action.known and action.operation not in used]
    invocations = [action.operation.invoked for action in witnesses]
    found = set()
    for mismatch in mismatches:
        began = mismatch.operation.invoked
        ended = mismatch.operation.returned
        ends = [maker.returned for maker in makers.get(mismatch.need, ()) if maker.invoked < ended]
        if mismatch.need in initial:
            ends.append(BEGINNING)
        if not ends:
            found.add(mismatch)
            continue
        place = bisect_right(invocations, min(max(ends), began))
        for witness in witnesses[place : place + WITNESSES_MAX]:
            if witness.operation.returned < ended and _proves_other_state(witness, mismatch.need):
                found.add(mismatch)
                break
    return found


def _proves_other_state(witness: Action, state: Any) -> bool:
    """Whether the action ``witness`` proves that the key was not in ``state``, just before or just after that
    action.
    """
    if witness.kind is SEES:
        return bool(witness.need != state)
    if witness.kind is SETS:
        return bool(witness.gives != state)
    return witness.kind in (SWAPS, ENDS)


def happened(actions: Sequence[Action], there: Collection[Any]) -> dict[Operation, int]:
    """Find the operations of unknown outcome that must have taken effect, because a value that only they write was
    read.

    Returns a mapping from each such operation to the position in the history by which it had taken effect. ``there``
    has the values that may already have existed before these ``actions``. A read of one of those values proves nothing.
    """
    makers: dict[Any, list[Action]] = {}
    for action in actions:
        if action.kind in CHANGES:
            makers.setdefault(action.gives, []).append(action)
    found: dict[Operation, int] = {}
    finds = [action for action in actions if action.known and action.kind in (SEES, SWAPS)]
    finds.sort(key=lambda action: action.operation.returned)
    for action in finds:  # The list grows during the loop.
        made_by = makers.get(action.need, [])
        if action.need in there or len(made_by) != 1:
            continue
        maker = made_by[0]
        if not maker.known and maker.operation not in found:
            found[maker.operation] = found.get(action.operation, action.operation.returned)
            if maker.kind is SWAPS:
                finds.append(maker)
    return found


# ---- how long values must last (rule 10)


NONE: Final = -1


class Stays:
    """Computes how long each value must stay in the register, and so how early it can be written (rule 10 in
    ``search``).

    A state is *single* if only one action produces it, so that it occurs only once. Successful cas operations may turn
    it into further single states. Such a chain of states is a *cluster*, and is identified by its first state. Once
    that first state is produced, the register must stay within the cluster until the last action that needs one of
    these states has begun. So any other action that must take effect before that moment must come before the whole
    cluster. These are the zones of Gibbons and Korach, applied to a history that also has repeated values.

    The results are these tables, in which ``NONE`` means that nothing is known:

    - ``until[state]``: the last invocation of an action that needs the state, or a later state of its cluster.
    - ``not_before[state]``: the last invocation of an action that must take effect before the state is produced.
    - ``cluster[state]``, ``member[action]``: the cluster to which a state or an action belongs.
    - ``blocks[cluster]``: the cluster's actions that certainly took effect. It is set only if no two cas start from the
      same state, and each cas leads to a single state.
    - ``tempting``: the clusters with a state that an action of unknown outcome may need.
    """

    def __init__(
        self,
        kinds: list[Kind],
        known: list[bool],
        needs: list[int],
        gives: list[int],
        spans: list[tuple[int, int]],
        single: list[bool],
    ) -> None:
        """Compute the tables. ``single`` is indexed by state, and the other lists by action.

        ``single`` says whether exactly one action produces the state. ``spans`` has the positions of each action's
        invocation and return. ``known`` says whether the action certainly took effect before the position at which the
        search stops.
        """
        self.until = [NONE] * len(single)
        self.not_before = [NONE] * len(single)
        self.cluster = [NONE] * len(single)
        following: dict[int, int] = {}
        forked: set[int] = set()
        for kind, certain, need, given, (invoked, _) in zip(kinds, known, needs, gives, spans, strict=True):
            if certain and kind in (SEES, SWAPS) and single[need]:
                self.until[need] = max(self.until[need], invoked)
                if kind is SWAPS and (need in following or not single[given]):
                    forked.add(need)
                elif kind is SWAPS:
                    following[need] = given
        self._chain(following, [state for state in range(len(single)) if single[state]])
        self.member = [
            self._cluster_of(kind, need, given) for kind, need, given in zip(kinds, needs, gives, strict=True)
        ]
        self._expect(kinds, known, spans)
        self.blocks: dict[int, list[int]] = {}
        for index, member in enumerate(self.member):
            if member != NONE and known[index] and kinds[index] is not SEES_NOT:
                self.blocks.setdefault(member, []).append(index)
        for state in forked:
            self.blocks.pop(self.cluster[state], None)
        self.tempting = {
            self.cluster[need] for need, certain in zip(needs, known, strict=True) if need >= 0 and not certain
        }

    def _chain(self, following: dict[int, int], states: list[int]) -> None:
        later = set(following.values())
        for root in (*(state for state in states if state not in later), *states):
            chain = []
            state = root
            while state >= 0 and self.cluster[state] == NONE:
                self.cluster[state] = root
                chain.append(state)
                state = following.get(state, NONE)
            until = NONE
            for state in reversed(chain):
                until = self.until[state] = max(until, self.until[state])

    def _cluster_of(self, kind: Kind, need: int, given: int) -> int:
        found = self.cluster[need] if kind in (SEES, SWAPS) else NONE
        return self.cluster[given] if found == NONE and kind in CHANGES else found

    def _expect(self, kinds: list[Kind], known: list[bool], spans: list[tuple[int, int]]) -> None:
        ended = sorted(
            (returned, invoked, member)
            for kind, certain, (invoked, returned), member in zip(kinds, known, spans, self.member, strict=True)
            if certain and kind is not SEES_NOT
        )
        ends = [returned for returned, _, _ in ended]
        # The latest invocation, and the latest one in another cluster.
        first = (NONE, NONE)
        second = (NONE, NONE)
        latest = [(first, second)]
        for _, invoked, member in ended:
            if invoked > first[0]:
                first, second = (invoked, member), (second if member == first[1] else first)
            elif invoked > second[0] and member != first[1]:
                second = invoked, member
            latest.append((first, second))
        for state, until in enumerate(self.until):
            if until != NONE:
                first, second = latest[bisect_left(ends, until)]
                self.not_before[state] = (first if first[1] != self.cluster[state] else second)[0]


def singles(kinds: list[Kind], gives: list[int], states: int, initial: set[int]) -> list[bool]:
    """Return for each state whether exactly one action produces it and it is not an initial state."""
    makers = Counter(given for kind, given in zip(kinds, gives, strict=True) if kind in CHANGES)
    return [makers[state] == 1 and state not in initial for state in range(states)]


DEAD: Final = 0
"""The number that all *dead* states share. A state is dead if no remaining action needs it (rule 2 in ``search``)."""
Start = tuple[Any, frozenset[Operation]]
"""A starting point for a search: a state, and the unfinished operations whose effect that state already includes."""


class Problem:
    """The actions of one key, converted into tables of integers for the search.

    The tables ``kind``, ``known``, ``need``, ``gives`` and ``deadline`` are indexed by action (see ``Action``). Actions
    with the same effect have the same number in ``alike``. ``values`` maps a state's number back to its value.
    ``initial`` has the search states to start from, or is None for the beginning of the history.

    ``horizon`` is a position in the history at which the search stops early, so that the checker of a running test can
    resume from there later. The events after it are not known yet. So with a horizon, no state or action is dropped for
    being unneeded, and an action that returns after the horizon need not take effect. A problem without a horizon is
    ``final``.
    """

    def __init__(
        self,
        model: Model,
        actions: Sequence[Action],
        initial: Iterable[Start] | None = None,
        horizon: int = NEVER,
    ) -> None:
        steps = [action.gives for action in actions if action.kind is STEPS]
        if model is COUNTER and all(step >= 0 for step in steps):
            model = RISING
        self.model = model
        self.horizon = horizon
        self.final = horizon == NEVER
        self.stepped = bool(steps)
        self.grows = model.precedes is not None
        self.values: list[Any] = [None]
        self._ids: dict[Any, int] = {}
        self._observed = list(dict.fromkeys(action.need for action in actions if action.kind is SEES))
        self._sorted = sorted(self._observed) if model is KV or model is RISING else None
        initial = [(model.initial, frozenset[Operation]())] if initial is None else list(initial)
        self.actions = self._without_unseen_writes(self._without_idle_mismatches(actions, initial))
        self._seen = self._happened(initial)
        self._compile()
        place = {action.operation: index for index, action in enumerate(self.actions)}
        self.initial = [
            (self.state(value), [place[operation] for operation in used if operation in place])
            for value, used in initial
        ]
        self.stays = None if self.stepped else self._stays(initial)
        self.due = self._due()
        self.absent = next((need for need, kind in zip(self.need, self.kind, strict=True) if kind is ENDS), -1)
        self.next_overwrite = self._next_due(SETS)
        self.next_ending = self._next_due(SETS, ENDS)
        self._steps: dict[tuple[int, int], int] = {}

    def _without_idle_mismatches(self, actions: Sequence[Action], initial: Sequence[Start]) -> Sequence[Action]:
        """Return the actions without the failed cas operations that would be possible in every order."""
        if self.stepped:
            return actions
        used = frozenset[Operation]().union(*(operations for _, operations in initial))
        idle = idle_actions(actions, {value for value, _ in initial}, used)
        idle = {action for action in idle if action.operation.returned < self.horizon}
        return [action for action in actions if action not in idle] if idle else actions

    def _earlier_values(self, initial: Sequence[Start]) -> set[Any]:
        """Return the values that may have been written or read before the point at which this search starts."""
        used = frozenset[Operation]().union(*(operations for _, operations in initial))
        before = [action for action in self.actions if action.operation in used]
        return {value for value, _ in initial}.union(*((action.need, action.gives) for action in before))

    def _happened(self, initial: Sequence[Start]) -> dict[Operation, int]:
        if self.stepped or not self.final or all(action.known for action in self.actions):
            return {}
        return happened(self.actions, self._earlier_values(initial))

    def _stays(self, initial: Sequence[Start]) -> Stays:
        kept = range(len(self.actions))
        known = [self.known[index] and self.deadline[index] < self.horizon for index in kept]
        spans = [(self.actions[index].operation.invoked, self.deadline[index]) for index in kept]
        there = {self._ids.get(value, DEAD) for value in self._earlier_values(initial)}
        single = singles(self.kind, self.gives, len(self.values), {DEAD, *there})
        return Stays(self.kind, known, self.need, self.gives, spans, single)

    def _without_unseen_writes(self, actions: Sequence[Action]) -> list[Action]:
        """Remove the writes of unknown outcome whose value is never read, and return the remaining actions.

        Such a write can be dropped from any valid order, because the next action can only be another write. That is not
        true if some action, such as a failed cas, accepts any value *except* a certain one. In that case all actions
        are kept.
        """
        if not self.final or self.stepped or any(action.kind in (SEES_NOT, ENDS) for action in actions):
            return list(actions)
        kept = list(actions)
        while True:
            named = {action.need for action in kept if action.kind in (SEES, SWAPS)}
            fewer = [action for action in kept if action.known or action.gives in named]
            if len(fewer) == len(kept):
                return kept
            kept = fewer

    def _compile(self) -> None:
        actions = self.actions
        register = not self.stepped
        if register:  # Each state that an action needs gets a number. In a final problem all others are DEAD.
            for action in actions:
                if action.kind not in (SETS, STEPS):
                    self._number(action.need)
                if not self.final and action.kind in (SETS, SWAPS, ENDS):
                    self._number(action.gives)
        self.kind = [action.kind for action in actions]
        self.known = [action.known or action.operation in self._seen for action in actions]
        self.need = [self.state(action.need) if action.kind not in (SETS, STEPS) else -1 for action in actions]
        self.gives = [self.state(action.gives) if action.kind in (SETS, SWAPS, ENDS) else -1 for action in actions]
        self.deadline = [self._seen.get(action.operation, action.operation.returned) for action in actions]
        classes: dict[Any, int] = {}
        self.alike = [
            classes.setdefault((action.kind, need, gives, action.gives if action.kind is STEPS else None), len(classes))
            for action, need, gives in zip(actions, self.need, self.gives, strict=True)
        ]
        timed = [(action.operation.invoked, index + 1) for index, action in enumerate(actions)]
        timed += [(end, -index - 1) for index, end in enumerate(self.deadline) if end < self.horizon]
        timed.sort()
        self.events = [signed_index for _, signed_index in timed]

    def tempting(self, state: int) -> bool:
        """Whether an action of unknown outcome may need ``state``, or a state that is linked to it by a chain of cas.

        ``Stays`` calls such a chain of states a *cluster*.
        """
        return self.stays is not None and self.stays.cluster[state] in self.stays.tempting

    def _due(self) -> list[int]:
        """Return for each action the position in the history by which it must have taken effect.

        Normally that is the action's own deadline. A write of a unique value must also take effect before the reads and
        cas operations that depend on it (``Stays.blocks``), so it gets the earliest of their deadlines.
        """
        due = list(self.deadline)
        if self.stays is not None:
            for index, kind in enumerate(self.kind):
                if kind is SETS and self.known[index]:
                    block = self.stays.blocks.get(self.gives[index], ())
                    due[index] = min([due[index], *(self.deadline[member] for member in block)])
        return due

    def _next_due(self, *kinds: Kind) -> list[int]:
        """Return, for each event, the earliest deadline (``due``) among the actions that are invoked after that event.

        Only actions that have one of these ``kinds``, and that certainly took effect, are considered.
        """
        earliest = NEVER
        found = [NEVER] * len(self.events)
        for position in range(len(self.events) - 1, -1, -1):
            found[position] = earliest
            index = self.events[position] - 1
            if index >= 0 and self.kind[index] in kinds and self.known[index]:
                earliest = min(earliest, self.due[index])
        return found

    def _number(self, value: Any) -> int:
        number = self._ids.get(value)
        if number is None:
            number = self._ids[value] = len(self.values)
            self.values.append(value)
        return number

    def state(self, value: Any) -> int:
        """Return the state number for ``value``. All values that cannot lead to a state that any action needs
        get DEAD.
        """
        number = self._ids.get(value)
        if number is not None:
            return number
        if self.final:
            if not self.stepped:
                return DEAD
            if self.model.precedes is not None and not self._leads_anywhere(value):
                self._ids[value] = DEAD
                return DEAD
        return self._number(value)

    def _leads_anywhere(self, value: Any) -> bool:
        """Whether appends or increments can lead from the state ``value`` to a state that some read saw."""
        assert self.model.precedes is not None
        # In sorted order, the observed texts or numbers that can grow out of a value come directly after it.
        if self._sorted is not None:
            place = bisect_left(self._sorted, value)
            return place < len(self._sorted) and self.model.precedes(value, self._sorted[place])
        return any(self.model.precedes(value, seen) for seen in self._observed)

    def step(self, state: int, index: int) -> int:
        """Return the state after a STEPS action (an append or increment). ``DEAD``, which no action needs, stays
        ``DEAD``.
        """
        if state == DEAD:
            return DEAD
        known = self._steps.get((state, self.alike[index]))
        if known is None:
            assert self.model.step is not None, f"{self.model.name} has no steps"
            known = self.state(self.model.step(self.values[state], self.actions[index].gives))
            self._steps[state, self.alike[index]] = known
        return known


# ---- what is open or still to come during a search


class Prospects:
    """Tracks, during a search, which unfinished or future actions need each state, and which produce it.

    The search calls ``begin`` at each invocation, and ``end`` at each return. Unfinished actions are stored as bit
    masks, so they can be compared with the mask of the actions that have taken effect. Future actions are only counted.

    ``observers`` is the mask of the unfinished read-only actions, and ``unknown`` is that of the actions of unknown
    outcome. ``negatives`` counts the unfinished and future actions that need any state except a certain one (SEES_NOT
    and ENDS).
    """

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self.observers = self.unknown = self.negatives = 0
        self._sees: defaultdict[int, int] = defaultdict(int)  # By state: the open SEES that need it.
        self._not: defaultdict[int, int] = defaultdict(int)  # By state: the open SEES_NOT that it does not satisfy.
        self._not_all = 0
        self._waiting: defaultdict[int, int] = defaultdict(int)  # By state: the open known actions that need it.
        self._makers: defaultdict[int, int] = defaultdict(int)  # By state: the open actions that produce it.
        self._future_waiting: defaultdict[int, int] = defaultdict(int)
        self._future_makers: defaultdict[int, int] = defaultdict(int)
        self._mentions: defaultdict[int, int] = defaultdict(int)  # By state: how many open or future actions name it.
        # The SEES that are due by the horizon: a count of future ones, and a mask of open ones.
        self._future_observers = self._due_reads = 0
        # With steps, any overwrite may lead back to any state, so the producers of all states are counted together.
        self._one_maker = problem.stepped and problem.grows
        self._may_strand = not problem.stepped or problem.grows
        for index in range(len(problem.actions)):
            self._expect(index)

    def _expect(self, index: int) -> None:
        problem = self._problem
        kind = problem.kind[index]
        need = problem.need[index]
        self._future_waiting[need] += self._waits(index)
        self._future_observers += self._is_due_read(index)
        self.negatives += kind is SEES_NOT or kind is ENDS
        if need >= 0:
            self._mentions[need] += 1
        if kind is SETS or kind is SWAPS or kind is ENDS:
            self._future_makers[self._maker(problem.gives[index])] += 1

    def _maker(self, state: int) -> int:
        return 0 if self._one_maker else state

    def _is_due_read(self, index: int) -> bool:
        return self._problem.kind[index] is SEES and self._problem.deadline[index] < self._problem.horizon

    def _waits(self, index: int) -> bool:
        """Whether the action is a read or a successful cas that must take effect before the search's ``horizon``.

        Such an action waits for one specific state.
        """
        problem = self._problem
        kind = problem.kind[index]
        waits = kind is SEES or (kind is SWAPS and problem.known[index])
        return waits and problem.deadline[index] < problem.horizon

    def begin(self, index: int, bit: int) -> None:
        """Note that the action was invoked, and that ``bit`` stands for it."""
        problem = self._problem
        kind = problem.kind[index]
        need = problem.need[index]
        if kind is SEES:
            self._sees[need] |= bit
            self.observers |= bit
        elif kind is SEES_NOT:
            self._not[need] |= bit
            self._not_all |= bit
            self.observers |= bit
        elif not problem.known[index]:
            self.unknown |= bit
        if self._is_due_read(index):
            self._future_observers -= 1
            self._due_reads |= bit
        if self._waits(index):
            self._waiting[need] |= bit
            self._future_waiting[need] -= 1
        if kind is SETS or kind is SWAPS or kind is ENDS:
            maker = self._maker(problem.gives[index])
            self._makers[maker] |= bit
            self._future_makers[maker] -= 1

    def end(self, index: int, bit: int) -> bool:
        """Record that the action has returned. Return True if it was the last action that needed its required state."""
        problem = self._problem
        kind = problem.kind[index]
        need = problem.need[index]
        if kind is SEES:
            self._sees[need] &= ~bit
        elif kind is SEES_NOT:
            self._not[need] &= ~bit
            self._not_all &= ~bit
        self.observers &= ~bit
        self._due_reads &= ~bit
        if self._waits(index):
            self._waiting[need] &= ~bit
        if kind is SETS or kind is SWAPS or kind is ENDS:
            self._makers[self._maker(problem.gives[index])] &= ~bit
        self.negatives -= kind is SEES_NOT or kind is ENDS
        if need < 0:
            return False
        self._mentions[need] -= 1
        return not self._mentions[need] and problem.final and not problem.stepped

    def satisfied(self, state: int) -> int:
        """Return the bit mask of the unfinished read-only actions whose result is consistent with ``state``."""
        return self._sees.get(state, 0) | (self._not_all & ~self._not.get(state, 0))

    def loss(self, state: int) -> tuple[int, int]:
        """Return two bit masks with which the search decides whether ``state`` may be overwritten (rule 3 in
        ``search``).

        The first mask has the actions that need the state, or all bits if some of those are not invoked yet. The second
        has the actions that produce the state. The state must not be overwritten if all its producers have already
        taken effect while some action that needs it has not.
        """
        maker = self._maker(state)
        if not self._may_strand or self._future_makers.get(maker, 0):
            return 0, 0
        return -1 if self._future_waiting.get(state, 0) else self._waiting.get(state, 0), self._makers.get(maker, 0)

    def hopeless(self, mask: int) -> bool:
        """Whether the search is bound to fail if it now enters a state that no action needs (rule 9 in ``search``).

        ``mask`` has the actions that have taken effect so far. This applies to a model whose state only grows, such as
        a list. Only an overwrite can lead from such a state back to a useful one. So the search must fail if a read
        remains but no overwrite does.
        """
        if self._future_makers.get(0, 0) or self._makers.get(0, 0) & ~mask:
            return False
        return bool(self._future_observers or self._due_reads & ~mask)
