"""Keeps a node that has lost its data from founding a second cluster while its original cluster still runs.

The check runs before the node founds a cluster, and then for as long as it is the only member of that cluster. The
original cluster is detected as follows. One of its members connects to this node's Raft address, is refused as
belonging to another cluster, and then contacts this node by gossip (``Membership.on_foreign_peer``).
``dkv.cluster.precedence`` decides whether this node joins that cluster.

Invariant: gossip only supplies the addresses to ask. The decision is based on the answer of the other cluster's leader.
That leader must first prove, by a handshake at its Raft address, that it belongs to that cluster and knows this node's
secret.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from dkv.cluster.discovery import Gossip, Sighting, sighting
from dkv.cluster.member_queries import Call
from dkv.cluster.precedence import Judgement, Nodes, Ours, Step, judge
from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.net.handshake import HandshakeRefused
from dkv.net.options import Options
from dkv.protocol.addresses import Address
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders

LISTENING_S = Options().backoff_max_s + 0.15
"""How long a node listens for connections from an existing cluster before it may create a new cluster.

Members of an existing cluster keep trying to connect to the node's Raft address. The value is the longest pause between
two such attempts, plus a margin for a busy or distant member. The node already listens while it imports its Python
modules, so it only has to wait for the remainder.
"""

CALL_S = 3.0
"""The timeout for one request to the other cluster. A healthy cluster answers in milliseconds."""

INTRODUCTION_S = 5.0
"""How long a starting node waits for peers that have connected to its Raft address to contact it by gossip too.

The node needs gossip to learn how to reach their cluster. That normally takes milliseconds. The wait is limited because
older dkv versions make gossip contact only occasionally, and a node with another gossip key or label never does.
"""

POLL_INTERVAL_S = 0.1
"""How often a starting node checks gossip for an existing cluster during the first ``INTRODUCTION_S`` seconds."""

WATCH_S = 1.0
"""How often a node checks gossip for an existing cluster after ``INTRODUCTION_S`` has passed, and while it serves."""

SETTLED_S = 30.0
"""How long a serving node waits before it asks another cluster again, after it has decided not to join that cluster.

