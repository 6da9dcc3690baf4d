"""Draws from a seed the steps of a run of episodes, using only the allowed kinds of faults.

An episode is a series of steps that interrupt Raft activities (see ``steps``). A run has only a few dozen steps, and
independent draws would leave most combinations out. So each choice is drawn without replacement: no option repeats
before all have been used.
"""

import itertools
import math
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from dkv_harness.faults.fault import milli
from dkv_harness.faults.kinds.clocks import ClockRate
from dkv_harness.faults.kinds.disks import DiskFull, IoError, SlowFsync
from dkv_harness.faults.kinds.membership import Add, Leave, Remove, Transfer
from dkv_harness.faults.kinds.partitions import IsolateFollower, IsolateLeader, OneWay
from dkv_harness.faults.kinds.power import POINTS, KillAtPoint, PowerLoss, TornWrite
from dkv_harness.faults.kinds.process import Kill, Pause
from dkv_harness.faults.kinds.shaping import Delay, Duplicate, LateEntries, SomeMessages
from dkv_harness.faults.plan.steps import (
    ADDING,
    REMOVING,
    Activity,
    Episodes,
    NodeFault,
    Obstacle,
    Restart,
    Step,
    Subject,
)
from dkv_harness.interfaces import MessageKind as Message

ISOLATION = (IsolateLeader.name, IsolateFollower.name)
"""The two faults that isolate a node: one for the leader, and one for a follower.

A step of an episode may interrupt a Raft activity, such as an election, only if both are allowed. The reason is that
every interruption ends by cutting all links.
"""
PORTABLE = (*ISOLATION, Kill.name, Pause.name)
"""The kinds of faults that episodes (steps that interrupt Raft activities) may use on systems other than dkv.

Faults under which a node keeps working partially are excluded. A system that promises only to survive the loss of a
minority need not tolerate those.
"""

NODE_FAULT_KINDS: Mapping[NodeFault, tuple[str, ...]] = {
    NodeFault.ISOLATED: ISOLATION,
    NodeFault.CUT: ISOLATION,
    NodeFault.DEAF: (OneWay.name,),
    NodeFault.MUTE: (OneWay.name,),
    NodeFault.LATE: (*ISOLATION, ClockRate.name, LateEntries.name),
    NodeFault.KILLED: (Kill.name,),
    NodeFault.PAUSED: (Pause.name,),
    NodeFault.HUNG_DISK: (SlowFsync.name,),
    NodeFault.FULL_DISK: (DiskFull.name,),
    NodeFault.FAILING_DISK: (IoError.name,),
}
OBSTACLE_KINDS: Mapping[Obstacle, tuple[str, ...]] = {
    Obstacle.CUT: ISOLATION,
    Obstacle.DROP: (SomeMessages.name,),
    Obstacle.HOLD: (SomeMessages.name,),
    Obstacle.DELAY: (Delay.name,),
    Obstacle.DUPLICATE: (Duplicate.name,),
    Obstacle.SLOW_DISK: (SlowFsync.name,),
    Obstacle.CRASH: (KillAtPoint.name,),
}
"""Maps each fault that a step can use (a ``NodeFault`` or ``Obstacle``) to the catalog's kinds that it requires.

A step may use the fault only if the run allows all of these kinds. The run's records name the fault after the first
kind.
"""

FREQUENT_FAULTS = {NodeFault.ISOLATED: 16, NodeFault.KILLED: 2, NodeFault.LATE: 6, NodeFault.FULL_DISK: 2}
FREQUENT_LEADER_FAULTS = {NodeFault.ISOLATED: 2, NodeFault.LATE: 2, NodeFault.HUNG_DISK: 2}
FREQUENT_OBSTACLES = {Obstacle.DROP: 3, Obstacle.DELAY: 3}
"""The weights with which these faults are drawn. A fault that is not listed has the weight 1."""
STEP_TYPES = (*["interruption"] * 5, *["leader's fault"] * 2, *["new majority"] * 2)
"""The types of steps in an episode, each repeated according to its weight.

Steps of the type "leader's fault" draw their faults with separate weights, because a partially failed node does the
most harm as the leader.
"""
RESTARTS = (*[Restart.NONE] * 30, Restart.ONE, Restart.ONE, Restart.ALL)
"""The choices for whether a step restarts nodes, each repeated according to its weight.

Restarts are rare, because one takes as long as several steps without a restart.
"""
STEPS = (6, 8, 10, 12)
"""The choices for the number of steps in an episode."""
STEP_S_MIN = 0.25
"""The assumed minimum duration of a step. A plan gets enough steps to fill its run even at this speed."""
STEPS_MAX = 20_000
"""The most steps of a plan, which last for hours. It keeps plan.json to a few megabytes."""

