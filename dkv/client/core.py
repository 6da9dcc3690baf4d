"""The state machine of one call, from its first request to its end. Both clients drive it.

It does no I/O: it is given the time and a random generator, and returns a ``Step`` (send, wait, done or raise). An
*attempt* is one request of the call, and is *in doubt* if it may have been applied. Invariants:

- A mutation that is in doubt is sent again only with an idempotency id. It never ends as ``not_applied``, unless the
  cluster's state machine gave that result for the id. An unanswered attempt (see ``hedging``) counts as in doubt.
- If every attempt was refused, the call ends with the last refusal.
- No attempt is begun if there is hardly time for an answer before the deadline.
- All attempts with an id carry the same *mark*: a point in the cluster's time before the call began, by which the
  cluster knows whether it may have forgotten the id (``dkv.protocol.marks``). A call gets another mark only if the
  cluster has refused the first, and it is certain that no attempt was applied.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import TYPE_CHECKING, Final, Generic, TypeVar, cast

from msgspec.structs import replace

from dkv import slots
from dkv.client import hedging, marks, routes
from dkv.client.calls import ID_HEADER, Call, part_of
from dkv.client.hedging import Attempt
from dkv.client.latencies import CallLatency
from dkv.client.nodes import EXCLUSION_S, Nodes
from dkv.client.probes import LAST_ON_CONNECTION, Probes
from dkv.client.protocol import Answer, Garbage, Refusal, Reply, Request, garbled, last_index, parse_refusal
from dkv.client.retry import Retry
from dkv.client.split_outcomes import SplitOutcomes, unknown
from dkv.client.steps import Done, Event, Failed, Failure, Raise, Send, Step, Wait
from dkv.errors import DkvError, MarkExpired, Outcome, Timeout, Unreachable, WrongCluster
from dkv.protocol.cluster_header import HEADER as CLUSTER_HEADER
from dkv.protocol.marks import EARLIEST
from dkv.protocol.marks import HEADER as MARK_HEADER

if TYPE_CHECKING:
    import random

T = TypeVar("T")

HOPS_MAX: Final = 3
"""The most redirects followed without a pause. One is normal, two happen in an election, and more is a loop."""

SERVER_TIMEOUT_S_MIN: Final = 0.01
SERVER_TIMEOUT_S_MAX: Final = 60.0
"""The range that a node accepts in ``X-DKV-Timeout``."""

LAST_ATTEMPT_S: Final = 0.15
"""No retry is begun with less time left than this. Its answer would come too late, and turn a definite refusal into an
unknown outcome. It is about fifty times a node's usual latency, to allow for busy machines.
"""

TABLE_TIMEOUT_S: Final = 0.25
"""The timeout for fetching a sharded cluster's routing table. It is short, because a call works without the table."""

MARK_TIMEOUT_S: Final = 1.0
"""The timeout for fetching a fresh mark, the same as for connecting. If that fails, the write uses an old mark."""

MARK_ASKS_MAX: Final = 3
"""How many nodes a write asks for a mark in a row. Each gets an eighth of the time left, so two thirds remain."""

MARK_WAIT_S: Final = 0.002
MARK_WAITS_MAX: Final = 6
"""While one call fetches a mark, the client's other calls wait for it: ``MARK_WAIT_S`` at first, then twice as long, up
to ``MARK_WAITS_MAX`` times (126 ms in all). Otherwise a thousand tasks starting together would each connect and ask.
"""

NEW_MARKS_MAX: Final = 3
"""How often one call may replace an expired mark. It needs several if it spans Raft groups whose marks differ."""

REACH_SHARE: Final = 0.8
"""The fraction of the cluster's retention time for ids (``reach_s``) that a call may rely on. Within it the cluster has
forgotten no attempt, even if the clocks of client and leader are each off by a tenth.
"""

POLL_S_MIN: Final = 0.01
POLL_S_MAX: Final = 0.1
POLL_SHARE: Final = 0.05
"""A call whose request is late, or that waits for an election, wakes regularly to see if its client has learnt of a new
leader or a better node. The interval is ``POLL_SHARE`` of the call's age, from ``POLL_S_MIN`` to ``POLL_S_MAX``.
"""

CHANGE_EXCLUSION_S_MIN: Final = 0.02
"""The minimum time for which a node is avoided after an error in ``_OF_A_CHANGE``: about one leadership transfer."""

