"""The hot requests, from a parsed head to a reply, without a task: each is the ticket that the store calls back.

It asks the same plans, the same routes and the same handling as the full path does, so that only the framing differs.
Transactions and pages have a task, and still save what aiohttp costs.
"""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from dkv.api.exchange import REQUEST_ID, Exchange
from dkv.api.guard import Guard, UnknownToken
from dkv.api.handling import Handling
from dkv.api.heads import Head
from dkv.api.kv import KeyValueRoutes
from dkv.api.plans import COMMAND_TARGET, KEY_PREFIX, WATCH, WATCH_TARGET, Plan, WatchPlan
from dkv.api.response import Response
from dkv.api.routes import Handler
from dkv.api.watches import WatchRoutes
from dkv.errors import Compacted, DkvError
from dkv.runtime.clock import Clock
from dkv.runtime.counters import RouteMeter
from dkv.runtime.metrics import Metrics
from dkv.store.store import Store


class Asker(Protocol):
    """The connection that a hot request came by: ``reply`` or ``hand_over`` is called, perhaps at once."""

    scheme: str

    def client(self) -> str: ...

    def reply(self, response: Response) -> None: ...

    def hand_over(self) -> None:
        """The request was not carried out and needs more than the lane can do: let the full path have it."""
        ...


class _HotExchange(Exchange):
    """An exchange that is its own ticket. ``content`` is there from the beginning."""

    __slots__ = ("_hot", "asker", "plan")

    plan: Plan | WatchPlan

    def __init__(self, hot: HotRoutes, asker: Asker, head: Head, body: bytes, request_id: str, started: float) -> None:
        super().__init__(head.name, head.target, head.headers, request_id, started, hot.meter_of(head))
        self.query = head.query
        self.argument = head.argument
        self.content = body
        self.asker = asker
        self.scheme = asker.scheme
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
        self._tasks: dict[_HotExchange, asyncio.Task[None]] = {}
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

    def serve(self, head: Head, body: bytes, asker: Asker) -> None:
        """``asker`` gets its reply, now or later. Never raises."""
        handling = self._handling
        request_id = handling.request_id(head.headers.get(REQUEST_ID))
        exchange = _HotExchange(self, asker, head, body, request_id, self._clock.now())
        method = head.method
        if method is None:
            self._tasks[exchange] = asyncio.create_task(self._serve_routed(exchange))
            return
        try:
            handling.admission.enter()
        except DkvError as error:
            self._reply(exchange, handling.explain(exchange, error))
            return
        try:
            handling.screen(exchange)
            self._guard.identify(exchange)
            exchange.parse_parameters(method.parameters)
            exchange.plan = plan = method.plan(exchange, body)
            if isinstance(plan, WatchPlan):
                self._watches.begin(exchange, plan, exchange)
            else:
                self._kv.begin(exchange, plan, exchange)
        except Exception as error:
            self.refuse(exchange, error)

    async def _serve_routed(self, exchange: _HotExchange) -> None:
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

    def answer(self, exchange: _HotExchange, outcome: Any) -> None:
        """The store has spoken."""
        try:
            plan = exchange.plan
            if isinstance(plan, WatchPlan):
                response = self._watches.respond(exchange, plan, outcome)
            else:
                response = self._kv.respond(exchange, plan, outcome)
        except Exception as error:
            self.refuse(exchange, error)
        else:
            self._handling.leave(exchange)
            self._reply(exchange, response)

    def refuse(self, exchange: _HotExchange, error: Exception) -> None:
        """The store, or its answer, failed."""
        self._handling.leave(exchange)
        if isinstance(error, DkvError) and self._forwards(exchange, error):
            exchange.asker.hand_over()
        else:
            self._reply(exchange, self._handling.explain(exchange, error))

    def _forwards(self, exchange: _HotExchange, error: DkvError) -> bool:
        if isinstance(error, Compacted | UnknownToken):  # another node may know more
            return True
        try:
            return self._handling.forwards(exchange, error, self._store.keys.view().node)
        except DkvError:  # an unreadable flag: the full path says so
            return True

    def _reply(self, exchange: _HotExchange, response: Response) -> None:
        exchange.asker.reply(self._handling.finish(exchange, response))
