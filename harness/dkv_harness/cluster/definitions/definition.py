"""``Definition`` describes a command or fault once, for the command line, Locust, pytest and chaos runs alike.

``verbs.commands.DEFINITIONS`` has all definitions, including those of ``simple_faults`` and ``application_faults``.
"""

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
    """The definition of a command or fault, shared by all interfaces such as the command line and pytest.

    ``name`` is the same in all of them, except that pytest replaces ``-`` with ``_``. ``example`` has the arguments
    that ``--help`` shows as an example. ``needs`` is the capability that the cluster must have, such as injecting disk
    faults.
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
    """The commands that end the fault. The first is its *repair*, which does nothing else (``verbs.repairs``)."""
    deposes: bool = False
    """Whether the command may immediately take out the leader. If so, the command line reports the new leader."""
    waits: bool = False
    """Whether the command waits for nodes, and so may take longer than an election."""
    takes_services: bool = False
    """Whether its selector may also name the services of a set-up file."""
    clicks: tuple[int, ...] = ()
    """How many nodes the user must have selected on the live web page for this command to be offered.

    For example, ``(1, 2)`` means one node or two nodes.
    """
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
        """The usage text of the command's arguments, with optional ones in brackets: ``SELECTOR [SELECTOR] DELAY``."""
        words = [argument.metavar for argument in self.forms[-1]]
        required = len(self.forms[0])
        if optional := len(words) - required:
            first = min(1, required)
            words[first : first + optional] = [f"[{' '.join(words[first : first + optional])}]"]
        return " ".join(words)
