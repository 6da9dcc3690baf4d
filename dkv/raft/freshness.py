"""Tells how current a replica is: whether it has a leader, and how old its applied state may be.

The answers are estimates from the times of the last messages. Linearizable reads do not depend on them.
"""

from collections.abc import Collection
from typing import Any

from dkv.raft.contracts import NodeId
from dkv.raft.election import Elections, is_majority
from dkv.raft.follower import Follower
from dkv.raft.leader import Leader
from dkv.raft.library import Library
from dkv.raft.log import Log
from dkv.raft.options import Options
from dkv.runtime.clock import Clock


class Freshness:
    """Estimates how up to date one replica is: whether it has a leader, and how old its applied state may be.

    The replica keeps ``ticked_at`` set to the time of its last tick. ``up`` holds the peers to which it has an outbound
    link.
    """

    def __init__(
        self,
        *,
        me: NodeId,
        log: Log,
        library: Library,
        elections: Elections,
        follower: Follower[Any],
        leadership: Leader,
        up: Collection[NodeId],
        clock: Clock,
        options: Options,
    ) -> None:
        self._me = me
        self._log = log
        self._library = library
        self._elections = elections
        self._follower = follower
        self._leadership = leadership
        self._up = up
        self._clock = clock
        self._options = options
        self._stored_commit_index = log.commit_index
        self._opened_at = clock.now()
        self.ticked_at = self._opened_at
        self.confirmation_s_max = options.check_quorum_s + 3 * options.heartbeat_s
        """The maximum time that a leader can take to answer a follower's request for a read index.

        A leader that cannot confirm its leadership within this time has stepped down and stopped sending.
        """

    @property
    def leader(self) -> NodeId | None:
        """The current leader, or None if its messages have stopped arriving. All code that reports a leader uses this.

        pysyncobj's own value can be stale: it keeps a term's leader until the next term begins, and without a majority
        that never happens.

        On the leader itself, the value is None if its Raft loop has stalled, as on a full disk. It sends nothing then,
        so the other nodes have presumably stopped following it.
        """
        now = self._clock.now()
        if self._library.is_leader:
            has_stalled = now - self.ticked_at > self._options.check_quorum_s
            return None if has_stalled and self._log.voters != (self._me,) else self._me
        return self._library.leader if self._elections.hears_leader(now) else None

    @property
    def expects_leader(self) -> bool:
        """Whether a leader is likely to be elected soon, so that a request should wait for one.

        Two conditions must hold. This replica has links to a majority of the voters. And it has not been without a
        leader for longer than an election normally takes, allowing for one split vote.
        """
        silent_s = self._clock.now() - self._follower.heard_at
        is_recent = self.leader is not None or silent_s < 2 * self._options.election_timeout_max_s
        return is_recent and is_majority({self._me, *self._up}, self._log.voters)

    def is_election_overdue(self, since: float) -> bool:
        """Return whether this replica has had no leader for longer than an election takes, allowing for one split vote.

        Time before ``since``, or before the replica was opened, does not count.
        """
        silent_s = self._clock.now() - max(self._follower.heard_at, self._opened_at, since)
        return self.leader is None and silent_s >= 2 * self._options.election_timeout_max_s

    def led_until(self, now: float) -> float:
        """Return the time until which this replica assumes that its group has a working leader.

        A working leader is one that is in contact with a majority. The time moves forward with each message that
        confirms this.
        """
        if self._library.is_leader:
            heard_at = self._leadership.majority_heard_at(self._me, now)
        else:
            heard_at = self._elections.leader_heard_at
        # A majority replies to heartbeats at least twice in ``check_quorum_s``.
        return heard_at + max(self._options.election_timeout_min_s, self._options.check_quorum_s / 2)

    @property
    def has_loaded(self) -> bool:
        """Whether this replica has applied all entries up to the commit index that it found on its disk at startup."""
        return self._library.applied_index >= self._stored_commit_index

    @property
    def has_caught_up(self) -> bool:
        """Whether this replica has caught up since it started.

        A follower must have applied the first commit index that it received from a leader. A leader must have applied
        its own commit index.
        """
        if self._leadership.can_serve_reads:
            return self._library.applied_index >= self._library.commit_index
        return 0 <= self._follower.first_commit_index <= self._library.applied_index

    @property
    def state_age_s(self) -> float:
        """An estimate of how many seconds the applied state may be out of date. It is 0 on a working leader.

        On a follower, take the newest commit index that has been fully applied. The age is the time since that index
        arrived from the leader.
        """
        library = self._library
        now = self._clock.now()
        if not library.is_leader or self._log.term_at(library.applied_index) != library.term:  # A new leader may lag.
            return now - self._follower.lag.current_at(library.applied_index)
        worked_at = now if self.leader == self._me else self.ticked_at
        return now - min(worked_at, self.votes_refused_until(now))

    def votes_refused_until(self, now: float) -> float:
        """Return the time until which no other node can replace this leader.

        A voter refuses to vote for the minimum election timeout after it has heard from its leader. The result is
        computed from the voters' last replies, as the time until which a majority of them still refuses.
        """
        return self._leadership.majority_heard_at(self._me, now) + self._options.election_timeout_min_s

    @property
    def current_at(self) -> float:
        """The time as of which this replica is up to date: all writes acknowledged before it have been applied here.

        This is an estimate, which is too optimistic if the leader's messages were delayed in the network.
        """
        age_s = self.state_age_s
        heard_at = self._clock.now() - age_s
        if self._leadership.can_serve_reads:
            return heard_at
        return min(heard_at, self._follower.lag.backlog_since) - self._stale_leader_window_s()

    def _stale_leader_window_s(self) -> float:
        """Return how long this replica might keep following a leader that the other voters have already replaced."""
        options = self._options
        voters = self._log.voters
        others = len(voters) - 1 - (self._me in voters)
        if 2 * others <= len(voters):
            return 0.0
        return options.check_quorum_s + options.heartbeat_s - options.election_timeout_min_s