_NEVER: Final = math.inf

IDS_KEPT_S: Final = 300.0
"""For how long after an attempt in doubt a write may be sent again. Nodes keep idempotency ids for ten minutes at most,
and a request may reach them late.
"""


class _Reaction(Enum):
    """What a call does after a retryable refusal."""

    FOLLOW = "the hint to the leader, at once"
    ELSEWHERE = "another node at once; this one may be left alone for a while"
    PAUSE = "nobody will do better just now"


_REACTIONS: Final = {
    "NOT_LEADER": _Reaction.FOLLOW,
    "BUSY": _Reaction.ELSEWHERE,
    "SHUTTING_DOWN": _Reaction.ELSEWHERE,
    "NOT_READY": _Reaction.ELSEWHERE,
    "LEADERSHIP_LOST": _Reaction.ELSEWHERE,
    "NO_LEADER": _Reaction.ELSEWHERE,  # The other side of a partition may have one.
    "TIMEOUT": _Reaction.ELSEWHERE,  # Perhaps a leader that is cut off from its quorum.
    "WRONG_CLUSTER": _Reaction.ELSEWHERE,
    "INTERNAL": _Reaction.ELSEWHERE,
}
"""The reaction to each error code; every other retryable code pauses."""

_OF_ONE_GROUP: Final = frozenset({"NO_LEADER", "LEADERSHIP_LOST", "TIMEOUT"})
"""Error codes that concern only one Raft group. The node is still used for the keys of its other groups."""

_OF_A_CHANGE: Final = frozenset({"NO_LEADER", "LEADERSHIP_LOST", "SHUTTING_DOWN", "NOT_READY"})
"""Error codes of an election, a leadership transfer or a restart. The node cannot know how long these take, so its
``Retry-After`` (a second or less) is only a guess, and the call retries sooner.
"""

_SHARDS: Final = slots.HEADER.lower()

_SERVED: Final = frozenset({200, 404, 409})
"""The HTTP statuses of replies that depend on a cluster's data. The first one binds the client to that cluster."""

_VERDICTS: Final = frozenset({"CAS_MISMATCH", "TXN_FAILED", "LOCKED", "LOCK_LOST"})
"""Error codes that come from applying a command. With an idempotency id they are the final result of *all* attempts,
because the cluster stores the result under the id, and gives each attempt the same answer.
"""


