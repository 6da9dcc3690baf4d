"""Checks that pipelined requests took effect in the order in which they were sent. No I/O.

Linearizability does not cover this, because operations that overlap in time may take effect in any order. To make the
order visible, each sender has keys of its own, and sets them to 1, 2, 3 and so on. A set whose outcome is unknown may
take effect at any later time, so it is never a violation if a get returns that set's number.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check("pipelines in order", "requests of one connection take effect in the order of sending")
SHOWN_MAX = 8
ANSWERED_MIN = 20
"""With fewer successful requests than this, from all senders together, the verdict is unknown."""


@dataclass(slots=True)
class Step:
    """One pipelined request: either a set that writes ``number`` to ``key``, or a get that returned ``number``.

    For a get, 0 means that the key had no value.
    """

    key: str
    is_set: bool
    number: int = 0
    end: EventType = EventType.INFO
    time_s: float = 0.0


@dataclass(slots=True)
class Sender:
    """The requests of one client that pipelines them.

    ``steps`` has its requests in the order of sending. ``observed`` has the gets that a second client, which does not
    pipeline, made of the same keys.
    """

    name: str
    steps: list[Step] = field(default_factory=list)
    observed: list[Step] = field(default_factory=list)


def judge(senders: Sequence[Sender]) -> Check:
    wrong = [(*each, sender) for sender in senders for each in (*_wrong_gets(sender), *_wrong_observations(sender))]
    answered = sum(step.end is EventType.OK for sender in senders for step in sender.steps)
    detail = {"answered": answered, "observed": sum(len(sender.observed) for sender in senders)}
    if wrong:
        step, sentence, sender = min(wrong, key=lambda each: (each[0].time_s, each[1]))
        return Check(
            name=NAME,
            validity=Validity.INVALID,
            sentence=sentence,
            key=step.key,
            time_s=step.time_s,
            last_operations=_last_on_key(sender, step),
            detail=detail,
        )
    if answered < ANSWERED_MIN:
        sentence = f"only {answered} pipelined requests succeeded"
        return Check(name=NAME, validity=Validity.UNKNOWN, sentence=sentence, detail=detail)
    return Check(name=NAME, validity=Validity.VALID, detail=detail)


def _last_on_key(sender: Sender, wrong: Step) -> tuple[str, ...]:
    """Describe the last requests for the key of a wrong get, in the order of sending, and then that get."""
    own = [step for step in sender.steps if step.key == wrong.key and step.time_s <= wrong.time_s and step is not wrong]
    return tuple(
        f"{step.time_s:.3f} s  {f'set {step.key} to' if step.is_set else f'get {step.key} →'} {step.number}  {step.end}"
        for step in (*own[-SHOWN_MAX:], wrong)
    )


def _wrong_gets(sender: Sender) -> Iterator[tuple[Step, str]]:
    acknowledged: dict[str, int] = {}
    doubtful: set[tuple[str, int]] = set()
    sent = 0
    for step in sender.steps:
        if step.is_set:
            sent = step.number
            if step.end is EventType.OK:
                acknowledged[step.key] = sent
            elif step.end is EventType.INFO:
                doubtful.add((step.key, sent))
        elif step.end is EventType.OK and (step.key, step.number) not in doubtful:
            found = f"a get of {step.key} by {sender.name} found {step.number}"
            last = acknowledged.get(step.key, 0)
            if step.number > sent:
                yield step, f"{found}, which was set after it on its connection"
            elif step.number != last:
                yield step, f"{found}, though {last} was the last that was set before it, and acknowledged"


def _wrong_observations(sender: Sender) -> Iterator[tuple[Step, str]]:
    acknowledged: defaultdict[str, list[int]] = defaultdict(list)
    ends = {step.number: step.end for step in sender.steps if step.is_set}
    for step in sender.steps:
        if step.is_set and step.end is EventType.OK:
            acknowledged[step.key].append(step.number)
    newest = Step("", is_set=False)
    for read in sender.observed:
        if read.end is not EventType.OK or ends.get(read.number) is EventType.INFO:
            continue
        before = acknowledged[read.key][: bisect_right(acknowledged[read.key], newest.number)]
        if before and read.number < before[-1]:
            missed = f"the set of {read.key} to {before[-1]}, which {sender.name} had sent before it"
            yield read, f"the set of {newest.key} to {newest.number} was seen without {missed}"
        newest = max(newest, read, key=lambda step: step.number)
