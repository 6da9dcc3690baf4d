"""Push/pull: two members exchange their whole member tables over TCP.

Each member processes the entries that it receives as if they were gossiped alive, suspect or dead messages (*claims*).
A push/pull gives a new member the full member list. It also delivers updates that a member missed in gossip.
"""

from collections.abc import Callable

from dkv.gossip.memberlist.claims import Claims, announcement
from dkv.gossip.memberlist.events import Event, JoinFinished, StateReceived, StreamRequest
from dkv.gossip.memberlist.members import Members, incompatibility
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.memberlist.timers import Timer, Timers
from dkv.gossip.wire.messages import Ack, Dead, ErrorReply, Ping, Suspect
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import NodeState, PushPull, State
from dkv.gossip.wire.streams import StreamMessage

Finish = Callable[[StreamMessage | None, str, float], object]
"""The callback that receives a TCP request's result, as ``(answer, reason, now)``.

If the request failed, ``answer`` is None and ``reason`` is the error message.
"""


class Requests:
    """The TCP requests in progress, each kept until the I/O layer (the shell) reports its result or it times out."""

    def __init__(self, timers: Timers) -> None:
        self._timers = timers
        self._finishes: dict[int, Finish] = {}
        self._requests: list[StreamRequest] = []
        self._last = 0

    def open(self, address: Address, request: Ping | PushPull, deadline: float, finish: Finish) -> None:
        """Queue a TCP request for the I/O layer. ``finish`` is called once with the result, by ``deadline`` at the
        latest.
        """
        self._last += 1
        self._finishes[self._last] = finish
        self._timers.set(Timer.STREAM, deadline, self._last)
        self._requests.append(
            StreamRequest(stream=self._last, address=address, request=request, deadline=deadline),
        )

    def ping(self, address: Address, ping: Ping, deadline: float, reached: Callable[[int], None]) -> None:
        """Ping over TCP. If the ping is acknowledged, ``reached`` is called with its sequence number."""

        def finish(answer: StreamMessage | None, reason: str, now: float) -> None:
            if isinstance(answer, Ack) and answer.sequence == ping.sequence:
                reached(ping.sequence)

        self.open(address, ping, deadline, finish)

    def finish(self, stream: int, answer: StreamMessage | None, reason: str, now: float) -> None:
        """Pass the result of a TCP request to its callback.

        This does nothing if the request has already timed out, since the I/O layer may report a result after the
        deadline.
        """
        finish = self._finishes.pop(stream, None)
        if finish is not None:
            self._timers.cancel(Timer.STREAM, stream)
            finish(answer, reason, now)

    def drain(self) -> list[StreamRequest]:
        """Remove and return the TCP requests that were queued since the last call."""
        requests, self._requests = self._requests, []
        return requests


class Exchanges:
    """Starts exchanges of whole member tables with other members (*push/pulls*), and merges the received tables.

    The callback ``local_state(join)`` returns the Serf layer's state, which is sent with the table.
    """

    def __init__(
        self,
        profile: Profile,
        members: Members,
        claims: Claims,
        requests: Requests,
        timers: Timers,
        local_state: Callable[[bool], bytes],
        emit: Callable[[Event], None],
    ) -> None:
        self._profile = profile
        self._members = members
        self._claims = claims
        self._requests = requests
        self._timers = timers
        self._local_state = local_state
        self._emit = emit

    def tick(self, now: float) -> None:
        """Start the periodic push/pull with a random alive member, and schedule the next."""
        self._timers.set(Timer.PUSH_PULL, now + self._profile.scaled_push_pull_s(len(self._members)))
        ourselves = self._claims.ourselves.node
        for peer in self._members.pick(1, lambda node: node.state is State.ALIVE and node.node != ourselves):
            self._open(peer.address, False, now, self._merge_answer)

    def join(self, address: Address, now: float) -> None:
        """Join through a push/pull with ``address``. ``JoinFinished`` reports the result."""
        if address == self._claims.ourselves.address:
            self._emit(JoinFinished(address, "that is our own address"))
            return

        def finish(answer: StreamMessage | None, reason: str, now: float) -> None:
            self._emit(JoinFinished(address, self._merge_answer(answer, reason, now)))

        self._open(address, True, now, finish)

    def state(self, join: bool) -> PushPull:
        """Return this member's whole state, including dead and left members."""
        return PushPull(join=join, nodes=tuple(self._members), user_state=self._local_state(join))

    def merge(self, theirs: PushPull, now: float) -> str:
        """Merge a peer's whole state and return "". If the state is incompatible, merge nothing and return
        the reason.
        """
        refusal = incompatibility(self._members, theirs.nodes)
        if refusal:
            return refusal
        for node in theirs.nodes:
            if node.state is State.SUSPECT or self._members.get(node.node) != node:
                self._claim(node, now)
        if theirs.user_state:
            self._emit(StateReceived(theirs.user_state, theirs.join))
        return ""

    def _claim(self, node: NodeState, now: float) -> None:
        """Apply one entry of a peer's member table as if it were a gossiped alive, suspect or dead message.

        A member that the peer lists as dead is only marked as suspected, so that it can still announce that it is
        alive.
        """
        if node.state is State.ALIVE:
            self._claims.alive(announcement(node), now)
        elif node.state is State.LEFT:
            self._claims.dead(Dead(incarnation=node.incarnation, node=node.node, from_node=node.node), now)
        else:
            ourselves = self._claims.ourselves.node
            self._claims.suspect(Suspect(incarnation=node.incarnation, node=node.node, from_node=ourselves), now)

    def _open(self, address: Address, join: bool, now: float, finish: Finish) -> None:
        self._requests.open(address, self.state(join), now + self._profile.stream_timeout_s, finish)

    def _merge_answer(self, answer: StreamMessage | None, reason: str, now: float) -> str:
        if isinstance(answer, PushPull):
            return self.merge(answer, now)
        return answer.error if isinstance(answer, ErrorReply) else reason
