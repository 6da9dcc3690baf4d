"""A ``Dashboard`` holds everything that the live views show at one moment.

``top`` draws it, and ``ui`` sends it to its page as JSON. This module does no I/O. A *trouble* is a problem of one
node, such as a full disk or lag.
"""

from enum import StrEnum

import msgspec

from dkv.protocol.top import TopSample
from dkv_harness.cluster.views.columns import NodeRow, node_row
from dkv_harness.cluster.views.placement import Placement
from dkv_harness.live.meters import Pace, StoreSize, Traffic
from dkv_harness.live.polls import FeedEntry, Gap, Leadership, Period, Poll
from dkv_harness.live.throughput import Step
from dkv_harness.runtime.terminal import duration
from dkv_harness.survey.status import NO_LEADER, NO_VOTE, NodeStatus
from dkv_harness.survey.survey import Member, State, Survey, health
from dkv_harness.survey.wording import headline

NOTHING = "NO CLUSTER · nothing runs here: `dkv-harness up` starts one"


class Condition(StrEnum):
    """The health category of a node, which determines its colour in the live views.

    IMPAIRED covers three cases. The node was paused or stopped on purpose. Or it has a problem, such as lag, but still
    serves. Or it is only waiting for a leader or to become a voter.
    """

    WELL = "well"
    IMPAIRED = "impaired"
    FAILING = "failing"


class Card(NodeRow, frozen=True):
    """What the dashboard shows of one node, beyond its row in the table.

    - ``first``, ``checkpoint``, ``last``: the indexes of its first log entry, its checkpoint and its last entry.
    - ``leads``: whether it leads the cluster or one of its groups. A leader of an older term does not count.
    - ``trouble``: its worst trouble, in a word or two.
    """

    first: int = 0
    checkpoint: int = 0
    last: int = 0
    leads: bool = False
    standing: Condition = Condition.WELL
    trouble: str = ""


class Wire(msgspec.Struct, frozen=True):
    """The state of a directed link between two nodes, for display. ``up`` says whether the sender has a connection."""

    source: str
    target: str
    up: bool = False
    cut: bool = False
    rtt_s: float | None = None
    delay_s: float = 0.0
    loss: float = 0.0
    shaped: bool = False


class Command(msgspec.Struct, frozen=True):
    """A command that the user has clicked on the web page.

    It consists of the subcommand's name and the nodes to act on. A ``transfer`` may also name a Raft group.
    """

    verb: str
    nodes: tuple[str, ...] = ()
    group: int | None = None

    @property
    def text(self) -> str:
        """The subcommand and its nodes, as in ``leave n2``."""
        return " ".join((self.verb, *self.nodes))


class Result(msgspec.Struct, frozen=True):
    """The reply to a command: whether it succeeded, and its output or error."""

    done: bool
    told: tuple[str, ...]


class Click(msgspec.Struct, frozen=True):
    """The state of one command that was clicked on the web page.

    ``progress`` says what the command is waiting for, and ``result`` is None until it has finished.
    """

    command: Command
    began_s: float
    progress: str = ""
    result: Result | None = None


class Dashboard(msgspec.Struct, frozen=True):
    """Everything that the live views (``top`` and ``ui``) show at the time ``at_s``.

    ``since_s`` is when the monitoring began. ``broken`` describes the active faults, and ``fault_names`` has their
    names. ``reigns`` are the recent periods in which a node led, and ``gaps`` the periods without a leader.
    ``happenings`` is the list of recent events, oldest first.
    """

    at_s: float
    since_s: float
    health: str
    headline: str
    cards: tuple[Card, ...] = ()
    services: tuple[NodeRow, ...] = ()
    wires: tuple[Wire, ...] = ()
    broken: tuple[str, ...] = ()
    fault_names: tuple[str, ...] = ()
    can_cut: bool = False
    traffic: Traffic = Traffic()
    clients: TopSample | None = None
    """The clients as ``dkv top`` shows them, or None if no node has given a sample."""
    store: StoreSize | None = None
    watched: tuple[Period, ...] = ()
    """The recent times in which the cluster was polled. Between two of them, the monitor hung."""
    reigns: tuple[Leadership, ...] = ()
    gaps: tuple[Gap, ...] = ()
    happenings: tuple[FeedEntry, ...] = ()
    disagreements: tuple[str, ...] = ()
    placement: Placement | None = None
    adapted: bool = False
    """Whether the cluster runs a system other than dkv, through an adapter.

    If so, the dashboard has no information about its links, clients and data.
    """
    steps: tuple[Step, ...] = ()
    """The throughput and p99 over time, oldest first."""
    obstacles: dict[str, str] = {}
    """The commands that cannot work at the moment. Each command's text, such as ``leave n2``, is mapped to
    the reason.
    """
    clicks: tuple[Click, ...] = ()
    """The commands clicked on the web page: the last finished one, and those still running. It is empty for ``top``."""