_APPEND = (Message.APPEND_ENTRIES, Message.APPEND_REPLY)
_VOTE = (Message.REQUEST_VOTE, Message.VOTE)
_READ = (Message.READ_PROBE, Message.READ_PROBE_REPLY, Message.READ_INDEX_REQUEST, Message.READ_INDEX_REPLY)
_SNAPSHOT = (Message.SNAPSHOT_NOTICE, Message.SNAPSHOT_PULL, Message.SNAPSHOT_CHUNK)


@dataclass(frozen=True, slots=True)
class _Parts:
    """Describes one Raft ``Activity``: the kinds of faults that it needs, its subjects, messages and crash points.

    An activity without ``messages`` is never interrupted. ``points`` are prefixes of the names of crash points.
    """

    kinds: tuple[str, ...]
    subjects: tuple[Subject, ...]
    messages: tuple[Message, ...] = ()
    points: tuple[str, ...] = ()


_ANY = (Subject.FOLLOWER, Subject.LEADER)
_FOLLOWER = (Subject.FOLLOWER,)
_NOT_LEADER = (Subject.FOLLOWER, Subject.FAULTY)
_MEMBERS = (Add.name, Remove.name)
"""The kinds of faults that a run must allow before a step may change the membership.

Both adding and removing are required, because healing undoes each change with the opposite one.
"""
_PARTS = {
    Activity.REQUESTS: _Parts((), _ANY, (*_APPEND, *_READ), ("append", "send", "answer", "apply")),
    Activity.ELECTION: _Parts((), _FOLLOWER, (Message.PRE_VOTE_REPLY, *_VOTE, *_APPEND), ("vote", "append")),
    Activity.TRANSFER: _Parts((Transfer.name,), _NOT_LEADER, (Message.TIMEOUT_NOW, *_VOTE, *_APPEND), ("vote",)),
    Activity.SNAPSHOT: _Parts((), _NOT_LEADER, _SNAPSHOT, ("snapshot",)),
    Activity.CHECKPOINT: _Parts((), _ANY, _APPEND, ("checkpoint", "trim")),
    Activity.JOIN: _Parts(_MEMBERS, _FOLLOWER, _APPEND, ("append", "apply")),
    Activity.REMOVAL: _Parts(_MEMBERS, _NOT_LEADER, _APPEND, ("append", "apply")),
    Activity.LEAVE: _Parts((*_MEMBERS, Leave.name), _ANY, _APPEND, ("append", "apply")),
    Activity.REPLACEMENT: _Parts(_MEMBERS, _FOLLOWER),
    Activity.RETIREMENT: _Parts((*_MEMBERS, Transfer.name), _FOLLOWER),
}
_INTERRUPTED = (
    *[Activity.REQUESTS] * 3,
    *[Activity.ELECTION] * 4,
    *[Activity.TRANSFER] * 4,
    *[Activity.SNAPSHOT] * 3,
    *[Activity.CHECKPOINT] * 2,
    *[Activity.JOIN] * 2,
    Activity.REMOVAL,
    Activity.LEAVE,
)
"""The Raft activities that steps interrupt, each repeated according to its weight.

Membership changes are rare, because the change or its healing starts a node, which takes as long as three other steps.
"""
_MISSED = (*[Activity.REPLACEMENT] * 2, Activity.RETIREMENT, Activity.REMOVAL, Activity.JOIN)
"""The membership changes that a step can complete while a faulty node is absent, so that the node misses them.

Each is repeated according to its weight. Every second episode has such a change as its second step. A replacement has
double weight, because only after a replacement does the faulty node later form a majority with nodes that it does not
know.
"""

