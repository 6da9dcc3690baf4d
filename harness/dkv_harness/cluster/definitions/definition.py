"""``Definition`` describes a command or fault once, for the command line, Locust, pytest and chaos runs alike.

``verbs.commands.DEFINITIONS`` has all definitions, including those of ``simple_faults`` and ``application_faults``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from dkv_harness.cluster.definitions.arguments import SELECTOR, Quantity, Word
from dkv_harness.interfaces import Ability

Form = tuple[Word | Quantity, ...]
"""One sequence of arguments that a command accepts."""


class Interface(StrEnum):
    """A way in which users inject faults."""

    COMMAND = "command"
    EVENT = "Locust event"
    FIXTURE = "pytest"
    CHAOS = "chaos"


@dataclass(frozen=True, eq=False)
class Definition:
    """A command or fault. ``name`` is the same in every interface, with ``_`` for ``-`` in pytest.

    ``example`` has the arguments of the example in ``--help``. ``needs`` is what the cluster must be able to do.
    """

    name: str
    example: str
    help: str
    needs: Ability | None = None
    arguments: tuple[Form, ...] = ((SELECTOR,),)
    """The alternative argument lists that the command accepts, the shortest first."""
    alias: str = ""
    """An older name of the command. It is still accepted, and the log of actions records the command under it."""
    synonym: str = ""
    """Another name that users may type for the command. Unlike ``alias``, it is not used in the log of actions."""
    ended_by: tuple[str, ...] = ()
    """The commands that end the fault, the usual one first."""
    deposes: bool = False
    """Whether the command may immediately take out the leader. If so, the command line reports the new leader."""
    waits: bool = False
    """Whether the command waits for nodes, and so may take longer than an election."""
    clicks: tuple[int, ...] = ()
    """The numbers of selected nodes for which the live web page offers this command."""
    absent: Mapping[Interface, str] = field(default_factory=dict)
    """The interfaces (such as pytest or Locust) that do not offer this command, each with the reason."""

    @property
    def verb(self) -> str:
        """The name under which the log of actions records this command: its older name ``alias``, if it has one."""
        return self.alias or self.name

    @property
    def other_names(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.alias, self.synonym)))

    @property
    def forms(self) -> tuple[Form, ...]:
        return self.arguments

    @property
    def usage(self) -> str:
        """The arguments as text, with those that the shortest form lacks in brackets: ``SELECTOR [SELECTOR] DELAY``."""
        words = [argument.metavar for argument in self.forms[-1]]
        required = len(self.forms[0])
        if optional := len(words) - required:
            first = min(1, required)
            words[first : first + optional] = [f"[{' '.join(words[first : first + optional])}]"]
        return " ".join(words)
