"""The main search for a linearization of one key: Lowe's just-in-time linearization, run a few steps at a time.

Terms:

- An *action* is an operation in one of the forms of ``actions.Kind``. An *observer* only reads the state, and any other
  action is a *change*. An action is *known* if it certainly took effect.
- An action is *open* between its invocation and its return, and *placed* once it has taken effect in the order that is
  being built. Its *deadline* is the position in the history by which it must be placed, normally its return.
- A *configuration* is a state, and the bit mask of the open actions that are placed.
- A write is *hidden* if it is overwritten before any action sees it.

The search goes through the events in order, and holds the set of all possible configurations. It places an action as
late as possible, when the action returns. Only then does it try placing other open actions before it. The history is
linearizable if a configuration is left at the end. So the cost depends on how many operations overlap, not on how many
there are.

Ten rules keep the set small. Each is safe because any linearization can be rearranged into one that obeys the rule.

- Rule 1, *observers go first*. An observer is placed as soon as the state satisfies it. It changes nothing, so placing
  it early disturbs no other action.
- Rule 2, *dead states are merged*. A state is dead if no remaining action needs it. All dead states behave alike.
- Rule 3, *no stranding*. A state that an action still needs is not overwritten, unless another action can produce that
  state again.
- Rule 4, *hidden writes go in groups*. Hidden writes are placed only as a group, directly before the write that
  overwrites them, and their order within the group does not matter. A write need not be hidden now if another unplaced
  write has an earlier deadline, because it can be hidden before that write instead. So groups are formed in the order
  of deadlines, and only up to the first return of a write that is not yet invoked. The returning action itself is never
  hidden: it is placed alone, and any write that overwrites it is placed later. A write of a unique value is hidden
  together with the reads and cas operations that depend on it (``Hiding``). A delete that found a value can hide any
  write except one that leaves the key absent.
- Rule 5, *dead writes are hidden at once*. This applies to a write of a dead state, unless a SEES_NOT or ENDS action
  remains. Only those could still need such a write.
- Rule 6, *equivalent actions keep their order*. Of open actions with the same effect, the one with the earliest
  deadline is placed first, and those of unknown outcome last.
- Rule 7, *unknown outcomes must be seen*. An action of unknown outcome is placed only if the next placed action sees
  its result. Otherwise it might as well not have happened.
- Rule 8, *dominated configurations are dropped*. Take two configurations with the same state and the same known changes
  placed. One dominates the other if it has used fewer actions of unknown outcome and placed more observers. By rule 4,
  a configuration also dominates one that has hidden one more write, if it can still hide that write before another
  unplaced write with an earlier deadline.
- Rule 9, *no way back*. A value that only grows, such as a list, does not enter a dead state if a read remains but no
  overwrite does.
- Rule 10, *values must last*. A unique value must stay until the last action that needs it has begun. So it is not
  written until all other actions that end before that moment are placed (``problem.Stays``).
"""

from bisect import insort
from typing import Final, NamedTuple

from dkv_harness.checker.actions import ENDS, OBSERVERS, SEES, SEES_NOT, SETS, STEPS, SWAPS
from dkv_harness.checker.problem import DEAD, Problem, Prospects, Start
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.history.operations import NEVER

NOTHING: Final = -1


class Hideable(NamedTuple):
    """An unfinished write that the search may *hide*, which means ordering it so that it is overwritten unseen.

    - ``mask``: the bits of the write and of the actions that are hidden along with it.
    - ``due``: the position in the history by which these actions must take effect.
    - ``latest``: the position by which some future overwrite must take effect. If it is not after ``due``, the write
      need not be hidden now, because it can be hidden before that overwrite.
    - ``hidden``: the state that the write produces if a read may still need that state, and otherwise NOTHING.
    """

    due: int
    mask: int
    action: int
    latest: int
    hidden: int