KINDS_USED = frozenset(
    itertools.chain(
        *NODE_FAULT_KINDS.values(),
        *OBSTACLE_KINDS.values(),
        *(parts.kinds for parts in _PARTS.values()),
        (PowerLoss.name, TornWrite.name),
    )
)


def usable(kinds: Collection[str], *, is_dkv: bool) -> tuple[str, ...]:
    """Return those of ``kinds`` that can be used in a run of episodes (steps that interrupt Raft activities).

    Each step must be able to keep some nodes out of a majority. If none of the kinds can do that, the result is empty.
    """
    found = tuple(kind for kind in kinds if kind in (KINDS_USED if is_dkv else PORTABLE))
    return found if _node_faults(found) else ()


def interruptions(kinds: Collection[str]) -> list[tuple[Activity, Obstacle]]:
    """Return every (Raft activity, interrupting fault) pair that is possible with these kinds of faults."""
    return [*itertools.product(dict.fromkeys(_interrupted(kinds)), _allowed(OBSTACLE_KINDS, kinds))]


def draw_episodes(seed: int, kinds: Sequence[str], duration_s: float) -> Episodes:
    """Draw the steps for a run of this duration. ``kinds`` is a result of ``usable``."""
    count = min(math.ceil(duration_s / STEP_S_MIN), STEPS_MAX)
    steps = _Drawer(random.Random(f"dkv-episodes {seed}"), kinds).steps()
    return Episodes(kinds=tuple(kinds), steps=tuple(itertools.islice(steps, count)))


def _allowed[T](needs: Mapping[T, Collection[str]], kinds: Collection[str]) -> list[T]:
    return [option for option, needed in needs.items() if set(needed).issubset(kinds)]


def _node_faults(kinds: Collection[str]) -> list[NodeFault]:
    """Return the ways of disabling a node (``NodeFault``) that are possible if only these ``kinds`` are allowed.

    Isolating a node needs only one of the kinds that isolate a leader or a follower. If just one is allowed, the step
    chooses a node with that role.
    """
    has_isolation = not set(ISOLATION).isdisjoint(kinds)
    return _allowed(NODE_FAULT_KINDS, [*kinds, *ISOLATION] if has_isolation else kinds)


def _activities(wanted: Collection[Activity], kinds: Collection[str]) -> list[Activity]:
    return [activity for activity in wanted if set(_PARTS[activity].kinds).issubset(kinds)]


def _interrupted(kinds: Collection[str]) -> list[Activity]:
    return _activities(_INTERRUPTED, kinds) if set(ISOLATION).issubset(kinds) else []


def _weighted[T](options: Sequence[T], weights: Mapping[T, int]) -> list[T]:
    return [option for option in options for _ in range(weights.get(option, 1))]


