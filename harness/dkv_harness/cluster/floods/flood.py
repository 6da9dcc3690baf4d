"""A *flood* is a background client that keeps a number of costly requests in flight alongside the measured load.

``Flood`` controls the flood's process (``flood_load``), which appends its progress to a file in the run directory. The
process exits when that file is deleted, so that a ``heal`` from any process ends the flood.
"""

import math
import re
import time
import uuid
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.child_process import ChildProcess, death
from dkv_harness.errors import HarnessError, Refused, UsageError
lazy from dkv_harness.cluster.floods import flood_load

STEADY_KINDS = ("batches", "values", "scans", "gets")
KINDS = (*STEADY_KINDS, "bursts")
SYSTEMS = ("dkv", "etcd")
IN_FLIGHT = 64
"""The default number of requests in flight."""
IN_FLIGHT_MAX = 4_096
"""The greatest number of requests in flight. Each has a connection of its own."""
START_S = 40.0
"""The timeout for the process to start, and to write the keys that it will read."""
GRACE_S = 5.0
"""How long the flood's process may keep running after its parent has ended, so that it can delete its file."""
STALE_S = 30.0
"""A flood (background load) counts as ended if its progress file has not grown for this long.

Such a stale file is left behind if the flood's process is killed together with its parent.
"""


@dataclass(frozen=True, slots=True)
class Tally:
    """The request counts of a flood (background load) over a period of ``seconds``.

    ``unknown`` counts the failed writes that may have taken effect.
    """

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
            f"the flood of {self.in_flight} {self.kind} completed {self.succeeded:,} requests in {self.seconds:.1f} "
            f"s, {self.per_s:,.1f} per second; {f'failed: {failures}' if failures else 'none failed'}"
            + (f"; {self.unknown:,} of unknown outcome" if self.unknown else "")
        )


def parse(text: str) -> tuple[str, int]:
    """Parse ``batches`` or ``batches 256`` into the kind and the number in flight. Raises UsageError."""
    found = re.fullmatch(rf"({'|'.join(KINDS)})(?: +([1-9][0-9]{{0,3}}))?", text.strip())
    if found is None or int(found[2] or 0) > IN_FLIGHT_MAX:
        raise UsageError(
            f"invalid flood {text!r}: expected 'KIND' or 'KIND N', such as 'scans 128'. KIND is one of "
            f"{', '.join(KINDS)}; N is the number of requests in flight, 1 to {IN_FLIGHT_MAX}"
        )
    return found[1], int(found[2] or IN_FLIGHT)


def running(run_dir: RunDir) -> tuple[str, ...]:
    """Describe each running flood (background load), as in ``flood of 64 batches``, whichever process started it."""
    labels = []
    for path in sorted(run_dir.path.glob(run_dir.flood("*-*-*").name)):
        with suppress(FileNotFoundError):  # It has just ended.
            if (file := path.stat()).st_size and file.st_mtime > time.time() - STALE_S:
                _, in_flight, kind, *_ = path.name.split("-")
                labels.append(f"flood of {in_flight} {kind}")
    return tuple(labels)


class Flood:
    """Controls the process of a flood, which is a background load of costly requests.

    The constructor starts the process and waits until it is ready, or raises Refused. After ``begin``, the process
    sends requests, initially to the address ``first``.
    """

    def __init__(self, run_dir: RunDir, kind: str, in_flight: int, first: str) -> None:
        self._path = run_dir.flood(f"{in_flight}-{kind}-{uuid.uuid4().hex[:8]}")
        self._job = flood_load.Job(kind, in_flight, str(run_dir.path), first, str(self._path))
        self._ticks: list[flood_load.Tick] = []
        self._decoder = msgspec.json.Decoder(flood_load.Tick)
        self._unread = b""
        self._death = ""
        self.began_s = self.ended_s = math.inf
        self._file = self._path.open("x+b", buffering=0)
        self._child = ChildProcess("the flood's process", flood_load.flood, self._job, start_s=START_S, grace_s=GRACE_S)
        try:
            self._child.receive(str)
        except HarnessError as error:
            self.end()
            raise Refused(f"the client that floods the cluster with requests did not start: {error}") from error

    def begin(self) -> None:
        """Tell the flood's process to start sending requests."""
        self.began_s = time.time()
        self._child.send("begin")

    def end(self) -> None:
        """Kill the flood's process. Requests that are in flight are abandoned and not counted. Idempotent."""
        if self._file.closed:
            return
        self._read()
        self.ended_s = min(self.ended_s, time.time())
        self._child.end()
        self._file.close()
        self._path.unlink(missing_ok=True)

    def tally(self, from_s: float = 0, to_s: float = math.inf) -> Tally:
        """Return the counts of the flood's successful and failed requests between ``from_s`` and ``to_s``."""
        self._read()
        ticks = [tick for tick in self._ticks if from_s < tick.at_s <= to_s]
        seconds = max(0.0, min(to_s, self.ended_s, time.time()) - max(from_s, self.began_s))
        succeeded = sum(tick.succeeded for tick in ticks)
        unknown = sum(tick.unknown for tick in ticks)
        failures = dict(sum((Counter(tick.failures) for tick in ticks), Counter[str]()))
        per_s = round(succeeded / seconds, 3) if seconds else 0.0
        return Tally(self._job.kind, self._job.in_flight, round(seconds, 3), succeeded, per_s, failures, unknown)

    def trouble(self) -> str:
        """Return an error message if the flood (background load) did not work, or "" if it did.

        It did not work if its process died or none of its requests succeeded. A test that relied on that load then
        proves nothing.
        """
        whole = self.tally()
        return self._death or ("" if whole.succeeded else str(whole))

    def _read(self) -> None:
        if self._file.closed:
            return
        code = self._child.exit_code
        *lines, self._unread = (self._unread + self._file.read()).split(b"\n")
        self._ticks += map(self._decoder.decode, lines)
        if code is not None:
            self.ended_s = self._ticks[-1].at_s if self._ticks else self.began_s
            self._death = death(self._child.name, code) if code else ""
