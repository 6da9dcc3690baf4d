"""Explains why a key is not linearizable, in one sentence and with the few operations that prove it.

``explain`` is the entry point. The sentence says which node gave which answer (that operation is the *culprit*), and
which earlier answer rules that out. The wording depends on the algorithm that found the violation, so each kind of
proof has a function here.
"""

import itertools
from collections.abc import Collection, Iterable, Sequence, Sized
from dataclasses import replace
from typing import Any

from dkv.notation import counted
from dkv_harness.checker import cycles, ranks
from dkv_harness.checker.actions import OBSERVERS, Action, Kind, Model, value_of
from dkv_harness.checker.algorithms import SOLO_WIDTH_MAX, decide, search
from dkv_harness.checker.cycles import Contradiction, Link
from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.checker.minimal import Reduction, shortest_prefix, until
from dkv_harness.checker.problem import Problem
from dkv_harness.checker.ranks import Decline, Flaw, OutOfBounds, Refutation
from dkv_harness.checker.search import Search
from dkv_harness.checker.serial import Serial
from dkv_harness.checker.transactions import are_lists, is_transactional
from dkv_harness.checker.verdicts import Explanation, Outcome
from dkv_harness.checker.words import answerer, interval, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import MISMATCH, Operation

NEWER = "the newer value "
"""The words that a violation's message puts before a value that is known to be newer.

Version 0.10 did not print these words. They are a constant so that they can be removed again when a message is matched
against a user's file of known violations.
"""
CHANGES = (Kind.SETS, Kind.SWAPS, Kind.ENDS)
LOCKING = {"acquire": "acquired", "release": "released"}


def divergence(first: Any, second: Any) -> list[Any]:
    """Return the elements in which two reads of a list or set differ: at most one from each read."""
    if isinstance(first, frozenset):
        return [min(difference, key=repr) for difference in (first - second, second - first) if difference]
    place = next((i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b), None)
    return [] if place is None else [first[place], second[place]]


def of_actions(model: Model, key: str | None, shown_: Sequence[Action], operations: Sequence[Operation]) -> str:
    """Describe the violation in ``shown_``, a minimal set of actions that is not linearizable.

    ``operations`` has all operations on the key. It is used to find where a value was written, even if that write is
    not in ``shown_``.
    """
    twice = _two_swaps_from_one(shown_)
    if twice is not None:
        return _two_from_one(key, *twice)
    observers = [action for action in shown_ if action.kind in OBSERVERS or action.kind in (Kind.SWAPS, Kind.ENDS)]
    if not observers:
        return f"the answers{_at(key)} contradict each other in every order"
    culprit = max(observers, key=lambda action: (action.kind in OBSERVERS, action.operation.returned))
    others = [action for action in shown_ if action is not culprit]
    rival = _concurrent_holder(culprit, others)
    if rival is not None:
        return _two_from_one(key, rival, culprit)
    why = _origin(model, culprit, operations) or _overwritten(culprit, others, operations) or _seen(culprit, others)
    if why is None:
        return f"{_answer(culprit, key)}; with {_count(len(others))} around it no order explains that"
    return f"{_answer(culprit, key)} {why}"


def of_ranks(model: Model, key: str | None, found: Refutation, operations: Sequence[Operation]) -> str:
    """Describe a violation that the module ``ranks`` found in the history of a list or a set."""
    first = found.first
    second = found.second
    who = answerer(first.operation)
    if found.flaw is Flaw.THIN_AIR:
        return _thin_air(key, found, operations)
    assert second is not None
    if found.flaw is Flaw.DIVERGED:
        a, b = (", ".join(map(shown, part)) for part in _tails(first.need, second.need))
        return (
            f"{who} returned a {_thing(model)}{_at(key)} with {a or 'nothing'} where "
            f"{answerer(second.operation)} returned one with {b or 'nothing'}: neither comes from the other"
        )
    gap = interval(first.operation, second.operation)
    if first.kind is Kind.STEPS and second.kind is Kind.SEES:
        return (
            f"{answerer(second.operation)} returned a {_thing(model)}{_at(key)} without {shown(first.gives)} "
            f"although its {first.operation.f} had been acknowledged {gap}before the read began"
        )
    if first.kind is Kind.SEES and second.kind is Kind.SEES:
        return (
            f"{answerer(second.operation)} returned a {_thing(model)} of {_size(model, second.need)}{_at(key)} "
            f"although one of {_size(model, first.need)} had been returned {gap}before the read began"
        )
    if first.kind is Kind.SEES:
        return f"{who} returned {shown(second.gives)}{_at(key)} {gap}before its {second.operation.f} began"
    assert found.witness is not None
    return (
        f"{answerer(found.witness.operation)} returned a {_thing(model)}{_at(key)} with {shown(second.gives)} "
        f"and not, before it, {shown(first.gives)}, whose {first.operation.f} had been acknowledged {gap}before the "
        "other began"
    )


