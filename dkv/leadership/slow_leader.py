"""Measures this node's delays, exchanges them with its peers, and hands over its leaderships while it is slow.

The module ``slowness`` makes the decisions. The module ``stuck_leader`` handles the case that the node's links are too
congested for a leadership transfer. The messages between nodes (*notices*) travel on the Raft links, and are sent only
to nodes whose dkv version supports them.
"""

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

import msgspec

from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.leadership import slowness, stuck_leader
from dkv.leadership.slowness import (
    Chosen,
    Delays,
    Notice,
    Report,
    Resigned,
    Samples,
    Slowness,
    SlownessDetector,
    SlowTransfer,
)
from dkv.leadership.transfers import TRANSFER_S
from dkv.net.frames import LINK_GROUP
from dkv.net.peers import Peers
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.replica import Replica
from dkv.raft.status import OverdueWrite
from dkv.runtime.clock import Clock

CHANNEL: Final[GroupId] = LINK_GROUP - 1
"""A reserved Raft group number, for frames that carry messages about slow nodes.

Every frame between two nodes has a group number. These messages share the links with Raft, but belong to no real group.
"""

SAMPLE_INTERVAL_S: Final = (0.05, 0.15)
"""The range of the random interval between two measurements of this node's delays.

A fixed interval could become synchronized with the period of a CPU quota.
"""

TIMER_SAMPLES: Final = 7
"""How many recent measurements of the event loop's timer lag are kept.

They span about 0.7 s, which is longer than a garbage collection or the start of a checkpoint takes.
"""

CALM_FACTOR: Final = 5
"""The factor by which a node lengthens the interval between its delay measurements when they matter little.

That is the case while it leads no Raft group and shows no sign of being slow. The longer interval saves CPU, because
waking up accounts for most of an idle node's CPU use.
"""

_decode: Final[Callable[[bytes], Notice]] = msgspec.msgpack.Decoder(Notice).decode

log = logging.getLogger(__name__)


