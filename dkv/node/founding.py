"""A founder finds out whether it is a member of a cluster that lives on: before it founds another, and as long as it is
alone in its own.

Others tell it of themselves: whoever takes this node for a member dials its Raft address, is told that it belongs
elsewhere, and then calls it in gossip (``Membership.on_foreign_peer``). ``precedence`` judges. Invariant: gossip only
says whom to ask. What counts is what the other cluster's leader answers, once it has proven on its Raft address that it
is of that cluster and knows our secret.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from dkv.cluster.discovery import Gossip, Sighting, sighting
from dkv.cluster.membership import Call
from dkv.cluster.precedence import Judgement, Nodes, Ours, Step, judge
from dkv.errors import DkvError
from dkv.net.handshake import HandshakeRefused
from dkv.protocol.addresses import Address
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders

CALL_S = 3.0
"""For one answer of the other cluster: a healthy one takes milliseconds."""

INTRODUCTION_S = 5.0
"""For those who dialled us to appear in gossip as well. They call within milliseconds; older versions do so now and
then, and who has another key or label never does: a start must not wait for them."""

LOOK_S = 0.1
"""Between two looks while a start waits for this."""

WATCH_S = 1.0
"""Between two looks of a node that serves."""

SETTLED_S = 30.0
"""A cluster with no claim on a node that serves is asked so seldom: two may share their gossip for good."""

Prove = Callable[[str, str, str], Awaitable[None]]
"""``prove(raft, cluster, identity)``: see ``dkv.net.strangers``."""

log = logging.getLogger(__name__)


class OlderCluster(NamedTuple):
    """The cluster to join: its id, and the gossip addresses of its members."""

    cluster: str
    gossip: tuple[str, ...]


class OlderClusterFinder:
    """Looks for a cluster that takes this node for a member, and is to be joined in place of the node's own."""

    def __init__(self, gossip: Gossip, call: Call, prove: Prove, clock: Clock) -> None:
        self._gossip, self._call, self._prove, self._clock = gossip, call, prove, clock
        self._reminders = Reminders()
        self._settled_until: dict[str, float] = {}
        self._proven: set[tuple[str, str, str]] = set()

    async def before_founding(
        self, ours: Ours, callers: Callable[[], Awaitable[Mapping[str, str]]]
    ) -> OlderCluster | None:
        """None: found. Takes no time if nobody has called. ``callers``: who dialled us lately, identity → cluster."""
        heard = dict(await callers())
        if heard:
            log.warning(
                "%s took this node for a member of cluster %s: asking there before anything is founded",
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
                    log.warning("nobody of cluster %s can be asked: founding another", ", ".join({*heard.values()}))
                    return None
            await asyncio.sleep(LOOK_S if self._clock.now() < give_up else WATCH_S)
            heard |= await callers()

    async def watch(self, ours: Callable[[], Ours]) -> OlderCluster | None:
        """Until this node's own cluster has to give way, or others have joined it: then it never has to (None)."""
        while ours().alone:
            for older, judgement in (await self._judge_all(ours())).items():
                if judgement.step is Step.JOIN:
                    return older
            await asyncio.sleep(WATCH_S)
        return None

    async def _judge_all(self, ours: Ours) -> dict[OlderCluster, Judgement]:
        """Of each other cluster in gossip that answers."""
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
        """What the cluster's leader says, or, if that cannot be asked, any other member. None: nobody answers."""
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
