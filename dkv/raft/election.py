"""Leader election: the randomised timer (Raft §5.2), pre-vote (thesis §9.6) and leader stickiness (thesis §4.2.3).

pysyncobj counts the votes and decides the election. This module adds what pysyncobj lacks: pre-vote, stickiness,
counting only one vote per voter, and notifying a deposed leader that its term is over.

Stickiness means that a node refuses votes and pre-votes if it has received a message from a leader within the minimum
election timeout. So a node that receives nothing, was paused or was removed cannot depose a working leader.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from dkv.raft.contracts import NodeId
from dkv.raft.guard import Guard
from dkv.raft.library import Library
from dkv.raft.log import Log, LogPosition
from dkv.raft.membership_change import Learners
from dkv.raft.messages import HigherTerm, Message, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from dkv.raft.options import Options
from dkv.runtime.clock import Clock

if TYPE_CHECKING:
    import random


QUICK_DIVISOR = 4
QUICK_TRIES = 3
"""How many election attempts use a shortened timeout after the leader's process has closed its links.

All followers then become candidates at about the same time, so the vote may be split, and a fast retry is needed. The
shortened timeout is the normal one divided by ``QUICK_DIVISOR`` (4). That is still many round trips on any network that
dkv is designed for.
"""

SILENCE_SHARE = 0.75
"""How long a leader may receive nothing before it assumes that its incoming links are broken.

The value is a fraction of ``check_quorum_s``. The resulting time is twice the longest interval between an idle
follower's replies. Time in which the leader's process was paused does not count.
"""


def is_majority(agreeing: Collection[NodeId], voters: Collection[NodeId]) -> bool:
    """Whether more than half of ``voters`` are in ``agreeing``. Non-voters do not count."""
    count = 0
    for node in voters:  # Each read asks this, and a generator would cost a frame of its own.
        count += node in agreeing
    return 2 * count > len(voters)


class Elections:
    """The election timer and the pre-vote round of one replica. Times are in seconds on the node's clock."""

    def __init__(self, options: Options, rng: random.Random, now: float) -> None:
        self._options = options
        self._rng = rng
        self.leader_heard_at = float("-inf")
        self._grants: set[NodeId] = set()
        self._quick_tries = 0
        self._may_defer = False
        self.pre_vote_term: int | None = None
        """The term that the running pre-vote round is for."""
        self.deadline = 0.0
        self.rearm(now)

    def rearm(self, now: float) -> None:
        """Restart the timer with a new random timeout."""
        low, high = self._options.election_timeout_min_s, self._options.election_timeout_max_s
        if self._quick_tries:
            low, high = low / QUICK_DIVISOR, high / QUICK_DIVISOR
        self.deadline = now + low + (high - low) * self._rng.random()

    def heard_leader(self, now: float) -> None:
        """Note a message from the current term's leader: cancel the pre-vote and restart the timer."""
        self.leader_heard_at = now
        self.pre_vote_term = None
        self._quick_tries = 0
        self._may_defer = False
        self.rearm(now)

    def voted(self, now: float) -> None:
        """Record that this node has voted for another node.

        This cancels its own pre-vote and restarts its election timer, so that it does not compete with that candidate.
        """
        self.pre_vote_term = None
        self.rearm(now)

    def lost_leader(self, now: float) -> None:
        """React to the leader having closed its connection, which suggests that its process has died.

        This node no longer refuses to vote for other candidates, and shortens its own election timer.
        """
        self.leader_heard_at = float("-inf")
        self._quick_tries = QUICK_TRIES
        self._may_defer = True
        self.deadline = min(self.deadline, now + self._options.leader_lost_jitter_s * self._rng.random())

    def defer_to_rival(self, now: float) -> None:
        """Cancel this node's pre-vote and postpone its election, so that another candidate can win.

        When the leader's connection closes (``lost_leader``), all followers campaign at once, and could split the vote.
        A node gives way only once, because the other candidate may never win: it may be able to send but not to
        receive.
        """
        if self._may_defer:
            self._may_defer = False
            self.pre_vote_term = None
            self.deadline = now + self._options.election_timeout_min_s / QUICK_DIVISOR

    def hears_leader(self, now: float) -> bool:
        """Return whether a message from the leader arrived within the maximum election timeout.

        If not, this node reports that it knows no leader.
        """
        return now - self.leader_heard_at < self._options.election_timeout_max_s

    def refuses_votes(self, now: float) -> bool:
        """Return whether this node refuses votes, because a leader's message arrived within the minimum election
        timeout.
        """
        return now - self.leader_heard_at < self._options.election_timeout_min_s

    def begin_pre_vote(self, term: int, me: NodeId, now: float) -> None:
        """Start a pre-vote round for ``term``, and restart the timer for the next try."""
        self.rearm(now)
        self._quick_tries = max(0, self._quick_tries - 1)
        self.pre_vote_term = term
        self._grants = {me}

    def granted(self, term: int, node: NodeId) -> None:
        """Count that ``node`` would vote for this replica in ``term``."""
        if term == self.pre_vote_term:
            self._grants.add(node)

    def pre_vote_won(self, voters: Collection[NodeId]) -> bool:
        """Return whether a majority has granted the pre-vote, so that the real election may begin.

        A result of True ends the pre-vote round, so later calls return False.
        """
        if self.pre_vote_term is None or not is_majority(self._grants, voters):
            return False
        self.pre_vote_term = None
        return True


