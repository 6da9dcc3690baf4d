"""The *conditions* of a cluster: the settings of a deployment, and the delays of its sound links and disks.

Unlike faults, they last as long as the cluster: every node starts with them, and ``heal`` returns to them.
"""

from __future__ import annotations

from dkv.notation import quoted, seconds_in
from dkv.runtime import linux
from dkv_harness.errors import UsageError

PRODUCTION_QUOTA_BYTES = (1 << 30) // 3
"""The quota that a node takes by default in the 1 GiB of the Kubernetes example. Its memory budget follows from it."""

DELAY_S_MAX = 0.3
"""The longest round trip or flush. It spans the earth, and still lets an election end within its timeout."""

TRUE_FROM_S = 0.00025
"""A shorter delay is mostly the time that a process needs to wake up."""


def parse_delay(text: str) -> float:
    """Parse a round trip or a flush. Raises ValueError, also for a bare 0.2, which may as well mean milliseconds."""
    delay_s = seconds_in(text, needs_unit=text != "0")
    if not 0 <= delay_s <= DELAY_S_MAX:
        raise ValueError(f"expected a time from 0 to {DELAY_S_MAX * 1000:g}ms, written with its unit, as in 0.5ms")
    return delay_s


def check_delay(name: str, delay_s: object) -> None:
    """Raise UsageError unless ``delay_s`` is None, or a possible round trip or flush."""
    if delay_s is not None and not (isinstance(delay_s, int | float) and 0 <= delay_s <= DELAY_S_MAX):
        raise UsageError(f"{name} takes a number of seconds from 0 to {DELAY_S_MAX}, not {quoted(delay_s)}")


def inexact(*, link_s: float | None = None, flush_s: float | None = None) -> list[str]:
    """Return warnings that say what this system gives in place of those delays that it cannot make."""
    warnings = []
    if link_s and not linux.has_timers():
        warnings.append(
            "WARNING: this system's timers count whole milliseconds: each way of a link may be 1 ms off, "
            "and a delay of up to 1 ms each way adds nothing"
        )
    if any(delay_s and delay_s < TRUE_FROM_S for delay_s in (link_s, flush_s)):
        warnings.append(f"WARNING: a delay below {TRUE_FROM_S * 1000:g} ms may add anything from 0 to 0.4 ms")
    return warnings
