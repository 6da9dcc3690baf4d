"""Lets a busy leader leave its slower followers out of most rounds of messages, which Paxos calls being thrifty.

A round is one append, or one probe that confirms leadership for reads, sent to the followers. It needs replies from
only a majority, and its fixed cost at each follower is far greater than the cost of the commands in it. So a leader
that sends rounds in quick succession sends them only to the followers that replied first in the last rounds. It sends
to all followers once every ``Options.spare_s``. To a follower that is left out, this looks like a link with a delay of
``spare_s``, so Raft's safety does not depend on this module.

Invariant: a follower that was left out is sent a message no later than the time ``ThriftyQuorum.due``. That time is
reached soon after the last round that got a majority. So if a chosen follower stalls, only one round is delayed, and
the follower that replies instead takes its place. For the same reason, all followers catch up soon after the last
write.
"""

from collections.abc import Collection
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.options import Options
from dkv.runtime.clock import NEVER

FULL_ROUND_SHARE: Final = 0.75
"""A round of messages goes to all followers once this fraction of ``spare_s`` has passed since the last one that did.

A busy leader normally skips its slower followers, but must send to them every ``spare_s``. Including them a little
early avoids an extra round just for them.
"""
STALL_SHARE: Final = 0.25
"""If no round of messages gets a majority for this fraction of ``spare_s``, the leader sends to all followers.

``spare_s`` is the longest time for which a busy leader may skip its slower followers.
"""


class ThriftyQuorum:
    """Chooses the followers to which a busy leader sends each round of messages: just enough for a majority.

    One instance handles one kind of message, either appends or the probes that confirm leadership for reads.
    """

    def __init__(self, options: Options) -> None:
        # At most a heartbeat's period, because a follower that is left out misses heartbeats too.
        self._spare_s = min(options.spare_s, options.heartbeat_s)
        self._busy_rounds = options.busy_rounds
        self._gap_s = options.heartbeat_s / 2
        self._quickest: list[NodeId] = []
        self._rounds = 0
        self._round_at = self._everybody_at = -NEVER
        self.due = NEVER

    @property
    def is_busy(self) -> bool:
        return self._rounds >= self._busy_rounds and self._spare_s > 0

    @property
    def has_left_out(self) -> bool:
        """Whether a follower was left out of a round and has not been sent a message since."""
        return self.due < NEVER

    def begin(self, voters: Collection[NodeId], now: float, counted: NodeId | None = None) -> list[NodeId] | None:
        """Start a round of messages, and return the followers to send it to, or None to send it to all.

        The returned followers are the fastest ones, and just enough to form a majority with the leader. ``counted`` is
        a follower that already counts towards that majority.
        """
        self._rounds = self._rounds + 1 if now - self._round_at < self._gap_s else 0
        self._round_at = now
        if not self.is_busy or now - self._everybody_at >= self._spare_s * FULL_ROUND_SHARE:
            return None
        needed = len(voters) // 2 - (counted in voters)
        quickest = [node for node in self._quickest if node in voters and node != counted]
        return quickest[:needed] if len(quickest) >= needed else None

    def addressed(self, now: float, *, everybody: bool) -> None:
        if everybody:
            self._everybody_at = now
            self.due = NEVER
        else:
            self.due = min(self.due, self._due_after(now))

    def reached_majority(self, now: float) -> None:
        """Record that a majority has replied to a round of messages.

        The followers that the leader has skipped are then not needed yet, so the time to send to them (``due``) is
        postponed.
        """
        if self.has_left_out:
            self.due = self._due_after(now)

    def _due_after(self, now: float) -> float:
        return min(now + self._spare_s * STALL_SHARE, self._everybody_at + self._spare_s)

    def answered(self, node: NodeId) -> None:
        """Rank ``node`` as the fastest follower, because it answered before the round had reached a majority."""
        if not self._quickest or self._quickest[0] != node:
            self.lost(node)
            self._quickest.insert(0, node)

    def lost(self, node: NodeId) -> None:
        if node in self._quickest:
            self._quickest.remove(node)