class _Drawer:
    def __init__(self, rng: random.Random, kinds: Collection[str]) -> None:
        self._rng = rng
        self._decks: dict[str, list[Any]] = {}
        self._interrupted = _interrupted(kinds)
        self._missed = _activities(_MISSED, kinds)
        self._faults = _weighted(_node_faults(kinds), FREQUENT_FAULTS)
        self._leader_faults = _weighted(_node_faults(kinds), FREQUENT_LEADER_FAULTS)
        self._lasting_faults = [fault for fault in self._faults if fault is not NodeFault.PAUSED] or self._faults
        """The node faults that may last beyond their step. Pauses are left out, because a paused node delays every
        poll.
        """
        self._isolations = [kind for kind in ISOLATION if kind in kinds]
        self._obstacles = _weighted(_allowed(OBSTACLE_KINDS, kinds), FREQUENT_OBSTACLES)
        self._restarts = RESTARTS if Kill.name in kinds else (Restart.NONE,)

    def steps(self) -> Iterator[Step]:
        numbers = itertools.count(1)
        for episode in itertools.count(1):
            misses_change = bool(self._missed) and self._deal("misses a change", (True, False))
            done: list[Activity | None] = []
            for place in range(self._deal("length", STEPS)):
                step = self._majority(next(numbers), episode)
                if misses_change and place == 0:
                    step = msgspec.structs.replace(step, faults=(self._deal("lasting", self._lasting_faults),))
                elif misses_change and place == 1:
                    step = self._with_missed_change(step)
                else:
                    step = self._with_any_type(step, done)
                yield self._with_allowed_isolation(step)
                if sum(each in ADDING for each in done) != sum(each in REMOVING for each in done):
                    break  # One more step follows a change of size. An even number of voters shows little.
                done.append(step.activity)

    def _deal[T](self, deck: str, options: Sequence[T]) -> T:
        if not self._decks.get(deck):
            self._decks[deck] = self._rng.sample(options, len(options))
        option: T = self._decks[deck].pop()
        return option

    def _majority(self, number: int, episode: int) -> Step:
        return Step(
            number=number,
            episode=episode,
            choice=milli(self._rng.random()),
            faults=(self._deal("fault", self._faults), self._rng.choice(self._faults)),
            requests=self._deal("requests", (3, 12, 12)),
            restart=self._deal("restart", self._restarts),
        )

    def _with_any_type(self, step: Step, done: Collection[Activity | None]) -> Step:
        match self._deal("type", STEP_TYPES):
            case "interruption":
                return self._with_interruption(step, done)
            case "leader's fault":
                faults = (self._deal("fault of a leader", self._leader_faults), step.faults[1])
                return msgspec.structs.replace(step, keeps_leader=False, faults=faults)
        return step

    def _with_allowed_isolation(self, step: Step) -> Step:
        """Return ``step`` adjusted to the kinds of isolation that the run allows.

        If the run may isolate only the leader, or only a follower, the step is changed to isolate a node with that
        role.
        """
        if len(self._isolations) != 1 or IsolateLeader.name not in NODE_FAULT_KINDS[step.faults[0]]:
            return step
        return msgspec.structs.replace(step, keeps_leader=self._isolations == [IsolateFollower.name])

    def _with_missed_change(self, step: Step) -> Step:
        step = self._with_activity(step, self._deal("missed", self._missed))
        return msgspec.structs.replace(step, trims_log=self._deal("trims the log", (True, True, False)))

    def _with_activity(self, step: Step, activity: Activity) -> Step:
        subject = self._deal(f"subject of {activity}", _PARTS[activity].subjects)
        return msgspec.structs.replace(step, activity=activity, subject=subject)

    def _with_interruption(self, step: Step, done: Collection[Activity | None]) -> Step:
        """Return ``step`` with a randomly drawn Raft activity, and a fault that interrupts it.

        ``done`` has the episode's earlier activities. An episode adds at most one node and removes at most one, so that
        healing stays short.
        """
        if not self._interrupted:
            return step
        activity = self._deal("interrupted", self._interrupted)
        if any(activity in changes and not set(changes).isdisjoint(done) for changes in (ADDING, REMOVING)):
            self._decks["interrupted"].insert(0, activity)
            return step
        parts = _PARTS[activity]
        obstacle = self._deal(f"obstacle to {activity}", self._obstacles)
        at = ""
        if obstacle in (Obstacle.DROP, Obstacle.HOLD):
            at = self._deal(f"message of {activity}", parts.messages)
        elif obstacle is Obstacle.CRASH:
            at = self._deal(f"point of {activity}", [point for point in POINTS if point.startswith(parts.points)])
        return msgspec.structs.replace(
            self._with_activity(step, activity),
            obstacle=obstacle,
            at=str(at),
            is_narrow=activity in (Activity.JOIN, Activity.SNAPSHOT) or self._deal("narrow", (True, False, False)),
            stage=self._deal(f"stage of {activity}", (1, 1, 2, 3)),
            recovers_unaided=self._deal(f"recovery from {activity}", (True, False)),
        )