def of_decline(key: str | None, found: Decline) -> str:
    """Describe a violation in which a value that can only grow went back between two reads."""
    why = _seen(found.later, [found.earlier])
    return f"{_answer(found.later, key)} {why}"


def of_bounds(key: str | None, found: OutOfBounds) -> str:
    """Describe a violation in which a read of a counter is too low or too high."""
    if found.read.need < found.low:
        return f"{_answer(found.read, key)} although {found.low} had been acknowledged before the read began"
    return f"{_answer(found.read, key)} although only {found.high} had been asked for before the read ended"


def _thin_air(key: str | None, found: Refutation, operations: Sequence[Operation]) -> str:
    text = f"{answerer(found.first.operation)} returned {shown(found.element)}{_at(key)}"
    if found.second is not None:
        return f"{text} twice, although it was added once"
    refused = any(o.value == found.element and o.type is EventType.FAIL for o in operations)
    return f"{text} although " + ("adding it had failed" if refused else "nobody ever added it")


def _tails(first: Any, second: Any) -> tuple[Iterable[Any], Iterable[Any]]:
    if isinstance(first, frozenset):
        return sorted(first - second, key=repr)[:3], sorted(second - first, key=repr)[:3]
    place = next((i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b), 0)
    return first[place : place + 1], second[place : place + 1]


# ---- the clause that says why an answer is impossible


def _two_swaps_from_one(actions: Sequence[Action]) -> tuple[Action, Action] | None:
    """Return two successful cas operations that both replaced the same value, although it was written only once.

    Returns None if there are no such operations.
    """
    swaps = [action for action in actions if action.kind is Kind.SWAPS and action.known]
    if len(swaps) == 2 and swaps[0].need == swaps[1].need and not any(a.kind in OBSERVERS for a in actions):
        makers = [action for action in actions if action.kind in CHANGES and action.gives == swaps[0].need]
        if len(makers) <= 1:
            return swaps[0], swaps[1]
    return None


def _concurrent_holder(culprit: Action, others: Sequence[Action]) -> Action | None:
    """Return another client's acquire that held the lock at the same time as the violating acquire ``culprit``, or
    None.

    The result overlaps ``culprit`` in time, and has no release in ``others``. The case of an acquire that ended before
    ``culprit`` began is handled by ``_overwritten``.
    """
    if culprit.operation.f != "acquire":
        return None
    back = [(a.operation.process, a.operation.invoked) for a in others if a.operation.f == "release"]
    holders = [
        a
        for a in others
        if a.operation.f == "acquire"
        and a.known
        and not any(process == a.operation.process and invoked > a.operation.invoked for process, invoked in back)
    ]
    last = max(holders, key=lambda action: action.operation.returned, default=None)
    return last if last is not None and last.operation.returned > culprit.operation.invoked else None


def _two_from_one(key: str | None, first: Action, second: Action) -> str:
    if first.operation.f in LOCKING:
        did = LOCKING[first.operation.f]
        undo = _opposite(first.operation)
        both = f"{answerer(first.operation)} and {answerer(second.operation)} both"
        return f"{both} {did} {locked(key)}, without a {undo} between them"
    return (
        f"two cas of {named(key)} from {shown(first.need)} succeeded, to {shown(first.gives)} by "
        f"{answerer(first.operation)} and to {shown(second.gives)} by {answerer(second.operation)}, although it was "
        "there only once"
    )


