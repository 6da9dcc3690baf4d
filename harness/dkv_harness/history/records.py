"""The records that a run writes besides its history: faults.jsonl, nodes.jsonl, logs.jsonl and verdict.json.

Their times are by the same clock as the history's, so that everything can be drawn on one axis.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Any

import msgspec


class Phase(StrEnum):
    """A phase of a fault: it is injected, then probed to see whether it has had an effect, and finally healed."""

    INJECT = "inject"
    PROBE = "probe"
    HEAL = "heal"


class FaultRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A line of faults.jsonl: one phase of one fault, which took from ``began_s`` to ``ended_s``.

    ``fault`` is the fault's number in the plan. ``links`` has the directed links that are cut or slowed. For a probe,
    ``fired`` says whether the fault was seen to have an effect, and is None if that cannot be observed. ``torn`` has
    the nodes at which a power loss has torn a write.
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
    torn: tuple[str, ...] = ()
    description: str = ""
    """For an injection, what a fault of this kind does, with this fault's values."""
    category: str = ""
    """For an injection, the fault's family in plain words, such as ``network partitions``."""


class ReplicaSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The status of one node's replica of one Raft group, in a sharded cluster. Most fields are as in ``NodeSample``.

    ``slots`` counts the hash slots that the group owns, and ``prepared`` its transactions that wait for a decision.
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
    """A line of nodes.jsonl: the status that one node reported at one moment.

    - ``process``: running, paused or dead. ``pid`` is its process id, if the system reports one.
    - ``role``: empty if the node did not answer.
    - ``last``: the index of the newest log entry.
    - ``digest``: a hash of the data at the index ``applied``.
    - ``vote``: the node that it voted for in ``term``.
    - ``settled``: whether the reported term, vote and log are on its disk.
    - ``identity``: the identity under which it votes. A node that has lost its data gets a new one.
    - ``damage``: what the node reports to be wrong with its files, while it waits to be repaired.
    - ``avoided``: whether it reports that the balancer gives some node no leadership, for being slow or unstable.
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
    avoided: bool = False
    replicas: tuple[ReplicaSample, ...] = ()


MESSAGES = "messages.log"
"""The file that logs the messages which a Maelstrom program sent and received, each with its time of day."""
LOG_NAMES = ("stderr.log", "stdout.log", MESSAGES)
"""The files in a node's folder whose lines the reports show."""
LOG_POLL_S = 0.02
"""How often the sizes of the logs are polled. A log line without a timestamp is dated with this precision."""


class LogSizes(msgspec.Struct, frozen=True, kw_only=True):
    """A line of logs.jsonl: the current sizes of the nodes' log files that have grown since the previous poll.

    ``waited_s`` is the time since that previous poll.
    """

    time_s: float
    wall_s: float
    """The wall-clock time of this poll of the log sizes, in seconds since 1970."""
    waited_s: float
    sizes: dict[str, int]
    """Each log's size in bytes, by paths such as ``n1/stderr.log``."""


class Validity(StrEnum):
    """The three values of a verdict. ``check`` and ``chaos`` exit with 0, 1 and 2 for them."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"


NOT_APPLICABLE = "not applicable"
"""The key in ``Check.detail`` that has the reason why a check was not run."""


CLAIMS: dict[str, str] = {}
"""What must hold for each check to pass, by the check's name. ``declare_check`` fills it."""


def declare_check(name: str, claim: str) -> str:
    """Note in one line what a check proves, for the reports. Return its name.

    The manual's table of checks has the same line, which a test ensures.
    """
    CLAIMS[name] = claim
    return name


class Check(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one check of a run.

    ``sentence`` is the message that tells the user what went wrong, and is empty if nothing did. ``key`` and ``time_s``
    are the affected key and the time of the problem. ``operations`` are the few operations that prove the violation, in
    the form of ``Operation.as_dict``.

    Some clients are not recorded in the history. If such a client found the violation, ``last_operations`` has its most
    recent operations as lines of text.
    """

    name: str
    validity: Validity
    sentence: str = ""
    key: str | None = None
    time_s: float | None = None
    operations: tuple[dict[str, Any], ...] = ()
    last_operations: tuple[str, ...] = ()
    detail: dict[str, Any] = {}
    claim: str = ""
    """What must hold for the check to pass. It is set in a verdict, so that a report needs only the run's files."""

    @property
    def why_not_run(self) -> str:
        """Why the check was left out or does not apply, or "" if it ran. A check that did not run counts as valid."""
        return str(self.detail.get(NOT_APPLICABLE, ""))


def with_claims(checks: Iterable[Check]) -> tuple[Check, ...]:
    return tuple(msgspec.structs.replace(check, claim=CLAIMS.get(check.name, "")) for check in checks)


DISK_MODEL = "disk model"
"""The name of the ``Assumption`` that describes which writes the simulated disks keep through a power loss.

Reports show it in the general information about a run.
"""


class Assumption(msgspec.Struct, frozen=True, kw_only=True):
    """A condition that must hold for the run to be meaningful. It is reported separately from the checks."""

    name: str
    held: bool
    sentence: str


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The content of verdict.json: the overall result of a run's checks.

    It is invalid if any check is invalid, else unknown if any check is unknown, and otherwise valid.
    """

    validity: Validity
    sentence: str
    checks: tuple[Check, ...]
    assumptions: tuple[Assumption, ...]
    statistics: dict[str, Any]
