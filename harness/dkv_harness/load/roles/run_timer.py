"""``RunTimer`` tells how much of ``--run-time`` a test has used."""

import math
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager

from gevent import sleep

from dkv_harness.load.verdict.differences import EARLY_S

POLL_S = 0.05
"""How often ``wait_until_over`` checks the time. It must poll because the end is unknown while the test is prepared."""


class RunTimer:
    """Measures a test's elapsed time in the same way as Locust's timer for ``--run-time``.

    Without the web UI, dkv prepares a test before that timer starts. With the web UI, the preparation comes after the
    timer starts, so the timer is delayed by the preparation time.
    """

    def __init__(self, options: Namespace) -> None:
        self._options = options
        self.is_of_page = False
        self._has_limit = True
        """False if the page's field was empty. Locust then keeps an earlier run time in its options, but ignores it."""
        self.restart()

    def note_start_form(self, *, has_run_time: bool) -> None:
        """Note that the page starts the next test."""
        self.is_of_page = True
        self._has_limit = has_run_time

    def note_edited_run_time(self) -> None:
        """Note that a running test gets a new run time, which Locust counts from now."""
        self._has_limit = True
        self._edited_at_s = self.elapsed_s

    def restart(self) -> None:
        self._started_s = time.monotonic()
        self._edited_at_s = 0.0
        self._preparing_from_s = math.inf
        self._prepared_s = math.inf

    @contextmanager
    def preparing(self) -> Iterator[None]:
        """Note that dkv prepares the test within this context."""
        self._preparing_from_s = time.monotonic()
        try:
            yield
        finally:
            self._prepared_s = time.monotonic()

    @property
    def run_time_s(self) -> float | None:
        given_s: float | None = getattr(self._options, "run_time", None)
        return self._edited_at_s + given_s if given_s and self._has_limit else None

    @property
    def elapsed_s(self) -> float:
        now_s = time.monotonic()
        preparation_s = max(0, min(now_s, self._prepared_s) - self._preparing_from_s) if self.is_of_page else 0
        return now_s - self._started_s - preparation_s

    def is_over(self, elapsed_s: float) -> bool:
        """Whether ``elapsed_s`` is the whole run time."""
        return elapsed_s > 0 and elapsed_s >= (self.run_time_s or math.inf) - EARLY_S

    def wait_until_over(self) -> None:
        """Wait for the rest of the run time. Return at once if the next test has begun, which has its own timer."""
        started_s = self._started_s
        while self._started_s == started_s and self.elapsed_s < (self.run_time_s or 0):
            sleep(POLL_S)
