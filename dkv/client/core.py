"""One operation from its first request to its end: an explicit state machine that the two clients drive.

Pure: ``now`` and ``random.Random`` come in, a ``Step`` goes out: send this there, wait so long, done, or
raise. Invariants: a mutation that may have been applied is sent again only under an idempotency id, and never ends
as ``not_applied`` unless the cluster itself gave the verdict under that id; one that was refused each time ends
with the last refusal; nothing is begun that could hardly be answered before the deadline.

All attempts under an id carry one mark (``dkv.protocol.marks``). A call gets another one only if the cluster has
refused the first, and it is certain that no attempt was applied.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final, Generic, TypeVar, cast

from msgspec.structs import replace

from dkv import slots
from dkv.client import marks, routes
from dkv.client.calls import ID_HEADER, Call, part_of
from dkv.client.nodes import SHUN_S, Nodes
from dkv.client.protocol import Answer, Garbage, Refusal, Reply, Request, garbled, last_index, parse_refusal
from dkv.client.retry import Retry
from dkv.client.split_outcomes import SplitOutcomes, unknown
from dkv.client.steps import Done, Event, Failed, Failure, Raise, Send, Step, Wait
from dkv.errors import DkvError, MarkExpired, Outcome, Timeout, Unreachable, WrongCluster
from dkv.protocol.marks import EARLIEST
from dkv.protocol.marks import HEADER as MARK_HEADER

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

MARK_TIMEOUT_S: Final = 1.0
"""For a node to tell a mark: as long as connecting to it may take. A write can go with an old mark as well."""

NEW_MARKS_MAX: Final = 3
"""For one call. One is the rule; more happen where its groups are led by nodes whose marks differ."""

REACH_SHARE: Final = 0.8
"""Of the time for which the cluster has forgotten no id. A call that is younger has had no attempt forgotten, even
where the clocks of client and leader run a tenth apart each."""

IDS_KEPT_S: Final = 300.0
"""For how long a write is sent again. Nodes keep ids for ten minutes at most, and a request may reach them late."""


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
        """An attempt that has less time than this is not begun."""
        self._last_error: DkvError | None = None
        self._refusal: DkvError | None = None
        """The last one that gives a reason, and not only another address."""
        self._last_words = ""
        self._split: SplitOutcomes | None = None
        self._last_reply: Reply | None = None
        self._is_marked = call.has_ids or ID_HEADER in call.request.headers
        self._mark: int = EARLIEST
        self._mark_sent_at: float | None = None
        """When the first attempt with this mark has left; None as long as none has."""
        self._new_marks = 0
        self._asked_for_mark: list[str] = []
        self._awaits_mark = False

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
        if isinstance(event, Reply) and self._only is None and event.status != WrongCluster.status:
            self._nodes.marks.hear(event.headers, now)
        if self._awaits_mark:
            return self._on_mark(event, now)
        if self._awaits_table:
            self._awaits_table = False
            if isinstance(event, Reply):
                self._nodes.routes.adopt(event.body, self._nodes.known)
            return self._send(self._choose(now), now)
        if event is None:
            self._hops, self._asked_for_mark = 0, []
            return self._send(self._choose(now), now)
        if self._mark_sent_at is None and not (isinstance(event, Failed) and event.failure is Failure.NOT_SENT):
            self._mark_sent_at = self._sent_at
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
            if settled is not None and self._call.is_split:
                return self._on_parts(settled, event, refusal.error, now)
            expired = refusal.error if settled is None else _first_expired(settled)
            if isinstance(expired, MarkExpired):
                if not self._may_be_applied and self._last_reply is None and self._take_new_mark(refusal.error, now):
                    return self._send(self._asked(), now)
                return self._on_refusal(Refusal(expired, False), now)
            return self._on_refusal(refusal, now) if settled is None else self._done(settled, event)
        try:
            value = self._call.parse(event)
        except Garbage as error:
            return self._on_refusal(garbled(event, f"garbage ({error})"), now)
        if self._call.is_split and self._call is not self._whole_call:
            return self._on_parts(value, event, None, now)
        return self._done(value, event)

    def _on_mark(self, event: Event, now: float) -> Step[T]:
        """A node that has not even answered this is left alone, if there is another."""
        self._awaits_mark = False
        node = self._asked_for_mark[-1]
        if isinstance(event, Failed) and self._only is None and len(self._nodes) > 1:
            self._nodes.shun(node, now)
            node = self._choose(now)
        return self._send(node, now)

    def _take_new_mark(self, error: DkvError, now: float) -> bool:
        """The mark has expired, as a client's does that was idle beside many writes → whether the call goes on with the
        error's. The caller knows of no attempt in doubt. But a proxy may have sent one twice, so the cluster must also
        have forgotten nothing since the first one left."""
        reach_s: float = error.details.get("reach_s", IDS_KEPT_S)
        if not self._is_marked or self._mark_sent_at is None or now - self._mark_sent_at >= REACH_SHARE * reach_s:
            return False
        mark = error.details.get("mark")
        if mark is None or self._new_marks == NEW_MARKS_MAX:
            return False
        self._nodes.marks.newest = mark  # Also if it is a lesser one: ours may have been of another cluster.
        self._new_marks += 1
        self._attempts -= 1
        self._mark, self._mark_sent_at = mark, now
        self._remember(Timeout("The time was over before the write could be sent again.", outcome=Outcome.NOT_APPLIED))
        return True

    def _on_parts(self, answers: T, reply: Reply, error: DkvError | None, now: float) -> Step[T]:
        """Of a split batch. It is sent again as a whole, for the sake of the commands whose group has failed."""
        self._parts.add(cast("list[Answer | DkvError]", answers))
        is_refused = _first_expired(answers) is not None and not self._parts.is_in_doubt
        if is_refused and error is not None and self._take_new_mark(error, now):
            self._call, self._last_reply = part_of(self._whole_call, self._parts.narrow()), reply
            return self._send(self._choose(now), now)
        if self._parts.is_settled or not self._call.resendable:
            return self._done(cast(T, self._parts.answers), reply)
        self._deadline = min(self._deadline, self._sent_at + IDS_KEPT_S)
        self._last_reply = reply
        return self._pause(now, None)

    def _done(self, value: T, reply: Reply) -> Done[T]:
        node = self._asked()
        if self._is_marked:
            self._nodes.marks.served(self._sent_at)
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
        if self._is_marked and self._may_choose_mark():
            if not self._nodes.marks.is_fresh(now) and node not in self._asked_for_mark:
                return self._ask_for_mark(node, left_s)
            self._mark = self._nodes.marks.newest
        self._attempts += 1
        self._node, self._sent_at = node, now
        timeout_s = left_s / 2 if self._may_ask_another() else left_s
        told_s = min(max(timeout_s, SERVER_TIMEOUT_S_MIN), SERVER_TIMEOUT_S_MAX)
        headers = {**self._call.request.headers, "X-DKV-Timeout": f"{told_s:.3f}"}
        if self._only is None:
            headers |= self._nodes.cluster_header()
        if self._is_marked:
            headers[MARK_HEADER] = str(self._mark)
        request, queue = self._call.request, self._call.queue
        group = self._nodes.routes.group_of(self._slot) if queue else 0
        return Send(node, Request(request.method, request.path, request.body, headers), timeout_s, group, queue)

    def _may_choose_mark(self) -> bool:
        """Until an attempt has left. No attempt with ``EARLIEST`` is applied by a cluster that has marks, so that one
        gives way to a real mark for as long as no attempt is in doubt."""
        if self._mark_sent_at is None:
            return True
        return self._mark == EARLIEST and not self._may_be_applied and self._last_reply is None

    def _ask_for_mark(self, node: str, left_s: float) -> Step[T]:
        self._awaits_mark = True
        self._asked_for_mark.append(node)
        headers = {name: text for name, text in self._call.request.headers.items() if name == "Authorization"}
        return Send(node, Request("GET", marks.PATH, headers=headers), min(MARK_TIMEOUT_S, left_s / 8))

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


def _first_expired(answers: object) -> MarkExpired | None:
    """Among the answers to a batch."""
    for answer in answers if isinstance(answers, list) else []:
        if isinstance(answer, MarkExpired):
            return answer
    return None


def _as_error(failed: Failed, node: str, last_words: str) -> DkvError:
    """``last_words``: why earlier attempts were refused, which tells more than that the last one ran out of time."""
    if failed.failure is Failure.NOT_SENT:
        return Unreachable(f"{node} cannot be reached ({failed.reason}); nothing was sent.{last_words}")
    if failed.failure is Failure.SILENT:
        return Timeout(f"{node} did not answer in time.{last_words}")
    return Unreachable(f"{node} broke off before it had answered ({failed.reason}).{last_words}")
