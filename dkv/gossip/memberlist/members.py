"""The member table, and memberlist's rules for accepting a *claim* (an alive, suspect or dead message).

Each claim carries the member's *incarnation*, a counter that only the member itself may raise. The higher incarnation
wins. At equal incarnations, dead beats suspect and suspect beats alive. The other rules handle a known name that
appears again: at another address, after the member has left, or after it has long been dead.

Entries are immutable and have the form used in a push/pull (an exchange of whole tables), so the table can be sent
without conversion.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from typing import TYPE_CHECKING

from dkv.gossip.memberlist.events import Member
from dkv.gossip.wire.limits import NODES_MAX, STREAM_BYTES_MAX, USER_STATE_BYTES_MAX
from dkv.gossip.wire.messages import Alive, Dead, Suspect
from dkv.gossip.wire.particulars import Versions
from dkv.gossip.wire.push_pull import NodeState, State

if TYPE_CHECKING:
    import random


GONE = (State.DEAD, State.LEFT)


class Verdict(Enum):
    """The decision on how to handle a *claim*, which is an alive, suspect or dead message about a member."""

    IGNORE = auto()
    ACCEPT = auto()
    REFUTE = auto()
    """The message is about this member and is wrong. Announce the correct state with a higher incarnation number."""
    CONFIRM = auto()
    """The message suspects a member that is already suspected. Count it as a confirmation of that suspicion."""
    CONFLICT = auto()
    """The message gives a different address for a known member name, which is a name conflict."""
    INQUIRE = auto()
    """The message has this member's name and identity, but a different address. Ping that address.

    If the ping is answered, a copy of this member runs there. If not, it is only a former address of this member.
    """


def judge_alive(
    known: NodeState | None, claim: Alive, *, about_us: bool, leaving: bool, reclaimable: bool, same: bool = False
) -> Verdict:
    """Decide what to do with an alive message.

    ``reclaimable`` is true if the known member has been dead for so long that its name may be reused at another
    address. ``same`` is true if the message carries the same identity as the known member. In that case, a message with
    a higher incarnation number may change the member's address.
    """
    if (about_us and leaving) or _impossible(claim.versions):
        return Verdict.IGNORE
    if known is None:  # Treat an unknown member like one that is dead at incarnation 0.
        return Verdict.ACCEPT if claim.incarnation > 0 else Verdict.IGNORE
    if claim.address != known.address:
        if known.state is State.LEFT or reclaimable:
            return Verdict.ACCEPT
        if not same:
            return Verdict.CONFLICT
        if about_us:
            return Verdict.IGNORE if claim.incarnation < known.incarnation else Verdict.INQUIRE
    if not about_us:
        return Verdict.ACCEPT if claim.incarnation > known.incarnation else Verdict.IGNORE
    if claim.incarnation < known.incarnation:
        return Verdict.IGNORE
    ours = (known.incarnation, known.meta, known.versions)
    return Verdict.IGNORE if (claim.incarnation, claim.meta, claim.versions) == ours else Verdict.REFUTE


def judge_suspect(known: NodeState | None, claim: Suspect, *, about_us: bool) -> Verdict:
    """Decide what to do with a suspect message."""
    if known is None or claim.incarnation < known.incarnation or known.state in GONE:
        return Verdict.IGNORE
    if known.state is State.SUSPECT:
        return Verdict.CONFIRM
    return Verdict.REFUTE if about_us else Verdict.ACCEPT


def judge_dead(known: NodeState | None, claim: Dead, *, about_us: bool, leaving: bool) -> Verdict:
    """Decide what to do with a dead message."""
    if known is None or claim.incarnation < known.incarnation or known.state in GONE:
        return Verdict.IGNORE
    return Verdict.REFUTE if about_us and not leaving else Verdict.ACCEPT


def incompatibility(ours: Iterable[NodeState], theirs: Iterable[NodeState]) -> str:
    """Return why two groups of members have incompatible protocol versions, or "" if they can merge.

    Each member must use a version that all alive members support. Members that reported no versions are ignored.
    HashiCorp's Serf agents are stricter: one member without versions makes all their exchanges of states fail.
    """
    nodes = [node for node in (*ours, *theirs) if node.versions is not None]
    living = {node.versions for node in nodes if node.state is State.ALIVE}
    if not living:
        return ""
    least = Versions(*(max(versions[i] for versions in living if versions) for i in range(6)))
    most = Versions(*(min(versions[i] for versions in living if versions) for i in range(6)))
    for spoken, node in {node.versions: node for node in nodes}.items():
        assert spoken is not None
        if not least.protocol_min <= spoken.protocol <= most.protocol_max:
            return f"{node.node} speaks memberlist protocol {spoken.protocol}, which some living members do not"
        if not least.delegate_min <= spoken.delegate <= most.delegate_max:
            return f"{node.node} speaks Serf protocol {spoken.delegate}, which some living members do not"
    return ""


def _impossible(versions: Versions | None) -> bool:
    """Return whether the protocol range is invalid."""
    return versions is not None and not 0 < versions.protocol_min <= versions.protocol_max


TABLE_BYTES_MAX = STREAM_BYTES_MAX - USER_STATE_BYTES_MAX - 1024
"""The size limit of the member table. It must fit into a push/pull together with Serf's state and a header."""

