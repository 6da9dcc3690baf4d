"""The search: just-in-time configuration sets over one key's events, resumable, with a budget.

A configuration is a state and the set of open actions (a bit mask) that have already taken effect. Events are gone
through in order; only when an action returns must it have taken effect, and only then are others placed before it
(Lowe). The history is linearizable if a configuration is left at the end. So the cost depends on how many operations
overlap, not on how many there are.

What keeps the sets small; each is an exchange: whoever has a linearization has one that the search looks at.

1. *Looking is free.* What only looks takes effect at the first moment at which the state allows it: it changes
   nothing, so moving it there disturbs nobody.
2. *Dead states are one.* States that no remaining action names behave alike.
3. *Stranded.* Whoever must still see a state that nobody can bring about any more is lost: a configuration does not
   leave a state for which somebody waits if nothing brings it back.
4. *Hidden writes.* A write that nobody sees before it is overwritten can stand directly before the overwriting one, in
   any order among others there. So an unseen write is never placed by itself, only as part of such a group. And it need
   not be hidden now if another write, not yet placed, must return before it does: directly before that one is as good.
   So groups are taken in the order of deadlines, and only up to the first return of a write still to be invoked. What
   returns is not hidden: it is placed openly, and whatever overwrites it later. A write that comes once is hidden with
   all who saw it and what grew out of it (``hiding``). A delete that found something hides what is not nothing.
5. *Dead writes hide at once*, where nothing remains that is told what was *not* there: nobody needs them later.
6. *Alike.* Of open actions that do the same, the one with the earliest deadline goes first, unknown ones last.
7. *Of unknown outcome.* One that nobody sees might as well not have happened: it must be seen by the next placed.
8. *Domination.* Same state, same known changes placed: fewer unknown ones used and more looks done is at least as good.
   So is, by 4, one hideable write less placed, if another one, unplaced, must return before it.
9. *No way back.* In a dead state of what only grows nobody can wait for a look any more.
10. *Stays.* A value that comes once stays until the last who must find it has begun; so it does not come before all
   that must have ended by then is placed (``stays``).
"""

from __future__ import annotations

from bisect import insort
from typing import Final, NamedTuple

from dkv_harness.checker.actions import ENDS, OBSERVERS, SEES, SEES_NOT, SETS, STEPS, SWAPS
from dkv_harness.checker.problem import DEAD, Problem, Prospects, Start
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.operations import NEVER

# Which open writes may be hidden at one return: rules 4 and 5 of the search.
#
# A write that comes once is hidden together with all who saw it and what grew out of it, once all of those have
# begun.


NOTHING: Final = -1


class Hideable(NamedTuple):
    """``due``: by when; ``mask``: whom; ``latest``: if something that hides it as well must happen before ``due``, then
    by when at the latest. ``hidden``: the state that somebody might miss."""

    due: int
    mask: int
    action: int
    latest: int
    hidden: int


class Hiding:
    """``free``: the mask of those that it costs nothing to hide; ``rows``: the others, by ``due``. ``over``: the open
    known ones that hide others, by when they must: (due, bit, whether a missing value too)."""

    def __init__(
        self,
        problem: Problem,
        open_: list[tuple[int, int]],
        bits: list[int],
        now: list[int],
        position: int,
        negatives: int,
    ) -> None:
        self.free = 0
        self.together: dict[int, int] = {}
        self.rows: list[Hideable] = []
        self.over: list[tuple[int, int, bool]] = []
        moment = problem.deadline[-problem.events[position] - 1]
        ending, overwrite = problem.next_ending[position], problem.next_overwrite[position]
        free = not negatives and not problem.stepped
        for deadline, index in open_:
            if deadline == NEVER:
                break
            kind, bit, due = problem.kind[index], bits[index], problem.due[index]
            if kind is ENDS or kind is SETS:
                self.over.append((due, bit, kind is SETS))
            if kind is STEPS:
                self.rows.append(Hideable(deadline, bit, index, overwrite, NOTHING))
            if kind is not SETS or due < moment:  # who must have happened has been placed
                continue
            given = now[problem.gives[index]]
            block = _block(problem, bits, moment, given)
            if block:
                self.together[given] = block
            if free and (given == DEAD or (block and not problem.tempting(given))):
                self.free |= bit | block
            else:
                latest = overwrite if given == problem.absent else ending
                self.rows.append(Hideable(due, block or bit, index, latest, NOTHING if block else given))
        self.rows.sort()
        self.over.sort()


