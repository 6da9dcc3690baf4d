"""Sees a request through a change of leader: serves or forwards it, and does so again as ``repeats`` allows.

A caller that repeats by itself, as the Python clients and forwarding nodes do, is better served by a quick refusal, and
gets one.
"""

from __future__ import annotations

import asyncio
import re
from http import HTTPStatus
from typing import Any, Final

import msgspec

from dkv.api.admission.limits import Limits
from dkv.api.exchange import FORWARDED_BY, Exchange
from dkv.api.forwarding.forwarder import Forwarder
from dkv.api.forwarding.repeats import PAUSE_S, Refusal, Repeats, refusal_of
from dkv.api.handling import Handling
from dkv.api.response import Response
from dkv.api.routing import Handler
from dkv.cluster.leader_changes import LeaderChanges
from dkv.errors import AnswerLost, DkvError, LeadershipLost, NotLeader, Outcome
from dkv.protocol.error_body import kind_of
from dkv.protocol.progress import Progress, without_denial
from dkv.runtime.clock import Clock
from dkv.store.contract import HeldElsewhere
from dkv.store.store import Store

_DOUBT: Final = "An attempt at a former leader may have taken effect; read before you send the request again."
_LENGTH: Final = re.compile(r"(?<=Content-Length: )\d+")
_decode_refusal: Final = msgspec.json.Decoder(Refusal).decode


class Failover:
    """Runs the handlers of one node's routes, at this node or at the leader."""

    def __init__(self, store: Store, handling: Handling, forwarder: Forwarder, limits: Limits, clock: Clock) -> None:
        self._store, self._handling, self._forwarder, self._clock = store, handling, forwarder, clock
        self._timeout_s = limits.request_timeout_s
        self._leader_changes = LeaderChanges(lambda group: store.keys.leader_of(group))

    async def serve(self, exchange: Exchange, handler: Handler, failure: DkvError | None = None) -> Response:
        """Serve a request for keys or locks. ``failure`` is how the lane's attempt at this node has ended, if any."""
        repeats, target, parameters = Repeats(), exchange.target, exchange.parameters
        pause_s = 0.0
        while True:
            end: Response | DkvError
            try:
                if failure is None:
                    end = await self.serve_once(exchange, handler, self._timeout_s)
                else:
                    end = await self._forward(exchange, failure, self._timeout_s)
            except DkvError as error:
                end = error.with_traceback(None)
            if not self._repeats(exchange, end, repeats):
                response = self._handling.explain(exchange, end) if isinstance(end, DkvError) else end
                return self._in_doubt(exchange, response) if repeats.is_in_doubt else response
            exchange.target, exchange.parameters = target, parameters  # Undo ``name_cas``.
            exchange.progress, failure = Progress(), None
            await asyncio.sleep(pause_s)
            pause_s = PAUSE_S

    async def serve_once(self, exchange: Exchange, handler: Handler, timeout_s: float) -> Response:
        target, parameters = exchange.target, exchange.parameters
        try:
            return await handler(exchange)
        except (NotLeader, HeldElsewhere) as error:
            failure = error.with_traceback(None)
        if exchange.content is None and not exchange.is_read and self._forwards(exchange, failure):
            # A request with ``Expect`` is redirected before its body is seen. Only the body tells whether it writes.
            await exchange.body()
            exchange.target, exchange.parameters, exchange.progress = target, parameters, Progress()
            return await self.serve_once(exchange, handler, timeout_s)
        return await self._forward(exchange, failure, timeout_s)

    def _forwards(self, exchange: Exchange, error: DkvError) -> bool:
        return self._handling.forwards(exchange, error, self._store.keys.view().node)

    async def _forward(self, exchange: Exchange, error: DkvError, timeout_s: float) -> Response:
        """Send the request to the node that ``error`` names, or raise the error if it is not to be forwarded."""
        node = self._store.keys.view().node
        if isinstance(error, HeldElsewhere):  # A load balancer may send each page of a scan to another node.
            if FORWARDED_BY in exchange.headers or ("forward" in exchange.parameters and not exchange.flag("forward")):
                raise error
            return await self._forwarder.forward(exchange, error.holder, node, exchange.deadline(timeout_s))
        if not isinstance(error, NotLeader) or error.leader is None or not self._forwards(exchange, error):
            raise error
        deadline = exchange.deadline(timeout_s + exchange.may_wait_s)
        reply = self._forwarder.forward(exchange, error.leader, node, deadline, error.group)
        if exchange.stamp is None and exchange.progress.is_submitted:  # Only this leader can tell the outcome.
            return await reply
        return await self._leader_changes.while_leading(error.group, error.leader.id, reply)

    def _repeats(self, exchange: Exchange, end: Response | DkvError, repeats: Repeats) -> bool:
        refusal = self._refusal(exchange, end)
        if refusal is None:
            return False
        now, stamp, is_write = self._clock.now(), exchange.stamp, exchange.progress.is_submitted
        left_s = exchange.deadline(self._timeout_s + exchange.may_wait_s) - now
        if stamp is not None and repeats.may_renew_mark(refusal):
            stamp.mark = refusal.mark
            return left_s > PAUSE_S
        if not refusal.is_of_change:
            return False
        expects_leader = self._store.keys.expects_leader()
        if not (is_write or expects_leader):
            return False
        return repeats.allow(
            refusal if is_write else Refusal(refusal.code),
            age_s=now - exchange.started,
            left_s=left_s,
            is_stamped=stamp is not None,
            awaits_leader=expects_leader and (not is_write or self._handling.is_forwardable(exchange)),
        )

    def _refusal(self, exchange: Exchange, end: Response | DkvError) -> Refusal | None:
        """Describe the end of an attempt, or return None if the request is certainly not to be repeated."""
        if isinstance(end, DkvError):
            if not self._handling.may_repeat(exchange, end):
                return None
            refusal = refusal_of(end, exchange.progress.outcome_of(end))
            refusal.mark = self._store.keys.mark(end.floor or 0) or 0
            return refusal
        if end.status <= HTTPStatus.NOT_MODIFIED or exchange.repeats_itself:
            return None
        try:
            return _decode_refusal(end.body)
        except ValueError:
            return None

    def _in_doubt(self, exchange: Exchange, response: Response) -> Response:
        """Make the reply to the last attempt true of the whole request."""
        exchange.progress.is_submitted = True
        if response.status == HTTPStatus.OK:
            if b'"lost":true' not in response.body:  # Within a value, these quotes would be escaped.
                return response
            text = "The transaction was carried out once, but a value that it read was lost in a change of leader."
            lost = AnswerLost(f"{text} Read the key for its present value.", outcome=Outcome.UNKNOWN)
            return self._handling.explain(exchange, lost)
        try:
            error = msgspec.json.decode(response.body, type=dict[str, Any])
        except ValueError:
            error = {}
        if response.status == HTTPStatus.TEMPORARY_REDIRECT or "code" not in error:
            return self._handling.explain(exchange, LeadershipLost(f"The leader has changed again. {_DOUBT}"))
        parts = [error, *error.get("replies", ())]
        if open_parts := [each for each in parts if (kind := kind_of(each)) and not kind.is_final]:
            for each in (error, *open_parts):
                if each["outcome"] == Outcome.NOT_APPLIED:
                    each.update(outcome=Outcome.UNKNOWN, error=f"{without_denial(each['error'])} {_DOUBT}")
            response.body = msgspec.json.encode(error)
            response.head = _LENGTH.sub(str(len(response.body)), response.head, count=1)
        return response
