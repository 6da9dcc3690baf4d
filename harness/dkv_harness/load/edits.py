"""The flags of a test that runs: what the Edit form of Locust's page may change, and the rate that follows. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dkv_harness.load import flags
from dkv_harness.load.stages import level_at

RAMP_STEP_S = 0.25
"""A ramp's rate is constant for so long, because each change is a message to every worker."""
FIXED = (
    *("workload", "keys", "zipf", "value_size", "timeout", "require", "find_limit", "step_time"),
    *("events", "event_time", "client", "out"),
)
"""Fields of the page that are read when a test starts. Users read the level and the think time for each request."""


class Edits:
    """Follows the edits of a running test. Locust writes an edit straight into ``options``. An edit that cannot take
    effect is undone there, so that what is kept of the run stays true. ``rates``: each ``--dkv-rate`` that has
    applied."""

    def __init__(self, options: Any) -> None:
        self._options = options
        self._fixed = {name: getattr(options, f"dkv_{name}") for name in FIXED}
        self.rates = [str(options.dkv_rate).strip()]
        self._rate_per_s, self._stages = flags.parse_rate(options.dkv_rate)
        self._ramp_began_s: float | None = None

    @property
    def rate_varies(self) -> bool:
        """Whether the test has had more than one rate, by a ramp or by an edit."""
        return len(self.rates) > 1 or bool(self._stages)

    def rate_at(self, now_s: float) -> float | None:
        """Requests a second; None when a ramp is over. A ramp begins when it is first asked for."""
        if not self._stages:
            return self._rate_per_s
        if self._ramp_began_s is None:
            self._ramp_began_s = now_s
        return level_at(self._stages, ((now_s - self._ramp_began_s) // RAMP_STEP_S + 0.5) * RAMP_STEP_S)

    def follow(self) -> Iterator[str]:
        """Take over a new rate and undo other edits. Yields a sentence on each edit that was undone."""
        for name, value in self._fixed.items():
            if str(edited := getattr(self._options, f"dkv_{name}")) != str(value):
                setattr(self._options, f"dkv_{name}", value)
                flag = f"--dkv-{name.replace('_', '-')}"
                yield f"{flag} {edited} needs a new test; this one goes on as it began"
        if (text := str(self._options.dkv_rate).strip()) != self.rates[-1]:
            try:
                self._change_rate(text)
            except ValueError as error:
                self._options.dkv_rate = self.rates[-1]
                yield f"{error}; this test goes on as before"

    def _change_rate(self, text: str) -> None:
        if not text or not self.rates[-1] or self._fixed["find_limit"]:
            raise ValueError("--dkv-rate needs a new test to be added, to be removed, or to begin a search elsewhere")
        if self._fixed["events"]:
            raise ValueError("--dkv-rate cannot change, because events compare windows at one rate")
        self._rate_per_s, self._stages = flags.parse_rate(text)
        self._ramp_began_s = None
        self.rates.append(text)
