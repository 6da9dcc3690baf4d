"""The plan of a run with episodes: a list of ``Step``s, which ``dkv_harness.chaos.episodes`` carries out.

A step names roles and not nodes, and has no time. It holds every random choice, so a replay that finds the cluster in
the same state does the same.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec


class Activity(StrEnum):
    """Something that a Raft cluster does in several stages, and that can therefore be interrupted."""

    REQUESTS = "requests"
    ELECTION = "election"
    TRANSFER = "transfer"
    SNAPSHOT = "snapshot"
    """A follower catches up after the others have trimmed their logs."""
    CHECKPOINT = "checkpoint"
    JOIN = "join"
    REMOVAL = "removal"
    LEAVE = "leave"
    REPLACEMENT = "replacement"
    """A new node joins, and a healthy one is removed."""
    RETIREMENT = "retirement"
    """The leader transfers its leadership, and is then immediately removed from the cluster."""


ADDING = (Activity.JOIN, Activity.REPLACEMENT)
REMOVING = (Activity.REMOVAL, Activity.LEAVE, Activity.REPLACEMENT, Activity.RETIREMENT)


class Subject(StrEnum):
    """The node that an activity is about, such as the target of a transfer."""

    LEADER = "leader"
    FOLLOWER = "follower"
    FAULTY = "faulty"
    """A node that still has a fault from an earlier step. Without one, a follower is taken."""


class Obstacle(StrEnum):
    """The fault that interrupts an activity. All links then fail, so that the activity stays where it is."""

    CUT = "cut links"
    """The activity is interrupted only by cutting all links, with no other fault before that."""
    DROP = "dropped messages"
    HOLD = "late messages"
    DELAY = "slow links"
    DUPLICATE = "duplicated messages"
    SLOW_DISK = "slow disk"
    CRASH = "crash"


class NodeFault(StrEnum):
    """A fault that keeps a node out of the majority. Each value is a phrase for reports, as in "n2 is isolated"."""

    ISOLATED = "is isolated"
    """Its messages are dropped, in both directions. Its connections may stay open."""
    CUT = "is cut off"
    """All its packets are dropped."""
    DEAF = "receives nothing"
    MUTE = "sends nothing"
    LATE = "is isolated, with a slow clock and late messages"
    """The node is isolated, its clock runs slow, and its messages are delayed.

    A leader with this fault is slow to notice its isolation, and receives old replies after another leader has been
    elected.
    """
    KILLED = "is killed"
    PAUSED = "is paused"
    HUNG_DISK = "has a hung disk"
    FULL_DISK = "has a full disk"
    FAILING_DISK = "has a failing disk"


class Restart(StrEnum):
    """Which nodes of the majority are killed and started again before it must serve."""

    NONE = "none"
    ONE = "one"
    """Restart one node that was also in the previous majority, so that the new majority depends on that node's disk."""
    ALL = "all"


class Step(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One step of an episode: run a Raft activity, perhaps interrupt it, and check that a minimal majority serves.

    All nodes outside that majority get faults. ``number`` identifies the step in the reports, and stays the same when
    other steps are removed from the plan. The cluster is healed between two steps that have different ``episode``
    values.
    """

    number: int
    episode: int
    activity: Activity | None = None
    subject: Subject = Subject.FOLLOWER
    obstacle: Obstacle | None = None
    """The fault that interrupts the activity. With None, the activity finishes, and the faulty nodes miss all of it."""
    at: str = ""
    """The type of Raft message that the interrupting fault (``obstacle``) affects, or the name of its crash point."""
    is_narrow: bool = False
    """Whether the interrupting fault (``obstacle``) affects only the links of the node that the activity is about."""
    stage: int = 1
    """How far the activity gets before it is stopped.

    It counts the changes in the nodes' states, or the status polls after the interrupting fault has taken effect.
    """
    requests: int = 3
    """How many writes and reads are sent during the activity."""
    recovers_unaided: bool = False
    """Whether the healthy nodes must serve requests before any further fault is injected.

    A further fault could cause an election, which would free a stuck node and so hide the bug.
    """
    trims_log: bool = False
    """Whether the log is trimmed after a completed membership change, so that faulty nodes learn of it by snapshot."""
    keeps_leader: bool | None = None
    """Whether the current leader is part of the majority that must serve. None means that either is allowed.

    If the leader is not part of it, the leader gets the first fault in ``faults``.
    """
    choice: float = 0.0
    """A number from 0 to 1 that selects among the possible majorities."""
    faults: tuple[NodeFault, ...] = (NodeFault.ISOLATED,)
    """The faults for the nodes outside the majority, in turn."""
    restart: Restart = Restart.NONE


class Episodes(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a run of episodes. ``kinds`` are the catalog's kinds of faults that the steps may use.

    A drawn plan has more steps than fit into its duration. In a replay ``is_timed`` is false, and all steps are run.
    ``limits`` are dkv settings that make appends, files and logs small. They are applied only if the nodes' version
    supports them.
    """

    kinds: tuple[str, ...]
    steps: tuple[Step, ...]
    is_timed: bool = True
    limits: dict[str, int | str] = {}
