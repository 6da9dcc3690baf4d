"""Changes the voters one at a time, and lets a new voter catch up as a learner first (thesis §4.1, §4.2.1).

Single-server changes are safe only if the next one begins after the last one is committed, and only after the leader
has committed an entry of its own term (the erratum to thesis §4.1). pysyncobj's check of the first condition never
takes effect, so it is made here. Its check of the second works, and a change that it refuses is proposed again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from dkv.errors import DkvError, LeadershipLost, MembershipRefused
from dkv.raft.configuration import ChangeOp, encode_change
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.library import Library
from dkv.raft.log import Log
from dkv.raft.options import Options
from dkv.raft.pysyncobj_engine import FAIL_REASON

CAUGHT_UP_ENTRIES: Final = 8
"""A learner counts as caught up within this many entries of the commit index. That is a few rounds of appends, so it
gets the rest before its promotion is committed.
"""

FOREVER: Final = float("inf")


class Learners:
    """The peers that get the log but have no vote: new nodes until they are voters, and removed voters for a while.

    To pysyncobj they are read-only nodes, which it never counts. pysyncobj keeps a single list of connections, so a
    peer is attached either as a learner or as a voter.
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
        """Stop treating ``node`` as a learner. Call this before appending its promotion, because it makes pysyncobj
        drop the node's next and match indexes.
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


@dataclass(slots=True)
class _Change:
    op: ChangeOp
    node: NodeId
    ticket: Ticket
    match_index: int
    progress_at: float
    proposed: bool = False
    sent_share: float = 0.0


class Changes:
    """Carries out the leader's change of the voters, of which there is at most one at a time.

    ``finish(ticket, error or None)`` records the outcome, which is delivered after the node's next commit to disk.
    """

    def __init__(
        self,
        me: NodeId,
        log: Log,
        library: Library,
        learners: Learners,
        options: Options,
        finish: Callable[[Ticket, DkvError | None], None],
    ) -> None:
        self._me = me
        self._log = log
        self._library = library
        self._learners = learners
        self._options = options
        self._finish = finish
        self._change: _Change | None = None

    @property
    def is_pending(self) -> bool:
        return self._change is not None

    @property
    def node(self) -> NodeId | None:
        return None if self._change is None else self._change.node

    def begin(self, op: ChangeOp, node: NodeId, ticket: Ticket, now: float) -> None:
        """Start to add or remove ``node``. Refuses a second change, and the removal of the leader or the last voter.

        A removal cancels an addition whose learner is still catching up, because that learner may be dead.
        """
        refusal = self._refusal(op, node)
        if refusal is not None:
            self._finish(ticket, MembershipRefused(refusal))
            return
        if self._change is not None:
            self._give_up(f"{self._change.node} was still catching up when another change of the members came.")
        self._change = _Change(op, node, ticket, match_index=0, progress_at=now)
        self._is_in_log(self._change)

    def _refusal(self, op: ChangeOp, node: NodeId) -> str | None:
        joining = self._change is not None and not self._change.proposed
        if self._change is not None and not (op == "rem" and joining):
            return f"Another change of the members is under way ({self._change.op} {self._change.node}); try again."
        if op == "rem" and node == self._me:
            return "The leader cannot be removed; transfer its leadership first."
        if op == "rem" and self._log.voters == (node,):
            return "The last voter cannot leave: no node would hold the data."
        return None

    def step(self, now: float) -> None:
        """Propose the pending change once it is ready, or give it up if its learner makes no progress. Call once per
        tick.
        """
        self._learners.detach_expired(now)
        change = self._change
        if change is None or change.proposed:
            return
        if self._is_in_log(change):
            return
        if change.op == "add" and not self._has_caught_up(change, now):
            if now - change.progress_at > self._options.learner_patience_s:
                self._give_up(f"{change.node} did not catch up: nothing was heard of it for a while. It has no vote.")
            return
        self._learners.detach(change.node)
        change.proposed = True
        self._library.propose(encode_change(change.op, change.node), self._proposed(change, now))

    def note_snapshot(self, sent_share: float, now: float) -> None:
        """Count it as progress if the learner has got further in a snapshot than before. Starting over does not."""
        if self._change is not None and sent_share > self._change.sent_share:
            self._change.sent_share = sent_share
            self._change.progress_at = now

    def deposed(self) -> None:
        """Fail the pending change with an unknown outcome, since the next leader may still commit it."""
        change, self._change = self._change, None
        self._learners.detach_all()
        if change is not None:
            self._finish(change.ticket, LeadershipLost("The leader was deposed while it changed the members."))

    def _is_in_log(self, change: _Change) -> bool:
        """Whether the log's voters already reflect the change. If they are also committed, report the change's success.

        Success cannot be reported earlier, because an uncommitted entry may still be overwritten.
        """
        if (change.op == "add") != (change.node in self._log.voters):
            return False
        if self._log.voters == self._log.voters_at(self._library.commit_index):
            self._change = None
            self._finish(change.ticket, None)
        return True

    def _has_caught_up(self, change: _Change, now: float) -> bool:
        self._learners.attach(change.node)
        match_index = self._library.match_indexes().get(change.node, 0)
        if match_index != change.match_index:
            change.match_index = match_index
            change.progress_at = now
        # 0 means that the learner has never answered. While the log is short, the distance alone would let a dead node
        # pass.
        return match_index > 0 and match_index >= self._library.commit_index - CAUGHT_UP_ENTRIES

    def _give_up(self, why: str) -> None:
        change, self._change = self._change, None
        assert change is not None, "a membership change is given up, but none is under way"
        self._learners.detach(change.node)
        self._finish(change.ticket, MembershipRefused(why))

    def _proposed(self, change: _Change, now: float) -> Callable[[Any, int], None]:
        def done(_: Any, reason: int) -> None:
            if change is not self._change:
                return
            if reason == FAIL_REASON.REQUEST_DENIED:  # this term's first entry is not committed yet
                change.proposed = False
                return
            self._change = None
            if reason != FAIL_REASON.SUCCESS:
                self._finish(change.ticket, LeadershipLost("The change of the members was overruled by a new leader."))
                return
            if change.op == "rem":
                self._learners.attach(change.node, now + self._options.farewell_s)
            self._finish(change.ticket, None)

        return done
