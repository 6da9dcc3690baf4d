"""Follows the leaders of a cluster through a command, so that ``kill leader`` can name the successor.

``Succession`` decides, from surveys and their times. ``following`` takes the surveys. The events of a load test do not
come here: their users measure the outage, and waiting would move the next event.
"""

from __future__ import annotations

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
"""How long a command waits for a successor. dkv notices a silent leader within 1.2 s, and etcd within 2 s."""
POLL_PER_NODE_S = 0.005
"""The pause between two surveys, for each node. It is the precision of the reported time."""
ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT)
"""The signals after which a leader still leads for a moment, while it hands over."""


@dataclass(frozen=True, slots=True)
class Change:
    """A group's new leader. The group was without one for some part of the time from ``since_s`` to ``until_s``."""

    group: int
    leader: str
    term: int
    since_s: float
    until_s: float


class Succession:
    """The changes of leader that a series of surveys shows. It does no I/O."""

    def __init__(self) -> None:
        self._groups: dict[int, Survey] = {}
        self._led_s: dict[int, float] = {}
        """For each group, when the last survey began that found a leader."""
        self._changes: list[Change] = []
        self._ending: set[str] = set()

    def expect_end(self, names: Iterable[str]) -> None:
        """Note that these nodes were told to end. A group that one of them leads still awaits its successor."""
        self._ending.update(names)

    def see(self, survey: Survey, began_s: float, ended_s: float) -> None:
        """Take in the next survey, which was taken between these two times."""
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
        """Whether a group's leader is ending, or a group has none but a majority that runs and is not cut apart."""
        return any(
            its.leader.name in self._ending if its.leader else electing(its) and (not its.cuts or its.can_lose >= 0)
            for its in self._groups.values()
        )

    def leaderless_s(self, acted_s: float) -> float | None:
        """Return the longest that a group can have been without a leader since ``acted_s``; None without a change."""
        return max((change.until_s - max(change.since_s, acted_s) for change in self._since(acted_s)), default=None)

    def sentences(self, acted_s: float) -> list[str]:
        """Name the leaders that have taken over since ``acted_s``, and say how long there was none."""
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
    """Survey the cluster before the block, and after it while an election is pending, for SUCCESSOR_S at most.

    With ``meanwhile`` a thread also surveys it during the block. That is not for ``pause``, where a survey under way
    would wait for the frozen node.
    """
    succession = Succession()
    is_done = threading.Event()
    kept = KeptConnections()

    def look() -> float:
        """Take one survey, and return the pause before the next."""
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