class Hiding:
    """The unfinished writes that the search may *hide* when it processes the return of one action.

    To hide a write is to order it directly before a write that overwrites it (rules 4 and 5 of the module docstring). A
    write of a unique value is hidden together with its *block*. The block consists of the reads of that value, the
    chain of cas operations that start from it, and the reads of their results. All of them must have been invoked.

    - ``together``: maps each unique value to the bit mask of its block.
    - ``free``: the mask of the actions that can be hidden without ruling out any order.
    - ``rows``: the other writes that can be hidden, sorted by deadline (``due``).
    - ``over``: the unfinished actions that certainly took effect and can overwrite others. It is a sorted list of
      (deadline, bit, whether the action can also overwrite an absent key).
    """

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
        ending = problem.next_ending[position]
        overwrite = problem.next_overwrite[position]
        free = not negatives and not problem.stepped
        for deadline, index in open_:
            if deadline == NEVER:
                break
            kind = problem.kind[index]
            bit = bits[index]
            due = problem.due[index]
            if kind is ENDS or kind is SETS:
                self.over.append((due, bit, kind is SETS))
            if kind is STEPS:
                self.rows.append(Hideable(deadline, bit, index, overwrite, NOTHING))
            if kind is not SETS or due < moment:  # A write that was due earlier is placed already.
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
    """Return the bit mask of the reads and cas operations that depend on the write of the state ``given``.

    If that write is overwritten at once, these actions must be ordered along with it (they are its *block*, see
    ``Hiding``). Returns 0 if the state has no block, or if a member of the block is not yet invoked.
    """
    stays = problem.stays
    if stays is None or not problem.final or stays.until[given] > moment:
        return 0
    block = 0
    for index in stays.blocks.get(given, ()):
        block |= bits[index]
    return block


Move = tuple[int, int, int]
"""The result of appending one action to a partial linearization, as three integers.

The first is the new state, and the second is the bit mask of the actions that have taken effect.

The third controls whether a write may come next. Normally a write may come next only if some action has seen the new
state, because overwriting an unseen state is handled separately (rule 4 of the module docstring). The third integer is
the mask of the reads that do not count as having seen the state. The special value ALWAYS_SEEN allows a write in any
case.
"""
ALWAYS_SEEN: Final = -1
Row = tuple[int, int, int, int, bool, int]
"""An action that may come next in the linearization, in a given state. The fields are, in order:

- The action's bit.
- The mask of the equivalent actions that must go first (rule 6 of the module docstring).
- The action's index.
- The state after the action.
- Whether the action certainly took effect.
- The mask of the actions that must have taken effect before it (rule 10).
"""
IMPOSSIBLE: Final = -1
"""The value that ``Moves._placed_before`` returns for a state that must not be produced yet."""


