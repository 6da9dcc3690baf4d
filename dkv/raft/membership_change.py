"""Changes the voters one at a time, and lets new voters catch up as learners first (thesis §4.1, §4.2.1).

Changing one voter at a time is safe only under two conditions:

- The previous change must be committed. pysyncobj has a check for this, but it never takes effect, so this module
  enforces the rule.
- The leader must have committed an entry of its own term (the erratum to thesis §4.1). pysyncobj enforces this
  correctly. If it refuses a change for that reason, this module proposes the change again.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from dkv.errors import DkvError, LeadershipLost, MembershipRefused
from dkv.raft.configuration import ChangeOp, encode_change
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.library import Library
from dkv.raft.log import Log
from dkv.raft.options import Options
from dkv.raft.pysyncobj_engine import FAIL_REASON
from dkv.raft.status import PeerProgress

CAUGHT_UP_ENTRIES: Final = 8
"""A learner counts as caught up when it is at most this many entries behind the commit index.

The entries must also be small enough for its link to carry them quickly. The value corresponds to a few rounds of
appends, so the learner receives the remaining entries before its promotion to voter is committed.
"""

FOREVER: Final = float("inf")

_UNLINKED: Final = PeerProgress(0, FOREVER, has_answered=False)


class Learners:
    """The peers that receive the log but have no vote: new nodes until they are voters, and recently removed voters.

    pysyncobj sees them as read-only nodes, which it never counts towards a majority. pysyncobj keeps a single list of
    connections, so a peer is attached either as a learner or as a voter, never as both.
    """

    def __init__(self, library: Library, is_up: Callable[[NodeId], bool]) -> None:
        self._library = library
        self._is_up = is_up
        self._until: dict[NodeId, float] = {}

    def __contains__(self, node: object) -> bool:
        return node in self._until

    @property
    def is_empty(self) -> bool:
        return not self._until

    def all(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self._until))

    def attach(self, node: NodeId, until: float = FOREVER) -> None:
        """Replicate to ``node`` until the clock time ``until``, without counting it towards a majority."""
        if node not in self._until and self._is_up(node):
            self._library.disconnected(node)
            self._library.connected(node, learner=True)
        self._until[node] = until

    def detach(self, node: NodeId) -> None:
        """Stop treating ``node`` as a learner.

        This makes pysyncobj drop the node's next index and match index. So it must be called before the entry that
        promotes the node to voter is appended.
        """
        if self._until.pop(node, None) is not None and self._is_up(node):
            self._library.disconnected(node, learner=True)
            self._library.connected(node)

    def detach_expired(self, now: float) -> None:
        for node in [node for node, until in self._until.items() if until <= now]:
            self.detach(node)

    def detach_all(self) -> None:
        for node in self.all():
            self.detach(node)


class _Joiner:
    """A learner (a peer that receives the log but has no vote) that will become a voter once it has caught up.

    Under load, a distant learner is always behind by the entries of one round trip, so counting missing entries is not
    enough. Its progress is also measured in *rounds* (thesis §4.2.1). A round ends when the learner has all entries
    that were committed when the round began.
    """

    def __init__(self, ticket: Ticket, commit_index: int, now: float) -> None:
        self.ticket = ticket
        self.progress_at = now
        self._match_index = 0
        self._sent_share = 0.0
        self._round_index = commit_index
        self._round_began_at = now
        self._last_round_s = FOREVER

    def note_log(self, match_index: int, commit_index: int, now: float) -> None:
        if match_index != self._match_index:
            self._match_index = match_index
            self.progress_at = now
        if match_index >= self._round_index:
            self._last_round_s = now - self._round_began_at
            self._round_index = commit_index
            self._round_began_at = now

    def note_snapshot(self, sent_share: float, now: float) -> None:
        """Record that the fraction ``sent_share`` of a snapshot has been sent to this learner.

        It counts as progress only if the fraction is higher than ever before, so a transfer that starts over does not
        count.
        """
        if sent_share > self._sent_share:
            self._sent_share = sent_share
            self.progress_at = now

    def round_s(self, now: float) -> float:
        """Return the duration of the learner's last catch-up round, or of the current one if that is already longer.

        A round ends when the learner has all entries that were committed when the round began.
        """
        return max(self._last_round_s, now - self._round_began_at)


@dataclass(slots=True)
class _Change:
    op: ChangeOp
    node: NodeId
    ticket: Ticket
    proposed: bool = False


class Changes:
    """Carries out a leader's changes of the voters. New nodes catch up concurrently, and become voters one at a time.

    The callback ``progress()`` returns the leader's view of its peers. The callback ``finish(ticket, error or None)``
    records an outcome, which is delivered after the node's next commit to disk.
    """

    def __init__(
        self,
        me: NodeId,
        log: Log,
        library: Library,
        learners: Learners,
        options: Options,
        progress: Callable[[], Mapping[NodeId, PeerProgress]],
        finish: Callable[[Ticket, DkvError | None], None],
    ) -> None:
        self._me = me
        self._log = log
        self._library = library
        self._learners = learners
        self._options = options
        self._progress = progress
        self._finish = finish
        self._joiners: dict[NodeId, _Joiner] = {}
        self._change: _Change | None = None

    @property
    def is_pending(self) -> bool:
        """Whether a change of the voters is being committed. A new node that is still catching up does not count."""
        return self._change is not None

    @property
    def node(self) -> NodeId | None:
        """The node that the current membership change adds or removes.

        If no change is being committed, this is the new node that has been catching up the longest, or None if there is
        none.
        """
        return next(iter(self._joiners), None) if self._change is None else self._change.node

    def begin(self, op: ChangeOp, node: NodeId, ticket: Ticket, now: float) -> None:
        """Start to add ``node`` as a voter, or to remove it. Removing a node that is still catching up cancels its
        addition.
        """
        is_joiner = op == "add" and node not in self._log.voters
        refusal = self._refusal(op, node, is_joiner)
        if refusal is not None:
            self._finish(ticket, MembershipRefused(refusal))
            return
        if node in self._joiners:
            self._give_up(node, f"{node} was still catching up when another change of its membership came.")
            self._learners.attach(node, now + self._options.farewell_s)
        if is_joiner:
            self._joiners[node] = _Joiner(ticket, self._library.commit_index, now)
        else:
            self._change = _Change(op, node, ticket)
            self._is_in_log(self._change)

    def _refusal(self, op: ChangeOp, node: NodeId, is_joiner: bool) -> str | None:
        if self._change is not None and (node == self._change.node or not is_joiner):
            return f"Another change of the members is under way ({self._change.op} {self._change.node}); try again."
        if op == "rem" and node == self._me:
            return "The leader cannot be removed; transfer its leadership first."
        if op == "rem" and self._log.voters == (node,):
            return "The last voter cannot leave: no node would hold the data."
        return None

    def step(self, now: float) -> None:
        """Check the progress of the nodes that are being added, and propose the next voter change if it is ready.

        Call this once per tick.
        """
        self._learners.detach_expired(now)
        if self._joiners:
            self._follow_joiners(now)
        change = self._change
        if change is None or change.proposed or self._is_in_log(change):
            return
        self._learners.detach(change.node)
        change.proposed = True
        self._library.propose(encode_change(change.op, change.node), self._proposed(change, now))

    def note_snapshots(self, sent_share: Callable[[NodeId], float], now: float) -> None:
        for node, joiner in self._joiners.items():
            joiner.note_snapshot(sent_share(node), now)

    def deposed(self) -> None:
        """Fail all changes with an unknown outcome, since the next leader may still carry them out."""
        tickets = [joiner.ticket for joiner in self._joiners.values()]
        if self._change is not None:
            tickets.append(self._change.ticket)
        self._joiners = {}
        self._change = None
        self._learners.detach_all()
        for ticket in tickets:
            self._finish(ticket, LeadershipLost("The leader was deposed while it changed the members."))

    def _is_in_log(self, change: _Change) -> bool:
        """Return whether the voters in the log already reflect ``change``. If that is also committed, report success.

        Success cannot be reported before the commit, because an uncommitted entry may still be overwritten.
        """
        if (change.op == "add") != (change.node in self._log.voters):
            return False
        if self._log.voters == self._log.voters_at(self._library.commit_index):
            self._change = None
            self._finish(change.ticket, None)
        return True

    def _follow_joiners(self, now: float) -> None:
        peers = self._progress()
        for node, joiner in list(self._joiners.items()):
            self._learners.attach(node)
            peer = peers.get(node, _UNLINKED)
            joiner.note_log(peer.match_index, self._library.commit_index, now)
            if self._change is None and self._has_caught_up(joiner, peer, now):
                del self._joiners[node]
                self._change = _Change("add", node, joiner.ticket)
            elif now - joiner.progress_at > self._options.learner_patience_s:
                self._give_up(node, f"{node} did not catch up: it stopped making progress. It has no vote.")
                self._learners.detach(node)

    def _has_caught_up(self, joiner: _Joiner, peer: PeerProgress, now: float) -> bool:
        timeout_s = self._options.election_timeout_min_s
        # While the log is short or idle, the distance alone would let a dead node pass.
        if not peer.match_index or not peer.answered_within(timeout_s):
            return False
        return peer.is_near(self._library.commit_index - CAUGHT_UP_ENTRIES) or joiner.round_s(now) < timeout_s

    def _give_up(self, node: NodeId, why: str) -> None:
        self._finish(self._joiners.pop(node).ticket, MembershipRefused(why))

    def _proposed(self, change: _Change, now: float) -> Callable[[Any, int], None]:
        def done(_: Any, reason: int) -> None:
            if change is not self._change:
                return
            if reason == FAIL_REASON.REQUEST_DENIED:  # this term's first entry is not committed yet
                change.proposed = False
                if change.op == "add":  # The node may fail before the next attempt, so it is judged again.
                    self._change = None
                    self.begin("add", change.node, change.ticket, now)
                return
            self._change = None
            if reason != FAIL_REASON.SUCCESS:
                self._finish(change.ticket, LeadershipLost("The change of the members was overruled by a new leader."))
                return
            if change.op == "rem":
                self._learners.attach(change.node, now + self._options.farewell_s)
            self._finish(change.ticket, None)

        return done
