"""Defines the simple faults, each of which sets a single parameter of a link, disk, CPU or clock.

A new simple fault needs only a definition here, and a method in ``fixtures/cluster.py``.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from dkv_harness.cluster.definitions import arguments
from dkv_harness.cluster.definitions.arguments import SELECTOR, Quantity
from dkv_harness.cluster.definitions.definition import Definition, Form
from dkv_harness.errors import UsageError
from dkv_harness.interfaces import Ability


class Part(StrEnum):
    """The component that a simple fault affects, such as a link or a disk. Each has its own injection mechanism."""

    LINK = "link"
    DISK = "disk"
    CPU = "cpu"
    MONOTONIC = "monotonic"
    WALL = "wall"


@dataclass(frozen=True, eq=False, kw_only=True)
class SimpleFault(Definition):
    """A fault that sets one parameter (``field``) of a component (``part``), such as a link's delay, until ``heal``.

    ``quantity`` is the type of the command's value argument. If it is None, the command takes no value and sets the
    parameter to True. For a link, ``field`` names a field of ``interfaces.Shape``. For other components, it names a
    field of the request to the node's fault injection port.

    ``done`` is the message that the command prints, and ``label`` is the text that ``status`` shows. Both are templates
    with ``{where}`` and ``{value}``.
    """

    part: Part
    field: str
    quantity: Quantity | None
    done: str
    label: str
    ended_by: tuple[str, ...] = ("heal",)

    @property
    def forms(self) -> tuple[Form, ...]:
        one: Form = (SELECTOR, self.quantity) if self.quantity else (SELECTOR,)
        return (one, (SELECTOR, *one)) if self.part is Part.LINK else (one,)

    @property
    def example_value(self) -> float:
        """The numeric value in the fault's ``example`` arguments, such as 0.05 for a delay of ``50ms``.

        Chaos runs inject this value, unless they define a variant of the fault that chooses its value at random.
        """
        return self.read(self.example.split())[1]

    @property
    def key(self) -> str:
        """The part and the field, such as ``disk.full``."""
        return f"{self.part}.{self.field}"

    def read(self, words: Sequence[str]) -> tuple[Sequence[str], float]:
        """Split a command's arguments into the selectors and the value. Raises UsageError."""
        return (words[:-1], self.quantity.parse(words[-1])) if self.quantity else (words, True)

    def setting(self, **given: float) -> dict[str, Any]:
        """Return ``{field: value}`` for the value that a pytest test passed as a keyword argument.

        Raises UsageError if the value is out of range.
        """
        if self.quantity is None:
            return {self.field: True}
        ((keyword, value),) = given.items()
        if isinstance(value, str | list | tuple):
            raise TypeError(f"{keyword} must be a number ({self.quantity.allowed}), and not {value!r}")
        if not self.quantity.allows(value):
            raise UsageError(f"{keyword} must be {self.quantity.allowed}, not {value:g}")
        return {self.field: value}

    def text(self, template: str, where: str, value: float) -> str:
        """Fill in ``{where}`` and ``{value}`` in a message template, which is either ``self.done`` or
        ``self.label``.
        """
        return template.format(where=where, value=self.quantity.show(value) if self.quantity else "")


SLOW_LINK = SimpleFault(
    "slow-link",
    "n1 n2 100ms",
    "Delay the messages between two nodes. With one SELECTOR, delay all messages of those nodes.\n\n"
    "The delay applies in each direction, so a round trip grows by twice the DELAY. 0ms removes it.",
    Ability.SHAPE,
    alias="slow",
    part=Part.LINK,
    field="delay_s",
    quantity=arguments.DELAY,
    done="{where}: {value} each way",
    label="slower by {value}: {where}",
)
SLOW_DISK = SimpleFault(
    "slow-disk",
    "leader 200ms",
    "Make each flush of the selected nodes take longer. 0ms or `heal` undoes it.",
    Ability.DISK,
    part=Part.DISK,
    field="fsync_delay_s",
    quantity=arguments.DELAY,
    done="{where}: {value} more for each flush",
    label="{where}'s disk is slower by {value}",
)
SLOW_CPU = SimpleFault(
    "slow-cpu",
    "leader 10%",
    "Let the selected nodes run for only a share of every 100 ms. 100% or `heal` ends it.",
    Ability.PROCESS,
    alias="throttle",
    ended_by=("heal", "resume", "restart", "roll", "kill", "stop"),
    part=Part.CPU,
    field="share",
    quantity=arguments.SHARE,
    done="{where}: running {value} of the time",
    label="{where} runs {value} of the time",
)
LOSS = SimpleFault(
    "loss",
    "leader 20%",
    "Drop a share of the messages between two nodes. With one SELECTOR, on all links of those nodes.\n\n"
    "The SHARE is lost in each direction. 0% or `heal` ends it.",
    Ability.SHAPE,
    part=Part.LINK,
    field="loss",
    quantity=arguments.PROBABILITY,
    done="{where}: losing {value} of the messages each way",
    label="{value} of the messages are lost: {where}",
)
BANDWIDTH = SimpleFault(
    "bandwidth",
    "leader 100kB/s",
    "Limit the bandwidth between two nodes. With one SELECTOR, on all links of those nodes.\n\n"
    "Each direction of each link gets the RATE, such as 100kB/s, 1MiB/s or 8Mbit/s. `unlimited` or `heal` ends it.",
    Ability.SHAPE,
    part=Part.LINK,
    field="rate_bytes_s",
    quantity=arguments.RATE,
    done="{where}: {value} each way",
    label="limited to {value}: {where}",
)
DISK_FULL = SimpleFault(
    "disk-full",
    "follower",
    "Make the writes of the selected nodes fail as on a full disk. Your disk is not filled. `heal` ends it.",
    Ability.DISK,
    part=Part.DISK,
    field="full",
    quantity=None,
    done="{where}: the disk is full",
    label="{where}'s disk is full",
)
CLOCK_JUMP = SimpleFault(
    "clock-jump",
    "leader 5s",
    "Move the monotonic clock of the selected nodes forwards, so that their timers fire early.\n\n"
    "That clock never goes back, so `heal` only stops listing the jump. For the date and time, use `wall-jump`.",
    Ability.CLOCK,
    part=Part.MONOTONIC,
    field="jump_s",
    quantity=arguments.JUMP,
    done="{where}: the monotonic clock has jumped by {value}",
    label="{where}'s monotonic clock is {value} ahead",
)
WALL_JUMP = SimpleFault(
    "wall-jump",
    "follower -1h",
    "Move the wall clock of the selected nodes forwards, or backwards with a minus. Jumps add up; `heal` undoes them.",
    Ability.WALL_CLOCK,
    part=Part.WALL,
    field="jump_s",
    quantity=arguments.WALL_JUMP,
    done="{where}: the wall clock was set {value}",
    label="{where}'s wall clock is {value}",
)
SIMPLE_FAULTS = (SLOW_LINK, LOSS, BANDWIDTH, SLOW_DISK, DISK_FULL, SLOW_CPU, CLOCK_JUMP, WALL_JUMP)
