"""The simple faults, each of which sets one field of an injector. A record here is all that such a fault needs, besides
its method in ``fixtures/cluster.py``.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from dkv_harness.cluster.definitions import arguments
from dkv_harness.cluster.definitions.arguments import SELECTOR, Quantity
from dkv_harness.cluster.definitions.definition import Definition, Form
from dkv_harness.errors import UsageError
from dkv_harness.interfaces import Ability


class Part(StrEnum):
    """What a simple fault acts on. Each part has one injector."""

    LINK = "link"
    DISK = "disk"
    CPU = "cpu"


@dataclass(frozen=True, eq=False, kw_only=True)
class SimpleFault(Definition):
    """A fault that sets ``field`` of ``part`` to a ``quantity``. ``heal`` ends it.

    A link's fields are those of ``interfaces.Shape``, and the others those of the fault port. ``done`` is what the
    command prints, and ``label`` what ``status`` shows. Both are templates with ``{where}`` and ``{value}``.
    """

    part: Part
    field: str
    quantity: Quantity
    done: str
    label: str
    ended_by: tuple[str, ...] = ("heal",)

    @property
    def forms(self) -> tuple[Form, ...]:
        one: Form = (SELECTOR, self.quantity)
        return (one, (SELECTOR, *one)) if self.part is Part.LINK else (one,)

    @property
    def example_value(self) -> float:
        """The value in ``example``, which chaos injects unless the fault has a kind that draws one."""
        return self.quantity.parse(self.example.split()[-1])

    def setting(self, **given: float) -> dict[str, Any]:
        """Return the field with the value that a test has given by keyword. Raises UsageError if it is out of range."""
        ((keyword, value),) = given.items()
        if not self.quantity.allows(value):
            raise UsageError(f"{keyword} is {self.quantity.allowed}, not {value:g}")
        return {self.field: value}

    def text(self, template: str, where: str, value: float) -> str:
        """Fill in ``done`` or ``label``."""
        return template.format(where=where, value=self.quantity.show(value))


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
    ended_by=("heal", "resume", "kill", "stop"),
    part=Part.CPU,
    field="share",
    quantity=arguments.SHARE,
    done="{where}: running {value} of the time",
    label="{where} runs {value} of the time",
)
SIMPLE_FAULTS = (SLOW_LINK, SLOW_DISK, SLOW_CPU)