class SlowLeader:
    """Runs one node's ``SlownessDetector``, and transfers the node's leaderships while it is slow.

    Nodes exchange messages about slowness, called *notices*. This object is the ``Channel`` to which the Raft host
    delivers them. The constructor's arguments:

    - ``knows_notices(node)`` returns whether that node's dkv version supports notices.
    - ``home`` is the replica of Raft group 1, whose voters are the cluster's members.
    - ``may_lead`` and ``had_cut_link`` return facts that this node reports to its peers.
    - ``is_loaded`` returns whether large requests are waiting on this node.
    - If ``may_transfer`` is false, slowness is only reported.
    - ``resign_s`` is how long a leader keeps its outbound links closed when it resigns.
    """

    def __init__(
        self,
        host: Host,
        home: Replica[Any],
        peers: Peers,
        *,
        knows_notices: Callable[[NodeId], bool],
        may_lead: Callable[[], bool],
        had_cut_link: Callable[[], bool],
        is_loaded: Callable[[], bool],
        may_transfer: bool,
        resign_s: float,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self._host = host
        self._home = home
        self._peers = peers
        self._knows_notices = knows_notices
        self._may_lead = may_lead
        self._had_cut_link = had_cut_link
        self._is_loaded = is_loaded
        self._may_transfer = may_transfer
        self._resign_s = resign_s
        self._clock = clock
        self._rng = rng
        self._detector = SlownessDetector(home.me, clock.now())
        self._resignation_rule = stuck_leader.ResignationRule()
        self._comparison = stuck_leader.LinkComparison(clock.now())
        self._to_notify: set[NodeId] = set()
        """The peers that have not been told yet that this node resigned as leader.

        Resigning closes the links, so each peer is told when the link to it is up again.
        """
        self._lags_s = deque([0.0] * TIMER_SAMPLES, TIMER_SAMPLES)
        self._cpu_waits_s = deque([0.0] * TIMER_SAMPLES, TIMER_SAMPLES)
        self.transfers = 0
        """How many leaderships this process has transferred because it was slow."""
        host.channels[CHANNEL] = self

    @property
    def slowness(self) -> Slowness | None:
        return self._detector.slowness

    def delays(self) -> Delays:
        """Return this node's disk, CPU and network delays, as it reports them to its peers."""
        return self._samples().worse()

    def is_avoided(self) -> bool:
        """Whether the balancer must not make this node the leader of a Raft group, because it is or recently
        was slow.
        """
        return self._may_transfer and self._detector.is_avoided(self._clock.now())

    def announce_choice(self, node: NodeId) -> None:
        """Notify ``node`` that an operator chose it as leader, so that it keeps the leadership even if it is slow."""
        if node == self._home.me:
            self._detector.receive(node, Chosen(), self._clock.now())
        else:
            self._send(node, Chosen())

    def deliver(self, sender: NodeId, body: bytes) -> None:
        try:
            notice = _decode(body)
        except msgspec.MsgspecError:
            return  # A later version may know more kinds of notices.
        self._detector.receive(sender, notice, self._clock.now())
        if isinstance(notice, Resigned):
            self._resignation_rule.note_peer_resigned(self._clock.now())
        elif isinstance(notice, Report) and notice.asks:
            if notice.measures:
                self._peers.measure()
            self._send(sender, self._report(self._samples(), asks=False))

    def lost(self, node: NodeId) -> None:
        """Do nothing when the link to a peer is lost.

        No action is needed: the peer's last report expires by itself, and a peer without a link does not count as
        caught up, so it is not chosen as a successor.
        """

    async def run(self, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Measure this node's delays in a loop, and transfer its leaderships if it is slow. ``spawn`` starts a task."""
        while True:
            await self._sample_timer()
            samples = self._samples()
            now = self._clock.now()
            self._comparison.count(self._peers.delivered_bytes(), now)
            self._observe(samples, now)
            if not self._may_transfer:
                continue
            self._notify_of_resignation()
            self._resign_if_stuck(samples, now)
            if self.slowness is None:
                continue
            for replica in self._host.leaders():
                if found := self._detector.successor(replica.group, replica.voters, replica.status().caught_up, now):
                    spawn(self._transfer_leadership(replica.group, found))

    def _resign_if_stuck(self, samples: Samples, now: float) -> None:
        """If this leader cannot commit its writes in time, force an election by closing its links to the followers.

        The followers treat the closed links as the leader's death, and elect another leader. Raft groups that have no
        majority without this node are skipped.
        """
        overdue: list[OverdueWrite] = []
        followers: set[NodeId] = set()
        round_trip_s = 0.0
        for replica in self._host.leaders():
            progress = replica.leadership.progress()
            if not stuck_leader.can_be_replaced(replica.voters, progress):
                continue
            followers.update(progress)
            if writes := self._host.overdue_writes(replica.group, now - stuck_leader.OVERDUE_S):
                overdue += writes
                trips_s = samples.typical(max).round_trips_s
                round_trip_s = max(round_trip_s, slowness.majority_trip_s(replica.me, replica.voters, trips_s))
        self._resignation_rule.observe(now, is_healthy=bool(followers) and not overdue)
        peer_bytes_per_s = 0.0
        if not self._detector.is_tolerated(now):
            trip_s_max = stuck_leader.peer_trip_s_max(round_trip_s)
            peer_bytes_per_s = self._detector.best_peer_bytes_per_s(self._home.voters, trip_s_max)
        slower_since = self._comparison.slower_since(overdue, round_trip_s, peer_bytes_per_s, now)
        stuck_since = stuck_leader.stuck_since(overdue, now)
        since = slower_since if stuck_since is None else stuck_since
        if not self._resignation_rule.should_resign(since if followers else None, now):
            return
        log.warning("this node's links are too slow for its writes, so it lets the others elect a new leader")
        self._detector.avoid(now)
        self._to_notify = followers
        for node in sorted(followers):
            self._peers.pause(node, self._resign_s)

    def _notify_of_resignation(self) -> None:
        for node in sorted(filter(self._peers.is_up, self._to_notify)):
            self._to_notify.remove(node)
            self._send(node, Resigned())

    async def _sample_timer(self) -> None:
        interval_s = self._rng.uniform(*SAMPLE_INTERVAL_S)
        # This uses the machine's clock, because an injected clock fault delays no timer.
        began = time.monotonic()
        ran_s = time.thread_time()
        if self._detector.is_calm and not self._host.leaders():
            interval_s *= CALM_FACTOR
        await asyncio.sleep(interval_s)
        elapsed_s = time.monotonic() - began
        self._lags_s.append(max(0.0, elapsed_s - interval_s))
        self._host.metrics.eventloop_lag.observe(self._lags_s[-1])
        self._cpu_waits_s.append(slowness.cpu_wait_s(self._lags_s[-1], time.thread_time() - ran_s, elapsed_s))

    def _samples(self) -> Samples:
        flushes_s = self._host.flush_times.recent_s(self._clock.now())
        return Samples(flushes_s, self._cpu_waits_s, self._lags_s, self._peers.round_trips_s())

    def _observe(self, samples: Samples, now: float) -> None:
        voters = self._home.voters
        before = self.slowness
        led = self._host.leaders()
        if self._host.is_filling_links():
            self._detector.note_own_queue(now)
        self._detector.observe(samples, voters, now, is_loaded=self._is_loaded())
        if (inquiry := self._detector.inquiry(samples, voters, now, leads=bool(led))) is not None:
            if inquiry.measures:
                self._peers.measure()
            # Only a transfer is worth a ping on every link of every peer.
            report = self._report(samples, asks=True, measures=inquiry.measures and bool(led))
            for node in set(slowness.neighbours(self._home.me, voters)).union(*(each.voters for each in led)):
                self._send(node, report)
        if (found := self.slowness) is not None and before is None:
            stays = ". It keeps the leadership: an operator has chosen it, or the last transfer did not help"
            why = found.describe(name_in(found.peer))
            log.warning("this node is slow: %s%s", why, stays if self._detector.is_tolerated(now) else "")
        elif found is None and before is not None:
            log.info("this node is no longer slow")

    def _report(self, samples: Samples, *, asks: bool, measures: bool = False) -> Report:
        bytes_per_s = self._comparison.bytes_per_s
        return Report(samples.worse(), self._may_lead(), asks, measures, bytes_per_s, self._had_cut_link())

    def _send(self, node: NodeId, notice: Notice) -> None:
        if self._peers.is_up(node) and self._knows_notices(node):
            self._peers.send(node, [(CHANNEL, msgspec.msgpack.encode(notice))])

    async def _transfer_leadership(self, group: GroupId, found: Slowness) -> None:
        if all(replica.group != group for replica in self._host.leaders()):
            return
        name = name_in(found.peer)
        self._send(found.peer, SlowTransfer(found.cause))
        try:
            await self._host.transfer(group, found.peer, self._clock.now() + TRANSFER_S)
        except DkvError as error:
            log.warning("this slow node could not hand group %d over to %s: %s", group, name, error)
        else:
            self.transfers += 1
            log.warning("this slow node has handed group %d over to %s: %s", group, name, found.describe(name))
