"""``StallDetector`` notices when the machine or its disk stops during a measurement."""

import threading
import time
from pathlib import Path
from types import TracebackType

from dkv.runtime import linux

PAUSES = "pauses_s"
"""The key in a run's manifest that lists the durations of the machine's stalls that forced a repeated measurement."""
FILE_NAME = "flushed"
"""The file that ``StallDetector`` writes, and deletes at its end."""
FLUSH_PERIOD_S = 0.25
"""How often ``StallDetector`` flushes its file to disk. The systems under test flush about 100 times as often."""


class StallDetector:
    """Detects stalls of the machine or its disk, with a thread that regularly flushes a byte to ``directory``.

    Virtual machines and their disks can stop for seconds (61 s has been seen) while their clocks keep running. A
    measurement that includes such a stall measures only the stall.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._stopped = threading.Event()
        self._longest_s = 0.0
        self._flush_began_s = time.monotonic()

    @property
    def longest_s(self) -> float:
        """The longest time by which one of this detector's disk flushes has been late, including the flush in
        progress.
        """
        late_s = 0.0 if self._stopped.is_set() else time.monotonic() - self._flush_began_s - FLUSH_PERIOD_S
        return max(self._longest_s, late_s)

    def __enter__(self) -> StallDetector:
        threading.Thread(target=self._flush_until_stopped, name="pauses", daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._longest_s = self.longest_s
        self._stopped.set()  # The thread is not joined, since it may hang on a stalled disk.

    def _flush_until_stopped(self) -> None:
        with self._path.open("wb", buffering=0) as file:
            while not self._stopped.is_set():
                self._longest_s = self.longest_s
                self._flush_began_s = time.monotonic()
                file.write(b".")
                linux.sync_data(file.fileno())
                self._stopped.wait(FLUSH_PERIOD_S)
        self._path.unlink(missing_ok=True)
