"""``Operator`` performs the basic actions on a cluster's nodes, and logs each action with its nodes and times.

It takes node names, and does not depend on the system under test. Its callers choose nodes by role, and wait until they
serve again. These callers are ``commands``, for the command line and for scheduled events, and the faults in
``dkv_harness.faults``.

By default, link and disk faults are injected through dkv's fault injection ports. The process that started the nodes
may instead give its operator the kernel's network or FUSE disks, which work for any system.
"""

import fcntl
import os
import signal
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

from dkv_harness.cluster import acts
from dkv_harness.cluster.access import applications
from dkv_harness.cluster.access.fault_ports import FaultPorts, rates_of
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.access.observe import state_of
from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.floods.flood import Flood
from dkv_harness.cluster.supervision.control import ANSWER_S, ask, services_in
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.interfaces import Ability, Link
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.survey.survey import State

GRACE_S = 10.0
"""The time that a node gets to stop after SIGTERM, before it is killed."""
STILL_S = 2.0
POLL_S = 0.01
"""The poll interval while waiting for a process to be paused. ``STILL_S`` is the timeout of that wait."""
LOCK_S = 60.0
"""How long a command waits for the lock that serializes changes of faults.

Each other command may hold the lock for a second if a node does not answer.
"""
ON_LINKS = (Ability.CUT, Ability.SHAPE)
ON_CLOCKS = (Ability.CLOCK, Ability.WALL_CLOCK)
DISK_VERBS = {"full": "disk-full", "io_error": "io-error", "fsync_delay_s": "slow-disk", "volatile": "volatile-disk"}
"""Maps each disk fault setting to the name under which the log of actions records it."""


@dataclass(slots=True)
class Command:
    """A command such as ``roll all``, and the basic actions (``Act``) that were performed for it so far.

    No action begins before ``due_s``. A scheduled command can therefore be issued a little early, so that it has chosen
    its nodes by ``due_s`` and acts on time.
    """

    text: str
    due_s: float = 0.0
    given_s: float = field(default_factory=time.time)
    acts: list[Act] = field(default_factory=list)


current_command: ContextVar[Command | None] = ContextVar("current_command", default=None)
"""The command that this thread is executing. If it is None, each action is logged as a separate command."""


class LinkInjector(Protocol):
    """The interface of a mechanism that injects link faults, such as dkv's fault ports or the kernel's network.

    ``interfaces.Network`` documents the members ``name`` and ``passes``.
    """

    name: str

    def current(self) -> Broken: ...

    def set_links(self, wanted: Broken) -> list[str]:
        """Replace all link faults (cuts, delays and so on) with ``wanted``. Return a warning for each
        unreachable node.
        """
        ...

    def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]: ...


class DiskInjector(Protocol):
    """One node's FUSE disk (``faults.disk.mounts.Mount``)."""

    faults: Mapping[str, Any]

    def set_faults(self, faults: Mapping[str, Any]) -> None: ...

    def cut_power(self, seed: int | None, writeback_s: float) -> Any: ...