def answer(poll: Poll, writes: Pace | None) -> str:
    """Return the headline, as in ``HEALTHY · leader n3 · term 7 · can lose 2 more of 5 · commits 1.2 k/s p99 4.1 ms``.

    A commit is one entry of the log, which may hold the writes of many clients. ``writes`` is None if the
    commits are not known yet.
    """
    if not poll.survey.members:
        return NOTHING
    if writes is None or poll.survey.leader is None or poll.survey.is_adapted:
        return headline(poll.survey)
    p99 = "" if writes.p99_s is None else f" p99 {duration(writes.p99_s)}"
    return headline(poll.survey, f"commits {rate(writes.per_s)}{p99}")


def state(poll: Poll) -> str:
    """Return the cluster's health as a word, such as ``healthy``, or ``nothing`` if no cluster runs."""
    return health(poll.survey).value if poll.survey.members else "nothing"


def cards(poll: Poll) -> tuple[Card, ...]:
    """Return the display data (``Card``) of each node, in the order of the cluster's members."""
    return tuple(_card(poll, member) for member in poll.survey.members)


def service_rows(poll: Poll) -> tuple[NodeRow, ...]:
    return tuple(node_row(poll.survey, service) for service in poll.survey.services)


def _card(poll: Poll, member: Member) -> Card:
    row = node_row(poll.survey, member)
    status = member.status or NodeStatus()
    if member.state is State.DEAD and not row.role:
        row = msgspec.structs.replace(row, role=f"exit code {member.exit_code}")
    standing, trouble = _condition(poll.survey, member)
    return Card(
        **msgspec.structs.asdict(row),
        first=status.first_index,
        checkpoint=status.checkpoint_index,
        last=max(status.last_index, status.applied_index),
        leads=member.name in poll.survey.group_leaders.values(),
        standing=standing,
        trouble=trouble,
    )


def _condition(survey: Survey, member: Member) -> tuple[Condition, str]:
    """Return a node's health category (``Condition``), and the name of the problem that causes it, such as lag.

    The name is "" if the category follows from the state of the node's process or from its role.
    """
    if member.state in (State.PAUSED, State.STOPPED):
        return Condition.IMPAIRED, ""
    if member.status is None:
        return Condition.FAILING, ""
    troubles = [trouble for name, trouble in survey.troubles if name == member.name]
    if not troubles:
        return Condition.WELL, ""
    # While there is no leader, the nodes that merely wait for one must not look like the nodes that caused that.
    waiting = (NO_VOTE,) if survey.leader else (NO_VOTE, NO_LEADER)
    failing = [trouble for trouble in troubles if not trouble.serves and trouble.code not in waiting]
    return Condition.FAILING if failing else Condition.IMPAIRED, (failing or troubles)[0].code.replace("_", " ")


def wires(poll: Poll) -> tuple[Wire, ...]:
    """Return the display state (``Wire``) of the link from each node to each other node."""
    names = poll.survey.names
    found = []
    for source in names:
        status = poll.survey.statuses.get(source)
        peers = {peer.name: peer for peer in status.peers.values()} if status else {}
        for target in names:
            if source == target:
                continue
            peer = peers.get(target)
            shape = poll.broken.shapes.get((source, target))
            found.append(
                Wire(
                    source,
                    target,
                    up=peer is not None and peer.link == "up",
                    cut=(source, target) in poll.broken.cuts,
                    rtt_s=peer.rtt_s if peer else None,
                    delay_s=shape.delay_s if shape else 0.0,
                    loss=shape.loss if shape else 0.0,
                    shaped=shape is not None,
                )
            )
    return tuple(found)


def rate(per_s: float) -> str:
    """Format a throughput, as in ``1.2 k/s``, ``12/s`` or ``0.4/s``. The web page's script rounds in the same way."""
    return f"{per_s / 1000:.1f} k/s" if per_s >= 1000 else f"{per_s:.{1 if 0 < per_s < 10 else 0}f}/s"