def _block(problem: Problem, bits: list[int], moment: int, given: int) -> int:
    """The mask of a write of this value with all who must see it or what grew out of it; 0 if some have not begun."""
    stays = problem.stays
    if stays is None or not problem.final or stays.until[given] > moment:
        return 0
    block = 0
    for index in stays.blocks.get(given, ()):
        block |= bits[index]
    return block


# What may be placed next, at one return: the rules of ``search`` that say which moves a configuration has.
#
# Made anew for each return: whatever does not depend on the configuration is found once, and what depends on its
# state alone once for each state.


Move = tuple[int, int, int]
"""State after, mask after; and who may see the state after and still leave it unseen: the mask of those who are hidden
with it, or ANYBODY: then it may be overwritten at once."""
ANYBODY: Final = -1
Row = tuple[int, int, int, int, bool, int]
"""Of an action in some state: its bit, its twins (those alike that go first), its index, the state after it, whether it
is known, and who must be placed by then (see ``stays``)."""
NOBODY_CAN: Final = -1
"""A mask that no configuration has placed."""


class Moves:
    """``open_``: the open actions that change something, by deadline; ``now``: states → themselves, or DEAD; ``looks``:
    the open actions that look; ``goal``: the action that returns."""

    def __init__(
        self,
        problem: Problem,
        prospects: Prospects,
        open_: list[tuple[int, int]],
        looks: list[int],
        bits: list[int],
        now: list[int],
        goal: int,
        hiding: Hiding,
    ) -> None:
        self._problem, self._prospects, self._open, self._looks = problem, prospects, open_, looks
        self._bits, self._now = bits, now
        self._goal, self._moment = bits[goal], problem.deadline[goal]
        self._rows: dict[int, list[Row]] = {}
        self._losses: dict[int, tuple[int, int]] = {}
        self._hiding = hiding

    def of(self, state: int, mask: int, overwritable: bool) -> list[Move]:
        """Of a configuration. ``overwritable``: whether a SETS may come next; else what was placed last would be hidden
        by it: then it belongs into its group."""
        kinds = self._problem.kind
        waiting, makers = self._loss(state)
        moves: list[Move] = []
        rows = self._rows.get(state)
        if rows is None:
            rows = self._rows[state] = self._rows_at(state)
        for bit, twins, index, after, known, first in rows:
            if mask & bit or twins & ~mask:
                continue  # rule 6
            placed = mask | bit
            kind = kinds[index]
            if kind is SETS:
                if overwritable:
                    self._overwrites(known, state, placed, after, first, moves)
            elif first & ~placed:
                continue  # rule 10
            elif after == state:
                moves.append((state, placed, 0))
            elif waiting & ~placed and not makers & ~placed:
                continue  # rule 3
            elif kind is not STEPS or after != DEAD or not self._prospects.hopeless(mask):
                moves.append((after, placed, ANYBODY if known and kind is not STEPS else 0))
        return moves

    def _rows_at(self, state: int) -> list[Row]:
        """Of those that might be placed in this state."""
        problem, bits, now = self._problem, self._bits, self._now
        alike, rows = problem.alike, []
        twins: dict[int, int] = {}
        for _, index in self._open:
            kind, known, bit = problem.kind[index], problem.known[index], bits[index]
            earlier = twins.get(alike[index], 0)
            twins[alike[index]] = earlier | bit
            if (kind is SWAPS and state != problem.need[index]) or (kind is ENDS and state == problem.need[index]):
                continue
            after = problem.step(state, index) if kind is STEPS else now[problem.gives[index]]
            if kind is STEPS and after == state and bit != self._goal:
                continue  # a later place will do: its return, or, hidden, before an overwrite
            if not known and after == DEAD and not self._prospects.negatives and not (after == state and kind is STEPS):
                continue  # rule 7: nobody can see it
            if not known and after == state and kind is not SETS:
                continue  # rule 7: it is not seen, but what was there before
            first = self._first(after)
            if first != NOBODY_CAN:
                rows.append((bit, earlier, index, after, known, first))
        return rows

    def _first(self, state: int) -> int:
        """Rule 10: the mask of those that must have been placed when this state comes."""
        stays = self._problem.stays
        if stays is None or stays.until[state] < self._moment:
            return 0
        if stays.not_before[state] > self._moment:
            return NOBODY_CAN
        until, cluster, problem, first = stays.until[state], stays.cluster[state], self._problem, 0
        for deadline, index in self._open:
            if deadline >= until:
                break
            if stays.member[index] != cluster:
                first |= self._bits[index]
        for index in self._looks:
            if problem.kind[index] is SEES and problem.deadline[index] < until and stays.member[index] != cluster:
                first |= self._bits[index]
        return first

    def _loss(self, state: int) -> tuple[int, int]:
        found = self._losses.get(state)
        if found is None:
            found = self._losses[state] = self._prospects.loss(state)
        return found

    # ---- overwriting

    def _overwrites(self, known: bool, state: int, mask: int, after: int, first: int, moves: list[Move]) -> None:
        """Place a SETS (its bit is in ``mask``) and, directly before it, each group of hidden ones: rules 4 and 5."""
        problem = self._problem
        together = self._hiding.together.get(after, 0)
        alone, mask = mask, mask | (self._hiding.free & ~together)
        goal = 0 if problem.stepped else self._goal & ~alone & ~together
        if mask & goal:
            return  # placing it openly, which ends the search for now, leaves this overwriting for later
        waiting, makers = self._loss(state)
        if after == state or (waiting and self._leads_back(after, state)):
            waiting = 0
        useful = known or after != state or mask != alone  # rule 7: or it hides something
        if useful and not first & ~mask and not (waiting & ~mask and not makers & ~mask):
            moves.append((after, mask, together))
        rows = self._hiding.rows
        groups = [(mask, 0)]
        while groups:
            group, position = groups.pop()
            while position < len(rows) and (group & rows[position].mask or rows[position].due >= rows[position].latest):
                position += 1
            if position == len(rows):
                continue
            row = rows[position]
            if problem.kind[row.action] is STEPS:  # may be left out; a SETS that is left out ends the group
                groups.append((group, position + 1))
            group |= row.mask
            if group & goal:
                continue
            if row.hidden not in (NOTHING, after) and not problem.stepped:
                seen, again = self._loss(row.hidden)
                if seen & ~group and not again & ~group:
                    continue
            if not first & ~group and not (waiting & ~group and not makers & ~group):
                moves.append((after, group, together))
            groups.append((group, position + 1))

    def _leads_back(self, after: int, state: int) -> bool:
        """Rule 3 for an overwriting: where there are steps, they may lead back to what was overwritten."""
        precedes, values = self._problem.model.precedes, self._problem.values
        return bool(self._problem.stepped and after != DEAD and precedes and precedes(values[after], values[state]))


