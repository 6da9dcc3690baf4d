"""What else a run leaves behind, a file each: faults.jsonl, nodes.jsonl, logs.jsonl, verdict.json.

Times are of the same clock as the history's, so that everything can be drawn on one axis.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec


class Phase(StrEnum):
    """Of a fault's life: it is planned, set, seen to work, taken back."""

    INJECT = "inject"
    PROBE = "probe"
    HEAL = "heal"


class FaultRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A line of faults.jsonl. ``fault``: its number in the plan. ``began_s`` to ``ended_s``: how long the phase took.

    ``fired``: for a probe, whether the fault was seen to work (None: cannot be seen). ``links``: directed pairs that
    are cut or slowed.
    """

    fault: int
    kind: str
    phase: Phase
    began_s: float
    ended_s: float
    nodes: tuple[str, ...] = ()
    links: tuple[tuple[str, str], ...] = ()
    fired: bool | None = None
    detail: str = ""


class ReplicaSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One node's replica of one group of a sharded cluster. The fields mean what those of ``NodeSample`` do.

    ``slots`` counts the slots that the group owns, and ``prepared`` its transactions that wait for a decision.
    """

    group: int
    role: str = ""
    term: int = 0
    commit: int = 0
    applied: int = 0
    last: int = 0
    voters: tuple[str, ...] = ()
    digest: str = ""
    slots: int = 0
    prepared: int = 0


class NodeSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A line of nodes.jsonl: one node at one moment, as it says itself. ``role`` "" : it did not answer.

    ``process``: running, paused, dead. ``last``: index of its newest log entry. ``term_at``: of entries, where a system
    tells. ``digest`` belongs to ``applied``. ``vote``: whom it voted for in ``term``. ``settled``: what it says of
    term, vote and log is on its disk. ``pid``: its process, where a system tells. ``identity``: under which it votes;
    a node that has lost its data gets another. ``damage``: what it says is wrong with its files, while it waits.
    """

    time_s: float
    node: str
    process: str
    role: str = ""
    term: int = 0
    leader: str = ""
    commit: int = 0
    applied: int = 0
    last: int = 0
    voters: tuple[str, ...] = ()
    digest: str = ""
    vote: str = ""
    settled: bool = True
    pid: int = 0
    identity: str = ""
    damage: str = ""
    replicas: tuple[ReplicaSample, ...] = ()


MESSAGES = "messages.log"
"""What a Maelstrom program sent and got. Each line is a time of day, a blank and the message."""
LOG_NAMES = ("stderr.log", "stdout.log", MESSAGES)
"""The files in a node's folder whose lines the reports show."""
LOG_LOOK_S = 0.02
"""Between two looks at their sizes, and so the precision for a line that names no time itself."""


class LogSizes(msgspec.Struct, frozen=True, kw_only=True):
    """A line of logs.jsonl: the logs that have grown since the look before, which was ``waited_s`` earlier."""

    time_s: float
    wall_s: float
    """The same moment in seconds since 1970."""
    waited_s: float
    sizes: dict[str, int]
    """In bytes, by paths such as ``n1/stderr.log``."""


class Validity(StrEnum):
    """A verdict's three values; the exit codes 0, 1, 2 of ``check`` and ``chaos``."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"


NOT_APPLICABLE = "not applicable"
"""A key of ``Check.detail``."""


class Check(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One thing that was judged. ``sentence``: what went wrong, for a person; "" if nothing did.

    ``key``, ``time_s`` and ``operations`` (the minimal sub-history, as of ``Operation.as_dict``) say where to look.
    """

    name: str
    validity: Validity
    sentence: str = ""
    key: str | None = None
    time_s: float | None = None
    operations: tuple[dict[str, Any], ...] = ()
    detail: dict[str, Any] = {}

    @property
    def why_not_run(self) -> str:
        """The reason of a check that was left out or does not apply, which is valid in name only; else ""."""
        return str(self.detail.get(NOT_APPLICABLE, ""))


DISK_MODEL = "disk model"
"""The name of an assumption that the reports show among the facts of a run."""


class Assumption(msgspec.Struct, frozen=True, kw_only=True):
    """What must hold for the run to mean anything; apart from the verdict."""

    name: str
    held: bool
    sentence: str


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """verdict.json. Invalid if any check is; else unknown if any is; else valid."""

    validity: Validity
    sentence: str
    checks: tuple[Check, ...]
    assumptions: tuple[Assumption, ...]
    statistics: dict[str, Any]
