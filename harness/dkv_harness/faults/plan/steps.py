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
    """The leader hands over, and is removed at once."""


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
    """Nothing but that failure of the links."""
    DROP = "dropped messages"
    HOLD = "late messages"
    DELAY = "slow links"
    DUPLICATE = "duplicated messages"
    SLOW_DISK = "slow disk"
    CRASH = "crash"


class NodeFault(StrEnum):
    """What keeps a node out of the majority. The value completes the sentence "n2 ..."."""

    ISOLATED = "is isolated"
    """Its messages are dropped, in both directions. Its connections may stay open."""
    CUT = "is cut off"
    """All its packets are dropped."""
    DEAF = "receives nothing"
    MUTE = "sends nothing"
    LATE = "is isolated, with a slow clock and late messages"
    """A leader then takes long to notice, and gets old replies after another has been elected."""
    KILLED = "is killed"
    PAUSED = "is paused"
    HUNG_DISK = "has a hung disk"
    FULL_DISK = "has a full disk"
    FAILING_DISK = "has a failing disk"


class Restart(StrEnum):
    """Which nodes of the majority are killed and started again before it must serve."""

    NONE = "none"
    ONE = "one"
    """A node that was in the previous majority too, so that the new one depends on its disk."""
    ALL = "all"


class Step(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An activity, perhaps interrupted, after which only a bare majority is left and must serve.

    ``number`` identifies the step in the reports, also when others are taken out of the plan. The cluster is healed
    between two steps of different ``episode``s.
    """

    number: int
    episode: int
    activity: Activity | None = None
    subject: Subject = Subject.FOLLOWER
    obstacle: Obstacle | None = None
    """None lets the activity finish, so that the faulty nodes miss all of it."""
    at: str = ""
    """The type of message that the obstacle hits, or the crash point."""
    is_narrow: bool = False
    """Whether the obstacle is only on the subject's links."""
    stage: int = 1
    """How far the activity gets: the number of changes in the nodes' states, or of polls after the obstacle hit."""
    requests: int = 3
    """How many writes and reads are sent during the activity."""
    recovers_unaided: bool = False
    """Whether the healthy nodes must first serve without further faults. An election would free a stuck node."""
    trims_log: bool = False
    """Whether the log is trimmed after a change that has finished, so that the faulty nodes get it in a snapshot."""
    keeps_leader: bool | None = None
    """Whether the leader is in the majority; None leaves that open. If it is not, it gets the first ``faults``."""
    choice: float = 0.0
    """A number from 0 to 1 that selects among the possible majorities."""
    faults: tuple[NodeFault, ...] = (NodeFault.ISOLATED,)
    """The faults for the nodes outside the majority, in turn."""
    restart: Restart = Restart.NONE


class Episodes(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a run. ``kinds`` are the catalog's kinds of fault that they may use.

    A drawn plan has more steps than fit into its duration. In a replay ``is_timed`` is false, and all of them are run.
    ``limits`` are dkv's settings for small appends, files and logs, for nodes that know them.
    """

    kinds: tuple[str, ...]
    steps: tuple[Step, ...]
    is_timed: bool = True
    limits: dict[str, int | str] = {}
