"""``Operator`` carries out the basic acts on a cluster's nodes, and records each with its nodes and times.

It takes names, and knows nothing of the system that runs. Choosing nodes by role, and waiting until they serve again,
is up to its callers: ``commands`` for the command line and lists of events, and the kinds of ``dkv_harness.faults``.
Those kinds break links and disks from an event loop, so they do it within ``acting``, which does not block.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

from dkv_harness.cluster import acts
from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.awake_clock import AwakeDeadline
from dkv_harness.cluster.control import ANSWER_S, ask
from dkv_harness.cluster.flood import Flood
from dkv_harness.cluster.injectors import FaultPortInjector, Injector
from dkv_harness.cluster.links import Broken
from dkv_harness.cluster.observe import cpu_share, state_of
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.survey import State
from dkv_harness.errors import HarnessError

GRACE_S = 10.0
"""The time that a node gets to stop after SIGTERM, before it is killed."""
STILL_S, POLL_S = 2.0, 0.01
"""The timeout (STILL_S) and the poll interval (POLL_S) of the wait for a process to be paused."""


@dataclass(slots=True)
class Command:
    """A command such as ``roll all``, and the acts that were done for it so far.

    No act begins before ``due_s``. A command that is given a little early has its nodes chosen by then, and is on time.
    """

    text: str
    due_s: float = 0.0
    given_s: float = field(default_factory=time.time)
    acts: list[Act] = field(default_factory=list)


current_command: ContextVar[Command | None] = ContextVar("current_command", default=None)
"""The command that this thread is carrying out. Without one, each act is a command of its own."""

Acting = Callable[[str, Iterable[str]], AbstractContextManager[object]]
"""The type of ``Operator.acting``."""


def unrecorded(verb: str, names: Iterable[str]) -> AbstractContextManager[object]:
    """The ``Acting`` of a system without a run directory, and of the steps within another act."""
    return nullcontext()


class Operator:
    """Acts on the cluster of a run directory. Each method blocks until its act is done, and may raise HarnessError."""

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self.injector: Injector = FaultPortInjector(run_dir)
        self.floods: list[Flood] = []
        """The floods that this operator has begun, also those that have ended."""

    @contextmanager
    def acting(self, verb: str, names: Iterable[str] = ()) -> Iterator[list[str]]:
        """Record the block as an act, unless it raises. It yields the list of nodes, to which the block may add."""
        nodes = list(names)
        command = current_command.get() or Command(f"{verb} {','.join(nodes)}".strip())
        if (early_s := command.due_s - time.time()) > 0:
            time.sleep(early_s)
        began_s = time.time()
        yield nodes
        act = Act(verb, tuple(nodes), began_s, time.time(), command.text, command.given_s, os.getpid())
        command.acts.append(act)
        acts.append(self._run_dir, act)

    def signal(self, names: Sequence[str], number: int, *, wait: bool = True) -> None:
        """Send a signal to all these nodes at once. For SIGKILL, wait until they are gone unless ``wait`` is false."""
        verbs: dict[int, str] = {signal.SIGSTOP: "pause", signal.SIGCONT: "resume"}
        with self.acting(verbs.get(number, "kill"), names):
            ask(self._run_dir, "signal", ANSWER_S + GRACE_S, names=list(names), signal=int(number), wait=wait)

    def pause(self, names: Sequence[str]) -> None:
        """Send SIGSTOP, and wait until the nodes are paused. One in the middle of an fsync takes a little longer."""
        self.signal(names, signal.SIGSTOP)
        deadline = AwakeDeadline(STILL_S)
        while self._in_state(State.RUNNING).intersection(names) and not deadline.is_over:
            time.sleep(POLL_S)

    def stop(self, names: Sequence[str]) -> list[str]:
        """Send SIGTERM, and wait until the nodes have ended. Return those that had to be killed after GRACE_S."""
        with self.acting("stop", names):
            return list(ask(self._run_dir, "stop", GRACE_S + ANSWER_S, names=list(names), grace_s=GRACE_S)["killed"])

    def start(self, names: Sequence[str]) -> None:
        """Start those of these nodes that do not run. It waits for an old process to end, but not for the new one."""
        with self.acting("start", names):
            ask(self._run_dir, "start", GRACE_S + ANSWER_S, names=list(names))

    def throttle(self, names: Sequence[str], share: float) -> None:
        """Let these nodes run for only the fraction ``share`` of the time. A share of 1 ends that."""
        with self.acting("throttle", names):
            ask(self._run_dir, "throttle", names=list(names), share=share)

    def set_links(self, verb: str, names: Iterable[str], wanted: Broken) -> list[str]:
        """Give the links exactly the cuts and shapes of ``wanted``, as ``verb`` of these nodes. Return warnings."""
        with self.acting(verb, names):
            return self.injector.set_links(wanted)

    def slow_disks(self, names: Sequence[str], delay_s: float) -> list[str]:
        """Add ``delay_s`` to each flush of these nodes. Return warnings."""
        with self.acting("slow-disk", names):
            return self.injector.slow_disks(names, delay_s)

    def flood(self, kind: str, in_flight: int, first: str) -> None:
        """Begin a flood at the address ``first``, beside any others. It lasts until ``heal`` or this process's end."""
        flood = Flood(self._run_dir, kind, in_flight, first)
        with self.acting("flood"):
            flood.begin()
            self.floods.append(flood)

    def end_floods(self) -> None:
        """End this operator's floods, and wait until their processes are gone."""
        for flood in self.floods:
            flood.end()

    def heal(self) -> list[str]:
        """End all floods and throttling, and all that the injector has done. Return warnings."""
        with self.acting("heal"):
            self.end_floods()
            self._run_dir.remove_floods()
            if throttled := self._throttled():
                ask(self._run_dir, "throttle", names=list(throttled), share=1)
            return [] if (throttled or self.floods) and self.injector.lacks("heal") else self.injector.heal()

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """After the block, give the nodes exactly the faults that they have now. No node is started or stopped."""
        paused, shares, restore = self._in_state(State.PAUSED), self._throttled(), self.injector.save()
        try:
            yield
        finally:
            self.end_floods()
            with suppress(HarnessError):  # The cluster is gone.
                self._restore(paused, shares, restore)

    def _restore(self, paused: set[str], shares: dict[str, float], restore_injected: Callable[[], object]) -> None:
        if slowed := (self._in_state(State.PAUSED) - paused) | self._throttled().keys():
            self.signal(sorted(slowed), signal.SIGCONT)  # Any signal ends throttling.
        with suppress(HarnessError):  # No node answers, or none has a fault port.
            restore_injected()
        for name in self._in_state(State.RUNNING):
            if name in paused:
                self.pause([name])
            elif name in shares:
                self.throttle([name], shares[name])

    def _in_state(self, state: State) -> set[str]:
        return {node["name"] for node in ask(self._run_dir, "state")["nodes"] if state_of(node) is state}

    def _throttled(self) -> dict[str, float]:
        return {node["name"]: cpu_share(node) for node in ask(self._run_dir, "state")["nodes"] if cpu_share(node) < 1}
