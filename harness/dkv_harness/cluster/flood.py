"""A *flood* is a busy program beside the measured load: it keeps a number of costly requests in flight.

``Flood`` controls its process, ``dkv_harness.bench.flood_load``, which appends what it gets done to a file in the run
directory. The process ends when that file is deleted, so that anyone's ``heal`` ends it, and when its standard input
closes, so that it never outlives its starter.
"""

from __future__ import annotations

import math
import os
import re
import select
import subprocess
import time
import uuid
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from dkv_harness.cluster.process import module_command
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.errors import Refused, UsageError, describe_exit

KINDS = ("batches", "values", "scans", "gets")
SYSTEMS = ("dkv", "etcd")
IN_FLIGHT, IN_FLIGHT_MAX = 64, 4_096
"""The default and the greatest number of requests in flight. Each has a connection of its own."""
START_S = 40.0
"""The timeout for the process to start, and to write the keys that it will read."""
READY = "ready"


class Job(msgspec.Struct, frozen=True):
    """The argument of the process. It begins at the address ``first``, and appends its ticks to ``file``."""

    kind: str
    in_flight: int
    run_dir: str
    first: str
    file: str


class Tick(msgspec.Struct, frozen=True):
    """The requests that ended between the previous tick and ``at_s``. The other fields are those of ``Tally``."""

    at_s: float
    succeeded: int
    failures: dict[str, int]
    unknown: int


@dataclass(frozen=True, slots=True)
class Tally:
    """What a flood got done in ``seconds``. ``unknown`` counts the failed writes that may have taken effect."""

    kind: str
    in_flight: int
    seconds: float
    succeeded: int
    per_s: float
    failures: dict[str, int]
    unknown: int

    def __str__(self) -> str:
        failures = ", ".join(f"{count:,} {code}" for code, count in Counter(self.failures).most_common())
        return (
            f"the flood of {self.in_flight} {self.kind} got {self.succeeded:,} done in {self.seconds:.1f} s, "
            f"{self.per_s:,.1f} a second; {f'failed: {failures}' if failures else 'none failed'}"
            + (f"; {self.unknown:,} of unknown outcome" if self.unknown else "")
        )


def parse(text: str) -> tuple[str, int]:
    """Parse ``batches`` or ``batches 256`` into the kind and the number in flight. Raises UsageError."""
    found = re.fullmatch(rf"({'|'.join(KINDS)})(?: +([1-9][0-9]{{0,3}}))?", text.strip())
    if found is None or int(found[2] or 0) > IN_FLIGHT_MAX:
        raise UsageError(
            f"{text!r} is not a flood: write one of {', '.join(KINDS)}, then perhaps 1 to {IN_FLIGHT_MAX} in flight"
        )
    return found[1], int(found[2] or IN_FLIGHT)


class Flood:
    """Starts the process, and waits until it is ready to ``begin`` at the address ``first``. Raises Refused."""

    def __init__(self, run_dir: RunDir, kind: str, in_flight: int, first: str) -> None:
        self._path = run_dir.flood(uuid.uuid4().hex[:8])
        self._job = Job(kind, in_flight, str(run_dir.path), first, str(self._path))
        self._ticks: list[Tick] = []
        self._unread, self._death = b"", ""
        self.began_s = self.ended_s = math.inf
        self._file = self._path.open("x+b", buffering=0)
        command = [*module_command("dkv_harness.bench.flood_load"), msgspec.json.encode(self._job).decode()]
        # In a group of its own it gets no Ctrl-C, which is for its starter to handle.
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
        assert self._process.stdout is not None, "the process has no pipe for stdout"
        poll = select.poll()
        poll.register(self._process.stdout, select.POLLIN)
        said = self._process.stdout.readline().decode().strip() if poll.poll(START_S * 1e3) else "it took too long"
        if said != READY:
            self.end()
            raise Refused(f"the flood did not start: {said or 'its process ended'}")

    def begin(self) -> None:
        """Let the process send."""
        assert self._process.stdin is not None, "the process has no pipe for stdin"
        self.began_s = time.time()
        with suppress(BrokenPipeError):  # ``trouble`` tells that the process has ended.
            os.write(self._process.stdin.fileno(), b"\n")

    def end(self) -> None:
        """Kill the process, which hangs up on the requests in flight; they count nowhere. Idempotent."""
        if self._file.closed:
            return
        self._read()
        self.ended_s = min(self.ended_s, time.time())
        self._process.kill()
        self._process.communicate()
        self._file.close()
        self._path.unlink(missing_ok=True)

    def tally(self, from_s: float = 0, to_s: float = math.inf) -> Tally:
        """Return what the flood has got done between these times."""
        self._read()
        ticks = [tick for tick in self._ticks if from_s < tick.at_s <= to_s]
        seconds = max(0.0, min(to_s, self.ended_s, time.time()) - max(from_s, self.began_s))
        succeeded, unknown = sum(tick.succeeded for tick in ticks), sum(tick.unknown for tick in ticks)
        failures = dict(sum((Counter(tick.failures) for tick in ticks), Counter[str]()))
        per_s = round(succeeded / seconds, 3) if seconds else 0.0
        return Tally(self._job.kind, self._job.in_flight, round(seconds, 3), succeeded, per_s, failures, unknown)

    def trouble(self) -> str:
        """Return why a test beside this flood has shown nothing: it died, or no request succeeded. Otherwise ""."""
        whole = self.tally()
        return self._death or ("" if whole.succeeded else str(whole))

    def _read(self) -> None:
        if self._file.closed:
            return
        code = self._process.poll()
        *lines, self._unread = (self._unread + self._file.read()).split(b"\n")
        self._ticks += [msgspec.json.decode(line, type=Tick) for line in lines]
        if code is not None:
            self.ended_s = self._ticks[-1].at_s if self._ticks else self.began_s
            self._death = f"the flood's process ended {describe_exit(code)}" if code else ""
