"""Serves the writes that another node has forwarded in a batch (``dkv.api.forwarding.bundles``).

Each write is authorized, parsed, admitted, counted and logged like a request on a pipelined connection.

Invariant: a write is served only if it can be submitted to its Raft group without waiting. So no write delays the rest
of its batch by more than one commit. A write that would have to wait is *declined*: it has no effect, and the
forwarding node resends it by HTTP.
"""

import asyncio
from typing import Any

from dkv.api.exchange import FORWARDED_FOR, REQUEST_ID, Exchange
from dkv.api.forwarding.bundle_format import Answer, Answers, Bundle, Write
from dkv.api.guard import Guard, UnknownToken
from dkv.api.handling import Handling
from dkv.api.lane.hot import may_succeed_alone
from dkv.api.plans import BY_KEY, COMMAND, COMMAND_TARGET, KEY_PREFIX, WritePlan, plan_request
from dkv.api.response import Response
from dkv.api.routes.kv import KeyValueRoutes
from dkv.errors import AnswerLost, DkvError
from dkv.runtime.clock import Clock
from dkv.runtime.counters import RouteMeter
from dkv.runtime.metrics import Metrics


class _Received:
    """The progress of one received batch of forwarded writes.

    ``is_answered`` is set once each write has a reply, or has been declined so that it is resent by HTTP.
    """

    def __init__(self, bundle: Bundle, now: float) -> None:
        self.group = bundle.group
        self.host = bundle.host
        self.scheme = bundle.scheme
        self.arrived_at = now
        self.answers: Answers = [None] * len(bundle.writes)
        self.is_answered = asyncio.Event()
        self._left = len(bundle.writes)

    def end(self, place: int, answer: Answer | None) -> None:
        self.answers[place] = answer
        self._left -= 1
        if not self._left:
            self.is_answered.set()


class _BundledWrite(Exchange):
    """One write of a forwarded batch. It is also the callback object (*ticket*) to which the store gives the result."""

    __slots__ = ("_routes", "bundle", "is_admitted", "is_pipelined", "place", "plan")

    def __init__(self, routes: BundledRoutes, bundle: _Received, place: int, write: Write, meter: RouteMeter) -> None:
        method, target, headers, body = write
        super().__init__(method, target, headers, headers[REQUEST_ID], bundle.arrived_at, meter)
        self.argument = target.partition("?")[0][len(KEY_PREFIX) :]
        self.content = body
        self.scheme = bundle.scheme
        self.bundle = bundle
        self.place = place
        self.plan: WritePlan | None = None
        self.is_admitted = False
        self.is_pipelined = False
        self._routes = routes

    def client(self) -> str:
        return self.bundle.host

    def forwarded_for(self) -> str:
        """Return the client address that the forwarding node has passed on.

        It is trusted because only a node can send a bundle, and a node passes on only addresses from its trusted
        proxies, or that of its own client.
        """
        return self.headers.get(FORWARDED_FOR, "")

    def complete(self, value: Any) -> None:
        self._routes.answer(self, value)

    def fail(self, error: DkvError) -> None:
        self._routes.refuse(self, error)


class BundledRoutes:
    """Serves single-key writes that arrive in batches (bundles) over a peer link."""

    def __init__(self, kv: KeyValueRoutes, handling: Handling, guard: Guard, metrics: Metrics, clock: Clock) -> None:
        self._kv = kv
        self._handling = handling
        self._guard = guard
        self._metrics = metrics
        self._clock = clock
        self._serving: set[str] = set()
        self._command_meter = metrics.route(COMMAND_TARGET)
        self._key_meter = metrics.route(f"{KEY_PREFIX}{{key}}")

    async def serve(self, bundle: Bundle, deadline: float) -> Answers:
        """Serve a batch of forwarded writes that arrived by ``Rpc``, and return an answer for each write.

        ``deadline`` is ignored, because each write has a timeout of its own.
        """
        if not bundle.writes:
            if bundle.id and bundle.id not in self._serving:
                raise AnswerLost("The batch of forwarded requests has not arrived, or was answered already.")
            return []
        received = _Received(bundle, self._clock.now())
        for place, write in enumerate(bundle.writes):
            meter = self._command_meter if write[0] == "POST" else self._key_meter
            exchange = _BundledWrite(self, received, place, write, meter)
            try:
                self._begin(exchange)
            except Exception as error:
                self.refuse(exchange, error)
        self._serving.add(bundle.id)
        await received.is_answered.wait()
        self._serving.discard(bundle.id)
        return received.answers

    def _begin(self, exchange: _BundledWrite) -> None:
        admission = self._handling.admission
        exchange.is_pipelined = admission.enter_pipelined()
        if not exchange.is_pipelined:
            admission.enter()
        exchange.is_admitted = True
        self._guard.identify(exchange)
        method = BY_KEY.get(exchange.method, COMMAND)
        exchange.parse_parameters(method.parameters)
        plan = plan_request(exchange, method, exchange.content or b"")
        assert isinstance(plan, WritePlan), "a node has bundled a request that is no write"
        exchange.plan = plan
        queue = self._kv.queue_of(plan, exchange.bundle.group, is_log_read=False)
        if queue is None:
            self._decline(exchange)
        else:
            self._kv.begin_in(queue, exchange, plan, exchange, is_log_read=False)

    def answer(self, exchange: _BundledWrite, outcome: Any) -> None:
        """Turn the store's result into a reply."""
        assert exchange.plan is not None, "the store was asked without a plan"
        try:
            response = self._kv.respond(exchange, exchange.plan, outcome)
        except Exception as error:
            self.refuse(exchange, error)
        else:
            self._reply(exchange, response)

    def refuse(self, exchange: _BundledWrite, error: Exception) -> None:
        """Reply to a forwarded write with ``error``.

        If the write could still succeed after a wait, it gets no reply here. The forwarding node then resends it by
        HTTP.
        """
        if isinstance(error, UnknownToken) or (isinstance(error, DkvError) and may_succeed_alone(error)):
            self._decline(exchange)
        else:
            self._reply(exchange, self._handling.explain(exchange, error))

    def _reply(self, exchange: _BundledWrite, response: Response) -> None:
        self._leave(exchange, has_succeeded=response.status == 200)
        self._handling.finish(exchange, response)
        self._metrics.bundled_writes += 1
        exchange.bundle.end(exchange.place, (response.status, response.head, response.body))

    def _decline(self, exchange: _BundledWrite) -> None:
        self._leave(exchange, has_succeeded=False)
        exchange.bundle.end(exchange.place, None)

    def _leave(self, exchange: _BundledWrite, *, has_succeeded: bool) -> None:
        if exchange.is_pipelined:
            self._handling.admission.leave_pipelined()
        if exchange.is_admitted:
            self._handling.leave(exchange, has_succeeded=has_succeeded)
