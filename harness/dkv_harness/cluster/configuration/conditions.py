"""Parses and validates a cluster's *conditions*: deployment settings, link and disk delays, and a CPU limit.

Unlike faults, conditions last as long as the cluster. Every node starts with them, and ``heal`` restores them.
"""

import re

from dkv.notation import quoted, seconds_in
from dkv.runtime import linux
from dkv_harness.errors import UsageError

PRODUCTION_QUOTA_BYTES = (1 << 30) // 3
"""The storage quota of a node under ``--production``.

It is the default quota of a node with 1 GiB of memory, as in the Kubernetes example. The node derives its memory budget
from the quota.
"""

DELAY_S_MAX = 0.3
"""The maximum simulated network round-trip time or disk flush time.

It is enough for a round trip to the other side of the world, and still lets an election finish within its timeout.
"""

TRUE_FROM_S = 0.00025
"""The shortest delay that can be simulated accurately. A shorter one is dominated by a process's wake-up time."""

CPU_MIN = 0.05
"""The smallest CPU limit, in cores. With 0.03, five idle nodes with TLS no longer answered."""
CPU_MAX = 4
"""The maximum CPU limit, in cores.

A node can use little more than one core, so a larger number is probably meant as a percentage or as millicores.
"""
_CPU_RANGE = f"a share of a core from {CPU_MIN} to {CPU_MAX}, or 0 for no limit"


def parse_delay(text: str) -> float:
    """Parse a simulated network round-trip time or disk flush time, such as ``0.5ms``, into seconds.

    Raises ValueError. A number without a unit, such as 0.2, is rejected, because it could mean seconds or milliseconds.
    """
    delay_s = seconds_in(text, needs_unit=text != "0")
    if not 0 <= delay_s <= DELAY_S_MAX:
        raise ValueError(f"expected a time from 0 to {DELAY_S_MAX * 1000:g}ms, written with its unit, as in 0.5ms")
    return delay_s


def check_delay(name: str, delay_s: object) -> None:
    """Raise UsageError unless ``delay_s`` is None or a valid simulated delay, from 0 to ``DELAY_S_MAX`` seconds."""
    if delay_s is not None and not (isinstance(delay_s, int | float) and 0 <= delay_s <= DELAY_S_MAX):
        raise UsageError(f"{name} takes a number of seconds from 0 to {DELAY_S_MAX}, not {quoted(delay_s)}")


def parse_cpu(text: str) -> float:
    """Parse a CPU limit as Kubernetes writes it, ``0.15`` or ``150m``, into cores. Raises ValueError."""
    if re.fullmatch(r"[0-9]*\.?[0-9]+m?", text):
        share = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
        if _is_cpu_limit(share):
            return share
    raise ValueError(f"expected {_CPU_RANGE}, as in 0.15 or 150m")


def check_cpu(share: object) -> None:
    """Raise UsageError unless ``share`` is None, or a possible CPU limit."""
    if share is not None and not _is_cpu_limit(share):
        raise UsageError(f"cpu takes {_CPU_RANGE}, not {quoted(share)}")


def _is_cpu_limit(share: object) -> bool:
    if isinstance(share, bool) or not isinstance(share, int | float):
        return False
    return share == 0 or CPU_MIN <= share <= CPU_MAX


def inexact(*, link_s: float | None = None, flush_s: float | None = None) -> list[str]:
    """Return warnings if this machine cannot simulate the given link delay or flush delay accurately.

    Each warning says what delay the user gets instead.
    """
    warnings = []
    if link_s and not linux.has_timers():
        warnings.append(
            "WARNING: this system's timers count whole milliseconds: each way of a link may be 1 ms off, "
            "and a delay of up to 1 ms each way adds nothing"
        )
    if any(delay_s and delay_s < TRUE_FROM_S for delay_s in (link_s, flush_s)):
        warnings.append(f"WARNING: a delay below {TRUE_FROM_S * 1000:g} ms may add anything from 0 to 0.4 ms")
    return warnings
