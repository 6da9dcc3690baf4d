"""The ``Shape`` of one fleet: its sizes and times, its keys, and the values that its writer sets. Pure."""

import math
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

from dkv_harness.results.fleet_rows import DEPLOY, FLAG

PREFIX = "load-fleet/"
DEPLOY_KEYS_MAX = 1_000
"""The maximum for ``deploy_keys``, which is the maximum number of commands in one dkv batch."""
_COUNTS = {"contenders": 1_000, "deploy_keys": DEPLOY_KEYS_MAX, "value_bytes": 1 << 20}
"""Maps each attribute that must be a non-negative integer to its maximum. All other attributes must be positive."""
_OPT_IN = ("takeover_period_s", "discovery_period_s")
"""The attributes that may be None, which turns their part of the load off."""


class Series(NamedTuple):
    """Numbered changes, of which one is due every ``period_s``. Each sets all ``keys`` in one write."""

    name: str
    keys: tuple[str, ...]
    period_s: float


@dataclass(frozen=True, slots=True)
class Shape:
    """The settings of one simulated fleet. ``root`` is the prefix of all its keys.

    The other fields are copies of the attributes of ``InstanceUser``, and are described there.
    """

    root: str
    ttl_s: float
    changes_per_s: float
    deploy_keys: int
    deploy_period_s: float
    value_bytes: int
    contenders: int
    death_period_s: float
    overdue_s: float
    takeover_period_s: float | None = None
    discovery_period_s: float | None = None

    @property
    def flags(self) -> str:
        return f"{self.root}flags/"

    @property
    def peers(self) -> str:
        return f"{self.root}peers/"

    @property
    def dead_peers(self) -> str:
        return f"{self.peers}dead-"

    @property
    def new_peers(self) -> str:
        return f"{self.peers}new-"

    @property
    def abandoned_locks(self) -> str:
        """The prefix of the locks whose holders die."""
        return f"{self.root}takeover-"

    @property
    def lock(self) -> str:
        """The name of the fleet's leader lock.

        No other key of the fleet may start with this name, because etcd stores the lock's waiters under that prefix.
        """
        return f"{self.root}leader"

    @property
    def series(self) -> list[Series]:
        flag = Series(FLAG, (f"{self.flags}{FLAG}",), 1 / self.changes_per_s)
        keys = tuple(f"{self.flags}{DEPLOY}-{number}" for number in range(self.deploy_keys))
        return [flag, Series(DEPLOY, keys, self.deploy_period_s)] if keys else [flag]

    @property
    def description(self) -> str:
        """All settings as one string. ``dkv-harness compare`` uses it to check that two tests ran the same fleet."""
        settings = {field.name: getattr(self, field.name) for field in fields(self)[1:]}
        return ", ".join(f"{name} {value:.10g}" for name, value in settings.items() if value is not None)

    def value_of(self, number: int, due_s: float) -> str:
        """Return the value to write for change ``number``, which is scheduled for ``due_s``.

        The value contains both numbers, so that an instance in any process can check the change's order and delay.
        """
        return f"{number} {due_s:.6f} ".ljust(self.value_bytes, "v")


def parse_value(value: str) -> tuple[int, float]:
    """Return the number and the due time in a value of ``value_of``."""
    number, due_s, _ = value.split(" ", 2)
    return int(number), float(due_s)


def shape_of(user: Any, test: str, changes_per_s: float | None) -> Shape:
    """Return the shape of a user class in the test with this id. ``changes_per_s`` overrides the class's rate.

    Raises ValueError for an attribute that is out of range.
    """
    settings = {field.name: getattr(user, field.name) for field in fields(Shape)[1:]}
    if changes_per_s:
        settings["changes_per_s"] = changes_per_s
    for name, value in settings.items():
        if value is None and name in _OPT_IN:
            continue
        if name in _COUNTS:
            is_valid = isinstance(value, int) and 0 <= value <= _COUNTS[name]
            expected = f"a whole number from 0 to {_COUNTS[name]:,}"
        else:
            is_valid = isinstance(value, int | float) and 0 < value < math.inf
            expected = "a number above 0"
        if not is_valid:
            raise ValueError(f"{user.__name__}.{name} is {value!r}: expected {expected}")
    return Shape(f"{PREFIX}{test}/{user.__name__}/", **settings)
