"""Handles changes to the flags of a running test, made in the Edit form of Locust's web UI. Pure.

It also computes the current request rate, which such an edit or a ramp may change.
"""

from argparse import Namespace
from collections.abc import Iterator

from dkv_harness.load.counters.by_stage import RateStage
from dkv_harness.load.options import flags
from dkv_harness.load.pacing.stages import level_at, stage_at

RAMP_STEP_S = 0.25
"""A ramp changes the rate in steps of this length, because each change is a message to every worker."""
FIXED = (
    *("workload", "keys", "zipf", "value_size", "timeout", "require", "find_limit", "step_time"),
    *("events", "event_time", "client", "reads", "read_share", "out"),
)
"""The flags that are read only when a test starts. The read level and the think time are read for each request."""


class Edits:
    """Applies or undoes the edits of a running test.

    Locust writes an edit straight into ``options``. An edit that cannot take effect is undone there, so that the saved
    results show the flags that really applied. ``rates`` lists every value of ``--dkv-rate`` that has applied.
    """

    def __init__(self, options: Namespace, *, is_rate_of_fleet: bool = False) -> None:
        self._options = options
        self._is_rate_of_fleet = is_rate_of_fleet
        self._fixed = {name: getattr(options, f"dkv_{name}") for name in FIXED}
        self.rates = [str(options.dkv_rate).strip()]
        self._rate_per_s, self._stages = flags.parse_rate(options.dkv_rate)
        self._ramp_began_s: float | None = None

    @property
    def rate_varies(self) -> bool:
        """Whether the test has had more than one rate, by a ramp or by an edit."""
        return len(self.rates) > 1 or bool(self._stages)

    @property
    def peak_per_s(self) -> float:
        """The highest rate of the ramp, or else the only one."""
        return max((stage.level for stage in self._stages), default=self._rate_per_s or 0)

    def rate_at(self, now_s: float) -> float | None:
        """Return the requests per second at ``now_s``, or None once a ramp is over. A ramp starts at the first call."""
        if not self._stages:
            return self._rate_per_s
        return level_at(self._stages, self._time_in_ramp_s(now_s))

    def stage_at(self, now_s: float) -> RateStage | None:
        """Return the stage whose rate ``rate_at`` gives, or None if there is none."""
        return stage_at(self._stages, self._time_in_ramp_s(now_s))

    def _time_in_ramp_s(self, now_s: float) -> float:
        if self._ramp_began_s is None:
            self._ramp_began_s = now_s
        return ((now_s - self._ramp_began_s) // RAMP_STEP_S + 0.5) * RAMP_STEP_S

    def follow(self) -> Iterator[str]:
        """Apply an edited rate, and undo edits of the FIXED flags. Yield a message for each edit that was undone."""
        for name, value in self._fixed.items():
            if str(edited := getattr(self._options, f"dkv_{name}")) != str(value):
                setattr(self._options, f"dkv_{name}", value)
                flag = f"--dkv-{name.replace('_', '-')}"
                yield f"{flag} {edited} needs a new test; this one continues as it began"
        if (text := str(self._options.dkv_rate).strip()) != self.rates[-1]:
            try:
                self._change_rate(text)
            except ValueError as error:
                self._options.dkv_rate = self.rates[-1]
                yield f"{error}; this test continues as before"

    def _change_rate(self, text: str) -> None:
        if self._is_rate_of_fleet:
            raise ValueError("--dkv-rate cannot change, because a fleet's instances rely on their writer's schedule")
        if self._fixed["events"]:
            raise ValueError(
                "--dkv-rate cannot change, because --dkv-events needs the same rate before and after each event"
            )
        if self._fixed["find_limit"]:
            raise ValueError("--dkv-rate cannot change, because --dkv-find-limit chooses the rates")
        if not self.rates[-1]:
            raise ValueError("--dkv-rate cannot be set now, because this test began without a rate")
        if not text:
            raise ValueError("--dkv-rate cannot be left empty, because this test began with a rate")
        self._rate_per_s, self._stages = flags.parse_rate(text)
        self._ramp_began_s = None
        self.rates.append(text)
