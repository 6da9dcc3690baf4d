"""Tracks changes of leader while a command runs, so that ``kill leader`` can report the new leader.

``following`` polls the cluster's status, and ``Succession`` derives the changes from the results. Commands that a load
test schedules do not use this module. There the simulated users already measure the outage, and waiting for a new
leader would delay the next scheduled command.
"""

import signal
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

from dkv.slots import HOME
from dkv_harness.cluster.access.exchange import KeptConnections
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.verbs import partitions
from dkv_harness.errors import HarnessError
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.survey import Survey, electing

SUCCESSOR_S = 5.0
"""How long a command waits for a new leader. dkv detects an unresponsive leader within 1.2 s, etcd within 2 s."""
POLL_PER_NODE_S = 0.005
"""The interval between two status polls, per node of the cluster. It limits the precision of the reported outage."""
ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT)
"""The signals that start a graceful shutdown. A leader that gets one remains leader briefly, until it has
handed over.
"""


@dataclass(frozen=True, slots=True)
class Change:
    """A change of leader in one Raft group. The group had no leader for some time between ``since_s`` and
    ``until_s``.
    """

    group: int
    leader: str
    term: int
    since_s: float
    until_s: float


class Succession:
    """Derives the changes of leader from successive polls of the cluster's status. It does no I/O."""

    def __init__(self) -> None:
        self._groups: dict[int, Survey] = {}
        self._led_s: dict[int, float] = {}
        """For each Raft group, the start time of the last status poll that found a leader."""
        self._changes: list[Change] = []
        self._ending: set[str] = set()

    def expect_end(self, names: Iterable[str]) -> None:
        """Record that these nodes were signalled to exit.

        A Raft group that one of them still leads counts as waiting for a new leader.
        """
        self._ending.update(names)

    def see(self, survey: Survey, began_s: float, ended_s: float) -> None:
        """Process the next poll of the cluster's status, which ran from ``began_s`` to ``ended_s``."""
        groups = survey.owners or {HOME: survey}
        for number, its in groups.items():
            if its.leader is None:
                continue
            if (was := self._groups.get(number)) and (was.leader is None or was.leader.name != its.leader.name):
                self._changes.append(Change(number, its.leader.name, its.term, self._led_s.get(number, 0.0), ended_s))
            self._led_s[number] = began_s
        self._groups = groups

    @property
    def is_pending(self) -> bool:
        """Whether some Raft group is about to get a new leader.

        That is the case if its leader is exiting. It is also the case if it has no leader, but a majority of its nodes
        is running and connected.
        """
        return any(
            its.leader.name in self._ending if its.leader else electing(its) and (not its.cuts or its.can_lose >= 0)
            for its in self._groups.values()
        )

    def leaderless_s(self, acted_s: float) -> float | None:
        """Return an upper bound on how long any Raft group was without a leader after the time ``acted_s``.

        Return None if no leader has changed since then.
        """
        return max((change.until_s - max(change.since_s, acted_s) for change in self._since(acted_s)), default=None)

    def sentences(self, acted_s: float) -> list[str]:
        """Return messages that name the leaders elected since ``acted_s``, and say how long there was no leader."""
        if self.is_pending:
            return [f"no new leader was elected within {SUCCESSOR_S:g} s"]
        if (gap_s := self.leaderless_s(acted_s)) is None:
            return []
        changes = self._since(acted_s)
        gap = f"{gap_s:.2f} s"
        if len(self._groups) == 1:
            last = changes[-1]
            times = f", each of {len(changes)} times" if changes[1:] else ""
            return [f"{last.leader} took over (term {last.term}); there was no leader for at most {gap}{times}"]
        led: dict[str, list[str]] = {}
        for group, leader in sorted({change.group: change.leader for change in changes}.items()):
            led.setdefault(leader, []).append(str(group))
        who = "; ".join(f"{name} took over group{'s' if its[1:] else ''} {', '.join(its)}" for name, its in led.items())
        return [f"{who}; a group had no leader for at most {gap}"]

    def _since(self, acted_s: float) -> list[Change]:
        return [change for change in self._changes if change.until_s > acted_s]


@contextmanager
def following(cluster: Cluster, *, meanwhile: bool) -> Iterator[Succession]:
    """A context manager that tracks the changes of leader that its block causes, by polling the cluster's status.

    It polls once before the block. After the block, it polls until no election is pending, for at most SUCCESSOR_S. If
    ``meanwhile`` is true, a thread also polls during the block. Pass False if the block pauses a node, because a poll
    in progress would wait for the frozen node.
    """
    succession = Succession()
    is_done = threading.Event()
    kept = KeptConnections()

    def look() -> float:
        """Poll the cluster's status once, and return how long to wait before the next poll."""
        began_s = time.time()
        survey, _ = partitions.survey_with_faults(cluster, kept=kept)
        succession.see(survey, began_s, time.time())
        return POLL_PER_NODE_S * len(survey.members)

    def keep_looking(pause_s: float) -> None:
        with suppress(HarnessError):  # The command itself reports a supervisor that is gone.
            while meanwhile and not is_done.wait(pause_s):
                pause_s = look()

    with closing(kept), ThreadPoolExecutor(1) as thread:
        looking = thread.submit(keep_looking, look())
        try:
            yield succession
        finally:
            is_done.set()
        looking.result()
        deadline = AwakeDeadline(SUCCESSOR_S)
        pause_s = look()
        while succession.is_pending and not deadline.is_over:
            cluster.say("waiting for a new leader")
            time.sleep(pause_s)
            pause_s = look()