def _origin(model: Model, culprit: Action, operations: Sequence[Operation]) -> str | None:
    """Return a clause for the error message if the value that ``culprit`` saw cannot have been written by then.

    ``culprit`` is the violating action. The value may never have been written, its write may have failed, or its write
    may have begun too late. Returns None if none of these applies.
    """
    if culprit.operation.f in LOCKING:
        begun = [o for o in operations if o.f != culprit.operation.f and o.invoked < culprit.operation.returned]
        return None if begun or culprit.need == model.initial else "although nobody had acquired it"
    if culprit.kind not in (Kind.SEES, Kind.SWAPS) or culprit.need == model.initial or model.step is not None:
        return None
    writes = _writes_of(culprit.need, operations)
    real = [o for o in writes if o.type is not EventType.FAIL]
    if not writes:
        return "although nobody ever wrote it"
    if not real:
        all_refused = all(o.error == MISMATCH for o in writes)
        return "although its cas had been refused" if all_refused else "although its write had failed"
    if all(o.invoked > culprit.operation.returned for o in real):
        return f"{interval(culprit.operation, real[0])}before its write began"
    return None


def _writes_of(value: Any, operations: Sequence[Operation]) -> list[Operation]:
    return [o for o in operations if o.f not in ("read", "get", "delete") and _gives(o) == value]


def _is_newer(change: Action, value: Any, operations: Sequence[Operation]) -> bool:
    """Whether the write ``change`` is certainly newer than ``value``: it began after all writes of ``value`` succeeded.

    The explanation points this out, because the two values alone do not show which is newer.
    """
    writes = [o for o in _writes_of(value, operations) if o.type is not EventType.FAIL]
    return bool(writes) and all(o.type is EventType.OK and o.returned < change.operation.invoked for o in writes)


def _gives(operation: Operation) -> Any:
    value = operation.value
    return value_of(value[1] if operation.f == "cas" and isinstance(value, list | tuple) and len(value) == 2 else value)


def _overwritten(culprit: Action, others: Sequence[Action], operations: Sequence[Operation]) -> str | None:
    """Return a clause for the error message about a write that the violating action ``culprit`` should have seen.

    That is the last write that was acknowledged before ``culprit`` began. Returns None if ``culprit`` missed no such
    write.
    """
    began = culprit.operation.invoked
    done = [a for a in others if a.kind in CHANGES and a.known and a.operation.returned < began]
    if culprit.kind in (Kind.SEES, Kind.SWAPS):
        done = [action for action in done if action.gives != culprit.need]
    if not done:
        return _missing(culprit, others)
    last = max(done, key=lambda action: action.operation.returned)
    gap = interval(last.operation, culprit.operation)
    if last.operation.f == "delete":
        return f"although the key had been deleted {gap}before the {culprit.operation.f} began"
    if last.operation.f in LOCKING:
        did = LOCKING[last.operation.f]
        return f"although {answerer(last.operation)} had {did} it {gap}before the {culprit.operation.f} began"
    what = f"a write of {shown(last.gives)}" if last.gives == culprit.need else shown(last.gives)
    if culprit.kind in (Kind.SEES, Kind.SWAPS) and _is_newer(last, culprit.need, operations):
        what = NEWER + what
    return f"although {what} had been acknowledged {gap}before the {culprit.operation.f} began"


def _missing(culprit: Action, others: Sequence[Action]) -> str | None:
    """Return a clause for the error message about an element that the violating action ``culprit`` should have seen.

    That is an element whose append or add was acknowledged before ``culprit`` began. Returns None if ``culprit`` missed
    no such element.
    """
    if not isinstance(culprit.need, str | tuple | frozenset):
        return None
    began = culprit.operation.invoked
    for other in others:
        done = other.kind is Kind.STEPS and other.known and other.operation.returned < began
        if done and other.gives not in culprit.need:
            gap = interval(other.operation, culprit.operation)
            asked = other.operation.f
            observer = culprit.operation.f
            return (
                f"although the {asked} of {shown(other.gives)} had been acknowledged {gap}before the {observer} began"
            )
    return None


