"""Says in plain words what a fault does, with the values of its parameters, for a run's records. Pure."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from dkv_harness.faults.fault import Family, Kind
from dkv_harness.runtime.terminal import duration

CATEGORIES = {
    Family.KILL: "killed or stopped nodes",
    Family.PAUSE: "frozen nodes",
    Family.PARTITION: "network partitions",
    Family.LINKS: "slow or unreliable links",
    Family.MESSAGES: "disturbed Raft messages",
    Family.CLIENTS: "faults of the clients' links",
    Family.RESETS: "reset connections",
    Family.SLOW: "slow nodes",
    Family.CLOCK: "wrong clocks",
    Family.DISK: "failing or slow disks",
    Family.POWER: "power losses",
    Family.POINTS: "crashes at chosen moments",
    Family.MEMBERS: "changes of members or leader",
    Family.SHARDS: "changes and faults of shards",
    Family.CORRUPTION: "damaged files",
}

_VALUES: dict[str, Callable[[Any], str]] = {
    "delay_s": lambda delay_s: f"a delay of {duration(delay_s)}",
    "jitter_s": lambda jitter_s: f"a jitter of {duration(jitter_s)}",
    "loss": lambda share: f"{100 * share:.0f} % lost",
    "duplicate": lambda share: f"{100 * share:.0f} % duplicated",
    "reorder": lambda share: f"{100 * share:.0f} % held back",
    "rate_bytes_s": lambda rate_bytes_s: f"{rate_bytes_s / 1000:,.0f} kB/s",
    "rate": lambda rate: f"{rate:.3g} times the clock's true rate",
    "jump_s": lambda jump_s: f"{abs(jump_s):,.1f} s {'forwards' if jump_s > 0 else 'back'}",
    "fsync_delay_s": lambda delay_s: f"{duration(delay_s)} more for each flush",
    "hangs_after_s": lambda after_s: f"the disk hangs after {duration(after_s)}",
    "share": lambda share: f"{100 * share:.0f} % of the time",
    "frozen_s": lambda frozen_s: f"frozen for {duration(frozen_s)}",
    "running_s": lambda running_s: f"running for {duration(running_s)}",
    "every_s": lambda every_s: f"every {duration(every_s)}",
    "sense": lambda sense: "incoming" if sense == "deaf" else "outgoing",
    "point": lambda point: f"at {point}",
}
"""How each parameter is shown. The others only steer the fault's steps, and are in the run's plan."""


class Description(NamedTuple):
    """The fields ``description`` and ``category`` of a ``FaultRecord``."""

    line: str = ""
    category: str = ""


def describe(kind: Kind, parameters: Mapping[str, Any]) -> Description:
    values = ", ".join(_values(parameters))
    return Description(f"{kind.does} ({values})" if values else kind.does, CATEGORIES[kind.family])


def _values(parameters: Mapping[str, Any]) -> Iterator[str]:
    for name, value in parameters.items():
        if name == "shape":
            yield from _values(value)
        elif name == "messages":
            yield from (f"{message}: {', '.join(_values(shape))}" for message, shape in value.items())
        elif name in _VALUES and value:
            yield _VALUES[name](value)
