"""Serves the requests of a root token that this node has not confirmed yet (``dkv.node.root_tokens``).

A follower cannot confirm a token while it is catching up, or while its disk is full. It need not do so for a request
that goes to the leader, because that request carries the caller's own token, and the leader checks it.

Invariant: this node acts on a write or an admin request only after it has confirmed the token. ``Guard`` raises
``Unconfirmed`` before that, so a request that bypasses this module is refused.
"""

from typing import Final

from dkv.api.exchange import Exchange
from dkv.api.guard import Guard, Unconfirmed
from dkv.api.response import Response
from dkv.api.routing import Handler, Route
from dkv.errors import DkvError, NoLeader, NotLeader
from dkv.runtime.clock import Clock
from dkv.store.store import Store

CONFIRM_S: Final = 1.0
"""How long a change waits for the node to confirm its token. It then gets a 503, and can go to another node."""


def leave_to_leader(exchange: Exchange, store: Store) -> None:
    """Raise ``NotLeader`` if another node leads the home group (group 1), before this node has tried the request."""
    try:
        store.keys.check_leader()
    except NotLeader:
        exchange.attempt.is_submitted = True  # If forwarding it fails, the request may have taken effect.
        raise


class Confirming:
    """Repeats a step that has raised ``Unconfirmed``, after an attempt to confirm the token."""

    def __init__(self, guard: Guard, store: Store, clock: Clock, timeout_s: float) -> None:
        self._guard = guard
        self._store = store
        self._clock = clock
        self._timeout_s = timeout_s

    async def admit(self, exchange: Exchange, route: Route) -> NotLeader | None:
        """Like ``Guard.admit``. If the result is an error, the request is not admitted, and must go to the leader."""
        try:
            await self._guard.admit(exchange, route.need, self._timeout_s)
        except Unconfirmed:
            if redirect := self._redirect(exchange, route):
                return redirect
            await self._try_to_confirm(exchange)
            await self._guard.admit(exchange, route.need, self._timeout_s)
        return None

    async def serve(self, handler: Handler, exchange: Exchange) -> Response:
        """Run the handler of a request for keys or locks."""
        try:
            return await handler(exchange)
        except Unconfirmed:
            await self._try_to_confirm(exchange)
        self._guard.renew_grant(exchange)
        return await handler(exchange)

    def _redirect(self, exchange: Exchange, route: Route) -> NotLeader | None:
        if not route.is_for_leader or exchange.method in ("GET", "HEAD"):
            return None
        try:
            leave_to_leader(exchange, self._store)
        except NotLeader as redirect:
            return redirect.with_traceback(None)
        return None

    async def _try_to_confirm(self, exchange: Exchange) -> None:
        """Raises only ``NoLeader``. Other errors of the read, such as a redirect, would misinform the client."""
        deadline = exchange.deadline(self._timeout_s)
        if exchange.method not in ("GET", "HEAD"):  # A backup or a list of tokens must wait for such a read anyway.
            deadline = min(deadline, self._clock.now() + CONFIRM_S)
        try:
            await self._guard.catch_up(deadline)
        except NoLeader:
            raise
        except DkvError:
            return
