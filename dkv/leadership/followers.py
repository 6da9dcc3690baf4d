"""Queries the health of a leader's followers, and turns the answers into candidates for ``best_successor``.

Each follower gets two requests in parallel, both of which older dkv versions also support. ``/readyz`` shows whether
the follower is stopping or low on disk space. Its ``NodeReport`` shows whether it is slow or has broken links. If an
answer is missing, the corresponding facts are treated as unknown.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from dkv.cluster.member_queries import Call, failed_checks
from dkv.cluster.membership import LIVE_S, Membership
from dkv.directory import Directory
from dkv.errors import DkvError
from dkv.placement.reports import NodeReport
from dkv.placement.successor import Candidate
from dkv.raft.contracts import NodeId
from dkv.raft.replica import Replica
from dkv.raft.status import ReplicaStatus
from dkv.runtime.clock import Clock

ASK_S: Final = 0.3
"""How long a leader waits for its followers' answers. A healthy node takes one or two round trips."""


class Answer(NamedTuple):
    """A follower's health: the ``/readyz`` checks that it fails, and its ``NodeReport``.

    Each field is None if that answer did not arrive in time.
    """

    failed_checks: Collection[str] | None = None
    report: NodeReport | None = None

    @property
    def has_arrived(self) -> bool:
        return self.failed_checks is not None or self.report is not None

    @property
    def is_ready(self) -> bool:
        return self.failed_checks is not None and not self.failed_checks


@dataclass(frozen=True, slots=True, kw_only=True)
class Followers:
    """Queries the health of the followers in the Raft groups that this node leads.

    The callback ``is_up`` says whether the link to a node is up. The callback ``unstable`` returns the nodes that this
    node has seen fail and recover repeatedly (*flapping*).
    """

    directory: Directory
    membership: Membership
    call: Call
    ask_for_report: Callable[[NodeId, float], Awaitable[NodeReport]]
    is_up: Callable[[NodeId], bool]
    unstable: Callable[[], Collection[NodeId]]
    clock: Clock

    def live(self, replica: Replica[Any]) -> list[NodeId]:
        """Return the voters that have recently answered this leader, with the most up-to-date log first.

        Ties are ordered by descending name.
        """
        peers = replica.status().peers
        voters = [node for node in replica.voters if node in peers and self.is_up(node)]
        live = [node for node in voters if peers[node].answered_within(LIVE_S)]
        return sorted(live, key=lambda node: (peers[node].match_index, node), reverse=True)

    async def ask(self, nodes: Collection[NodeId], readiness_timeout_s: float = ASK_S) -> dict[NodeId, Answer]:
        """Request the ``/readyz`` result and the ``NodeReport`` of all ``nodes`` in parallel, and return them
        by node.
        """
        now = self.clock.now()
        checks, reports = await asyncio.gather(
            asyncio.gather(*(self._failed_checks(node, now + readiness_timeout_s) for node in nodes)),
            asyncio.gather(*(self._report(node, now + ASK_S) for node in nodes)),
        )
        return dict(zip(nodes, map(Answer, checks, reports), strict=True))

    async def _failed_checks(self, node: NodeId, deadline: float) -> Collection[str] | None:
        member = self.directory.find(node)
        return None if member is None else await failed_checks(self.call, member.rest, deadline)

    async def _report(self, node: NodeId, deadline: float) -> NodeReport | None:
        try:
            return await self.ask_for_report(node, deadline)
        except DkvError:
            return None

    def candidates(
        self, replica: Replica[Any], nodes: Collection[NodeId], answers: Mapping[NodeId, Answer]
    ) -> list[Candidate]:
        """Describe the ``nodes`` as successors in the replica's group.

        They keep their order, except that those whose answer is missing come last.
        """
        status = replica.status()
        pairs = [(node, answers.get(node, Answer())) for node in nodes]
        pairs.sort(key=lambda pair: not pair[1].has_arrived)
        return [self._candidate(node, answer, status) for node, answer in pairs]

    def _candidate(self, node: NodeId, answer: Answer, status: ReplicaStatus) -> Candidate:
        # A distant follower's answers come too late, but a reply in Raft during the wait shows that it has not frozen.
        peer = status.peers.get(node)
        has_replied = peer is not None and peer.answered_within(ASK_S) and self.is_up(node)
        failed = answer.failed_checks or ()
        report = answer.report or NodeReport("", True, {}, {})
        return Candidate(
            node,
            has_answered=answer.has_arrived or has_replied,
            is_staying="running" not in failed and not self.membership.is_being_removed(node),
            is_caught_up=node in status.caught_up,
            has_disk_space="disk" not in failed and report.is_fit,  # A report does not say why a node is unfit.
            cut_links=len(report.cut),
            is_steady=not (report.is_slow or report.had_cut_link or node in self.unstable()),
        )