def _seen(culprit: Action, others: Sequence[Action]) -> str | None:
    """Return a clause for the error message about an earlier read that saw a newer value than ``culprit`` did.

    ``culprit`` is the violating action. Returns None if there is no such read.
    """
    observers = [a for a in others if a.kind is Kind.SEES and a.operation.returned < culprit.operation.invoked]
    if not observers or culprit.kind is Kind.SEES_NOT:
        return None
    last = max(observers, key=lambda action: action.operation.returned)
    gap = interval(last.operation, culprit.operation)
    returned = shown(last.need)
    return f"although {answerer(last.operation)} had returned {returned} {gap}before the {culprit.operation.f} began"


# ---- phrases


def _answer(action: Action, key: str | None) -> str:
    who = answerer(action.operation)
    where = named(key)
    if action.operation.f in LOCKING:
        return f"{who} {LOCKING[action.operation.f]} {locked(key)}"
    if action.kind is Kind.SWAPS:
        return f"{who} let a cas of {where} from {shown(action.need)} to {shown(action.gives)} succeed"
    if action.kind is Kind.SEES_NOT:
        return f"{who} refused a cas of {where} because {shown(action.need)} was not there"
    if action.operation.f == "delete":
        found = "something" if action.kind is Kind.ENDS else "nothing"
        return f"{who} said that a delete of {where} found {found}"
    return f"{who} returned {shown(action.need)}{_at(key)}"


def named(key: str | None) -> str:
    """Name a key in a sentence. A history without keys is about "the register"."""
    return "the register" if key is None else f"key {key}"


def locked(key: str | None) -> str:
    """Name a mutex in a sentence."""
    return "the lock" if key is None else f"the lock {key}"


def _opposite(operation: Operation) -> str:
    return "release" if operation.f == "acquire" else "acquire"


def _at(key: str | None) -> str:
    return "" if key is None else f" for key {key}"


def _thing(model: Model) -> str:
    return {"set": "set", "kv": "text"}.get(model.name, "list")


def _size(model: Model, state: Sized) -> str:
    noun = "piece" if model.name == "kv" else "element"
    return counted(len(state), noun)


def _count(number: int) -> str:
    return f"the {number} other operations" if number != 1 else "the other operation"


# ---- transactions


SHOWN_MAX = 8
TRIAL_STEPS_MAX = 20_000
"""The limit on search steps for checking one subset of the transactions, while a violation is minimized.

If the limit is reached, the subset is treated as linearizable, and so is not used as the explanation.
"""
SEARCH_STEPS_MAX = 1_000_000
TRIALS_MAX = 300


def explain_transactions(model: Model, key: str | None, operations: Sequence[Operation]) -> Explanation:
    """Explain a history of transactions that is not linearizable."""
    actions = model.actions(operations)
    if are_lists(actions):
        found = cycles.contradiction(actions)
        assert found is not None, "the transactions to explain have no contradiction"
        members = [actions[index] for index in found.members]
        sentence = _of_lists(found, actions)
    else:
        members = _minimal_transactions(model, actions)
        sentence = _of_registers(members)
    ended = max((action.operation.return_s or 0.0 for action in members), default=0.0)
    ordered = sorted((action.operation for action in members), key=lambda operation: operation.invoked)
    return Explanation(key, sentence, tuple(ordered[-SHOWN_MAX:]), ended)


# ---- transactions over lists


def _of_lists(found: Contradiction, actions: Sequence[Action]) -> str:
    who = [answerer(actions[index].operation) for index in found.members]
    where = f"key {shown(found.key)}"
    value = shown(found.value)
    if found.flaw == cycles.ITSELF:
        return f"{who[0]} read a list of {where} that does not fit what the same transaction had read and appended"
    if found.flaw == cycles.THIN_AIR:
        return f"{who[0]} read {value} in {where} although no transaction that may have happened appended it"
    if found.flaw == cycles.DIVERGED:
        return f"{who[0]} and {who[1]} read lists of {where} of which neither continues the other"
    if found.flaw == cycles.LOST:
        return f"{who[1]} read {value} in {where} without all that {who[0]} had appended before it in one transaction"
    links = sorted(found.links, key=lambda link: link.why == cycles.ENDED)
    if [link.why for link in links] == [cycles.MISSED, cycles.ENDED]:
        return _stale(links[0], actions)
    return "; ".join(_link(link, actions) for link in links[:SHOWN_MAX]) + ": each of them before the next, in a ring"


