"""``Processors`` measures this process's CPU time, its time waiting for a core, and how busy all cores are."""

import time

from dkv_harness.load.counters.window import Window
from dkv_harness.runtime import linux


class Processors:
    """A reading of the operating system's counters."""

    def __init__(self) -> None:
        self.at_s = time.monotonic()
        self.cpu_s = time.process_time()
        self.core_wait_s = linux.processor_wait_s()
        self.busy_s = self.at_s - linux.processors_idle_s()

    def count_since(self, before: Processors, window: Window, process: str) -> None:
        """Add what has happened since an earlier reading to the window."""
        window.observed_s[process] += self.at_s - before.at_s
        window.cpu_s[process] += self.cpu_s - before.cpu_s
        window.core_wait_s[process] += self.core_wait_s - before.core_wait_s
        window.machine_busy_s[process] += self.busy_s - before.busy_s