Configuration = tuple[int, int]
WIDTH_MAX = 200_000
"""Configurations held at once before giving up: some 70 MB."""

COMPARED: Final = 100
"""Comparisons that take as long as a step."""


class Search:
    """``advance(steps)`` until ``outcome`` is no longer RUNNING. ``failed``: the action whose return left no
    configuration; ``last``: those before it. ``width``: the most configurations held; ``position``: events done."""

    def __init__(self, problem: Problem, width_max: int = WIDTH_MAX) -> None:
        self.problem, self.width_max = problem, width_max
        self.outcome = Outcome.RUNNING
        self.position = self.width = self.steps = 0
        self.failed: int | None = None
        self.last: list[Configuration] = []
        self._now = list(range(len(problem.values)))  # state → itself, or DEAD once nobody can tell it any more
        self._bit = [0] * len(problem.actions)
        self._free: list[int] = []
        self._slots = 0
        self._open: list[tuple[int, int]] = []  # changing actions by deadline
        self._looking: list[int] = []  # open ones that only look
        self._prospects = Prospects(problem)
        self._configurations: set[Configuration] = self._begin()

    def _begin(self) -> set[Configuration]:
        """The initial configurations; what was used up to reach them is invoked first."""
        problem = self.problem
        used = {index for _, indices in problem.initial for index in indices}
        for index in sorted(used):
            self._invoke(index)
        return {(state, sum(self._bit[index] for index in indices)) for state, indices in problem.initial}

    def advance(self, steps: int) -> Outcome:
        """Go on for about so many steps (a step: one configuration looked at)."""
        events, limit = self.problem.events, self.steps + steps
        while self.outcome is Outcome.RUNNING:
            if self.position == len(events):
                self.outcome = Outcome.LINEARIZABLE
            elif self.steps >= limit:
                break
            else:
                event = events[self.position]
                if event > 0:
                    if not self._bit[event - 1]:
                        self._invoke(event - 1)
                        self._look(event - 1)
                else:
                    self._return(-event - 1)
                self.position += 1
        return self.outcome

    def moment(self) -> tuple[int, float]:
        """How many events were gone through, and the time that they reach to."""
        events = self.problem.events
        position = min(self.position, len(events) - 1)
        operation = self.problem.actions[abs(events[position]) - 1].operation
        return position, (operation.invoke_s if events[position] > 0 else operation.return_s) or 0.0

    @property
    def configurations(self) -> int:
        """How many are held."""
        return len(self._configurations)

    def reached(self) -> list[Start]:
        """Where the key may be at the problem's horizon."""
        problem = self.problem
        open_ = [
            (bit, action.operation)
            for bit, action, end in zip(self._bit, problem.actions, problem.deadline, strict=True)
            if bit and end >= problem.horizon
        ]
        return [
            (problem.values[state], frozenset(operation for bit, operation in open_ if mask & bit))
            for state, mask in self._configurations
        ]

    # ---- events

    def _invoke(self, index: int) -> None:
        problem = self.problem
        if self._free:
            bit = self._free.pop()
        else:
            bit = 1 << self._slots
            self._slots += 1
        self._bit[index] = bit
        self._prospects.begin(index, bit)
        if problem.kind[index] in OBSERVERS:
            self._looking.append(index)
        else:
            insort(self._open, (problem.deadline[index], index))

    def _look(self, index: int) -> None:
        """Rule 1, for what has just been invoked."""
        kind, need, bit = self.problem.kind[index], self.problem.need[index], self._bit[index]
        configurations = self._configurations
        self.steps += len(configurations)
        if kind is SEES:
            if any(state == need for state, _ in configurations):
                self._configurations = {
                    (state, mask | bit) if state == need else (state, mask) for state, mask in configurations
                }
        elif kind is SEES_NOT:
            self._configurations = {
                (state, mask | bit) if state != need else (state, mask) for state, mask in configurations
            }

    def _return(self, index: int) -> None:
        bit = self._bit[index]
        done = {(state, mask ^ bit) for state, mask in self._configurations if mask & bit}
        starts = [found for found in self._configurations if not found[1] & bit]
        if starts and len(self._open) == 1 and self._open[0][1] == index:
            self._place_only(starts, index, done)
        elif starts and not self._place(starts, index, done):
            self.outcome = Outcome.TOO_WIDE
            return
        self.steps += len(self._configurations)
        if not done:
            self.failed, self.last, self.outcome = index, list(self._configurations), Outcome.NOT
            return
        if len(done) > 1:
            done = self._undominated(self._unburdened(done, bit), bit)
        self.width = max(self.width, len(done))
        self._configurations = done
        self._forget(index)

    def _forget(self, index: int) -> None:
        """The action has returned: its bit is free, and it mentions nothing any more."""
        problem, bit = self.problem, self._bit[index]
        self._free.append(bit)
        if problem.kind[index] in OBSERVERS:
            self._looking.remove(index)
        else:
            self._open.remove((problem.deadline[index], index))
        if self._prospects.end(index, bit):  # rule 2
            need = problem.need[index]
            self._now[need] = DEAD
            self._configurations = {(DEAD if state == need else state, mask) for state, mask in self._configurations}

    def _hiding(self) -> Hiding:
        return Hiding(self.problem, self._open, self._bit, self._now, self.position, self._prospects.negatives)

    def _unburdened(self, configurations: set[Configuration], returned: int) -> set[Configuration]:
        """Without those that only have one hideable group more placed than another: with rule 4, that one could still
        place it directly before what overwrites, not yet placed in either, and must happen before it."""
        if all(self._bit[index] == returned for _, index in self._open):
            return configurations
        hiding = self._hiding()
        rows = [row for row in hiding.rows if not row.mask & returned]
        if not rows:
            return configurations
        kept = set()
        for state, mask in configurations:
            open_ = [(due, anything) for due, bit, anything in hiding.over if not mask & bit and bit != returned]
            overwrite = min([due for due, anything in open_ if anything], default=NEVER)
            ending = open_[0][0] if open_ else NEVER
            for row in rows:
                if mask & row.mask == row.mask and (state, mask ^ row.mask) in configurations:
                    earliest = overwrite if row.hidden == self.problem.absent else ending
                    if row.due > min(row.latest, earliest):
                        break
            else:
                kept.add((state, mask))
        return kept

    def _undominated(self, configurations: set[Configuration], returned: int) -> set[Configuration]:
        """Rule 8. The returned action's bit is in none of them."""
        unknown, looks = self._prospects.unknown, self._prospects.looks & ~returned
        told_apart = ~(unknown | looks)
        groups: dict[Configuration, list[int]] = {}
        for state, mask in configurations:
            groups.setdefault((state, mask & told_apart), []).append((mask & unknown) | (~mask & looks))
        if len(groups) == len(configurations):
            return configurations
        kept: set[Configuration] = set()
        for (state, base), costs in groups.items():
            best: list[int] = []
            for cost in sorted(costs, key=int.bit_count):
                self.steps += len(best) // COMPARED
                if not any(cheaper & cost == cheaper for cheaper in best):
                    best.append(cost)
            self.steps += len(costs)
            kept.update((state, base | (cost & unknown) | (~cost & looks)) for cost in best)
        return kept

    # ---- placing

    def _place_only(self, starts: list[Configuration], index: int, done: set[Configuration]) -> None:
        """The action where no other open one changes anything."""
        problem = self.problem
        kind, need = problem.kind[index], problem.need[index]
        for state, mask in starts:
            if (kind is SWAPS and state != need) or (kind is ENDS and state == need):
                continue
            after = problem.step(state, index) if kind is STEPS else self._now[problem.gives[index]]
            done.add((after, mask | self._prospects.satisfied(after)))

    def _place(self, starts: list[Configuration], index: int, done: set[Configuration]) -> bool:
        """Every way to have the action take effect, by placing open actions one after another, into ``done``; False if
        there are too many. Those that use up fewer actions of unknown outcome first: rule 8 then spares the others."""
        goal = self._bit[index]
        unknown, looks = self._prospects.unknown, self._prospects.looks
        satisfied = self._prospects.satisfied
        moves = Moves(
            self.problem, self._prospects, self._open, self._looking, self._bit, self._now, index, self._hiding()
        )
        told_apart = ~(unknown | looks)
        seen: dict[tuple[int, int, bool], list[int]] = {}
        held = 0
        waiting: dict[int, list[tuple[int, int, bool]]] = {}
        for state, mask in starts:
            waiting.setdefault((mask & unknown).bit_count(), []).append((state, mask, True))
        while waiting:
            used = min(waiting)
            stack = waiting[used]
            if not stack:
                del waiting[used]
                continue
            state, mask, overwritable = stack.pop()
            self.steps += 1
            for after, placed, together in moves.of(state, mask, overwritable):
                everything = placed | satisfied(after)
                if everything & goal:
                    done.add((after, everything ^ goal))
                    continue
                cost = (everything & unknown) | (~everything & looks)
                free = together < 0 or bool(everything & ~placed & ~together)
                before = seen.setdefault((after, everything & told_apart, free), [])
                self.steps += len(before) // COMPARED
                if any(cheaper & cost == cheaper for cheaper in before):
                    continue
                before.append(cost)
                held += 1
                waiting.setdefault((everything & unknown).bit_count(), []).append((after, everything, free))
            if held + len(done) > self.width_max:
                return False
        return True