def _stale(link: Link, actions: Sequence[Action]) -> str:
    """Describe a stale read, which is the most common cause of a dependency cycle between transactions."""
    late = actions[link.before].operation
    early = actions[link.after].operation
    whose = "it" if early.process == late.process else answerer(early)
    return (
        f"{answerer(late)} read key {shown(link.key)} without {shown(link.value)}, which {whose} had appended in a "
        f"transaction that was acknowledged {interval(early, late)}before the read began"
    )


def _link(link: Link, actions: Sequence[Action]) -> str:
    first = actions[link.before].operation
    second = actions[link.after].operation
    a = answerer(first)
    b = answerer(second)
    where = f"key {shown(link.key)}"
    value = shown(link.value)
    if link.why == cycles.ENDED:
        return f"{a} had been acknowledged {interval(first, second)}before {b} began"
    if link.why == cycles.MISSED:
        return f"{a} read {where} without the {value} of {b}"
    if link.why == cycles.SAW:
        return f"{b} read the {value} of {a} in {where}"
    return f"{a} appended to {where} before {b} appended {value}"


# ---- transactions over registers


def _minimal_transactions(model: Model, actions: Sequence[Action]) -> list[Action]:
    """Return a small set of transactions that is not linearizable by itself.

    It starts with the transactions near the event at which the search failed. This window is doubled until it contains
    a violation, and unneeded transactions are then removed.
    """
    search = Serial(actions, model.initial, initials=model.initials)
    search.advance(SEARCH_STEPS_MAX)
    moment = search.reached()
    size = 4
    here = next((place for place, action in enumerate(actions) if action.operation.invoked > moment), len(actions))
    while True:
        first = max(0, here - size)
        last = here + size
        kept = list(actions[first:last])
        gone = [*actions[:first], *actions[last:]]
        if not gone or _refuted(model, kept, gone):
            break
        size *= 2
    trials = itertools.count()

    def suffice(fewer: Sequence[Action]) -> bool:
        return next(trials) < TRIALS_MAX and _refuted(model, fewer, set(actions).difference(fewer))

    return minimize(kept, suffice)


def _refuted(model: Model, actions: Sequence[Action], gone: Collection[Action]) -> bool:
    """Whether ``actions`` are still not linearizable when the transactions in ``gone`` are left out.

    Leaving a transaction out must not create a violation, so reads of the values that it wrote are ignored.
    """
    lost = {(key, value) for action in gone for f, key, value in action.gives if f == "w"}
    if lost:
        actions = [
            replace(action, gives=tuple(micro for micro in action.gives if micro.f == "w" or micro[1:] not in lost))
            for action in actions
        ]
    return Serial(actions, model.initial, initials=model.initials).advance(TRIAL_STEPS_MAX) is Outcome.NOT


def _of_registers(members: Sequence[Action]) -> str:
    readers = [action for action in members if action.known and any(f == "r" for f, _, _ in action.gives)]
    last = max(readers, key=lambda action: action.operation.returned)  # A violation always involves a read.
    reads = [f"{shown(value)} for key {shown(key)}" for f, key, value in last.gives if f == "r"]
    said = f"{answerer(last.operation)} read {' and '.join(reads)}"
    if len(members) == 1:
        return f"{said}, which does not fit what the same transaction had read and written"
    return f"{said}, and no order of these {len(members)} transactions explains all that they read"


OPERATIONS_SHOWN_MAX = 8
"""The maximum number of operations that are shown for a key's violation.

A complete proof may need more, for example for a counter with many identical increments. Only the operations nearest to
the violation are then shown.
"""
PROOF_SHOWN_MAX = 20
STEPS_MAX = 150_000
"""The limit on search steps for checking one prefix of the history, while looking for the shortest invalid prefix.

If the limit is reached, the prefix is treated as linearizable. The explanation then uses a longer prefix than
necessary.
"""
STEPS_PER_ACTION = 10
"""For a long history, the limit on search steps is raised from ``STEPS_MAX`` to this many steps per action.

A fixed limit would not do, because even an easy search takes about one step per action.
"""


