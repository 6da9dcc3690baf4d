"""Transfers leaderships, after checking the health of the followers that could take over.

There are several reasons for a transfer, such as a stop or a full disk. For each reason, this module defines which
followers are eligible, which one is preferred, and the timeout.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

from dkv.errors import DkvError
from dkv.leadership.followers import Answer, Followers
from dkv.placement.successor import Candidate, best_successor
from dkv.raft.contracts import NodeId
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.runtime.clock import Clock
from dkv.sharding.tasks import outcomes

TRANSFER_S: Final = 2.0
"""The timeout for a leadership transfer. Raft itself abandons a transfer after an election timeout (at most 1.2 s)."""

READINESS_S: Final = 2.0
"""How long a leader with a nearly full disk waits for its followers to answer ``/readyz``.

It hands over only to a node that has passed that check. With a shorter timeout it would find no successor at a distant
site.
"""

log = logging.getLogger(__name__)


class Transfers:
    """Transfers the leaderships of this node's Raft groups to other nodes. The methods raise ``DkvError``.

    ``home`` is this node's replica of Raft group 1, the *home* group.
    """

    def __init__(self, host: Host, home: Replica[Any], followers: Followers, clock: Clock) -> None:
        self._host = host
        self._home = home
        self._followers = followers
        self._clock = clock

    async def for_operator(self, target: NodeId | None, deadline: float) -> None:
        """Transfer the leadership of Raft group 1 (the *home* group) at an operator's request.

        Writes that are in progress finish first. The new leader is ``target``, or the best follower if ``target`` is
        None.
        """
        if target is None:
            answers = await self._followers.ask(self._followers.live(self._home))
            target = self._any_successor(self._home, answers)
        await self._host.transfer(self._home.group, target, deadline, drains=True)

    async def before_stop(self) -> None:
        """Transfer all of this node's leaderships before it stops. Raft group 1 (the *home* group) is transferred last.

        A failed transfer raises no error, because the group then holds an ordinary election after the stop.
        """
        home = self._home
        live = {node for replica in self._host.leaders() for node in self._followers.live(replica)}
        answers = await self._followers.ask(sorted(live))

        async def transfer(replica: Replica[Any]) -> None:
            successor = self._any_successor(replica, answers)
            await self._host.transfer(replica.group, successor, self._clock.now() + TRANSFER_S)

        others = [replica for replica in self._host.leaders() if replica is not home and replica.status().caught_up]
        await outcomes({replica.group: transfer(replica) for replica in others})
        if home.is_leader and len(home.voters) > 1:
            try:
                await transfer(home)
            except DkvError as error:
                log.warning("leadership transfer failed: %s", error)

    async def before_leave(self, deadline: float) -> None:
        """Before this node leaves the cluster, transfer its leadership of the home group (group 1).

        Nothing is transferred if all followers are also leaving or stopping.
        """
        answers = await self._followers.ask(self._followers.live(self._home))
        if successor := best_successor(each for each in self._live(self._home, answers) if each.is_staying):
            await self._host.transfer(self._home.group, successor, deadline)

    async def for_low_disk(self) -> NodeId | None:
        """Transfer the leadership of the home group (group 1) away from this node, whose disk is nearly full.

        The new leader must be a voter that passes ``/readyz``. Returns that voter, or None if there is none.
        """
        home = self._home
        # Not only the live voters: a leader whose disk is full reads no replies of Raft.
        answers = await self._followers.ask([node for node in home.voters if node != home.me], READINESS_S)
        ready = [node for node, answer in answers.items() if answer.is_ready]
        peers = home.status().peers
        ready.sort(key=lambda node: peers[node].match_index if node in peers else 0, reverse=True)
        if successor := best_successor(self._followers.candidates(home, ready, answers)):
            await self._host.transfer(home.group, successor, self._clock.now() + TRANSFER_S)
        return successor

    async def before_replica_moves(self, replica: Replica[Any], wanted: Sequence[NodeId], deadline: float) -> None:
        """Transfer a Raft group's leadership away from this node, before this node's replica is moved elsewhere.

        ``wanted`` lists the voters that the group should have after the move. The new leader is one of them that has
        caught up, preferably the newest.
        """
        caught_up = replica.status().caught_up
        nodes = [node for node in reversed(wanted) if node in caught_up]
        answers = await self._followers.ask(nodes)
        if replica not in self._host.leaders():  # It may even have been closed meanwhile.
            return
        if successor := best_successor(self._followers.candidates(replica, nodes, answers)):
            await self._host.transfer(replica.group, successor, deadline)

    def _live(self, replica: Replica[Any], answers: Mapping[NodeId, Answer]) -> list[Candidate]:
        return self._followers.candidates(replica, self._followers.live(replica), answers)

    def _any_successor(self, replica: Replica[Any], answers: Mapping[NodeId, Answer]) -> NodeId | None:
        """Choose the best responsive follower as the next leader.

        A follower that is stopping or leaving is chosen only if all of them are. If the result is None, Raft transfers
        the leadership to the first follower that catches up.
        """
        live = self._live(replica, answers)
        staying = [each for each in live if each.is_staying]
        return best_successor(staying or live)
