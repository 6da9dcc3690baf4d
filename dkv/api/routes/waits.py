"""``GET /v1/wait/{key}``: answers once the key exists, is gone, or differs from a revision (``dkv.watch.waits``)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dkv.api.admission.limits import Admission, Limits
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.guard import Guard
from dkv.api.parameters import parse_duration, parse_key
from dkv.api.plans import get_command
from dkv.api.replies import MARKED, encode, present, row_reply, shown
from dkv.api.response import Response
from dkv.api.routing import Need, Resource
from dkv.errors import BadRequest, WaitTimeout
from dkv.kv.commands import Row
from dkv.runtime.clock import Clock
from dkv.watch.waits import KeyWaits

PARAMETERS: Final = frozenset({"until", "revision", "timeout"})

WAIT_S: Final = 30.0
"""The default timeout, which is below the 60 s after which proxies commonly give up."""

WAIT_S_MAX: Final = 3600.0
"""A client whose machine has died is not noticed, and keeps its place for this long at most."""

LAST_READ_S: Final = 0.25
"""A wait ends this much before the request's ``X-DKV-Timeout``, which leaves time to read the key once more."""


class WaitRoutes:
    """The handler of ``GET /v1/wait/{key}``."""

    def __init__(
        self, waits: KeyWaits, guard: Guard, envelope: Envelope, limits: Limits, admission: Admission, clock: Clock
    ) -> None:
        self._waits, self._guard, self._envelope = waits, guard, envelope
        self._timeout_s, self._admission, self._clock = limits.request_timeout_s, admission, clock

    def resource(self) -> Resource:
        return Resource("/v1/wait/{key}", {"GET": self._get}, need=Need.TOKEN)

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(PARAMETERS)
        key, holds, wait_s = get_command(parse_key(exchange.argument)).key, _condition(exchange), _wait_s(exchange)
        deadline = exchange.deadline(wait_s + self._timeout_s)
        until = min(exchange.started + wait_s, deadline - LAST_READ_S)

        def check() -> None:
            self._guard.check_read(exchange, (key,))
            if exchange.is_abandoned:
                raise ConnectionResetError("the client has stopped waiting")

        try:
            with self._admission.uncounted():
                row = await self._waits.wait(key, holds, until, deadline, check)
        finally:
            exchange.waited_s = self._clock.now() - exchange.started
        self._guard.check_read(exchange, (key,))
        if not holds(row):
            error = WaitTimeout(f"The time is over, and key {shown(key)} still {present(_revision(row))}.")
            error.details["revision"] = _revision(row)
            raise error
        return self._envelope.reply(exchange, encode(row_reply(row, MARKED)))


def _revision(row: Row | None) -> int:
    return 0 if row is None else row.revision


def _condition(exchange: Exchange) -> Callable[[Row | None], bool]:
    revision = exchange.integer("revision")
    match exchange.parameters.get("until"), revision:
        case "exists" | None, None:
            return lambda row: row is not None
        case "gone", None:
            return lambda row: row is None
        case "changed" | None, int():
            return lambda row: _revision(row) != revision
    raise BadRequest("Wait with until=exists, with until=gone, or with revision=N until the key is at another one.")


def _wait_s(exchange: Exchange) -> float:
    text = exchange.parameters.get("timeout", str(WAIT_S))
    wanted = f"from 0 to {WAIT_S_MAX:g} seconds; to wait longer, ask again"
    wait_s = parse_duration("timeout", text, wanted)
    if wait_s > WAIT_S_MAX:
        raise BadRequest(f"timeout is {text!r}; it must be {wanted}.")
    return wait_s
