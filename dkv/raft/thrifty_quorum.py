"""Lets a busy leader leave its slower followers out of most rounds of appends or read probes.

A commit or a read needs only a majority, and handling a round costs each follower far more than the commands in the
round. So a leader that sends rounds in quick succession sends them only to the followers that answered the last rounds
first. It sends to all followers once every ``Options.spare_s``. Paxos calls that being thrifty. To a follower that is
left out, this looks like a link with a delay of ``spare_s``, so safety does not depend on this file.

Invariant: a follower that was left out gets a message by the time ``ThriftyQuorum.due``. That time comes soon once
rounds stop reaching a majority. So a follower that stalls delays only one round, and is replaced by the follower that
answers instead. Also, all followers catch up soon after the last write.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.options import Options
from dkv.runtime.clock import NEVER

FULL_ROUND_SHARE: Final = 0.75
"""A round goes to all followers if this fraction of ``spare_s`` has passed since the last such round. That saves an
extra round just for the followers that were left out.
"""
STALL_SHARE: Final = 0.25
"""The leader sends to all followers if no round has reached a majority for this fraction of ``spare_s``."""


class ThriftyQuorum:
    """Chooses the followers for one kind of round: appends, or read probes."""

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
        """Begin a round. Returns the followers that make a majority with the leader, or None to send to all.

        ``counted`` is a follower that counts towards the majority already.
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
        """Record that a majority has answered a round. This postpones the message to the followers that were
        left out.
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
