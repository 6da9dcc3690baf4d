"""One operation from its first request to its end: an explicit state machine that the two clients drive.

Pure: ``now`` and ``random.Random`` come in, a ``Step`` goes out: send this there, wait so long, done, or
raise. Invariants: a mutation that may have been applied is sent again only under an idempotency id, and never ends
as ``not_applied`` unless the cluster itself gave the verdict under that id; one that was refused each time ends
with the last refusal; nothing is begun that could hardly be answered before the deadline.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final, Generic, TypeVar, cast

from msgspec.structs import replace

from dkv import slots
from dkv.client import routes
from dkv.client.calls import Call
from dkv.client.nodes import SHUN_S, Nodes
from dkv.client.protocol import Answer, Garbage, Refusal, Reply, Request, garbled, last_index, parse_refusal
from dkv.client.retry import Retry
from dkv.client.split_outcomes import SplitOutcomes, unknown
from dkv.client.steps import Done, Event, Failed, Failure, Raise, Send, Step, Wait
from dkv.errors import DkvError, Outcome, Timeout, Unreachable, WrongCluster

if TYPE_CHECKING:
    import random

T = TypeVar("T")

HOPS_MAX: Final = 3
"""Redirects followed without a pause. One is the rule, two happen in an election; more is a loop."""

SERVER_TIMEOUT_S_MIN: Final = 0.01
SERVER_TIMEOUT_S_MAX: Final = 60.0
"""What a node accepts as ``X-DKV-Timeout``."""

LAST_ATTEMPT_S: Final = 0.15
"""With less time than this no further attempt is begun: its answer would come too late, and turn a plain refusal into
"nobody knows". Some fifty times what a node takes, for machines that are busy.
"""

TABLE_TIMEOUT_S: Final = 0.25
"""For a new copy of the table of slots. An operation can do without one, so it waits only briefly."""

IDS_KEPT_S: Final = 300.0
"""How long an idempotency id surely protects. Nodes keep ids for ten minutes, but a request may reach them late."""


class _Reaction(Enum):
    FOLLOW = "the hint to the leader, at once"
    ELSEWHERE = "another node at once; this one may be left alone for a while"
    PAUSE = "nobody will do better just now"


_REACTIONS: Final = {
    "NOT_LEADER": _Reaction.FOLLOW,
    "BUSY": _Reaction.ELSEWHERE,
    "SHUTTING_DOWN": _Reaction.ELSEWHERE,
    "NO_LEADER": _Reaction.ELSEWHERE,  # perhaps only on this side of a partition
    "TIMEOUT": _Reaction.ELSEWHERE,  # as above: a leader without its quorum
    "WRONG_CLUSTER": _Reaction.ELSEWHERE,
    "INTERNAL": _Reaction.ELSEWHERE,
}
"""By code; every other retryable code pauses."""

_OF_ONE_GROUP: Final = frozenset({"NO_LEADER", "TIMEOUT"})
"""Codes that say nothing of the node's other groups, whose keys must not wait because of them."""

_SHARDS: Final = slots.HEADER.lower()

_SERVED: Final = frozenset({200, 404, 409})
"""Statuses that tell something of a cluster's data."""

_VERDICTS: Final = frozenset({"CAS_MISMATCH", "TXN_FAILED", "LOCKED", "LOCK_LOST"})
"""Codes that the state machine itself gives. Under an idempotency id they are the verdict on *all* attempts,
since the replicated table of answered ids gives each of them the same answer.
"""


