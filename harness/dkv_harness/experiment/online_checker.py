"""The online checker judges an ``Experiment``'s history while it grows, so that a violation can end the run at once.

It runs in its own process, because checking takes CPU time that would delay the clients' event loop. It checks only the
keys that were touched since its last report (``dkv_harness.checker``), so it keeps up however long the run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.cluster.process import module_command
from dkv_harness.errors import HarnessError
from dkv_harness.history.events import Event, Header
from dkv_harness.history.records import Check, Validity

FEED_S = 0.05
"""How long events are buffered before they are sent to the checker's process."""
FINISH_S = 60.0
"""How long ``finish`` waits for the last report. Checking the history, and reducing a violation to a minimal
sub-history, take only seconds at the concurrency of the testbed's workloads.
"""
LINE_BYTES_MAX = 16 << 20
"""The size limit of one report, which may hold a check with its operations."""


class CheckerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The checker's verdict so far."""

    judged: int
    """How many events it has taken into account."""
    validity: Validity
    checks: tuple[Check, ...] = ()
    """The checks. They are included only in the last report and in reports of a violation."""
    last: bool = False


class OnlineChecker(Protocol):
    """Checks a history while it grows. ``violated`` is set as soon as the history so far cannot be valid."""

    violated: asyncio.Event
    report: CheckerReport

    def feed(self, event: Event) -> None: ...

    async def run(self, header: Header) -> None:
        """Check the events that are fed, until cancelled."""
        ...

    async def finish(self) -> Sequence[Check]:
        """Return the final checks on everything that was fed, with their explanations."""
        ...


@dataclass
class SubprocessChecker:
    """The ``OnlineChecker`` of real runs. It starts ``python -m dkv_harness.experiment.checker_process``."""

    promise: str = Promise.LINEARIZABLE
    violated: asyncio.Event = field(default_factory=asyncio.Event)
    report: CheckerReport = field(default_factory=lambda: CheckerReport(judged=0, validity=Validity.VALID))
    _pending: bytearray = field(default_factory=bytearray)
    _encoder: msgspec.json.Encoder = field(default_factory=msgspec.json.Encoder)
    _child: asyncio.subprocess.Process | None = None
    _finished: asyncio.Event = field(default_factory=asyncio.Event)

    def feed(self, event: Event) -> None:
        self._pending += self._encoder.encode(event) + b"\n"

    async def run(self, header: Header) -> None:
        self._child = await asyncio.create_subprocess_exec(
            *module_command("dkv_harness.experiment.checker_process"),
            self.promise,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
            # Keep Ctrl-C from reaching the checker. The run handles the signal, and then ends the checker.
            start_new_session=True,
        )
        self._pending[:0] = self._encoder.encode(header) + b"\n"
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._listen(self._child))
                group.create_task(self._send(self._child))
        finally:
            if self._child.returncode is None:
                self._child.kill()
                await self._child.wait()

    async def finish(self) -> Sequence[Check]:
        assert self._child is not None, "the checker was finished before it was started"
        stdin = self._child.stdin
        assert stdin is not None, "the process has no pipe for stdin"
        await self._flush(stdin)
        stdin.close()
        try:
            async with asyncio.timeout(FINISH_S):
                await self._finished.wait()
        except TimeoutError:
            sentence = (
                f"the checker did not finish within {FINISH_S:g} s: `dkv-harness check` on this run can take longer"
            )
            return (Check(name="linearizability", validity=Validity.UNKNOWN, sentence=sentence),)
        return self.report.checks

    async def _send(self, child: asyncio.subprocess.Process) -> None:
        assert child.stdin is not None, "the process has no pipe for stdin"
        while not child.stdin.is_closing():
            await self._flush(child.stdin)
            await asyncio.sleep(FEED_S)

    async def _flush(self, stdin: asyncio.StreamWriter) -> None:
        data, self._pending = bytes(self._pending), bytearray()
        if data:
            stdin.write(data)
            await stdin.drain()

    async def _listen(self, child: asyncio.subprocess.Process) -> None:
        assert child.stdout is not None, "the process has no pipe for stdout"
        while line := await child.stdout.readline():
            self.report = msgspec.json.decode(line, type=CheckerReport)
            if self.report.validity is Validity.INVALID:
                self.violated.set()
            if self.report.last:
                self._finished.set()
        if not self._finished.is_set():
            raise HarnessError(f"the checker's process ended with exit code {await child.wait()} before its verdict")