class Moves:
    """Computes which actions may come next in the linearization, while the search handles the return of ``goal``.

    An instance is used for one return event only. The search asks it about many partial linearizations, so it caches
    the results that are the same for all of them, or that depend only on the state.

    ``open_`` has the unfinished writing actions as sorted (deadline, index) pairs, and ``observers`` has the unfinished
    read-only actions. ``bits`` maps an action to its bit. ``now`` maps a state to itself, or to DEAD if no remaining
    action needs that state.
    """

    def __init__(
        self,
        problem: Problem,
        prospects: Prospects,
        open_: list[tuple[int, int]],
        observers: list[int],
        bits: list[int],
        now: list[int],
        goal: int,
        hiding: Hiding,
    ) -> None:
        self._problem = problem
        self._prospects = prospects
        self._open = open_
        self._observers = observers
        self._bits = bits
        self._now = now
        self._goal = bits[goal]
        self._moment = problem.deadline[goal]
        self._rows: dict[int, list[Row]] = {}
        self._losses: dict[int, tuple[int, int]] = {}
        self._hiding = hiding

    def of(self, state: int, mask: int, overwritable: bool) -> list[Move]:
        """Return the possible next steps from ``state``, given the ``mask`` of the actions that have taken effect.

        ``overwritable`` says whether an unconditional write (``SETS``) may come next. It is false if no action has seen
        ``state`` yet. Orders in which a state is overwritten unseen are generated by ``_overwrites`` instead (rule 4 of
        the module docstring).
        """
        kinds = self._problem.kind
        waiting, makers = self._loss(state)
        moves: list[Move] = []
        rows = self._rows.get(state)
        if rows is None:
            rows = self._rows[state] = self._rows_at(state)
        for bit, twins, index, after, known, first in rows:
            if mask & bit or twins & ~mask:
                continue  # rule 6: an equivalent action must go first
            placed = mask | bit
            kind = kinds[index]
            if kind is SETS:
                if overwritable:
                    self._overwrites(known, state, placed, after, first, moves)
            elif first & ~placed:
                continue  # rule 10: other actions must be placed first
            elif after == state:
                moves.append((state, placed, 0))
            elif waiting & ~placed and not makers & ~placed:
                continue  # rule 3: the present state is still needed
            elif kind is not STEPS or after != DEAD or not self._prospects.hopeless(mask):
                moves.append((after, placed, ALWAYS_SEEN if known and kind is not STEPS else 0))
        return moves

    def _rows_at(self, state: int) -> list[Row]:
        """Return the actions that may come next in ``state``, regardless of which actions have already taken effect."""
        problem = self._problem
        bits = self._bits
        now = self._now
        alike = problem.alike
        rows = []
        twins: dict[int, int] = {}
        for _, index in self._open:
            kind = problem.kind[index]
            known = problem.known[index]
            bit = bits[index]
            earlier = twins.get(alike[index], 0)
            twins[alike[index]] = earlier | bit
            if (kind is SWAPS and state != problem.need[index]) or (kind is ENDS and state == problem.need[index]):
                continue
            after = problem.step(state, index) if kind is STEPS else now[problem.gives[index]]
            if kind is STEPS and after == state and bit != self._goal:
                continue  # It can be placed later: at its return, or hidden before an overwrite.
            if not known and after == DEAD and not self._prospects.negatives and not (after == state and kind is STEPS):
                continue  # rule 7: no action can see its result
            if not known and after == state and kind is not SETS:
                continue  # rule 7: it leaves the state as it was
            first = self._placed_before(after)
            if first != IMPOSSIBLE:
                rows.append((bit, earlier, index, after, known, first))
        return rows

    def _placed_before(self, state: int) -> int:
        """Return the bit mask of the actions that must take effect before ``state`` is written.

        See rule 10 of the module docstring. Returns IMPOSSIBLE if the state must not be written yet.
        """
        stays = self._problem.stays
        if stays is None or stays.until[state] < self._moment:
            return 0
        if stays.not_before[state] > self._moment:
            return IMPOSSIBLE
        until = stays.until[state]
        cluster = stays.cluster[state]
        problem = self._problem
        first = 0
        for deadline, index in self._open:
            if deadline >= until:
                break
            if stays.member[index] != cluster:
                first |= self._bits[index]
        for index in self._observers:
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
        """Add to ``moves`` the steps that apply one unconditional write (``SETS``), which produces the state ``after``.

        Other unfinished writes may be ordered directly before this write, so that no read sees them. There is one step
        for each possible group of such writes (rules 4 and 5 of the module docstring). ``mask`` already includes the
        bit of the unconditional write.
        """
        problem = self._problem
        together = self._hiding.together.get(after, 0)
        alone, mask = mask, mask | (self._hiding.free & ~together)
        goal = 0 if problem.stepped else self._goal & ~alone & ~together
        if mask & goal:
            # That would hide the returning action. Place that action by itself, and this write at a later return.
            return
        waiting, makers = self._loss(state)
        if after == state or (waiting and self._leads_back(after, state)):
            waiting = 0
        useful = known or after != state or mask != alone  # rule 7: it changes the state or hides a write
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
            if problem.kind[row.action] is STEPS:  # A STEPS may be skipped, but skipping a SETS ends the group.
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
        """Whether appends or increments (``STEPS``) may turn the state ``after`` back into ``state``.

        If so, the search may overwrite ``state`` with ``after`` even though some action still needs ``state``. This is
        an exception to rule 3 of the module docstring.
        """
        precedes = self._problem.model.precedes
        values = self._problem.values
        return bool(self._problem.stepped and after != DEAD and precedes and precedes(values[after], values[state]))


