"""Makes a node that was restored from a backup refuse requests (*yield*) while another cluster serves the same data.

This applies while the restored node is the only member of its cluster. This module finds the other clusters, and
``dkv.cluster.restores`` makes the decision. Two kinds of cluster matter:

- The original cluster, from which the backup was taken. The node yields to it only if the node's ``--join`` names one
  of that cluster's nodes. Being contacted by that cluster is not enough, because it contacts any process at a member's
  address. Once the node yields, it keeps doing so for any node of that cluster.
- Another cluster that was restored from the same original. It is considered if either its node or this node was started
  with ``--join``.

Invariant: gossip only supplies the addresses to ask. The other cluster must prove its id and its knowledge of this
node's secret by a handshake.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from dkv.api.forwarding.peer_calls import TokenWithheld
from dkv.cluster.discovery import Sighting, sighting, sightings
from dkv.cluster.gossip_agent import GossipAgent
from dkv.cluster.identity import is_origin_of, origin_of
from dkv.cluster.member_queries import Call
from dkv.cluster.restores import LoneRestore, Rival, YieldRule
from dkv.config import Config
from dkv.errors import DkvError
from dkv.gossip.agent.names import NotFound, resolve
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.particulars import Address as GossipAddress
from dkv.net.handshake import HandshakeRefused
from dkv.node.founding import CALL_S, Prove
from dkv.node.restored_writes import RestoredWrites
from dkv.node.status import Components
from dkv.protocol.addresses import Address
from dkv.runtime.logs import Reminders

POLL_INTERVAL_S: Final = 0.5

CONTACT_INTERVAL_S: Final = 2.0
"""How often a ``--join`` address that does not answer is retried. Gossip's own retries may be 30 s apart."""

GOSSIP_S: Final = 0.1
FIRST_CHECK_S: Final = 2.0
"""How long a node that was restored from a backup delays serving, to hear from other clusters with the same data.

Before this, it gives gossip ``GOSSIP_S`` to discover such clusters. It waits only for the nodes that gossip has found.
On a local network this is nearly always enough to detect another cluster before the node accepts its first write.
"""

ASKED_MAX: Final = 16
"""The maximum number of nodes that are asked whether their cluster serves the same data as this restored node.

The most recently seen nodes are asked. The limit is needed because any gossip agent can claim to belong to such a
cluster.
"""

log = logging.getLogger(__name__)


class _Status(msgspec.Struct):
    cluster: str = ""
    phase: str = ""
    config: dict[str, Any] = {}
    restore: LoneRestore | None = None


