"""Forwards small writes to the leader in batches (*bundles*) over the Raft link, instead of one by one over HTTP.

A bundle has the writes of one pass of the event loop. Behind a load balancer most writes are forwarded, and bundles
save the cost of a second HTTP request and reply for each. A bundle carries the same requests and replies as HTTP would,
so callers, logs and metrics see no difference. ``dkv.api.lane.bundled`` is the leader's side.

The leader's answer shares the link with Raft's appends and snapshots, so it can be stuck behind megabytes of them. If
an answer is late, this node therefore tests the link with an empty bundle (a *probe*). It resends the writes by HTTP in
two cases: the probe is late too, or the probe shows that the leader is not working on them. The second case occurs
because a leader drops answers while it reconnects, for example after a renewal of certificates.

After any failure, a leader gets no bundles until it answers a probe in time. A node of an older version never answers
probes.

Invariant: each write in a bundle has an idempotency id and a cluster timestamp (*mark*), so resending it does not apply
it twice. Both come from the write's client, or are added by this node (``dkv.api.stamps``).
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from dkv.api.exchange import Exchange
from dkv.api.forwarding.bundle_format import Answer, Answers, Bundle, Write
from dkv.api.forwarding.forwarder import Forwarder, Relayed, error_of, is_for_one_key
from dkv.api.response import Response
from dkv.client.requests.protocol import Reply
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure
from dkv.cluster.leader_changes import LeaderChanges, LeaderWait, replaced
from dkv.errors import DkvError, LeaderHint, NotLeader, Outcome, Timeout
from dkv.runtime.clock import NEVER, Clock
from dkv.sharding.rpc import Rpc
from dkv.sharding.tasks import Tasks

WRITES_MAX: Final = 128
"""The maximum number of writes in a bundle.

A small write has under 11 KB with its headers, so a bundle and its answer stay far below the size limit of a frame.
"""

DEADLINE_STEP_S: Final = 0.02
"""Writes may share a bundle only if their deadlines differ by less than this.

Nothing is lost by that, because the store does not track deadlines more precisely.
"""

LATE_S: Final = 0.2
"""The answer to a bundle or a probe counts as late after this time, which exceeds most inter-region round trips."""

REMAINING_S_MIN: Final = 0.8
"""A write is forwarded in a bundle only if at least this much of its timeout is left.

If the link is slow, the node waits for the answer, then for a test message, and then resends the write by HTTP. That
must still fit into the timeout.
"""

PROBE_INTERVAL_S: Final = 1.0
"""The interval at which the link to a leader is tested after a bundle to that leader has failed.

The tests are sent only while there are writes to forward to that leader.
"""


class Overdue:
    """The result of a bundled write whose answer is delayed or lost on the link. The write may have taken effect.

    ``refusal`` names the leader, to which the write must be sent again by HTTP.
    """

    def __init__(self, refusal: NotLeader) -> None:
        self.refusal = refusal


LaneFailure = Relayed | Overdue | DkvError
"""The failure, at this node or at the leader, of an attempt made by dkv's fast HTTP handler (``dkv.api.lane``)."""

OnEnd = Callable[[Response | LaneFailure], None]


@dataclass(frozen=True)
class PeerLinks:
    """The parts of the node that are needed to send bundles to peers.

    ``identity_of`` returns a node's identity for its name. ``host`` is this node's address.
    """

    rpc: Rpc
    tasks: Tasks
    identity_of: Callable[[str], str]
    host: str
    scheme: str


