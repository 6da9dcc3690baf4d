"""``FakeClocks`` injects clock faults into programs without built-in support, by preloading libfaketime.

On every clock call, libfaketime reads an offset from a file and adds it to the time. It does so either for the wall
clock alone or for all clocks. So a cluster can get faults of the wall clock or of the monotonic clock, but not both.
``Skews`` computes the offsets.

A fast or slow clock is emulated by changing the offset in small steps. libfaketime's own speed setting is not used,
because changing it makes a monotonic clock go backwards.
"""

import asyncio
import functools
import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from dkv_harness.errors import Refused, in_words
from dkv_harness.runtime import linux

WALL = "wall"
MONOTONIC = "monotonic"
LIBRARY = "faketime/libfaketimeMT.so.1"
FOLDERS = ("usr/lib/*-linux-gnu*", "usr/lib64", "usr/lib", "usr/local/lib")
SHARED = Path("/dev/shm")
"""The directory in which libfaketime leaves two files for each process that is killed. ``close`` deletes them."""
STEP_S = 0.01
TRIAL_S = 10.0


@dataclass
class Skews:
    """Computes the offsets of the nodes' clocks, without I/O.

    Invariant: a monotonic clock's offset never falls. So instead of slowing one clock, all others are sped up.
    """

    is_monotonic: bool
    offsets_s: dict[str, float] = field(default_factory=dict)
    rates: dict[str, float] = field(default_factory=dict)
    """The clock rates of the nodes whose rate is not 1."""

    def drift(self, name: str, jump_s: float = 0.0, rate: float = 1.0) -> None:
        assert jump_s >= 0 or not self.is_monotonic, f"a monotonic clock does not go back: {jump_s=}"
        self.offsets_s[name] += jump_s
        self.rates = {other: its for other, its in {**self.rates, name: rate}.items() if its != 1.0}

    def advance(self, passed_s: float) -> None:
        slowest = min([1.0, *self.rates.values()]) if self.is_monotonic else 1.0
        for name in self.offsets_s:
            self.offsets_s[name] += passed_s * (self.rates.get(name, 1.0) / slowest - 1.0)


def _library() -> Path | None:
    return next((path for folder in FOLDERS for path in Path("/").glob(f"{folder}/{LIBRARY}")), None)


@functools.cache
def obstacle() -> str | None:
    """Test whether libfaketime works here, by running ``date`` with a fake time.

    Return None if it works, and otherwise a message that says what is wrong.
    """
    if (library := _library()) is None:
        return "libfaketime is not installed (Debian: libfaketime)"
    environ = {**os.environ, "LD_PRELOAD": str(library), "FAKETIME": "1999-01-01 12:00:00"}
    trial = subprocess.run(["date", "+%Y"], env=environ, capture_output=True, text=True, timeout=TRIAL_S, check=False)
    return None if trial.stdout.strip() == "1999" else f"{library} has no effect here"


class FakeClocks:
    """Implements ``faults.world.Clocks`` with libfaketime. Close it when the nodes have exited.

    ``which`` is the clock to change, WALL or MONOTONIC. A change of the monotonic clock moves the wall clock too.
    Raises Refused if libfaketime is not installed.
    """

    def __init__(self, which: str) -> None:
        if reason := obstacle():
            raise Refused(reason)
        self._which = which
        self._skews = Skews(which == MONOTONIC)
        self._began = time.time()
        self._files: dict[str, Path] = {}
        self._reads: dict[str, int] = {}
        """For each node, a descriptor that becomes readable when its offset file is read."""
        self._jumps_s: dict[str, float] = {}
        self._has_read: set[str] = set()
        self._stepping: asyncio.Task[None] | None = None

    def entry(self, name: str, folder: Path) -> tuple[str, ...]:
        """Return the command prefix that runs a program with this node's clock.

        The node's offset file is kept in ``folder``, which must hold nothing else.
        """
        if name not in self._files:
            with in_words():
                folder.mkdir(parents=True, exist_ok=True)
                self._reads[name] = linux.watch_reads(folder)
            self._files[name] = folder.absolute() / "offset"
            self._skews.offsets_s[name] = self._jumps_s[name] = 0.0
            self._write()
        return (
            "env",
            f"LD_PRELOAD={_library()}",
            f"FAKETIME_TIMESTAMP_FILE={self._files[name]}",
            "FAKETIME_NO_CACHE=1",
            f"FAKETIME_DONT_FAKE_MONOTONIC={int(self._which == WALL)}",
            # libfaketime's manual warns that this fix makes timed waits end too early or too late.
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
            "NO_FAKE_STAT=1",
        )

    async def clock(self, name: str, state: Mapping[str, Any]) -> None:
        if state.keys() - {self._which}:
            raise Refused(f"these nodes support only faults of the {self._which} clock")
        drift = state.get(self._which, {})
        self._skews.drift(name, **drift)
        self._jumps_s[name] += drift.get("jump_s", 0.0)
        self._write()
        self._was_read(name)
        self._has_read.discard(name)
        if self._skews.rates and (self._stepping is None or self._stepping.done()):
            self._stepping = asyncio.create_task(self._step())

    async def state(self, name: str) -> Mapping[str, Any]:
        """Return the settings of the node's fake clock, or {} if they have not taken effect yet.

        They take effect when libfaketime in the node reads the file with the clock's offset. In a Go program that never
        happens.
        """
        if self._was_read(name):
            self._has_read.add(name)
        clock = {"rate": self._skews.rates.get(name, 1.0), "offset_s": self._jumps_s[name]}
        return {"clock": {self._which: clock}} if name in self._has_read else {}

    async def heal(self, name: str) -> None:
        """Reset the clock's rate to 1, and undo the jumps of a wall clock."""
        await self.clock(name, {WALL: {"jump_s": -self._jumps_s[name]}} if self._which == WALL else {})

    def close(self) -> None:
        self._skews.rates.clear()
        while self._reads:
            os.close(self._reads.popitem()[1])
        for path in SHARED.glob("*faketime_s[eh]m_[0-9]*"):
            with suppress(OSError, ValueError):
                if path.stat().st_mtime >= self._began and not psutil.pid_exists(int(path.name.rpartition("_")[2])):
                    path.unlink()

    async def _step(self) -> None:
        before_s = time.monotonic()
        while self._skews.rates:
            await asyncio.sleep(STEP_S)
            self._skews.advance((now_s := time.monotonic()) - before_s)
            before_s = now_s
            self._write()

    def _write(self) -> None:
        """Write each node's clock offset to the file that libfaketime reads.

        Each file is replaced atomically, so that a node never reads a partly written number.
        """
        with in_words():
            for name, file in self._files.items():
                new = file.with_suffix(".new")
                new.write_text(f"{self._skews.offsets_s[name]:+.6f}\n")
                new.replace(file)

    def _was_read(self, name: str) -> bool:
        """Whether the node's offset file was read since the last call."""
        try:
            return bool(os.read(self._reads[name], 1 << 20))
        except BlockingIOError:
            return False