Configuration = tuple[int, int]
WIDTH_MAX = 200_000
"""The search gives up when it holds this many configurations, which take some 70 MB."""

COMPARISONS_PER_STEP: Final = 100
"""The number of bit mask comparisons that count as one search step, because they take about as long."""


class Search:
    """A breadth-first search for a linearization. Call ``advance`` until ``outcome`` is no longer RUNNING.

    A *configuration* is one candidate: a state, and the set of unfinished actions that have taken effect. ``position``
    counts the processed events, and ``width`` is the maximum number of configurations that were held at once. If the
    history is not linearizable, ``failed`` is the action whose return left no configuration, and ``last`` has the
    configurations before that return.
    """

    def __init__(self, problem: Problem, width_max: int = WIDTH_MAX) -> None:
        self.problem = problem
        self.width_max = width_max
        self.outcome = Outcome.RUNNING
        self.position = self.width = self.steps = 0
        self.failed: int | None = None
        self.last: list[Configuration] = []
        self._now = list(range(len(problem.values)))  # Maps a state to itself, or to DEAD once no action needs it.
        self._bit = [0] * len(problem.actions)
        self._free: list[int] = []
        self._slots = 0
        self._open: list[tuple[int, int]] = []  # The open changes as (deadline, index), sorted.
        self._observers: list[int] = []  # The open observers.
        self._prospects = Prospects(problem)
        self._configurations: set[Configuration] = self._begin()

    def _begin(self) -> set[Configuration]:
        """Return the search's initial configurations (candidate states).

        An initial configuration may include the effect of unfinished actions. Those actions are registered as invoked
        here.
        """
        problem = self.problem
        used = {index for _, indices in problem.initial for index in indices}
        for index in sorted(used):
            self._invoke(index)
        return {(state, sum(self._bit[index] for index in indices)) for state, indices in problem.initial}

    def advance(self, steps: int) -> Outcome:
        """Continue for about ``steps`` steps. A step is the visit of one configuration."""
        events = self.problem.events
        limit = self.steps + steps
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
                        self._place_observer(event - 1)
                else:
                    self._return(-event - 1)
                self.position += 1
        return self.outcome

    def moment(self) -> tuple[int, float]:
        """Return the search's progress: how many events it has processed, and the time that it has reached."""
        events = self.problem.events
        position = min(self.position, len(events) - 1)
        operation = self.problem.actions[abs(events[position]) - 1].operation
        return position, (operation.invoke_s if events[position] > 0 else operation.return_s) or 0.0

    @property
    def configurations(self) -> int:
        """The number of configurations that are held now."""
        return len(self._configurations)

    def reached(self) -> list[Start]:
        """Return the configurations (candidate states) that are possible at the point where this search has stopped.

        They can be passed as ``initial`` to a search of the rest of the history.
        """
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
            self._observers.append(index)
        else:
            insort(self._open, (problem.deadline[index], index))

    def _place_observer(self, index: int) -> None:
        """Mark a newly invoked read-only action as done in every configuration whose state matches its result.

        This is rule 1 of the module docstring.
        """
        kind = self.problem.kind[index]
        need = self.problem.need[index]
        bit = self._bit[index]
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
            self.failed = index
            self.last = list(self._configurations)
            self.outcome = Outcome.NOT
            return
        if len(done) > 1:
            done = self._undominated(self._without_needless_hiding(done, bit), bit)
        self.width = max(self.width, len(done))
        self._configurations = done
        self._forget(index)

    def _forget(self, index: int) -> None:
        """Release the mask bit of an action that has returned, so that another action can use the bit.

        If no other action needs the state that this action needed, replace that state with DEAD in all configurations.
        """
        problem = self.problem
        bit = self._bit[index]
        self._free.append(bit)
        if problem.kind[index] in OBSERVERS:
            self._observers.remove(index)
        else:
            self._open.remove((problem.deadline[index], index))
        if self._prospects.end(index, bit):  # rule 2
            need = problem.need[index]
            self._now[need] = DEAD
            self._configurations = {(DEAD if state == need else state, mask) for state, mask in self._configurations}

    def _hiding(self) -> Hiding:
        return Hiding(self.problem, self._open, self._bit, self._now, self.position, self._prospects.negatives)

    def _without_needless_hiding(self, configurations: set[Configuration], returned: int) -> set[Configuration]:
        """Drop the configurations (candidate states) that have overwritten a group of writes earlier than necessary.

        A write is *hidden* if it is overwritten before any action sees it. Suppose that two configurations are equal,
        except that the first has already hidden one more group of writes. The first is redundant if the second can
        still hide that group later, before a pending write with an earlier deadline. See rules 8 and 4 of the module
        docstring.
        """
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
        """Remove each configuration (candidate state) that is redundant because another one allows all the same
        futures.

        See rule 8 of the module docstring. ``returned`` is the bit of the action that has just returned. It must not be
        set in any of the configurations.
        """
        unknown = self._prospects.unknown
        observers = self._prospects.observers & ~returned
        told_apart = ~(unknown | observers)
        groups: dict[Configuration, list[int]] = {}
        for state, mask in configurations:
            groups.setdefault((state, mask & told_apart), []).append((mask & unknown) | (~mask & observers))
        if len(groups) == len(configurations):
            return configurations
        kept: set[Configuration] = set()
        for (state, base), costs in groups.items():
            best: list[int] = []
            for cost in sorted(costs, key=int.bit_count):
                self.steps += len(best) // COMPARISONS_PER_STEP
                if not any(cheaper & cost == cheaper for cheaper in best):
                    best.append(cost)
            self.steps += len(costs)
            kept.update((state, base | (cost & unknown) | (~cost & observers)) for cost in best)
        return kept

    # ---- placing

    def _place_only(self, starts: list[Configuration], index: int, done: set[Configuration]) -> None:
        """Apply the returning action ``index`` to each configuration in ``starts``, and add the results to ``done``.

        This is the fast path of ``_place``, for when no other state-changing action is in progress.
        """
        problem = self.problem
        kind = problem.kind[index]
        need = problem.need[index]
        for state, mask in starts:
            if (kind is SWAPS and state != need) or (kind is ENDS and state == need):
                continue
            after = problem.step(state, index) if kind is STEPS else self._now[problem.gives[index]]
            done.add((after, mask | self._prospects.satisfied(after)))

    def _place(self, starts: list[Configuration], index: int, done: set[Configuration]) -> bool:
        """Extend each configuration (candidate state) in ``starts`` until the returning action ``index`` has taken
        effect.

        Other unfinished actions may be applied first, in every allowed order. The resulting configurations are added to
        ``done``. Returns False if there are too many.

        Configurations that have used fewer actions of unknown outcome are extended first, so that the others can be
        dropped as redundant (rule 8 of the module docstring).
        """
        goal = self._bit[index]
        unknown = self._prospects.unknown
        observers = self._prospects.observers
        satisfied = self._prospects.satisfied
        moves = Moves(
            self.problem, self._prospects, self._open, self._observers, self._bit, self._now, index, self._hiding()
        )
        told_apart = ~(unknown | observers)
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
                cost = (everything & unknown) | (~everything & observers)
                free = together < 0 or bool(everything & ~placed & ~together)
                before = seen.setdefault((after, everything & told_apart, free), [])
                self.steps += len(before) // COMPARISONS_PER_STEP
                if any(cheaper & cost == cheaper for cheaper in before):
                    continue
                before.append(cost)
                held += 1
                waiting.setdefault((everything & unknown).bit_count(), []).append((after, everything, free))
            if held + len(done) > self.width_max:
                return False
        return True
