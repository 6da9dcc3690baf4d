"""``SideClient`` is the interface for extra workloads that run alongside a chaos run's planned operations and faults.

Each side client keeps its own records, separate from the run's history, and has its own checks. ``chaos.side_clients``
lists all of them.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from dkv_harness.history.events import Event
from dkv_harness.history.records import Assumption, Check


@dataclass(frozen=True)
class RunContext:
    """What a run offers to its side clients."""

    tasks: asyncio.TaskGroup
    """For tasks that outlast the load. ``SideClient.stop`` must end them."""
    during_load: AsyncExitStack
    """An exit stack that is closed when the load ends, for whatever reason."""
    events: Sequence[Event]
    """The history, which grows during the run."""
    announce: Callable[[str], None]
    """Shows the user what the run is waiting for."""
    left_s: Callable[[], float] = lambda: math.inf
    """Returns the time until the run is given up, as at the end of a budget."""


@dataclass(frozen=True)
class Exercised:
    """What a side client adds to a run's coverage."""

    retried_writes: int = 0
    moved_slots: int = 0
    promises: Mapping[str, int] = field(default_factory=dict)
    states: Mapping[str, int] = field(default_factory=dict)
    inconclusive: Mapping[str, int] = field(default_factory=dict)
    trials: Mapping[str, int] = field(default_factory=dict)
    programs: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The counts of ``trials`` for each program of the workload ``replies``."""


class SideClient:
    """The hooks of an extra workload in a chaos run, in the order in which they are called. Each does nothing by
    default.

    A run that stops at a violation skips ``after_load``, ``after_reads``, ``finish`` and ``assumptions``.
    """

    async def prepare(self, context: RunContext) -> None:
        """Called when the cluster is healthy, before the run's clock starts."""

    async def run(self, context: RunContext) -> None:
        """Work during the faults, and return by the end of the plan. A violation cancels it."""

    def online_checks(self) -> Sequence[Check]:
        """Return the checks whose violation stops the run. It is called several times per second."""
        return ()

    async def after_load(self, context: RunContext) -> None:
        """Called when the load has ended, before the cluster must show that it recovers."""

    async def after_reads(self, context: RunContext) -> None:
        """Called when the healed cluster has served all final reads, before the nodes are compared."""

    async def finish(self, context: RunContext) -> Sequence[Check]:
        """Make the checks that need a complete run, after the nodes were compared."""
        return ()

    def assumptions(self) -> Sequence[Assumption]:
        return ()

    async def stop(self) -> None:
        """End the tasks that were started in ``RunContext.tasks``."""

    def checks(self) -> Sequence[Check]:
        """Return the checks for the verdict, other than those of ``finish``."""
        return self.online_checks()

    def exercised(self) -> Exercised:
        return Exercised()
