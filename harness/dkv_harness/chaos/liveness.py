"""``Liveness`` checks that the healthy majority serves requests while one node has a fault.

It is needed only to replay plans from dkv 0.13 and older. Newer plans make this check with episodes
(``dkv_harness.chaos.episodes``).

In some bugs a faulty node blocks the others, for example a leader that cannot write but keeps leading. Healing the
fault on schedule would hide such a bug. So the fault is kept until the other nodes have served a write and a read,
which a correct system does quickly.

The clock of the time limit runs only while all the other nodes answer status requests promptly. So an overloaded
machine cannot cause a violation. In that case the check is skipped for this fault.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Sequence

from dkv_harness.experiment import checks, onsets
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.final_phase import BOUND_S
from dkv_harness.faults.fault import UNTIL_SERVED, Fault
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.history.records import Check, Phase, Validity, declare_check
from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.systems import registry
from dkv_harness.workloads.side_client import SideClient

NAME = declare_check(
    "liveness during faults", "each majority serves a write and reads while the other nodes are faulty"
)
KEY = "liveness"
TIMEOUTS_S = (1.0, 5.0)
"""The timeout of a request doubles from the first value to the second, so that a slow cluster passes too."""
RETRY_S = 0.1
STEP_S = 0.25
"""The polling interval.

Each poll advances the clock of the liveness time limit by exactly this much, even if a busy machine makes it take
longer.
"""
STATUS_AGE_S_MAX = 3.0
"""A node counts as responsive only if its latest status is at most this old.

A hung node delays each poll of all nodes by a second, so even a healthy node's status may be over two seconds old.
"""
GIVE_UP_FACTOR = 2
"""After this multiple of the liveness time limit, a fault is healed without having been checked."""
SHOWN_REQUESTS = 8
_OF_EPISODE = re.compile(r"(.+) did not serve a \w+ within (\S+) s, although .+ majority \((\S+) ([^;]+).*\)")
_RELEASED_FAULTS = {
    NodeFault.HUNG_DISK.value: "its disk hangs",
    NodeFault.FULL_DISK.value: "disk-full",
    NodeFault.KILLED.value: "kill",
    NodeFault.PAUSED.value: "pause",
}


def in_released_wording(sentence: str) -> str:
    """Rewrite the message of an episode's liveness violation in the wording that older releases used (``Liveness``).

    Users' files of known violations may match on that wording. Other messages are returned unchanged.
    """
    match = _OF_EPISODE.fullmatch(sentence)
    if match is None:
        return sentence
    stalled, bound_s, faulty, fault = match.groups()
    return _complaint(stalled, float(bound_s), faulty, _RELEASED_FAULTS.get(fault, fault))


def _complaint(stalled: str, bound_s: float, faulty: str, fault: str) -> str:
    although = f"although only {faulty} had a fault ({fault})"
    return f"{stalled} did not serve a write and a read within {bound_s:g} s, {although}"


class Liveness(SideClient):
    """Keeps each fault that has the parameter ``UNTIL_SERVED`` in place until the healthy nodes have served requests.

    It is a violation if they do not serve in time. Such faults must not overlap each other.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._bound_s = experiment.target.recovery_s or BOUND_S
        self.prolongs_s_max = GIVE_UP_FACTOR * self._bound_s
        self._failures: deque[str] = deque(maxlen=SHOWN_REQUESTS)
        self._tolerated = 0
        self._why_unchecked = "no fault lasted until its check"
        self._violation: Check | None = None

    async def prolong(self, fault: Fault) -> None:
        if UNTIL_SERVED not in fault.parameters or self._violation is not None:
            return
        experiment = self._experiment
        injected = next(each for each in experiment.faults if (each.fault, each.phase) == (fault.number, Phase.INJECT))
        healthy = [node for node in experiment.target.system.nodes if node not in injected.nodes]
        self._failures.clear()
        served: set[str] = set()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._request_until_served(node, served)) for node in healthy]
            is_overdue = await self._wait(healthy, served)
            for task in tasks:
                task.cancel()
        if self._are_enough(served, healthy):
            self._tolerated += 1
        elif is_overdue:
            stalled = [node for node in healthy if node not in served]
            faulty = ", ".join(injected.nodes)
            sentence = _complaint(", ".join(stalled), self._bound_s, faulty, injected.detail or fault.kind)
            check = Check(name=NAME, validity=Validity.INVALID, sentence=sentence, last_operations=(*self._failures,))
            self._violation = onsets.dated(check, injected.ended_s, stalled)
        else:
            self._why_unchecked = "the other nodes were not responsive for long enough during any fault"

    def online_checks(self) -> list[Check]:
        if self._violation is not None:
            return [self._violation]
        if not self._tolerated:
            return [checks.not_applicable(NAME, self._why_unchecked)]
        return [Check(name=NAME, validity=Validity.VALID, detail={"faults": self._tolerated})]

    async def _wait(self, healthy: Sequence[str], served: set[str]) -> bool:
        """Wait until enough of the ``healthy`` nodes have served requests. Return True if they exceeded the time limit.

        The result is also False if the wait was given up because the nodes were unresponsive.
        """
        clock = self._experiment.clock
        give_up_s = clock() + self.prolongs_s_max
        counted_s = 0.0
        while not self._are_enough(served, healthy) and clock() < give_up_s:
            if counted_s >= self._bound_s:
                return True
            await asyncio.sleep(STEP_S)
            if self._are_responsive(healthy):
                counted_s += STEP_S
        return False

    def _are_enough(self, served: set[str], healthy: Sequence[str]) -> bool:
        """Whether enough of the ``healthy`` nodes have served requests.

        For dkv all of them must, because every node forwards requests. For another store one is enough, because it may
        accept requests only at its leader.
        """
        if self._experiment.plan.system == registry.DKV:
            return served.issuperset(healthy)
        return bool(served)

    def _are_responsive(self, nodes: Sequence[str]) -> bool:
        world = self._experiment.world
        answered = {name for name, sample in world.survey.samples.items() if sample.role}
        return answered.issuperset(nodes) and world.clock() - world.surveyed_s <= STATUS_AGE_S_MAX

    async def _request_until_served(self, node: str, served: set[str]) -> None:
        clock = self._experiment.clock
        timeout_s, timeout_s_max = TIMEOUTS_S
        while node not in served:
            client = self._experiment.target.client_at(node, timeout_s)
            sent_s = clock()
            request = "write"
            try:
                await client.write(KEY, node)
                request = "read"
                await client.read(KEY)
                served.add(node)
            except (NotApplied, Unknown) as error:
                self._failures.append(f"{sent_s:.3f} to {clock():.3f} s  {node} {request} {KEY} → {error.code}")
            finally:
                await client.close()
            timeout_s = min(2 * timeout_s, timeout_s_max)
            await asyncio.sleep(RETRY_S)