ENTRY_BYTES = 96
"""The size of one encoded member entry without its name and metadata: field names, numbers and an IPv6 address."""

_ALL_TRIED_MAX = 32
"""The maximum size of the member table at which ``pick`` examines every member to make its random choice.

In a table of n members above this size, ``pick`` gives up after 3 * n random draws, as memberlist does.
"""


def described(node: NodeState) -> Member:
    """Convert a table entry to the form used in events."""
    return Member(
        name=node.node,
        address=node.address,
        meta=node.meta,
        incarnation=node.incarnation,
        versions=node.versions,
    )


class Members:
    """The table of all known members, including this one, and the order in which they are probed."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._nodes: dict[str, NodeState] = {}
        self._gone_since: dict[str, float] = {}
        self._order: list[str] = []
        self._next = 0
        self._size_bytes = 0

    def __len__(self) -> int:
        """Return the number of members in any state: the n of memberlist's formulas."""
        return len(self._nodes)

    def __iter__(self) -> Iterator[NodeState]:
        return iter(self._nodes.values())

    def __contains__(self, name: object) -> bool:
        return name in self._nodes

    def __getitem__(self, name: str) -> NodeState:
        return self._nodes[name]

    def get(self, name: str) -> NodeState | None:
        return self._nodes.get(name)

    def has_room(self, node: NodeState) -> bool:
        """Return whether the table stays within its limits if this entry is added, or replaces the member's old one."""
        old = self._nodes.get(node.node)
        count = len(self._nodes) + (old is None)
        size_bytes = self._size_bytes + _size_bytes(node) - (_size_bytes(old) if old else 0)
        return count <= NODES_MAX and size_bytes <= TABLE_BYTES_MAX

    def put(self, node: NodeState, now: float) -> None:
        """Add or replace a member's entry."""
        old = self._nodes.get(node.node)
        if old is None:
            self._insert(node.node)
        else:
            self._size_bytes -= _size_bytes(old)
        self._size_bytes += _size_bytes(node)
        self._nodes[node.node] = node
        if node.state not in GONE:
            self._gone_since.pop(node.node, None)
        elif old is None or old.state is not node.state:
            self._gone_since[node.node] = now

    def gone_for_s(self, name: str, now: float) -> float:
        """Return the seconds since the member died or left, or 0 if it has done neither."""
        return now - self._gone_since.get(name, now)

    def pick(self, count: int, fits: Callable[[NodeState], bool]) -> list[NodeState]:
        """Choose up to ``count`` different members at random, among those that ``fits`` accepts."""
        size = len(self._order)
        picked: dict[str, NodeState] = {}
        for name in self._draws(size):
            node = self._nodes[name]
            if name not in picked and fits(node):
                picked[name] = node
                if len(picked) == count:
                    break
        return list(picked.values())

    def next_to_probe(self, ourselves: str, forget_after_s: float, now: float) -> NodeState | None:
        """Return the next member to probe, or None if no other member is alive or suspected.

        Each pass through the table uses a new random order. It also removes the members that died or left
        ``forget_after_s`` or more seconds ago.
        """
        for _ in range(len(self._order) + 1):
            if self._next >= len(self._order):
                self._begin_round(ourselves, forget_after_s, now)
            node = self._nodes[self._order[self._next]]
            self._next += 1
            if node.node != ourselves and node.state not in GONE:
                return node
        return None

    def _begin_round(self, ourselves: str, forget_after_s: float, now: float) -> None:
        long_gone = [name for name, since in self._gone_since.items() if now - since > forget_after_s]
        for name in long_gone:
            if name == ourselves:
                continue  # Keep our own entry after a leave: we still answer until the process ends.
            del self._gone_since[name]
            self._size_bytes -= _size_bytes(self._nodes.pop(name))
        self._order = list(self._nodes)
        self._rng.shuffle(self._order)
        self._next = 0

    def _insert(self, name: str) -> None:
        """Insert a new member at a random position in the probe order.

        If it were appended at the end, it would not be probed until all other members had been.
        """
        self._order.append(name)
        place = int(self._rng.random() * len(self._order))
        self._order[place], self._order[-1] = self._order[-1], self._order[place]

    def _draws(self, size: int) -> Iterator[str]:
        if size <= _ALL_TRIED_MAX:
            yield from self._rng.sample(self._order, size)
            return
        for _ in range(3 * size):
            yield self._order[int(self._rng.random() * size)]


def _size_bytes(node: NodeState) -> int:
    return ENTRY_BYTES + 4 * len(node.node) + len(node.meta)
