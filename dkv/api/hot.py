"""The hot requests, from a parsed head to a reply, without a task: each is the ticket that the store calls back.

It asks the same plans, the same routes and the same handling as the full path does, so that only the framing differs.
Transactions and pages have a task, and still save what aiohttp costs. Which requests of a connection
may be in flight together, ``dkv.api.pipeline`` decides.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, Protocol

from dkv.api.exchange import AUTHORIZATION, REQUEST_ID
from dkv.api.guard import Guard, UnknownToken
from dkv.api.handling import Handling
from dkv.api.heads import Head
from dkv.api.kv import KeyValueRoutes
from dkv.api.pipeline import ALONE, LOG_READ, ROUND_READ, Pipeline, Pipelined, Way
from dkv.api.plans import COMMAND_TARGET, KEY_PREFIX, WATCH, WATCH_TARGET, Method, Plan, WatchPlan, WritePlan
from dkv.api.response import Response
from dkv.api.routes import Handler
from dkv.api.watches import WatchRoutes
from dkv.errors import Busy, Compacted, DkvError, LeadershipLost, Misdirected, NotLeader, Outcome, SlotMoved
from dkv.protocol.levels import Level
from dkv.runtime.clock import Clock
from dkv.runtime.counters import RouteMeter
from dkv.runtime.metrics import Metrics
from dkv.store.store import Store

UNSENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""Of a connection's replies, beyond which a read of its pipeline is taken back and not answered: more than a full
pipeline of reads from the log comes to."""

_PUT_OFF: Final = "This read was put off, because the replies before it on its connection had not been read. Ask again."
_LINEARIZABLE: Final = Level.LINEARIZABLE
_STRONG: Final = Level.STRONG


class Asker(Protocol):
    """The connection that a hot request came by. ``ended`` or ``hand_over`` is called, perhaps at once."""

    scheme: str

    def client(self) -> str: ...

    def unsent_bytes(self) -> int: ...

    def ended(self) -> None:
        """A request of its pipeline has its reply, or was taken back."""
        ...

    def hand_over(self, request: Pipelined) -> None:
        """The request was not carried out and needs more than the lane can do: let the full path have it."""
        ...


class HotExchange(Pipelined):
    """An exchange that is its own ticket. ``content`` is there from the beginning. ``is_behind``: it was admitted
    behind another request of its connection."""

    __slots__ = ("_hot", "asker", "is_behind", "pipeline", "plan")

    def __init__(
        self, hot: HotRoutes, asker: Asker, pipeline: Pipeline, head: Head, raw: bytes, request_id: str, started: float
    ) -> None:
        super().__init__(head, raw, request_id, started, hot.meter_of(head))
        self.query = head.query
        self.argument = head.argument
        self.content = raw[len(raw) - head.content_length :]
        self.asker, self.pipeline = asker, pipeline
        self.scheme = asker.scheme
        self.plan: Plan | WatchPlan | None = None
        self.is_behind = False
        self._hot = hot

    def client(self) -> str:
        return self.asker.client()

    def complete(self, value: Any) -> None:
        self._hot.answer(self, value)

    def fail(self, error: DkvError) -> None:
        self._hot.refuse(self, error)