class Bundles:
    """Collects one node's forwarded writes into bundles, and tracks the leaders that must not be sent bundles."""

    def __init__(self, links: PeerLinks, forwarder: Forwarder, leader_changes: LeaderChanges, clock: Clock) -> None:
        self.links = links
        self.forwarder = forwarder
        self.leader_changes = leader_changes
        self.is_closed = False
        self._clock = clock
        self._count = 0
        self._filling: dict[tuple[int, str, bool, int], _Pending] = {}
        self._probe_at: dict[str, float] = {}
        """The leaders to which no bundles are sent after a failure, each with the time of the next test of its link."""

    def add(self, exchange: Exchange, refusal: NotLeader, node: str, deadline: float, on_end: OnEnd) -> bool:
        """Add a write to a bundle for the leader that ``refusal`` names. ``node`` is this node's name.

        ``on_end`` is later called once with the result. Returns False, with nothing sent, if the write must be
        forwarded by HTTP instead.
        """
        leader = refusal.leader
        body = exchange.content
        if leader is None or body is None or exchange.work is not None or not is_for_one_key(exchange, body):
            return False
        is_stamped = exchange.attempt.stamp is not None
        if not is_stamped and not exchange.attempt.is_marked:
            return False
        remaining_s = deadline - self._clock.now()
        if remaining_s < REMAINING_S_MIN or not self._takes_bundles(leader.id):
            return False
        if not self._filling:
            asyncio.get_running_loop().call_soon(self._filling.clear)  # This runs before any of them is sent.
        key = (refusal.group, leader.id, is_stamped, int(deadline / DEADLINE_STEP_S))
        bundle = self._filling.get(key)
        if bundle is None or len(bundle.writes) == WRITES_MAX:
            self._count += 1
            bundle = _Pending(self, f"{self.links.rpc.life}/{self._count}", leader, refusal.group, deadline)
            self._filling[key] = bundle
            if is_stamped:  # Other writes are retried by their callers, and not by this node.
                bundle.end_if_replaced(refusal.group)
        headers = self.forwarder.headers_of(exchange, node, remaining_s)
        bundle.writes.append((exchange.method, exchange.onward_target, headers, body))
        bundle.callers.append((refusal, on_end))
        return True

    async def ask(self, leader: str, id: str, group: int, writes: list[Write], deadline: float) -> Answers:
        """Send one bundle. Raises ``DkvError``."""
        links = self.links
        bundle = Bundle(group, links.host, links.scheme, writes, id)
        return await links.rpc.ask(links.identity_of(leader), bundle, Answers, deadline)

    async def probe(self, leader: str, id: str = "") -> bool:
        """Test the link to the leader with an empty bundle, and return whether the leader answers in time.

        If ``id`` is given, the leader must also still be working on the bundle with that id.
        """
        try:
            await self.ask(leader, id, 0, [], self._clock.now() + LATE_S)
        except DkvError:
            return False
        return True

    def avoid(self, leader: str) -> None:
        """Send no bundles to this leader until it has answered a probe."""
        self._probe_at[leader] = self._clock.now() + PROBE_INTERVAL_S

    def _takes_bundles(self, leader: str) -> bool:
        if leader not in self._probe_at:
            return True
        if self._probe_at[leader] <= self._clock.now():
            self._probe_at[leader] = NEVER
            self.links.tasks.spawn(self._reconsider(leader))
        return False

    async def _reconsider(self, leader: str) -> None:
        if await self.probe(leader):
            self._probe_at.pop(leader, None)
        else:
            self.avoid(leader)


class _Pending:
    """A bundle that will be sent in the next pass of the event loop. It also receives the sending task's result."""

    def __init__(self, bundles: Bundles, id: str, leader: LeaderHint, group: int, deadline: float) -> None:
        self.writes: list[Write] = []
        self.callers: list[tuple[NotLeader, OnEnd]] = []
        self._bundles = bundles
        self._id = id
        self._leader = leader
        self._has_ended = False
        self._task = bundles.links.tasks.spawn(bundles.ask(leader.id, id, group, self.writes, deadline), self)
        self._wait: LeaderWait | None = None
        self._timer = asyncio.get_running_loop().call_later(LATE_S, self._on_late)

    def end_if_replaced(self, group: int) -> None:
        """Stop waiting for the answer as soon as the Raft group has a different leader."""
        self._wait = self._bundles.leader_changes.watch(group, self._leader.id, self._on_replaced)

    def complete(self, value: Any) -> None:
        if not self._end():
            return
        answers: Answers = value
        self._bundles.forwarder.note_reply(self._leader)
        for (refusal, on_end), answer in zip(self.callers, answers, strict=True):
            on_end(refusal if answer is None else _end_of(answer))

    def fail(self, error: DkvError) -> None:
        if not self._end():
            return
        self._bundles.avoid(self._leader.id)
        for refusal, on_end in self.callers:
            if error.outcome is Outcome.NOT_APPLIED:
                on_end(refusal)  # So the write is forwarded as if for the first time.
            elif isinstance(error, Timeout):
                on_end(error_of(Failed(Failure.SILENT, TIMED_OUT), self._leader))
            else:
                on_end(error_of(Failed(Failure.LOST, "the peer link was closed"), self._leader))

    def _on_replaced(self) -> None:
        if self._end():
            for _, on_end in self.callers:
                on_end(replaced(self._leader.id))

    def _on_late(self) -> None:
        self._bundles.links.tasks.spawn(self._watch_link())

    async def _watch_link(self) -> None:
        """While the bundle's answer is late, keep testing the link. If a test fails, end the writes as ``Overdue``.

        So the writes keep waiting if the commit is merely slow, but not if the link is slow or the answer was lost. The
        bundle's deadline ends the loop.
        """
        while not self._has_ended and await self._bundles.probe(self._leader.id, self._id):
            await asyncio.wait([self._task], timeout=LATE_S)
        if not self._task.done() and self._end():
            self._bundles.avoid(self._leader.id)
            for refusal, on_end in self.callers:
                on_end(Overdue(refusal))

    def _end(self) -> bool:
        """Stop waiting for the answer, and return whether the callers' callbacks still have to be called."""
        if self._has_ended:
            return False
        self._has_ended = True
        self._task.cancel()
        self._timer.cancel()
        if self._wait is not None:
            self._wait.end()
            self._wait = None  # It refers to this bundle, whose requests would otherwise await the garbage collector.
        return not self._bundles.is_closed


def _end_of(answer: Answer) -> Response | Relayed:
    """Convert the leader's answer: a success becomes a ``Response``, and an error is parsed for a possible retry."""
    status, head, body = answer
    if status == 200:
        return Response(status, head, body)
    headers = {}
    for line in head.splitlines():
        name, _, text = line.partition(": ")
        headers[name.lower()] = text
    return Relayed(Reply(status, headers, body))
