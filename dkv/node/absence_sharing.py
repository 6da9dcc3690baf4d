"""Sends the followers the leader's record of how long each member has been unreachable (``Absences``).

A new leader can then continue from that record, so a change of leader does not delay the removal of a dead member.
Nothing is sent while no member is missing. Older dkv versions answer that they do not support the request.
"""

import asyncio
from typing import Final

from dkv.cluster.absences import Absences
from dkv.raft.contracts import NodeId
from dkv.sharding.routing import Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import outcomes

INTERVAL_S: Final = 1.0
"""The pause between two rounds of sending the list of missing members to the followers, and each round's timeout.

It is short enough that several rounds may fail before the followers' copy expires (``absences.VALID_S``).
"""


class MissingMembers(Request, frozen=True):
    """A message in which the leader of ``term`` reports for how long each missing member has been unreachable."""

    term: int
    durations_s: dict[NodeId, float]


class AbsenceSharing:
    """Shares the leader's record of missing members with the followers. It runs on each node with
    ``--cluster-size``.
    """

    def __init__(self, absences: Absences, routing: Routing) -> None:
        self._absences = absences
        self._home = routing.home.replica
        self._rpc = routing.rpc
        self._clock = routing.clock
        self._rpc.serve(MissingMembers, self._on_missing_members)

    async def run(self) -> None:
        sent: dict[NodeId, float] = {}
        while True:
            await asyncio.sleep(INTERVAL_S)
            now = self._clock.now()
            if not self._home.is_leader:
                self._absences.forget_if_outdated(now)
            elif sent or self._absences.durations_s(now):
                sent = self._absences.durations_s(now)
                await self._send(MissingMembers(self._home.term, sent), now + INTERVAL_S)

    async def _send(self, request: MissingMembers, deadline: float) -> None:
        followers = self._home.status().peers
        await outcomes({node: self._rpc.ask(node, request, type(None), deadline) for node in followers})

    async def _on_missing_members(self, request: MissingMembers, deadline: float) -> None:
        if request.term == self._home.term:
            self._absences.adopt(request.durations_s, self._clock.now())
