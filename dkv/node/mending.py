"""Makes a node with damaged data wait until it is safe to discard that data and rejoin the cluster.

``Node`` runs this instead of Raft. The node gossips like a new node, so that it finds members that have moved. It
accepts no Raft link, so it casts no vote and counts towards no majority. ``dkv.cluster.readmission`` decides when the
cluster no longer needs the node's data. The node then moves its data aside and proceeds like a node that has lost its
disk: it joins under a new identity, and the leader removes the former identity.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from dkv.cluster import identity as identities
from dkv.cluster import readmission
from dkv.cluster.discovery import Gossip, sightings
from dkv.cluster.member_queries import Call, current_nodes
from dkv.cluster.precedence import Nodes
from dkv.cluster.readmission import Former, Group, Others, Readmission, Step
from dkv.directory import MemberInfo
from dkv.errors import DkvError, Timeout, UnknownOutcome, Unreachable
from dkv.raft.storage.storage import marked_identity
from dkv.runtime.clock import Clock
from dkv.runtime.files import Files
from dkv.runtime.logs import Reminders

CALL_S: Final = 2.0
"""The timeout for one request. A healthy node answers in milliseconds. The leader takes half a second if it has to wait
for another node's report.
"""

POLL_INTERVAL_S: Final = 0.25
"""The pause between two rounds of requests. An election takes about a second."""

log = logging.getLogger(__name__)


class Permit(NamedTuple):
    """Permission for a damaged node to discard its ``identity`` and rejoin ``cluster`` as a new member.

    ``gossip`` holds the gossip addresses of the cluster's members.
    """

    cluster: str
    identity: str
    gossip: tuple[str, ...]


class _Shards(msgspec.Struct):
    """The field of ``GET /v1/shards`` that ``Mending`` reads."""

    groups: list[Group]


def former_self(name: str, directory: Path, files: Files) -> Former:
    """Return the node's identity and cluster before the damage, as far as the data directory still records them.

    Raises ``StartupError`` if the directory belongs to another node, or to a cluster that was replaced.
    """
    stored = marked_identity(directory, files)
    if stored is None:
        return Former(name)
    identity = identities.decode(stored, name, directory)
    return Former(name, identity.identity, identity.cluster)


class Mending:
    """Polls the other members on behalf of a node with damaged data, until that node may rejoin the cluster.

    ``what`` describes the damage. ``former`` holds the node's identity and cluster from before the damage. ``hints`` is
    the member list saved in its last run. ``waiting_for`` gives the reason why the node is still waiting.
    """

    def __init__(self, what: str, former: Former, hints: Sequence[MemberInfo], call: Call, clock: Clock) -> None:
        self.what = what
        self.former = former
        self.waiting_for = "it is asking the other members"
        self._hints = hints
        self._call = call
        self._clock = clock
        self._reminders = Reminders()

    async def wait_permit(self, gossip: Gossip) -> Permit | Step:
        """Wait until each of this damaged node's Raft groups has a healthy majority, and return the permission to
        rejoin.

        Returns ``Step.STOP`` instead if the cluster has removed this node, and ``Step.GO_ON`` if the damaged replica is
        no longer needed.
        """
        while True:
            nodes, others = await self._ask_around(gossip)
            found = readmission.unanswered(others)
            if nodes is not None:
                with suppress(DkvError, msgspec.ValidationError):
                    found = await self._judge(nodes, others)
                if found.step is Step.JOIN:
                    places = tuple(each.gossip.address for each in nodes.members if each.reachable and each.gossip)
                    return Permit(nodes.cluster, found.identity, places)
                if found.step is not Step.WAIT:
                    return found.step
            self.waiting_for = found.reason
            if self._reminders.is_due(found.reason, self._clock.now()):
                log.error("this node cannot repair itself yet: %s", found.reason)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _judge(self, nodes: Nodes, others: Others) -> Readmission:
        """Decide from the member list ``nodes`` whether this damaged node may rejoin, must wait or must stop.

        A decision to stop is made only from a member list that the leader has confirmed as current, because a deposed
        leader may not know of this node.
        """
        groups = await self._groups(nodes)
        found = readmission.judge(self.former, nodes, groups, others)
        if found.step is Step.STOP and nodes.leader is not None:
            nodes = await current_nodes(self._call, nodes.leader.rest, self._clock.now() + CALL_S)
            found = readmission.judge(self.former, nodes, groups, others)
        return found

    async def _ask_around(self, gossip: Gossip) -> tuple[Nodes | None, Others]:
        """Send ``GET /nodes`` to all known members, and return one answer and a summary of who answered.

        The answer is the leader's if there is one, and otherwise any member's. The summary says which members served
        the request, which refused it, and which did not answer. If a node of another cluster answers at a member's
        address, that member counts as not answering.
        """
        members = [*self._hints, *(seen.member for seen in sightings(gossip.members()) if seen.is_alive)]
        names = {member.rest: member.name for member in members if member.name != self.former.name}
        answers = dict(zip(names, await asyncio.gather(*map(self._nodes, names)), strict=True))
        ours = [
            each for each in answers.values() if isinstance(each, Nodes) and readmission.concerns(self.former, each)
        ]
        serving = {nodes.node for nodes in ours}
        refusing = {names[rest] for rest, each in answers.items() if isinstance(each, DkvError)} - serving
        best = max(ours, key=lambda nodes: nodes.is_leaders, default=None)
        known = {*names.values()} if best is None else {member.id for member in best.members} - {self.former.name}
        return best, Others(serving, refusing & known, known - serving - refusing)

    async def _nodes(self, rest: str) -> Nodes | DkvError | None:
        """Return the node's answer to ``GET /nodes`` or its error response; None if neither came."""
        try:
            return msgspec.convert(await self._call(rest, "GET", "/nodes", None, self._clock.now() + CALL_S), Nodes)
        except Unreachable, Timeout, UnknownOutcome, msgspec.ValidationError:
            return None
        except DkvError as refusal:
            return refusal

    async def _groups(self, nodes: Nodes) -> list[Group]:
        if nodes.leader is None or not nodes.is_leaders:
            return []
        answer = await self._call(nodes.leader.rest, "GET", "/v1/shards?figures", None, self._clock.now() + CALL_S)
        return msgspec.convert(answer, _Shards).groups
