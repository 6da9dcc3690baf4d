"""``Runner`` starts and stops contenders (the clusters under test), and records the results of a benchmark.

Every result is written to disk at once. If a node crashes, the measurement on its cluster is aborted. Otherwise the
results of an incomplete cluster would be mistaken for those of a complete one.
"""

import asyncio
import shutil
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from dkv_harness.bench.contenders import Contender, Unmeasurable
from dkv_harness.bench.progress import Progress
from dkv_harness.bench.stall_detector import PAUSES, StallDetector
from dkv_harness.errors import HarnessError
from dkv_harness.results.measurements import Figure, Sample
from dkv_harness.results.recording import RunFiles

STALL_S = 1.0
"""A flush that is delayed this long means that the machine or its disk has stalled. Load alone cannot explain it."""
ATTEMPTS = 5
"""The maximum number of attempts at a measurement during which the machine keeps stalling."""

Make = Callable[[str, int, str], Contender]
"""Creates a cluster under test, not yet started, from a system's name, a number of nodes and a directory name."""


@dataclass(frozen=True)
class Runner:
    """Starts and stops the clusters under test, and records results.

    ``seed`` seeds all random draws. ``broken`` lists the parts of the run that failed (see ``part``).
    """

    make: Make
    files: RunFiles
    progress: Progress
    seed: int
    block_s: float = 1.0
    """The value of ``--seconds``: the duration of a period of load, for measurements that do not set their own."""
    broken: list[str] = field(default_factory=list)
    began_s: float = field(default_factory=time.monotonic)

    @property
    def elapsed_s(self) -> float:
        """The seconds since this invocation of ``bench`` began measuring."""
        return round(time.monotonic() - self.began_s, 3)

    @asynccontextmanager
    async def part(self, what: str) -> AsyncIterator[None]:
        """Run one part of the benchmark in the ``with`` block, so that its failure does not end the run.

        A HarnessError is caught and reported, and the part's name ``what`` is added to ``broken``.
        """
        try:
            yield
        except HarnessError as error:
            self.broken.append(what)
            self.remark(f"{what} was aborted: {error}")

    async def retry_after_stalls[Item](self, what: str, block: Callable[[], Awaitable[Item]]) -> Item:
        """Run ``block`` and return its result; repeat it if the machine stalled meanwhile. Raises HarnessError."""
        for attempt in range(1, ATTEMPTS + 1):
            with StallDetector(self.files.path) as pauses:
                try:
                    found = await block()
                except HarnessError as error:
                    if isinstance(error, Unmeasurable) or pauses.longest_s < STALL_S or attempt == ATTEMPTS:
                        raise
                else:
                    if pauses.longest_s < STALL_S or attempt == ATTEMPTS:
                        return found
            self.progress.say(
                f"{what}: the machine stalled for {pauses.longest_s:.1f} s, so the measurement is repeated"
            )
            self.files.add(PAUSES, round(pauses.longest_s, 1))
        raise AssertionError("the last attempt has an end")

    @asynccontextmanager
    async def all_up(self, systems: Sequence[str], nodes: int, what: str) -> AsyncIterator[dict[str, Contender]]:
        """Start a cluster of each system, and pause each once it has a stable leader. Stop them all on exit.

        ``what`` becomes part of their directories' names. Raises HarnessError.
        """
        contenders: dict[str, Contender] = {}
        try:
            for system in systems:
                self.progress.say(f"starting {nodes} nodes of {system}")
                contenders[system] = await self._started(system, nodes, what)
                await contenders[system].pause_all()
            yield contenders
        finally:
            await self._end(contenders.values())

    @asynccontextmanager
    async def up(self, system: str, nodes: int, what: str) -> AsyncIterator[Contender]:
        """Start a cluster of one system, wait for a stable leader, and stop it on exit. Raises HarnessError."""
        contender = await self._started(system, nodes, what)
        try:
            yield contender
        finally:
            await self._end([contender])

    async def _started(self, system: str, nodes: int, what: str) -> Contender:
        """Start a cluster, retrying if the machine stalled. Each attempt has its own directory, so no logs are lost."""

        async def start() -> Contender:
            names = (f"{system}-{nodes}-{what}{more}" for more in ("", *(f"-{number}" for number in range(2, 100))))
            folder = next(name for name in names if not (self.files.nodes / name).exists())
            contender = self.make(system, nodes, folder)
            try:
                await contender.start()
                await contender.wait_settled()
            except BaseException:
                await self._end([contender])
                raise
            return contender

        contender = await self.retry_after_stalls(f"start of {system}", start)
        self.files.describe(f"{contender.name}, {nodes} nodes", contender.configuration())
        return contender

    async def _end(self, contenders: Collection[Contender]) -> None:
        """Stop the clusters, and delete their directories.

        The directories are kept if a node has crashed, or if this is called while a HarnessError propagates. A crashed
        node raises HarnessError, unless another exception is already propagating.
        """
        ending = sys.exception()
        await asyncio.gather(*(contender.system.stop() for contender in contenders))
        broken = {contender: sentences for contender in contenders if (sentences := contender.system.crashes())}
        for contender in contenders:
            contender.system.run_dir.mask_commands()
            if contender not in broken and not isinstance(ending, HarnessError):
                shutil.rmtree(contender.system.run_dir.path, ignore_errors=True)
        for contender, sentences in broken.items():
            self.remark(f"{contender.name}: {'; '.join(sentences)}")
        if broken and ending is None:  # else an error or an interrupt is under way
            contender, sentences = next(iter(broken.items()))
            raise HarnessError(
                f"a node of {contender.name} crashed, so the results may be from an incomplete cluster: "
                f"{sentences[0].rstrip('.')}. Its logs are in {contender.system.run_dir.path}"
            )

    def sample(self, sample: Sample) -> None:
        """Record a sample, and show it."""
        self.files.sample(sample)
        self.progress.sample(sample)

    def figure(self, system: str, name: str, number: int, value: float, unit: str, **more: Any) -> None:
        """Record and show a single measurement. ``number`` is its round, and ``more`` has further fields of
        ``Figure``.
        """
        figure = Figure(system=system, name=name, round=number, value=value, unit=unit, **more)
        self.files.figure(figure)
        self.progress.figure(figure)

    def remark(self, sentence: str) -> None:
        """Add a note to the warnings in the run's summary, and show it."""
        self.files.add("remarks", sentence)
        self.progress.say(sentence)


def in_turn[Item](all_of_them: Sequence[Item], number: int) -> list[Item]:
    """Return the items rotated by the round ``number``, so that a different one is first in each round."""
    first = number % len(all_of_them) if all_of_them else 0
    return [*all_of_them[first:], *all_of_them[:first]]
