"""``LastStatistics`` keeps Locust's own results of the last test, in case the next one is refused.

Locust clears them before it fires ``test_start``, which is when dkv can check a test's flags against its cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dkv_harness.load.patches.runners import runner_of

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment


class LastStatistics:
    """What Locust's tables, report and CSV files show. Locust clears them by making new objects, so none is copied."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._total = environment.stats.total
        self._entries = environment.stats.entries
        self._errors = environment.stats.errors
        self._history = environment.stats.history
        self._exceptions = runner_of(environment).exceptions
        self._host = environment.host

    def restore(self) -> None:
        environment = self._environment
        environment.stats.total = self._total
        environment.stats.entries = self._entries
        environment.stats.errors = self._errors
        environment.stats.history = self._history
        runner_of(environment).exceptions = self._exceptions
        environment.host = self._host