class Operation(Generic[T]):
    """One call on its way. ``advance`` with what became of the last step gives the next, until Done or Raise.

    ``only``: the one node that may be asked (its own status, say). ``now`` and the deadline: seconds of one
    clock.
    """

    def __init__(
        self,
        call: Call[T],
        nodes: Nodes,
        retry: Retry,
        rng: random.Random,
        *,
        deadline: float,
        only: str | None = None,
    ) -> None:
        self._call = call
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
        """An attempt that has less time than this is not begun."""
        self._last_error: DkvError | None = None
        self._refusal: DkvError | None = None
        """The last one that gives a reason, and not only another address."""
        self._last_words = ""
        self._split: SplitOutcomes | None = None
        self._last_reply: Reply | None = None

    def start(self, now: float) -> Step[T]:
        """The first step."""
        self._least_s = min(LAST_ATTEMPT_S, (self._deadline - now) / 8)
        if self._slot is not None and self._least_s > 0 and (source := self._nodes.routes.take_source(now)):
            self._awaits_table = True
            headers = {**self._call.request.headers, **self._nodes.cluster_header()}
            timeout_s = min(TABLE_TIMEOUT_S, (self._deadline - now) / 8)
            return Send(source, Request("GET", routes.PATH, headers=headers), timeout_s)
        return self._send(self._choose(now), now)

    @property
    def _parts(self) -> SplitOutcomes:
        if self._split is None:
            self._split = SplitOutcomes(self._call.value)
        return self._split

    @property
    def _slot(self) -> int | None:
        return self._nodes.slot(self._call.routed_by)

    def advance(self, event: Event, now: float) -> Step[T]:
        """The step after ``event``."""
        if self._awaits_table:
            self._awaits_table = False
            if isinstance(event, Reply):
                self._nodes.routes.adopt(event.body, self._nodes.known)
            return self._send(self._choose(now), now)
        if event is None:
            self._hops = 0
            return self._send(self._choose(now), now)
        if isinstance(event, Failed):
            return self._on_failure(event, now)
        if self._only is None and event.status in _SERVED:
            try:
                self._nodes.hold_on(event.headers)
            except WrongCluster as error:  # What was written over there must not be written here as well.
                error.outcome = Outcome.UNKNOWN
                return self._on_refusal(Refusal(error, not self._call.mutation), now)
        if self._only is None and _SHARDS in event.headers and event.status != WrongCluster.status:
            self._nodes.routes.heard(self._asked(), event.headers[_SHARDS])
        if not 200 <= event.status < 300:
            refusal = parse_refusal(event)
            if self._call.in_base64 is not None and "encoding" in refusal.error.details:
                again = self._call.in_base64()  # The session's headers stay: its token, and how far it has read.
                self._call = replace(again, request=replace(again.request, headers=self._call.request.headers))
                return self._send(self._asked(), now)
            settled = self._call.parse_refused(event)
            if settled is None:
                return self._on_refusal(refusal, now)
            return self._on_parts(settled, event, now) if self._call.is_split else self._done(settled, event)
        try:
            value = self._call.parse(event)
        except Garbage as error:
            return self._on_refusal(garbled(event, f"garbage ({error})"), now)
        return self._done(value, event)

    def _on_parts(self, answers: T, reply: Reply, now: float) -> Step[T]:
        """Of a split batch. It is sent again as a whole, for the sake of the commands whose group has failed."""
        self._parts.add(cast("list[Answer | DkvError]", answers))
        if self._parts.is_settled or not self._call.resendable:
            return self._done(cast(T, self._parts.answers), reply)
        self._deadline = min(self._deadline, self._sent_at + IDS_KEPT_S)
        self._last_reply = reply
        return self._pause(now, None)

    def _done(self, value: T, reply: Reply) -> Done[T]:
        node = self._asked()
        self._nodes.answered(node, at_leader=self._call.at_leader, slot=self._slot)
        return Done(value, node, last_index(reply))

    def _on_failure(self, failed: Failed, now: float) -> Step[T]:
        node = self._asked()
        self._nodes.shun(node, now)
        self._nodes.disowned(node, self._slot)
        self._remember(_as_error(failed, node, self._last_words))
        if failed.failure is not Failure.NOT_SENT and self._call.mutation:
            self._doubt()
            if not self._call.resendable:
                return self._give_up()
        return self._elsewhere(now, None)

    def _on_refusal(self, refusal: Refusal, now: float) -> Step[T]:
        error = refusal.error
        self._remember(error)
        self._last_words = f" Before that, node {self._node} said: {error.message}"
        if error.code != "NOT_LEADER":
            self._refusal = error
        if self._call.mutation and error.outcome is Outcome.UNKNOWN:
            self._doubt()
        if not refusal.retryable or (self._may_be_applied and not self._call.resendable):
            return self._give_up()
        match _REACTIONS.get(error.code, _Reaction.PAUSE):
            case _Reaction.FOLLOW:
                return self._follow(error, now)
            case _Reaction.ELSEWHERE:
                return self._leave_alone(error, now)
            case _Reaction.PAUSE:
                return self._pause(now, error.retry_after_s)

    def _doubt(self) -> None:
        """From now on the change may have taken effect; its id guards it only for so long."""
        self._may_be_applied = True
        if self._call.is_split:
            self._parts.doubt()
        self._deadline = min(self._deadline, self._sent_at + IDS_KEPT_S)

    def _follow(self, error: DkvError, now: float) -> Step[T]:
        """Go where the hint points, unless that node has just failed: then the hint is older than that."""
        self._nodes.disowned(self._asked(), self._slot)
        leader = self._nodes.learn(error.leader, self._slot) if error.leader else None
        if leader is None or leader == self._node or self._nodes.is_shunned(leader, now, self._slot):
            return self._pause(now, error.retry_after_s)
        if self._only or self._hops >= HOPS_MAX:
            return self._pause(now, error.retry_after_s)
        self._hops += 1
        return self._send(leader, now)

    def _leave_alone(self, error: DkvError, now: float) -> Step[T]:
        """A busy leader still leads: the others would only send a write back to it."""
        node = self._asked()
        busy_leader = error.code == "BUSY" and self._call.at_leader and self._nodes.leader_of(self._slot) == node
        slot = self._slot if error.code in _OF_ONE_GROUP else None
        self._nodes.shun(node, now, SHUN_S if error.retry_after_s is None else error.retry_after_s, slot)
        if busy_leader:
            return self._pause(now, error.retry_after_s)
        self._nodes.disowned(node, self._slot)
        return self._elsewhere(now, error.retry_after_s)

    def _elsewhere(self, now: float, retry_after_s: float | None) -> Step[T]:
        other = self._choose(now)
        if other == self._node or self._nodes.is_shunned(other, now, self._slot):
            return self._pause(now, retry_after_s)
        return self._send(other, now)

    def _pause(self, now: float, retry_after_s: float | None) -> Step[T]:
        """Full jitter, or the longer wait that was asked for, but so that the last attempt still has its time. A
        wait that would outlast that is pointless.
        """
        most_s = self._deadline - now - 2 * self._least_s  # twice: who sleeps on a busy machine wakes late
        seconds = max(min(self._retry.pause_s(self._pauses, self._rng), most_s), retry_after_s or 0.0)
        if seconds > most_s or not self._retry.allows(self._attempts):
            return self._give_up()
        self._pauses += 1
        return Wait(seconds)

    def _send(self, node: str, now: float) -> Step[T]:
        left_s = self._deadline - now
        least_s = self._least_s if self._attempts else 0.0
        if left_s <= least_s or not self._retry.allows(self._attempts):
            return self._give_up()
        self._attempts += 1
        self._node, self._sent_at = node, now
        timeout_s = left_s / 2 if self._may_ask_another() else left_s
        told_s = min(max(timeout_s, SERVER_TIMEOUT_S_MIN), SERVER_TIMEOUT_S_MAX)
        headers = {**self._call.request.headers, "X-DKV-Timeout": f"{told_s:.3f}"}
        if self._only is None:
            headers |= self._nodes.cluster_header()
        request, queue = self._call.request, self._call.queue
        group = self._nodes.routes.group_of(self._slot) if queue else 0
        return Send(node, Request(request.method, request.path, request.body, headers), timeout_s, group, queue)

    def _may_ask_another(self) -> bool:
        """Then one silent node gets half of the time that is left, and the others the rest."""
        others = self._only is None and len(self._nodes) > 1
        return others and self._call.resendable and self._retry.allows(self._attempts)

    def _choose(self, now: float) -> str:
        return self._only or self._nodes.choose(now, at_leader=self._call.at_leader, slot=self._slot)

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
        if self._may_be_applied and not self._is_verdict(last):
            return Raise(unknown(last))
        error = self._refusal or last  # why it was refused tells more than who could not be reached afterwards
        if not self._call.mutation:
            error.outcome = Outcome.NOT_APPLIED  # a read changes nothing, whatever became of it
        assert error.outcome is Outcome.NOT_APPLIED, f"{error.code} ends it as {error.outcome}, unmarked"
        return Raise(error)

    def _is_verdict(self, error: DkvError) -> bool:
        return self._call.resendable and error.code in _VERDICTS and error.outcome is Outcome.NOT_APPLIED


def _as_error(failed: Failed, node: str, last_words: str) -> DkvError:
    """``last_words``: why earlier attempts were refused, which tells more than that the last one ran out of time."""
    if failed.failure is Failure.NOT_SENT:
        return Unreachable(f"{node} cannot be reached ({failed.reason}); nothing was sent.{last_words}")
    if failed.failure is Failure.SILENT:
        return Timeout(f"{node} did not answer in time.{last_words}")
    return Unreachable(f"{node} broke off before it had answered ({failed.reason}).{last_words}")