def explain(model: Model, key: str | None, operations: Sequence[Operation]) -> Explanation:
    """Explain why the operations on one key are not linearizable. The caller must have found that they are not."""
    model = model.at(key)
    if model.machine is not None:
        return explanation_of(key, *model.machine(model, operations).explain())
    if is_transactional(model):
        return explain_transactions(model, key, operations)
    position = shortest_prefix(operations, lambda prefix: refuted(model, prefix), _dead_end_s(model, operations))
    actions = model.actions(until(operations, position))
    broken = next(operation for operation in operations if operation.returned == position)
    shown, sentence = _shown(model, key, actions, operations)
    if len(shown) > OPERATIONS_SHOWN_MAX:
        shown = sorted(shown, key=lambda action: min(action.operation.returned, position))[-OPERATIONS_SHOWN_MAX:]
        sentence += f" (the {OPERATIONS_SHOWN_MAX} operations nearest to it are shown)"
    chosen = sorted({action.operation for action in shown}, key=lambda operation: operation.invoked)
    return Explanation(key, sentence, tuple(chosen), broken.return_s or 0.0)


def explanation_of(key: str | None, sentence: str, operations: Iterable[Operation]) -> Explanation:
    """Make an ``Explanation`` with the last ``PROOF_SHOWN_MAX`` of the operations, in the order of invocation."""
    ordered = sorted(set(operations), key=lambda operation: operation.invoked)
    if len(ordered) > PROOF_SHOWN_MAX:
        sentence += f" (the last {PROOF_SHOWN_MAX} of {len(ordered)} operations are shown)"
    return Explanation(key, sentence, tuple(ordered[-PROOF_SHOWN_MAX:]), max(each.return_s or 0.0 for each in ordered))


def _shown(
    model: Model, key: str | None, actions: Sequence[Action], operations: Sequence[Operation]
) -> tuple[list[Action], str]:
    grown = ranks.spelled(model, actions)
    refutation = ranks.refute(*grown) if ranks.applies(*grown) else None
    if refutation is not None:
        return _proof(refutation, grown[1]), of_ranks(model, key, refutation, operations)
    quick = ranks.refute_growth(model, actions)
    if isinstance(quick, ranks.Decline):
        return [quick.earlier, quick.later], of_decline(key, quick)
    if quick is not None:
        return [quick.read], of_bounds(key, quick)
    shown = Reduction(model, actions).reduce()
    return shown, of_actions(model, key, shown, operations)


def refuted(model: Model, operations: Sequence[Operation]) -> bool:
    """Whether the operations on one key are certainly not linearizable."""
    actions = model.actions(operations)
    decided = decide(model, actions)
    if decided is not None:
        return not decided
    return search(model, actions).advance(_steps_for(actions)) is Outcome.NOT


def _dead_end_s(model: Model, operations: Sequence[Operation]) -> float | None:
    """Return the time in the history at which the search for a linearization fails.

    Return None if the key needs no search, or if the search does not prove a violation. Only the breadth-first
    ``Search`` is used, because it goes through the history in the order of time.
    """
    actions = model.actions(operations)
    if decide(model, actions) is not None:
        return None
    whole = Search(Problem(model, actions), SOLO_WIDTH_MAX)
    if whole.advance(_steps_for(actions)) is not Outcome.NOT:
        return None
    _, time_s = whole.moment()
    return time_s


def _steps_for(actions: Sequence[Action]) -> int:
    return max(STEPS_MAX, STEPS_PER_ACTION * len(actions))


def _proof(refutation: Refutation, actions: Sequence[Action]) -> list[Action]:
    """Return the actions that prove the violation in ``refutation``.

    If two reads diverged, the actions that added the differing elements are included.
    """
    parts = [refutation.first, refutation.second, refutation.witness]
    first = refutation.first
    second = refutation.second
    if refutation.flaw is ranks.Flaw.DIVERGED and second is not None:
        apart = divergence(first.need, second.need)
        parts += [action for action in actions if action.kind is Kind.STEPS and action.gives in apart]
    return [part for part in parts if part is not None]