class Operator:
    """Performs actions, such as kills and fault injections, on the cluster of a run directory.

    Each method blocks until its action is done, and may raise HarnessError.
    """

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self.ports = FaultPorts(self._nodes, run_dir)
        self.links: LinkInjector = self.ports
        self.disks: Mapping[str, DiskInjector] = {}
        self.floods: list[Flood] = []
        """All floods (background load generators) that this operator has started, including those that have ended."""

    def can(self, needs: Ability | None) -> bool:
        """Whether this operator can inject the kind of fault that a command requires, as given by ``needs``."""
        if needs in ON_LINKS:
            return self.links is not self.ports or self.ports.exist()
        if needs in ON_CLOCKS:
            return self.ports.exist()
        return needs is not Ability.DISK or bool(self.disks) or self.ports.exist()

    @contextmanager
    def acting(self, verb: str, names: Iterable[str] = (), links: Iterable[Link] = ()) -> Iterator[list[str]]:
        """Record the ``with`` block as one action in the cluster's action log, unless the block raises.

        It yields the list of the affected nodes, to which the block may add.
        """
        nodes = list(names)
        given = current_command.get()
        command = given or Command(f"{verb} {','.join(nodes)}".strip())
        if (early_s := command.due_s - CLOCK.now_s()) > 0:
            time.sleep(early_s)
        origin_s = CLOCK.origin_s
        began_s = origin_s + time.monotonic()
        yield nodes
        typed = given.text.partition(" ")[0] if given else ""
        hit = tuple(sorted(links))
        done_s = origin_s + time.monotonic()
        act = Act(verb, tuple(nodes), began_s, done_s, command.text, command.given_s, os.getpid(), typed, hit, origin_s)
        command.acts.append(act)
        acts.append(self._run_dir, act)

    @contextmanager
    def changing_faults(self) -> Iterator[None]:
        """A context manager that keeps other commands from changing faults while the block reads and updates them.

        It takes a file lock on the cluster's action log, and is not reentrant. It polls for the lock instead of
        blocking. Under Locust, a blocking call would stop all greenlets, including the one that holds the lock.
        """
        deadline = AwakeDeadline(LOCK_S)
        with self._run_dir.acts.open("ab") as file:
            while not _try_lock(file.fileno()):
                if deadline.is_over:
                    raise Refused(f"another command has been changing faults for {LOCK_S:g} s: nothing was done")
                time.sleep(POLL_S)
            yield

    def signal(self, names: Sequence[str], number: int, *, wait: bool = True) -> None:
        """Send a signal to all these nodes at once. For SIGKILL, wait until they are gone unless ``wait`` is false."""
        verbs: dict[int, str] = {signal.SIGSTOP: "pause", signal.SIGCONT: "resume"}
        with self.acting(verbs.get(number, "kill"), names):
            ask(self._run_dir, "signal", ANSWER_S + GRACE_S, names=list(names), signal=int(number), wait=wait)

    def pause(self, names: Sequence[str]) -> None:
        """Send SIGSTOP, and wait until the nodes are paused. A node that is in an fsync takes a little longer
        to pause.
        """
        self.signal(names, signal.SIGSTOP)
        deadline = AwakeDeadline(STILL_S)
        while self._in_state(State.RUNNING).intersection(names) and not deadline.is_over:
            time.sleep(POLL_S)

    def stop(self, names: Sequence[str]) -> list[str]:
        """Send SIGTERM, and wait until the nodes have ended. Return those that had to be killed after GRACE_S."""
        with self.acting("stop", names):
            return list(ask(self._run_dir, "stop", GRACE_S + ANSWER_S, names=list(names), grace_s=GRACE_S)["killed"])

    def start(self, names: Sequence[str]) -> None:
        """Start each named node that is not running, without waiting until it is ready.

        If a node's previous process is still exiting, wait for that first.
        """
        with self.acting("start", names):
            ask(self._run_dir, "start", GRACE_S + ANSWER_S, names=list(names))

    def throttle(self, names: Sequence[str], share: float) -> None:
        """Let these nodes run for only the fraction ``share`` of the time. A share of 1 ends that."""
        with self.acting("throttle", names):
            ask(self._run_dir, "throttle", names=list(names), share=share)

    def set_links(self, verb: str, names: Iterable[str], wanted: Broken, hit: Iterable[Link] = ()) -> list[str]:
        """Replace all link faults (cuts, delays and so on) with ``wanted``. Return warnings for the user.

        The action log records this as the action ``verb`` on the nodes ``names``, affecting the links in ``hit``.
        """
        with self.acting(verb, names, hit):
            return self.links.set_links(wanted)

    def set_disks(self, names: Sequence[str], faults: Mapping[str, Any], *, by_hook: bool = False) -> list[str]:
        """Replace the disk faults of these nodes with ``faults``. Return warnings for the user.

        ``faults`` has the format of a request to dkv's fault injection port. If the nodes store their data on the
        testbed's FUSE file system, that file system simulates the faults. Otherwise, or if ``by_hook`` is true, the
        faults are sent to each node's fault injection port.
        """
        with self.acting(next((verb for key, verb in DISK_VERBS.items() if faults.get(key)), "heal"), names):
            if by_hook or not self.disks:
                return self.ports.put("disk", dict.fromkeys(names, faults))
            for name in names:
                self.disks[name].set_faults(faults)
            return []

    def change_disks(self, verb: str, names: Sequence[str], setting: Mapping[str, Any]) -> list[str]:
        """Apply the disk fault in ``setting``, such as ``{"full": True}``, to these nodes. Return warnings for the
        user.

        The nodes' other disk faults stay active. ``verb`` is the action's name in the action log.
        """
        states = {} if self.disks else self.ports.with_remembered(self.ports.states(names))
        with self.acting(verb, names):
            if self.disks:
                self._set_own_disks({name: {**self.disks[name].faults, **setting} for name in names})
                return []
            return self.ports.put("disk", {name: {**states.get(name, {}).get("disk", {}), **setting} for name in names})

    def change_clocks(self, verb: str, names: Sequence[str], which: str, setting: Mapping[str, Any]) -> list[str]:
        """Apply the clock fault in ``setting`` to these nodes. Return warnings for the user.

        ``which`` selects the monotonic clock or the wall clock. Each clock keeps its current speed unless ``setting``
        changes it.
        """
        states = self.ports.states(names)
        bodies = {name: rates_of(states.get(name, {})) for name in names}
        for body in bodies.values():
            body.setdefault(which, {}).update(setting)
        with self.acting(verb, names):
            return self.ports.put("clock", bodies)

    def cut_power(self, seeds: Mapping[str, int | None], writeback_s: float) -> dict[str, Any]:
        """Simulate a power loss on the nodes in ``seeds``. Return what each node's FUSE disk lost, as a ``Loss``.

        ``seeds`` maps each node to the random seed that decides how its writes are torn.

        A process that is blocked in a flush cannot die. So this first sends SIGKILL, then cuts the disk's power, which
        makes the flush fail, and only then waits for the process to end. The killed process never sees the failed
        flush.
        """
        with self.acting("power-loss", seeds) as names, ThreadPoolExecutor() as threads:
            self.signal(names, signal.SIGKILL, wait=False)
            losses = [*threads.map(lambda name: self.disks[name].cut_power(seeds[name], writeback_s), names)]
            self.signal(names, signal.SIGKILL)
            self._set_own_disks({name: {} for name in names})
            return dict(zip(names, losses, strict=True))

    def flood(self, kind: str, in_flight: int, first: str) -> None:
        """Start a flood (background load of costly requests) at the address ``first``, in addition to any others.

        The flood lasts until ``heal``, or until this process exits.
        """
        flood = Flood(self._run_dir, kind, in_flight, first)
        with self.acting("flood"):
            flood.begin()
            self.floods.append(flood)

    def end_floods(self) -> None:
        """End this operator's floods, and wait until their processes are gone."""
        for flood in self.floods:
            flood.end()

    def heal(self, *, needs_ports: bool = False) -> list[str]:
        """End all injected faults, including background loads (floods) and CPU throttling. Return warnings for the
        user.

        This covers link faults, disk faults, and all faults that were set through the nodes' fault injection ports. If
        ``needs_ports`` is true and the nodes have no such ports, an error is raised, unless there was a flood or
        throttling to end.
        """
        with self.acting("heal"):
            self.end_floods()
            self._run_dir.remove_floods()
            if throttled := self.throttled():
                ask(self._run_dir, "throttle", names=list(throttled), share=1)
            self._set_own_disks({name: {} for name in self.disks})
            if self.links is not self.ports:
                self.links.set_links(Broken())
            return self.ports.heal() if self.ports.exist() or (needs_ports and not (throttled or self.floods)) else []

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """A context manager that, on exit, restores the faults that were active on entry. No node is started or
        stopped.
        """
        paused = self._in_state(State.PAUSED)
        shares = self.throttled()
        restore_ports = self.ports.save()
        links = None if self.links is self.ports else self.links.current()
        disks = {name: disk.faults for name, disk in self.disks.items()}
        of_applications = applications.active(self._run_dir)
        try:
            yield
        finally:
            self.end_floods()
            with suppress(HarnessError):  # The cluster is gone.
                if slowed := (self._in_state(State.PAUSED) - paused) | self.throttled().keys():
                    self.signal(sorted(slowed), signal.SIGCONT)  # Any signal ends throttling.
                self._set_own_disks({name: disks.get(name, {}) for name in self.disks})
                if links is not None:
                    self.links.set_links(links)
                with suppress(HarnessError):  # No node answers, or none has a fault port.
                    restore_ports()
                self._slow_again(paused, shares)
                applications.set_faults(self._run_dir, of_applications)

    def _set_own_disks(self, wanted: Mapping[str, Mapping[str, Any]]) -> None:
        for name, faults in wanted.items():
            self.disks[name].set_faults(faults)

    def _slow_again(self, paused: set[str], shares: dict[str, float]) -> None:
        for name in self._in_state(State.RUNNING):
            if name in paused:
                self.pause([name])
            elif name in shares:
                self.throttle([name], shares[name])

    def _in_state(self, state: State) -> set[str]:
        facts = ask(self._run_dir, "state")
        return {each["name"] for each in (*facts["nodes"], *services_in(facts)) if state_of(each) is state}

    def throttled(self) -> dict[str, float]:
        """Return the share of the time for which each throttled node runs."""
        return slow_cpu_shares(self._nodes())

    def _nodes(self) -> list[dict[str, Any]]:
        return list(ask(self._run_dir, "state")["nodes"])


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def slow_cpu_shares(nodes: Iterable[dict[str, Any]]) -> dict[str, float]:
    """Return, for each node that the fault ``slow-cpu`` throttles, the fraction of the time for which it may run.

    ``nodes`` are the supervisor's process records. Their field ``cpu_share`` is not suitable here, because it also
    includes the cluster's permanent CPU limit.
    """
    shares = {node["name"]: node["slow_cpu_share"] for node in nodes}
    return {name: share for name, share in shares.items() if share < 1}
