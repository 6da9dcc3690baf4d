"""``GET /v1/wait/{key}``: answers once the key exists, is gone, or differs from a revision (``dkv.watch.waits``)."""

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from dkv.api.admission.limits import Limits
from dkv.api.admission.long_requests import LongRequests
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.guard import Guard
from dkv.api.parameters import parse_key, parse_wait
from dkv.api.plans import get_command
from dkv.api.replies import TYPED, encode, present, row_reply
from dkv.api.response import Response
from dkv.api.routing import Need, Resource
from dkv.errors import BadRequest, WaitTimeout
from dkv.kv.commands import Row
from dkv.notation import quoted
from dkv.watch.waits import KeyWaits

PARAMETERS: Final = frozenset({"until", "revision", "timeout"})

WAITS_MAX: Final = 4096
"""How many requests may wait for keys at one node. Each keeps a connection and a task."""

WAIT_S: Final = 30.0
"""The default timeout, which is below the 60 s after which proxies commonly give up."""

WAIT_S_MAX: Final = 3600.0
"""The maximum time that a request may wait for a key.

There is a limit because the node does not notice if a client's machine dies, and keeps its wait open until the end.
"""

LAST_READ_S: Final = 0.25
"""A wait ends this much before the request's ``X-DKV-Timeout``, which leaves time to read the key once more."""

BODIES_MAX: Final = 4
"""How many encoded replies are cached. All waits for one key end together, and so can share one reply."""


class WaitRoutes:
    """The handler of ``GET /v1/wait/{key}``."""

    def __init__(
        self, waits: KeyWaits, guard: Guard, envelope: Envelope, limits: Limits, long_requests: LongRequests
    ) -> None:
        self._waits = waits
        self._guard = guard
        self._envelope = envelope
        self._timeout_s = limits.request_timeout_s
        self._long_requests = long_requests
        self._room = long_requests.room("wait for keys", WAITS_MAX)
        self._body = lru_cache(BODIES_MAX)(_body)

    def resource(self) -> Resource:
        return Resource("/v1/wait/{key}", {"GET": self._get}, need=Need.TOKEN)

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(PARAMETERS)
        key = get_command(parse_key(exchange.argument)).key
        holds = _condition(exchange)
        exchange.may_wait_s = parse_wait("timeout", exchange.parameters.get("timeout", str(WAIT_S)), WAIT_S_MAX)
        deadline = exchange.deadline(self._timeout_s)
        until = min(exchange.started + exchange.may_wait_s, deadline - LAST_READ_S)

        def check() -> None:
            self._guard.check_read(exchange, (key,))

        with self._long_requests.enter(self._room, exchange) as request:
            row = await self._waits.wait(request, key, holds, until, deadline, check)
        check()
        if not holds(row):
            error = WaitTimeout(f"The wait timed out, and key {quoted(key)} still {present(_revision(row))}.")
            error.details["revision"] = _revision(row)
            raise error
        return self._envelope.reply(exchange, self._body(row))


def _body(row: Row | None) -> bytes:
    return encode(row_reply(row, TYPED))


def _revision(row: Row | None) -> int:
    return 0 if row is None else row.revision


def _condition(exchange: Exchange) -> Callable[[Row | None], bool]:
    revision = exchange.integer("revision")
    until = exchange.parameters.get("until")
    match until, revision:
        case "exists" | None, None:
            return lambda row: row is not None
        case "gone", None:
            return lambda row: row is None
        case "changed" | None, int():
            return lambda row: _revision(row) != revision
    raise BadRequest(
        f"until is {quoted(until)}. Send exactly one of until=exists, until=gone and revision=N, which waits until "
        "the key's revision is no longer N."
    )
