"""Defines the plan of a run of *episodes*: a list of ``Step``s, which ``dkv_harness.chaos.episodes`` carries out.

Each step runs a Raft activity, such as an election, and may interrupt it with a fault. A step refers to nodes by role,
not by name, and has no start time. It stores all its random choices, so a replay does the same thing if it finds the
cluster in the same state.
"""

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
    """A node that still has a fault from an earlier step. If there is no such node, a follower is used."""


class Obstacle(StrEnum):
    """The fault that interrupts a Raft activity, such as an election.

    After this fault, all links are cut, so that the activity cannot progress any further.
    """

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
    """Which nodes a step kills and restarts before it checks that a minimal majority serves requests.

    The restarted nodes are members of that majority.
    """

    NONE = "none"
    ONE = "one"
    """Restart one node that is in both the previous step's majority and this step's majority.

    The new majority then depends on the data that this node has saved to disk.
    """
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
    """How far the Raft activity may progress before it is interrupted. A larger number means later.

    Normally it is the number of changes in the nodes' states to wait for. If the interrupting fault can be seen to take
    effect, the number sets how long to wait after that, in units based on the status poll interval.
    """
    requests: int = 3
    """How many writes and reads are sent during the activity."""
    recovers_unaided: bool = False
    """Whether the healthy nodes must serve requests before any further fault is injected.

    A further fault could cause an election, which would free a stuck node and so hide the bug.
    """
    trims_log: bool = False
    """Whether the nodes trim their logs after the step's membership change has completed.

    Faulty nodes that missed the change must then learn of it from a snapshot.
    """
    keeps_leader: bool | None = None
    """Whether the current leader is part of the majority that must serve. None means that either is allowed.

    If the leader is not part of it, the leader gets the first fault in ``faults``.
    """
    choice: float = 0.0
    """A random number from 0 to 1 that decides which of the possible majorities of nodes must serve in this step."""
    faults: tuple[NodeFault, ...] = (NodeFault.ISOLATED,)
    """The faults to inject into the nodes outside the step's majority. They are assigned in order, and repeated if
    there are more nodes than faults.
    """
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