class Operation(Generic[T]):
    """The state machine of one call. Each method returns the next step, until Done or Raise.

    The client calls ``start``, then ``advance`` when a request ends, ``wake`` when a step's time is over, and ``close``
    however the call ends. If ``only`` is given, no other node is asked, as for a node's own status. ``now`` and
    ``deadline`` are seconds on the same clock.
    """

    # Without slots, Python gives an object of more than 30 attributes a dictionary of its own, which is slower.
    __slots__ = (
        "_asked_for_mark", "_attempts", "_awaits_leader", "_awaits_mark", "_awaits_table", "_began_at", "_call",
        "_deadline", "_earlier_refusal", "_ended", "_failed_at", "_failed_nodes", "_hops", "_is_get", "_is_marked",
        "_last_error", "_last_reply", "_last_sent", "_latency", "_leader_changes", "_least_s", "_mark",
        "_mark_sent_at", "_mark_waits", "_may_be_applied", "_new_marks", "_node", "_nodes", "_only", "_pause_left_s",
        "_pauses", "_probes", "_refusal", "_resume_at", "_retry", "_rng", "_sent_at", "_slot", "_split",
        "_whole_call", "unanswered",
    )  # fmt: skip

    def __init__(
        self,
        call: Call[T],
        nodes: Nodes,
        retry: Retry,
        rng: random.Random,
        *,
        deadline: float,
        only: str | None = None,
        probes: Probes | None = None,
    ) -> None:
        self._probes = probes or Probes(nodes)
        self.unanswered: list[Attempt] = []
        self._ended: Attempt | None = None
        """The attempt that ended most recently."""
        self._last_sent: Attempt | None = None
        self._is_get = call.f == "get" and not call.at_leader
        """Whether this is a get that any node serves. These take similar times, so they measure a node's latency."""
        self._latency: CallLatency | None = None
        self._slot: int | None = None
        self._failed_nodes: list[str] = []
        self._began_at = 0.0
        self._failed_at: float = -_NEVER
        self._resume_at: float = _NEVER
        self._pause_left_s: float = _NEVER
        """The seconds left of the current pause. Each ``Wait`` reduces them, so it ends even if the clock stops."""
        self._awaits_leader = False
        self._leader_changes = 0
        self._call = self._whole_call = call
        self._nodes = nodes
        self._retry = retry
        self._rng = rng
        self._deadline = deadline
        self._only = only
        self._node: str | None = None
        self._attempts = self._hops = self._pauses = 0
        self._may_be_applied = False
        self._awaits_table = False
        self._sent_at = 0.0
        self._least_s = 0.0
        """No retry is begun with less time left than this."""
        self._last_error: DkvError | None = None
        self._refusal: DkvError | None = None
        """The last refusal that gave a reason, and was not just a redirect."""
        self._earlier_refusal = ""
        self._split: SplitOutcomes | None = None
        self._last_reply: Reply | None = None
        self._is_marked = call.has_ids or ID_HEADER in call.request.headers
        self._mark: int = EARLIEST
        self._mark_sent_at: float | None = None
        """When the first attempt with the current mark was sent; None until then."""
        self._new_marks = self._mark_waits = 0
        self._asked_for_mark: list[str] = []
        self._awaits_mark = False

    def start(self, now: float) -> Step[T]:
        """Return the first step."""
        self._began_at, self._slot = now, self._nodes.slot(self._call.routed_by)
        self._nodes.latencies.earn()
        if now >= self._probes.members_at and self._only is None:
            self._probes.want_members(now)
        self._least_s = min(LAST_ATTEMPT_S, (self._deadline - now) / 8)
        if self._slot is not None and self._least_s > 0 and (source := self._nodes.routes.take_source(now)):
            self._awaits_table = True
            headers = {**self._call.request.headers, **self._nodes.cluster_header(), **LAST_ON_CONNECTION}
            timeout_s = min(TABLE_TIMEOUT_S, (self._deadline - now) / 8)
            return Send(source, Request("GET", routes.PATH, headers=headers), timeout_s)
        return self._send(self._choose(now), now)

    @property
    def _parts(self) -> SplitOutcomes:
        if self._split is None:
            self._split = SplitOutcomes(self._call.value)
        return self._split

    def advance(self, event: Event, now: float, of: Send | None = None) -> Step[T]:
        """Return the step after ``event``, which is the outcome of the request ``of``, by default the last one."""
        if isinstance(event, Reply) and event.status != WrongCluster.status and (self._only is None or self._is_marked):
            self._nodes.marks.hear(event.headers, now)
            self._nodes.hear_term(event.headers)
        if self._awaits_mark:
            return self._on_mark(event, now)
        if self._awaits_table:
            self._awaits_table = False
            if isinstance(event, Reply):
                self._nodes.routes.adopt(event.body, self._nodes.known)
            return self._send(self._choose(now), now)
        if event is None:
            self._hops, self._asked_for_mark = 0, []
            self._resume_at = self._pause_left_s = _NEVER
            return self._retry_at(self._choose(now, any_speed=self._pauses > 0), now)
        attempt = self._end_attempt(of)
        if attempt.call is not self._call:  # The call has been sent again with base64 or a new mark; ignore this one.
            return self._wait(now) if self._is_waiting() else self._send(self._choose(now), now)
        if self._mark_sent_at is None and not (isinstance(event, Failed) and event.failure is Failure.NOT_SENT):
            self._mark_sent_at = self._sent_at
        return self._on_failure(event, now) if isinstance(event, Failed) else self._on_reply(event, now)

    def wake(self, now: float) -> Step[T]:
        """Return the next step when the last one's ``wake_s`` or ``seconds`` have passed without an outcome."""
        if self._resume_at < _NEVER:
            has_news = self._awaits_leader and self._leader_changes != self._count_leader_changes()
            if has_news or self._pause_left_s <= 0 or now >= self._resume_at:
                return self.advance(None, now)
            if self._awaits_leader:
                self._probes.want_leader(now, self._slot, None)
            return self._wait(now)
        if not self.unanswered:
            return self.advance(None, now)
        node = self._second_node(now) if self._may_overlap(now) else None
        return self._wait(now) if node is None else self._send(node, now)

    def close(self) -> None:
        """Record that the client abandons the requests that are still open."""
        for attempt in self.unanswered:
            self._nodes.latencies.of_node(attempt.node).open.pop(attempt, None)

    def _end_attempt(self, send: Send | None) -> Attempt:
        unanswered = self.unanswered
        place = len(unanswered) - 1
        while send is not None and place >= 0 and unanswered[place].send is not send:
            place -= 1
        assert place >= 0, "an outcome came for a request that is not open"
        attempt = self._ended = unanswered.pop(place)
        self._node, self._sent_at = attempt.node, attempt.sent_at
        if self._is_get:
            self._nodes.latencies.of_node(attempt.node).open.pop(attempt, None)
        return attempt

    def _is_in_doubt(self) -> bool:
        """Whether an attempt may have been applied, or may still be applied."""
        return self._may_be_applied or (self._call.mutation and len(self.unanswered) > 0)

    def _is_waiting(self) -> bool:
        """Whether the call has already moved on from the attempt that just ended, to a later attempt or a pause."""
        return self._resume_at < _NEVER or (len(self.unanswered) > 0 and self.unanswered[-1] is self._last_sent)

    def _may_overlap(self, now: float) -> bool:
        if self._only is not None or not hedging.may_overlap(self._call) or len(self.unanswered) >= hedging.OPEN_MAX:
            return False
        return self._retry.allows(self._attempts) and self._deadline - now > self._least_s

    def _second_node(self, now: float) -> str | None:
        last, latency = self.unanswered[-1], self._latency
        age_s = now - last.sent_at
        if age_s < last.late_s:
            return None
        node = hedging.second_node(self._nodes, self.unanswered, self._slot, now)
        if node is None and len(self._nodes) == 1 and age_s >= last.send.timeout_s / 2:
            node = last.node  # It may be a load balancer, where a new connection can reach another node.
        if node is not None:
            self._failed_at = now - age_s / 2
        elif not self._call.at_leader:
            if (
                age_s >= hedging.stalled_s(last)
                and self._nodes.latencies.of_node(last.node).measured_at <= last.sent_at
            ):
                self._probes.want_leader(now, None, None)
        elif latency is not None and now - latency.measured_at >= last.late_s:
            # The leader has answered no other call lately either, so it may have been replaced.
            self._probes.want_leader(now, self._slot, last.node)
        return node

    def _count_leader_changes(self) -> int:
        return self._nodes.elections + self._nodes.routes.changes

    def _wait(self, now: float) -> Wait:
        """Return the step that waits for the open requests, and for the end of the pause if there is one."""
        poll_s = min(max(POLL_SHARE * (now - self._began_at), POLL_S_MIN), POLL_S_MAX)
        if self._resume_at == _NEVER:
            assert self.unanswered, "the call would wait for nothing"
            return Wait(_NEVER, poll_s if self._may_overlap(now) else _NEVER)
        seconds = max(0.0, min(self._pause_left_s, self._resume_at - now))
        wake_s = poll_s if self._awaits_leader else _NEVER
        self._pause_left_s = seconds - min(seconds, wake_s)
        return Wait(seconds, wake_s)

    def _on_reply(self, event: Reply, now: float) -> Step[T]:
        if self._only is None and event.status in _SERVED:
            try:
                self._nodes.bind_cluster(event.headers)
            # The wrong cluster answered. If it applied a write, that must not be sent to the right one as well.
            except WrongCluster as error:
                error.outcome = Outcome.UNKNOWN
                return self._on_refusal(Refusal(error, not self._call.mutation), now)
        if self._only is None and _SHARDS in event.headers and event.status != WrongCluster.status:
            self._nodes.routes.heard(self._asked(), event.headers[_SHARDS])
            if self._slot is None:
                self._slot = self._nodes.slot(self._call.routed_by)
        if not 200 <= event.status < 300:
            refusal = parse_refusal(event)
            if self._call.in_base64 is not None and "encoding" in refusal.error.details:
                again = self._call.in_base64()  # Keep the headers, with the access token and the minimum index.
                self._call = replace(again, request=replace(again.request, headers=self._call.request.headers))
                return self._send(self._asked(), now)
            settled = self._call.parse_refused(event)
            if settled is not None and self._call.is_split:
                return self._on_parts(settled, event, refusal.error, now)
            expired = refusal.error if settled is None else _first_expired(settled)
            if isinstance(expired, MarkExpired):
                may_renew = self._last_reply is None and (self._mark == EARLIEST or not self._is_in_doubt())
                if may_renew and self._take_new_mark(refusal.error, now):
                    return self._send(self._asked(), now)
                return self._on_refusal(Refusal(expired, False), now)
            return self._on_refusal(refusal, now) if settled is None else self._done(settled, event, now)
        try:
            value = self._call.parse(event)
        except Garbage as error:
            return self._on_refusal(garbled(event, f"garbage ({error})"), now)
        if self._call.is_split and self._call is not self._whole_call:
            return self._on_parts(value, event, None, now)
        return self._done(value, event, now)

    def _on_mark(self, event: Event, now: float) -> Step[T]:
        """Continue after the request for a mark has ended. If it failed, switch to another node if there is one."""
        self._awaits_mark = self._nodes.marks.is_asked_for = False
        node = self._asked_for_mark[-1]
        if isinstance(event, Failed) and self._only is None and len(self._nodes) > 1:
            self._nodes.exclude(node, now)
            node = self._choose(now)
        return self._send(node, now)

    def _take_new_mark(self, error: DkvError, now: float) -> bool:
        """Replace an expired mark with the one in ``error`` if that is safe, and return whether it was replaced.

        A mark expires if its client is idle while others write. The caller has checked that no attempt is in doubt. But
        a proxy may have sent an attempt twice, so the first attempt must also be too recent to have been forgotten.

        ``EARLIEST`` expires when the cluster is upgraded, and is replaced even if an attempt is in doubt. That attempt
        never had a mark's protection, only its id's, and the same test of its age shows that the id is not forgotten.
        """
        reach_s: float = error.details.get("reach_s", IDS_KEPT_S)
        if not self._is_marked or self._mark_sent_at is None or now - self._mark_sent_at >= REACH_SHARE * reach_s:
            return False
        mark = error.details.get("mark")
        if mark is None or self._new_marks == NEW_MARKS_MAX:
            return False
        if self.unanswered:  # Make ``advance`` ignore these attempts: their refusals concern the old mark.
            self._mark_outcome_unknown()
            self._call = replace(self._call)
        self._nodes.marks.newest = mark  # Even if lower: the old mark may be from another cluster.
        self._new_marks += 1
        self._attempts -= 1
        self._mark, self._mark_sent_at = mark, now
        self._remember(Timeout("The time was over before the write could be sent again.", outcome=Outcome.NOT_APPLIED))
        return True

    def _on_parts(self, answers: T, reply: Reply, error: DkvError | None, now: float) -> Step[T]:
        """Handle the answers to a non-atomic batch. If one Raft group has failed, the whole batch is sent again."""
        self._parts.add(cast("list[Answer | DkvError]", answers))
        is_in_doubt = self._parts.is_in_doubt or len(self.unanswered) > 0
        may_renew = not is_in_doubt or (self._mark == EARLIEST and self._parts.is_settled)
        if may_renew and _first_expired(answers) is not None and error is not None and self._take_new_mark(error, now):
            self._call, self._last_reply = part_of(self._whole_call, self._parts.narrow()), reply
            self._slot = self._nodes.slot(self._call.routed_by)
            return self._send(self._choose(now), now)
        if self._parts.is_settled or not self._call.resendable:
            return self._done(cast(T, self._parts.answers), reply, now)
        self._deadline = min(self._deadline, self._sent_at + IDS_KEPT_S)
        self._last_reply = reply
        return self._wait(now) if self._is_waiting() else self._pause(now, None, awaits_leader=True)

    def _done(self, value: T, reply: Reply, now: float) -> Done[T]:
        node, nodes, attempt = self._asked(), self._nodes, self._ended
        assert attempt is not None, "a reply came to no request"
        if self._is_marked:
            nodes.marks.served(self._sent_at)
        if self._latency is not None:
            self._latency.record(now - self._sent_at, now)
        elif self._is_get:
            nodes.latencies.of_node(node).record(now - self._sent_at, now)
        for other in self.unanswered:
            if other.sent_at < self._sent_at:
                nodes.latencies.of_node(other.node).is_suspect = True
        # A deposed leader may still answer for writes that it committed, so an old attempt does not show who leads.
        is_current = attempt is self._last_sent and (attempt.elections == nodes.elections or nodes.leader is None)
        nodes.answered(node, at_leader=self._call.at_leader and is_current, slot=self._slot)
        return Done(value, node, last_index(reply))

    def _on_failure(self, failed: Failed, now: float) -> Step[T]:
        node = self._asked()
        self._remember(_as_error(failed, node, self._earlier_refusal))
        if failed.is_local:
            return self._wait(now) if self._is_waiting() else self._pause(now, None)
        self._nodes.exclude(node, now)
        self._blame(node, now)
        if failed.failure is not Failure.NOT_SENT and self._call.mutation:
            self._mark_outcome_unknown()
            if not self._call.resendable:
                return self._give_up()
        return self._elsewhere(now, None, awaits_leader=len(self._nodes) > 1)

    def _blame(self, node: str, now: float) -> None:
        self._nodes.forget_leader(node, self._slot)
        self._nodes.latencies.of_node(node).is_suspect = True
        self._failed_nodes.append(node)
        self._failed_at = now

    def _on_refusal(self, refusal: Refusal, now: float) -> Step[T]:
        error = refusal.error
        self._remember(error)
        self._earlier_refusal = f" Before that, node {self._node} said: {error.message}"
        if error.code != "NOT_LEADER":
            self._refusal = error
        if self._call.mutation and error.outcome is Outcome.UNKNOWN:
            self._mark_outcome_unknown()
        if not refusal.retryable or (self._may_be_applied and not self._call.resendable):
            return self._give_up()
        match _REACTIONS.get(error.code, _Reaction.PAUSE):
            case _Reaction.FOLLOW:
                return self._follow(error, now)
            case _Reaction.ELSEWHERE:
                return self._avoid_node(error, now)
            case _Reaction.PAUSE:
                return self._pause(now, error.retry_after_s)

    def _mark_outcome_unknown(self) -> None:
        """Record that the write may have taken effect, and limit retries to ``IDS_KEPT_S``, while its id is known."""
        self._may_be_applied = True
        if self._call.is_split:
            self._parts.mark_unknown()
        self._deadline = min(self._deadline, self._sent_at + IDS_KEPT_S)

    def _follow(self, error: DkvError, now: float) -> Step[T]:
        """Follow a redirect. If its target has just failed, pause instead, because the redirect is out of date."""
        self._nodes.forget_leader(self._asked(), self._slot)
        leader = self._nodes.learn(error.leader, self._slot) if error.leader else None
        is_usable = leader != self._node and self._only is None and self._hops < HOPS_MAX
        if leader is None or not is_usable or self._nodes.is_excluded(leader, now, self._slot):
            return self._pause(now, error.retry_after_s, awaits_leader=True)
        self._hops += 1
        return self._retry_at(leader, now)

    def _avoid_node(self, error: DkvError, now: float) -> Step[T]:
        """Avoid the node that refused, and try another. But wait for a busy leader, as others would redirect to it."""
        node, wait_s, is_change = self._asked(), error.retry_after_s, error.code in _OF_A_CHANGE
        busy_leader = error.code == "BUSY" and self._call.at_leader and self._nodes.leader_of(self._slot) == node
        exclusion_s = EXCLUSION_S if wait_s is None else wait_s
        if is_change and exclusion_s <= EXCLUSION_S:  # A new election or transfer is likely to be over soon.
            wait_s = min(exclusion_s, (now - self._began_at) / 2)
            exclusion_s = max(wait_s, CHANGE_EXCLUSION_S_MIN)
        self._nodes.exclude(node, now, exclusion_s, self._slot if error.code in _OF_ONE_GROUP else None)
        if busy_leader:
            return self._pause(now, wait_s)
        self._blame(node, now)
        # The error may name the leader. Use only a known address: behind a forwarding node it may be unreachable.
        hint = error.leader
        if is_change and hint is not None and hint.rest != node and hint.rest in self._nodes.known:
            self._nodes.learn(hint, self._slot)
        return self._elsewhere(now, wait_s, awaits_leader=is_change)

    def _elsewhere(self, now: float, retry_after_s: float | None, *, awaits_leader: bool) -> Step[T]:
        """Try another node at once, or pause first if that node has recently failed too."""
        other = self._choose(now)
        if other in self._failed_nodes or self._nodes.is_excluded(other, now, self._slot):
            return self._pause(now, retry_after_s, awaits_leader=awaits_leader)
        return self._retry_at(other, now)

    def _retry_at(self, node: str, now: float) -> Step[T]:
        """Send to ``node``, unless the call should keep waiting, as when that node has not answered it yet."""
        if self._is_waiting() or len(self.unanswered) >= hedging.OPEN_MAX:
            return self._wait(now)
        if len(self._nodes) > 1 and any(attempt.node == node for attempt in self.unanswered):
            return self._wait(now)
        return self._send(node, now)

    def _pause(self, now: float, retry_after_s: float | None, *, awaits_leader: bool = False) -> Step[T]:
        """Pause for a random backoff (full jitter), or for ``retry_after_s`` if that is longer.

        Time is reserved for a last attempt, and a call that would have to wait longer ends. With ``awaits_leader``, the
        pause ends as soon as the client learns of a new leader.
        """
        if self._is_waiting():
            return self._wait(now)
        most_s = self._deadline - now - 2 * self._least_s  # Twice, since a busy machine may oversleep.
        seconds = max(min(self._retry.pause_s(self._pauses, self._rng), most_s), retry_after_s or 0.0)
        if awaits_leader and seconds <= EXCLUSION_S and most_s > 0:
            seconds = min(seconds, most_s)
        if seconds > most_s or not self._retry.allows(self._attempts):
            return self._wait(now) if self.unanswered else self._give_up()
        self._pauses += 1
        self._resume_at, self._pause_left_s = now + seconds, seconds
        self._awaits_leader = awaits_leader and self._only is None
        self._leader_changes = self._count_leader_changes()
        return self._wait(now)

    def _send(self, node: str, now: float) -> Step[T]:
        self._resume_at = self._pause_left_s = _NEVER
        if self.unanswered and self._call.mutation:
            self._before_overlap()
        left_s = self._deadline - now
        least_s = self._least_s if self._attempts else 0.0
        if left_s <= least_s or not self._retry.allows(self._attempts):
            return self._wait(now) if self.unanswered else self._give_up()
        if self._is_marked and self._may_choose_mark():
            asked = self._asked_for_mark
            if not self._nodes.marks.is_fresh(now) and node not in asked and len(asked) < MARK_ASKS_MAX:
                return self._ask_for_mark(node, left_s)
            self._mark = self._nodes.marks.newest
        self._attempts += 1
        self._node, self._sent_at = node, now
        return self._begin_attempt(node, left_s, now)

    def _before_overlap(self) -> None:
        """Prepare to send a mutation again while an earlier attempt is still unanswered.

        The oldest such attempt may be applied, so the mark can no longer change, and ``IDS_KEPT_S`` counts from it.
        """
        sent_at = self.unanswered[0].sent_at
        self._deadline = min(self._deadline, sent_at + IDS_KEPT_S)
        if self._mark_sent_at is None:
            self._mark_sent_at = sent_at
        if self._call.is_split:
            self._parts.mark_unknown()

    def _begin_attempt(self, node: str, left_s: float, now: float) -> Send:
        call, nodes = self._call, self._nodes
        may_retry = self._only is None and call.resendable and self._retry.allows(self._attempts)
        may_overlap, is_alone = may_retry and hedging.may_overlap(call), len(nodes) == 1
        # Give the attempt half of the time left, so that a retry is possible if the node is silent. With only one
        # address it gets all of it, because the retry is then sent while this attempt stays open.
        timeout_s = left_s
        if may_retry and not (may_overlap and is_alone):
            timeout_s = (left_s + call.wait_s) / 2 if call.wait_s < left_s else left_s
        told_s = timeout_s
        if not SERVER_TIMEOUT_S_MIN <= told_s <= SERVER_TIMEOUT_S_MAX:
            told_s = min(max(timeout_s, SERVER_TIMEOUT_S_MIN), SERVER_TIMEOUT_S_MAX)
        headers = {**call.request.headers, "X-DKV-Timeout": f"{told_s:.3f}"}
        if self._only is None and nodes.cluster:
            headers[CLUSTER_HEADER] = nodes.cluster
        if self._is_marked:
            headers[MARK_HEADER] = str(self._mark)
        request = Request(call.request.method, call.request.path, call.request.body, headers)
        group = nodes.routes.group_of(self._slot)
        if self._is_get:
            late_s = nodes.latencies.of_node(node).late_s()
        else:
            self._latency = nodes.latencies.of_calls(group, call.queue or call.f) if may_overlap else None
            late_s = _NEVER if self._latency is None else self._latency.late_s()
        if late_s > timeout_s / 2:
            late_s = timeout_s / 2
        age_s_max = now - self._failed_at if is_alone else _NEVER
        wake_s = late_s if may_overlap else _NEVER
        send = Send(
            node, request, timeout_s, group if call.queue else 0, call.queue, wake_s, age_s_max, call.wait_s > 0
        )
        attempt = self._last_sent = Attempt(call, send, now, late_s, nodes.elections)
        self.unanswered.append(attempt)
        if self._is_get:
            nodes.latencies.of_node(node).open[attempt] = now
            avoided = nodes.avoided
            if avoided is not None and may_overlap and self._attempts == 1:
                self._probes.want_trial(avoided, request, now)
        return send

    def _may_choose_mark(self) -> bool:
        """Whether the call's mark may still change, which is true until an attempt has been sent.

        ``EARLIEST`` is an exception. A cluster with marks applies no attempt that carries it, so it may be replaced
        with a real mark as long as no attempt is in doubt. Otherwise only a refusal replaces it (``_take_new_mark``).
        """
        if self._mark_sent_at is None:
            return True
        return self._mark == EARLIEST and not self._is_in_doubt() and self._last_reply is None

    def _ask_for_mark(self, node: str, left_s: float) -> Step[T]:
        wait_s = MARK_WAIT_S * (1 << self._mark_waits)
        if self._nodes.marks.is_asked_for and self._mark_waits < MARK_WAITS_MAX and wait_s < left_s / 16:
            self._mark_waits += 1
            return Wait(wait_s)
        self._awaits_mark = self._nodes.marks.is_asked_for = True
        self._asked_for_mark.append(node)
        headers = {name: text for name, text in self._call.request.headers.items() if name == "Authorization"}
        return Send(
            node, Request("GET", marks.PATH, headers=headers | LAST_ON_CONNECTION), min(MARK_TIMEOUT_S, left_s / 8)
        )

    def _choose(self, now: float, *, any_speed: bool = False) -> str:
        """Choose the next node. ``any_speed`` includes slow nodes, for use after the quick ones have failed."""
        if self._only is not None:
            return self._only
        avoid = [] if any_speed else self._failed_nodes
        if self.unanswered:
            avoid = avoid + [attempt.node for attempt in self.unanswered]
        return self._nodes.choose(
            now, at_leader=self._call.at_leader, slot=self._slot, avoid=avoid, any_speed=any_speed
        )

    def _asked(self) -> str:
        assert self._node is not None, "an event came in before anything was sent"
        return self._node

    def _remember(self, error: DkvError) -> None:
        error.node = self._node
        self._last_error = error

    def _give_up(self) -> Step[T]:
        if self._last_reply is not None:
            return Done(cast(T, self._parts.answers), self._asked(), last_index(self._last_reply))
        last = self._last_error or Timeout("The time was over before anything was sent.", outcome=Outcome.NOT_APPLIED)
        if self._is_in_doubt() and not self._is_verdict(last):
            return Raise(unknown(last))
        error = self._refusal or last  # A refusal's reason is more useful than a later failure to connect.
        if not self._call.mutation:
            error.outcome = Outcome.NOT_APPLIED  # A read changes nothing, however it ended.
        assert error.outcome is Outcome.NOT_APPLIED, f"{error.code} is {error.outcome}, but no attempt is in doubt"
        return Raise(error)

    def _is_verdict(self, error: DkvError) -> bool:
        return self._call.resendable and error.code in _VERDICTS and error.outcome is Outcome.NOT_APPLIED


def _first_expired(answers: object) -> MarkExpired | None:
    """Return the first ``MarkExpired`` among the answers to a batch."""
    for answer in answers if isinstance(answers, list) else []:
        if isinstance(answer, MarkExpired):
            return answer
    return None


def _as_error(failed: Failed, node: str, earlier_refusal: str) -> DkvError:
    """Turn a failed exchange into an error.

    ``earlier_refusal`` says why an earlier attempt was refused, which is often more useful than the last one's timeout.
    """
    if failed.is_local:
        return Unreachable(
            f"This client has reached a limit of its own: {failed.reason}. Nothing was sent.{earlier_refusal}"
        )
    if failed.failure is Failure.NOT_SENT:
        return Unreachable(f"{node} cannot be reached ({failed.reason}); nothing was sent.{earlier_refusal}")
    if failed.failure is Failure.SILENT:
        return Timeout(f"{node} did not answer in time.{earlier_refusal}")
    return Unreachable(f"{node} broke off before it had answered ({failed.reason}).{earlier_refusal}")