class Candidate:
    """Starts a replica's elections and handles the messages about votes and terms, in every role.

    ``send(node, message)`` queues a message in the replica's ``Outbox``.
    """

    def __init__(
        self,
        *,
        me: NodeId,
        log: Log,
        library: Library,
        learners: Learners,
        guard: Guard,
        clock: Clock,
        rng: random.Random,
        options: Options,
        is_connected: Callable[[], bool],
        send: Callable[[NodeId, Message], None],
    ) -> None:
        self._me = me
        self._log = log
        self._library = library
        self._learners = learners
        self._guard = guard
        self._clock = clock
        self._options = options
        self._is_connected = is_connected
        self._send = send
        self.has_heard = False
        """Whether any message has arrived since the last ``step``. Setting a flag is cheaper than reading the clock."""
        self._heard_at = clock.now()
        self.hears_nobody = False
        """Whether this replica is a leader that has received nothing for so long that its incoming links seem broken.

        Such a leader stops sending appends. They might still reach the followers, and would keep them from electing a
        leader that works.
        """
        self._has_timeout_now = False
        self._transferred = False
        self.elections = Elections(options, rng, clock.now())
        if log.voters == (me,):
            self.elections.deadline = clock.now()  # A lone voter need not wait for a leader.

    @property
    def refuses_votes(self) -> bool:
        """Whether this replica refuses to vote, because it is the leader or has recently received a message
        from one.
        """
        return self._library.is_leader or self.elections.refuses_votes(self._clock.now())

    def step(self, now: float, last_tick_at: float) -> None:
        """Run the election timer. Call this before each pysyncobj tick.

        If the timer has expired, a pre-vote round starts. The real election starts once the pre-vote is won, or after a
        TimeoutNow message.
        """
        # A gap of over half the minimum election timeout since the last tick means that this node was paused. The
        # leader's messages may still be unread, so restart the timer. A lone voter is exempt: it was only busy loading
        # its state, and would wait a second for no reason.
        if now - last_tick_at > self._options.election_timeout_min_s / 2 and self._log.voters != (self._me,):
            self.elections.rearm(now)
            self._heard_at = now
        self._check_hearing(now)
        if self._library.is_leader or self._me not in self._log.voters:
            self._has_timeout_now = False
            return
        if now >= self.elections.deadline:
            self.elections.begin_pre_vote(self._library.term + 1, self._me, now)
            self._send_pre_votes()
        is_transfer, self._has_timeout_now = self._has_timeout_now, False
        if is_transfer or self.elections.pre_vote_won(self._log.voters):
            self._campaign(transferred=is_transfer)

    def _check_hearing(self, now: float) -> None:
        # Of one or two voters, no majority can do without the leader.
        if self.has_heard or not self._library.is_leader or len(self._log.voters) < 3:
            self.has_heard = False
            self._heard_at = now
            self.hears_nobody = False
        elif not self.hears_nobody and now - self._heard_at > SILENCE_SHARE * self._options.check_quorum_s:
            self.hears_nobody = True
            self._send_pre_votes()

    def _send_pre_votes(self) -> None:
        term = self._library.term
        last = self._log.last_position
        for voter in self._log.voters:
            if voter != self._me:
                self._send(voter, PreVote(term, term + 1, last.index, last.term))

    def heard_leader(self) -> None:
        """Note a message from the current term's leader."""
        self._transferred = False
        self.elections.heard_leader(self._clock.now())

    def on_pre_vote(self, sender: NodeId, request: PreVote) -> None:
        """Answer a pre-vote request, without changing this replica's term or vote.

        If the request comes from the current leader, that leader has stepped down or cannot receive messages. This
        replica then treats the leader as lost at once, instead of waiting for its election timeout.
        """
        if sender == self._library.leader and request.term >= self._library.term and self.refuses_votes:
            self.elections.lost_leader(self._clock.now())
        theirs = LogPosition(request.last_term, request.last_index)
        ours = self._log.last_position
        granted = request.next_term > self._library.term and theirs >= ours and not self.refuses_votes
        is_ahead = self.elections.pre_vote_term is None or theirs > ours or sender < self._me
        if granted and is_ahead and sender != self._library.leader:
            self.elections.defer_to_rival(self._clock.now())
        self._send(sender, PreVoteReply(self._library.term, request.next_term, granted))

    def on_pre_vote_reply(self, sender: NodeId, reply: PreVoteReply) -> None:
        if reply.term > self._library.term:
            self.on_higher_term(sender, reply.term)
        elif reply.granted and reply.next_term == self._library.term + 1:
            self.elections.granted(reply.next_term, sender)

    def on_request_vote(self, sender: NodeId, request: RequestVote) -> None:
        if request.transfer or not self.refuses_votes:
            self._library.deliver(sender, request)

    def on_vote(self, sender: NodeId, vote: Vote) -> None:
        if self._guard.accepts_vote(vote.term, sender, self._library.term):
            self._library.deliver(sender, vote)

    def on_timeout_now(self, sender: NodeId, message: TimeoutNow) -> None:
        if message.term == self._library.term and sender == self._library.leader:
            self._has_timeout_now = True

    def on_higher_term(self, sender: NodeId, term: int) -> None:
        """Adopt a higher term that ``sender`` reports, but only if the sender is a voter or a learner.

        Learners are included because a learner with a higher term would otherwise never follow this leader.
        """
        if term > self._library.term and (sender in self._log.voters or sender in self._learners):
            self._library.adopt_term(sender, term)

    def refuses_old(self, sender: NodeId, term: int) -> bool:
        """Return whether a message's ``term`` is outdated, and if so, send ``HigherTerm`` to its sender.

        pysyncobj would ignore such a message, so the sender would not learn of the newer term.
        """
        if term >= self._library.term:
            return False
        self._send(sender, HigherTerm(self._library.term))
        return True

    def sends(self, node: NodeId, message: RequestVote | Vote) -> None:
        """Send a vote or a vote request that pysyncobj has produced.

        Sending a vote restarts the election timer. A vote request gets the ``transfer`` flag if the previous leader
        asked for this election.
        """
        if isinstance(message, Vote):
            self.elections.voted(self._clock.now())
        else:
            message = RequestVote(message.term, message.last_index, message.last_term, self._transferred)
        self._send(node, message)

    def _campaign(self, *, transferred: bool) -> None:
        # Without a link the library would postpone the election, and hold it whenever a link comes back.
        if self._is_connected() or self._log.voters == (self._me,):
            self._transferred = transferred
            self._library.campaign()