class Yielding:
    """Makes the first node of a restored cluster refuse requests while another cluster serves the same data.

    ``on_change`` is called with the reason for refusing requests, or with "" when the node may serve again.
    """

    def __init__(
        self,
        config: Config,
        components: Components,
        gossip: GossipAgent,
        call: Call,
        prove: Prove,
        on_change: Callable[[str], None],
    ) -> None:
        self._config = config
        self._components = components
        self._gossip = gossip
        self._call = call
        self._prove = prove
        self._on_change = on_change
        self._clock = components.sharding.routing.clock
        self._rule = YieldRule(components.cluster)
        self._writes = RestoredWrites(components.sharding.routing)
        self._targets: dict[Address, list[GossipAddress]] = {}
        self._related: dict[str, Sighting] = {}
        """The nodes of other clusters that may hold the same data as this restored node, by REST address.

        They were seen in gossip, but are stored here because gossip may stop. It does so if the cluster from which the
        backup was taken still has a node with this node's name.
        """
        self._proven: set[tuple[str, str, str]] = set()
        self._reminders = Reminders()
        self._has_had_members = False

    def status(self) -> LoneRestore | None:
        return LoneRestore(self._writes.count(), self._rule.yields_to) if self._is_lone() else None

    async def run(self, checked: asyncio.Event) -> None:
        """Keep checking for other clusters with the same data, until this cluster has a second member.

        ``checked`` is set once the first check is done, so that the node's start can continue.
        """
        async with asyncio.TaskGroup() as group:
            for target in self._config.join:
                group.create_task(self._keep_contact(target))
            if self._is_lone():
                await self._wait_loaded()
                asyncio.get_running_loop().call_later(FIRST_CHECK_S, checked.set)
            while self._is_lone():
                await self._check()
                checked.set()
                await asyncio.sleep(POLL_INTERVAL_S)
            checked.set()
            if self._rule.yields_to:  # The log that was still being applied had another member.
                self._on_change("")

    async def _wait_loaded(self) -> None:
        """Wait until this node has applied its Raft logs. Only then can it count the writes made since it was restored.

        The wait also ends if the disk is full, since the logs may then never be applied.
        """
        components = self._components
        while True:
            await asyncio.sleep(GOSSIP_S)
            if not self._is_lone() or components.host.space.full or not components.sharding.startup.check():
                return

    def _is_lone(self) -> bool:
        replica = self._components.replica
        members = {*replica.voters, *(member.identity for member in self._components.directory.members())}
        self._has_had_members = self._has_had_members or members != {replica.me}
        return not self._has_had_members

    async def _keep_contact(self, target: Address) -> None:
        while self._is_lone():
            with suppress(NotFound):
                self._targets[target] = await resolve(GossipAddress(*target))
            alive = {view.address for view in self._gossip.members() if view.status is Status.ALIVE}
            await asyncio.sleep(CONTACT_INTERVAL_S)
            for address in set(self._targets.get(target, ())) - alive:
                self._gossip.call_at(Address(*address))

    async def _check(self) -> None:
        self._note_related()
        if not self._related:
            return
        nodes = list(self._related.values())
        answers = list(zip(nodes, await asyncio.gather(*map(self._ask, nodes)), strict=True))
        rivals = {rival: node for node, status in answers if (rival := self._rival(node, status)) is not None}
        if not self._is_lone() or self._components.membership.is_changing:  # A joiner may be being admitted.
            return
        before = self._rule.yields_to
        asked = [(node, status) for node, status in answers if node.cluster == before]
        is_gone = all(self._cluster_at(node, status) not in (None, before) for node, status in asked)
        self._rule.decide(self._writes.count(), list(rivals), self._clock.now(), is_gone=is_gone)
        if self._rule.yields_to == before:
            return
        if self._rule.yields_to:
            why = self._explain(next(node for node in rivals.values() if node.cluster == self._rule.yields_to))
            log.error("%s", why)
        else:
            why = ""
            log.warning("this restored node serves requests again, because cluster %s has stopped serving them", before)
        self._on_change(why)

    def _note_related(self) -> None:
        ours = self._components.cluster
        targets = {address for addresses in self._targets.values() for address in addresses}
        for view in self._gossip.members():
            seen = sighting(view)
            if seen is None or not seen.is_alive or seen.cluster == ours:
                continue
            is_joined_original = is_origin_of(seen.cluster, ours) and view.address in targets
            is_yielded_to = seen.cluster == self._rule.yields_to != ""
            if is_joined_original or is_yielded_to or origin_of(seen.cluster) == origin_of(ours):
                self._related.pop(seen.member.rest, None)
                self._related[seen.member.rest] = seen
        self._related = dict(list(self._related.items())[-ASKED_MAX:])

    async def _ask(self, node: Sighting) -> _Status | None:
        claim = (node.member.raft, node.cluster, node.member.identity)
        try:
            if claim not in self._proven:
                async with asyncio.timeout(CALL_S):
                    await self._prove(*claim)
                self._proven.add(claim)
            answer = await self._call(node.member.rest, "GET", "/status", None, self._clock.now() + CALL_S)
            return msgspec.convert(answer, _Status)
        except TokenWithheld:  # A node answers at that address, but accepts no handshake until it has started.
            return _Status(phase="starting")
        except (DkvError, HandshakeRefused, OSError, ValueError, msgspec.ValidationError) as error:
            if self._reminders.is_due(claim, self._clock.now()):
                log.warning(
                    "cannot tell whether %s serves the same data: %s", node.member.rest, str(error) or "timeout"
                )
            return None

    def _rival(self, node: Sighting, status: _Status | None) -> Rival | None:
        if status is None or self._cluster_at(node, status) != node.cluster:
            return None
        if not (self._config.join or status.config.get("join")):
            return None
        return Rival(node.cluster, status.phase != "starting", status.restore)

    def _cluster_at(self, node: Sighting, status: _Status | None) -> str | None:
        """Return the cluster id of the process that now runs at the address of ``node``.

        Returns "" if that process has no data, and None if its cluster is unknown. ``status`` is its answer to
        ``/status``. While a node is starting, that answer has no cluster id, even if the node has data. The id is then
        taken from gossip.
        """
        if status is None:
            return None
        if status.phase != "starting":
            return status.cluster or None
        alive = [each for each in sightings(self._gossip.members()) if each.is_alive]
        return next((each.cluster for each in alive if each.member.rest == node.member.rest), None)

    def _explain(self, rival: Sighting) -> str:
        name = self._config.id
        is_original = is_origin_of(rival.cluster, self._components.cluster)
        which = "the original cluster" if is_original else "another cluster made from the same data"
        writes = " It has accepted writes that the other cluster lacks." if self._writes.count() else ""
        return (
            f"{name} was restored, and serves nothing because {rival.member.name} ({rival.member.rest}) runs {which}."
            f"{writes} Nothing was deleted. To join that cluster, stop {name}, move {self._config.data_dir} away, and "
            f"start it with --join. To use {name}'s data instead, stop {rival.member.name} and that cluster's other "
            f"nodes, even if they have no leader, and restart {name}"
        )