The pause is long because two separate clusters may permanently share one gossip network.
"""

Prove = Callable[[str, str, str], Awaitable[None]]
"""``prove(raft, cluster, identity)`` verifies by a handshake which node listens at ``raft`` (``dkv.net.strangers``)."""

log = logging.getLogger(__name__)


class OlderCluster(NamedTuple):
    """A cluster that this node may have to join: its id, and the gossip addresses of its members."""

    cluster: str
    gossip: tuple[str, ...]


class OlderClusterFinder:
    """Looks for an existing cluster that lists this node as a member.

    A node that has lost its data must rejoin that cluster, instead of creating or keeping a new cluster of its own.
    """

    def __init__(self, gossip: Gossip, call: Call, prove: Prove, clock: Clock) -> None:
        self._gossip = gossip
        self._call = call
        self._prove = prove
        self._clock = clock
        self._reminders = Reminders()
        self._settled_until: dict[str, float] = {}
        self._proven: set[tuple[str, str, str]] = set()

    async def before_founding(
        self, ours: Ours, callers: Callable[[], Awaitable[Mapping[str, str]]]
    ) -> OlderCluster | None:
        """Before this node creates a new cluster, check whether it must join an existing one instead.

        Returns the cluster to join, or None if the node may create one. ``callers`` returns the peers that have
        recently connected to this node, as a map from identity to cluster id. If there are none, this method returns at
        once.
        """
        heard = dict(await callers())
        if heard:
            log.warning(
                "%s contacted this node as a member of cluster %s: checking that cluster before bootstrapping",
                *next(iter(heard.items())),
            )
        give_up = self._clock.now() + INTRODUCTION_S
        while True:
            judged = await self._judge_all(ours)
            for older, judgement in judged.items():
                if judgement.step is Step.JOIN:
                    return older
            if not any(judgement.step is Step.WAIT for judgement in judged.values()):
                if set(heard.values()) <= {older.cluster for older in judged}:
                    return None
                if self._clock.now() > give_up:
                    log.warning("cluster %s is unreachable: bootstrapping a new cluster", ", ".join({*heard.values()}))
                    return None
            await asyncio.sleep(POLL_INTERVAL_S if self._clock.now() < give_up else WATCH_S)
            heard |= await callers()

    async def watch(self, ours: Callable[[], Ours]) -> OlderCluster | None:
        """Keep checking whether this node must abandon its own one-node cluster for an older one, and return that one.

        Returns None once a second node has joined this node's cluster, because such a cluster is never abandoned.
        """
        while ours().alone:
            for older, judgement in (await self._judge_all(ours())).items():
                if judgement.step is Step.JOIN:
                    return older
            await asyncio.sleep(WATCH_S)
        return None

    async def _judge_all(self, ours: Ours) -> dict[OlderCluster, Judgement]:
        """Query each foreign cluster that appears in gossip, and decide whether this node must join it.

        Returns the decision for each cluster that has answered.
        """
        clusters: dict[str, list[tuple[Sighting, tuple[str, int]]]] = {}
        for view in self._gossip.members():
            seen = sighting(view)
            if seen is None or not seen.is_alive or seen.cluster in ("", ours.cluster):
                continue
            if self._clock.now() >= self._settled_until.get(seen.cluster, 0.0):
                clusters.setdefault(seen.cluster, []).append((seen, view.address))
        judged: dict[OlderCluster, Judgement] = {}
        for cluster, nodes in clusters.items():
            theirs = await self._ask(cluster, [seen.member.rest for seen, _ in nodes])
            if theirs is not None:
                older = OlderCluster(cluster, tuple(str(Address(*address)) for _, address in nodes))
                judged[older] = judgement = judge(ours, theirs)
                if judgement.step is Step.STAY and ours.cluster:
                    self._settled_until[cluster] = self._clock.now() + SETTLED_S
                if judgement.reason and self._reminders.is_due(judgement, self._clock.now()):
                    log.warning("%s", judgement.reason)
        return judged

    async def _ask(self, cluster: str, places: Sequence[str]) -> Nodes | None:
        """Fetch the member list of another cluster from the REST addresses in ``places``.

        The leader's answer is preferred to that of any other member. Returns None if no member answers.
        """
        other = None
        for rest in places:
            theirs = await self._nodes(cluster, rest)
            if theirs is not None and theirs.leader is not None and theirs.leader.id != theirs.node:
                theirs = await self._nodes(cluster, theirs.leader.rest) or theirs
            if theirs is not None and theirs.is_leaders:
                return theirs
            other = theirs or other
        return other

    async def _nodes(self, cluster: str, rest: str) -> Nodes | None:
        deadline = self._clock.now() + CALL_S
        try:
            theirs = msgspec.convert(await self._call(rest, "GET", "/nodes", None, deadline), Nodes)
            teller = next((each for each in theirs.members if each.id == theirs.node), None)
            if teller is None or theirs.cluster != cluster:
                return None
            claim = (teller.raft, cluster, teller.identity)
            if claim not in self._proven:
                async with asyncio.timeout(CALL_S):
                    await self._prove(*claim)
                self._proven.add(claim)
        except (DkvError, msgspec.ValidationError, HandshakeRefused, OSError, ValueError) as error:
            if self._reminders.is_due((rest, str(error)), self._clock.now()):
                log.info("%s cannot say whether this node belongs to cluster %s: %s", rest, cluster, error)
            return None
        return theirs


async def warn_of_founding_anew(me: str, gossip: Gossip, voters: Callable[[], Sequence[str]]) -> None:
    """Once the cluster has other voters, log one warning that this node was started without ``--join``.

    Such a node may found a second cluster if it loses its data.
    """
    while len(voters()) < 2:  # noqa: ASYNC110 - nothing depends on how soon it warns
        await asyncio.sleep(WATCH_S)
    others = {name_in(voter) for voter in voters()} - {me}
    addresses = [str(Address(*view.address)) for view in gossip.members() if view.name in others]
    log.warning(
        "this node has no --join, so it may bootstrap a second cluster if it loses its disk. To prevent that, add "
        "--join %s to its command line. A new cluster is best started with --initial-members",
        ",".join(sorted(addresses)) or "GOSSIP_ADDRESS",
    )