class HotRoutes:
    """Serves what ``heads`` lets through."""

    def __init__(
        self,
        kv: KeyValueRoutes,
        watches: WatchRoutes,
        handling: Handling,
        guard: Guard,
        store: Store,
        metrics: Metrics,
        clock: Clock,
        route: Handler,
    ) -> None:
        """``route`` serves any request as the full path does."""
        self._route = route
        self._tasks: dict[HotExchange, asyncio.Task[None]] = {}
        self._kv = kv
        self._watches = watches
        self._handling = handling
        self._guard = guard
        self._store = store
        self._clock = clock
        self._command_meter = metrics.route(COMMAND_TARGET)
        self._key_meter = metrics.route(f"{KEY_PREFIX}{{key}}")
        self._watch_meter = metrics.route(WATCH_TARGET)

    def meter_of(self, head: Head) -> RouteMeter:
        """The very one of the full path."""
        if head.is_command:
            return self._command_meter
        return self._watch_meter if head.method is WATCH else self._key_meter

    def exchange(self, head: Head, raw: bytes, asker: Asker, pipeline: Pipeline) -> HotExchange:
        """``raw``: the whole request."""
        request_id = self._handling.request_id(head.headers.get(REQUEST_ID))
        return HotExchange(self, asker, pipeline, head, raw, request_id, self._clock.now())

    def serve_again(self, exchange: HotExchange) -> bool:
        """As ``serve``, for one that has waited. Its time begins now, as if it had been left unread."""
        exchange.started = self._clock.now()
        return self.serve(exchange)

    def serve(self, exchange: HotExchange) -> bool:
        """Whether it was begun; if not, it has to wait for requests before it. Never raises."""
        pipeline = exchange.pipeline
        if pipeline.is_used and exchange.refusal is None and self._begin_in_queue(exchange):
            return True
        if not pipeline.is_empty:
            return False
        pipeline.begin(exchange, ALONE, 0)
        self._begin_alone(exchange)
        return True

    def _begin_in_queue(self, exchange: HotExchange) -> bool:
        head, pipeline, admission = exchange.head, exchange.pipeline, self._handling.admission
        if head.method is None or head.method is WATCH or not head.keep_alive:
            return False
        try:
            plan = self._plan(exchange, head.method)
            assert not isinstance(plan, WatchPlan), "only a watch has such a plan"
            way = _way_of(plan, pipeline)
            if way is ALONE and not (head.shared_group and pipeline.is_empty):
                return False
            queue = self._kv.queue_of(plan, way, pipeline.group or head.shared_group)
            if queue is None or (head.shared_group and head.shared_group != queue.group):
                return False
            if pipeline.is_empty:
                admission.enter()
            elif admission.enter_pipelined():
                exchange.is_behind = True
            else:
                return False
        except Exception:  # It is raised again, and told, when the request is served alone.
            return False
        pipeline.begin(exchange, way, queue.group)
        try:
            self._kv.begin_in(queue, exchange, plan, way, exchange)
        except Exception as error:
            self.refuse(exchange, error)
        return True

    def _begin_alone(self, exchange: HotExchange) -> None:
        handling, method = self._handling, exchange.head.method
        if method is None:
            self._tasks[exchange] = asyncio.create_task(self._serve_routed(exchange))
            return
        try:
            handling.admission.enter()
        except DkvError as error:
            self._reply(exchange, handling.explain(exchange, error))
            return
        try:
            plan = self._plan(exchange, method)
            if exchange.head.shared_group and exchange.refusal is None:
                raise _misdirected(exchange)
            if isinstance(plan, WatchPlan):
                self._watches.begin(exchange, plan, exchange)
            else:
                self._kv.begin(exchange, plan, exchange)
        except Exception as error:
            self.refuse(exchange, error)

    def _plan(self, exchange: HotExchange, method: Method) -> Plan | WatchPlan:
        """Made once, though the request may wait. Its token may be revoked meanwhile."""
        plan = exchange.plan
        if plan is not None:
            exchange.grant = self._guard.grant_of(exchange.headers.get(AUTHORIZATION, ""))
            return plan
        self._handling.screen(exchange)
        self._guard.identify(exchange)
        exchange.parse_parameters(method.parameters)
        exchange.plan = plan = method.plan(exchange, exchange.content or b"")
        return plan

    async def _serve_routed(self, exchange: HotExchange) -> None:
        try:
            response = await self._route(exchange)
        except Exception as error:
            response = self._handling.explain(exchange, error)
        del self._tasks[exchange]
        self._reply(exchange, response)

    def close(self) -> None:
        """The node stops, and has waited long enough for what is in flight."""
        for task in self._tasks.values():
            task.cancel()

    def answer(self, exchange: HotExchange, outcome: Any) -> None:
        """The store has spoken."""
        way, plan = exchange.way, exchange.plan
        assert plan is not None, "the store was asked without a plan"
        if (way is ROUND_READ and not exchange.pipeline.is_first(exchange)) or (
            (way is ROUND_READ or way is LOG_READ) and exchange.asker.unsent_bytes() > UNSENT_BYTES_MAX
        ):
            self._leave(exchange)
            self._take_back(exchange, Busy(_PUT_OFF, retry_after_s=0.05))
            return
        try:
            if isinstance(plan, WatchPlan):
                response = self._watches.respond(exchange, plan, outcome)
            else:
                response = self._kv.respond(exchange, plan, outcome)
        except Exception as error:
            self.refuse(exchange, error)
        else:
            self._leave(exchange)
            self._reply(exchange, response)

    def refuse(self, exchange: HotExchange, error: Exception) -> None:
        """The store, or its answer, failed."""
        self._leave(exchange)
        if isinstance(error, DkvError):
            if _may_succeed_alone(error) and exchange.head.shared_group and exchange.refusal is None:
                error = _misdirected(exchange)
            elif exchange.way is not ALONE:
                if _may_succeed_alone(error):
                    self._take_back(exchange, error)
                    return
            elif self._forwards(exchange, error):
                exchange.asker.hand_over(exchange)
                return
        self._reply(exchange, self._handling.explain(exchange, error))

    def response_to(self, request: Pipelined) -> Response:
        """To one that its pipeline gives as answered."""
        if request.response is not None:
            return request.response
        assert request.refusal is not None, "a request is given as answered while it runs"
        return self._handling.finish(request, self._handling.explain(request, request.refusal))

    def _leave(self, exchange: HotExchange) -> None:
        if exchange.is_behind:
            exchange.is_behind = False
            self._handling.admission.leave_pipelined()
        self._handling.leave(exchange)

    def _take_back(self, exchange: HotExchange, refusal: DkvError) -> None:
        exchange.pipeline.take_back(exchange, refusal.with_traceback(None))
        exchange.asker.ended()

    def _forwards(self, exchange: HotExchange, error: DkvError) -> bool:
        if isinstance(error, Compacted | UnknownToken):  # another node may know more
            return True
        try:
            return self._handling.forwards(exchange, error, self._store.keys.view().node)
        except DkvError:  # an unreadable flag: the full path says so
            return True

    def _reply(self, exchange: HotExchange, response: Response) -> None:
        exchange.pipeline.end(exchange, self._handling.finish(exchange, response))
        exchange.asker.ended()


def _way_of(plan: Plan, pipeline: Pipeline) -> Way:
    if isinstance(plan, WritePlan):
        return pipeline.way_of_write()
    level = plan.level
    return pipeline.way_of_read(
        is_linearizable=level is _LINEARIZABLE, is_strong=level is _STRONG, has_one_key=not plan.is_batch
    )


def _may_succeed_alone(error: DkvError) -> bool:
    """Alone, a request follows its slot, waits for its keys or for a leader, or is forwarded."""
    return isinstance(error, SlotMoved | NotLeader | LeadershipLost) and error.outcome is Outcome.NOT_APPLIED


def _misdirected(exchange: HotExchange) -> Misdirected:
    return Misdirected(
        f"Group {exchange.head.shared_group} cannot serve this request here without a wait, and others share its "
        "connection. Nothing was done; send it on a connection of its own, without a group in Keep-Alive."
    )
