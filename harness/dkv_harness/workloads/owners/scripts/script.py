"""A ``Script`` is the state of one run of a test script, which uses a key prefix of its own.

A script has no model of the store. It ends as ``Inconclusive`` at the first unknown outcome, or when it has become too
slow for the TTLs on which it relies.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any

from dkv.client import AsyncClient, Client, DkvError
from dkv.client.requests.protocol import Request
from dkv_harness.cluster.applications.links import Links
from dkv_harness.systems.clients.dkv_defects import leaves
from dkv_harness.workloads.owners.caller import TIMEOUT_S
from dkv_harness.workloads.owners.model.lifetime import LATE_S, ROUNDING_S, Lifetime
from dkv_harness.workloads.owners.model.promises import AnyPromise, Promise
from dkv_harness.workloads.owners.scripts.either_client import EitherClient
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import Response, request
from dkv_harness.workloads.unexpected import rejection

ANSWERS = frozenset({200, 304, 400, 401, 403, 404, 409, 412, 421, 422})
"""The HTTP statuses that are an answer to the request itself, and not a sign of an unhealthy cluster."""
PROXIED = "the client"
"""The name of the application whose links a ``Cast`` can break."""
ATTEMPTS_MAX = 20
POLL_S = 0.15
"""A refused request is retried at this interval, up to ATTEMPTS_MAX attempts. Together they last longer than an
election.
"""


class Inconclusive(Exception):
    """Raised to end a test script without a verdict, when the correct answer to its next request can no longer be
    known.

    That happens, for example, after a write with an unknown outcome.
    """


@dataclass
class Cast:
    """The state that successive test scripts share: the clients, and the highest fencing token seen so far.

    Only one script uses it at a time.
    """

    admin: AsyncClient
    clients: Sequence[EitherClient]
    bearer_of: Callable[[str], AsyncClient]
    """Makes a client that has the given access token."""
    proxied: Callable[[type[Client | AsyncClient], str], AbstractAsyncContextManager[tuple[EitherClient, Links]]]
    """Opens a client of the given class that reaches all nodes through proxy links of its own, which can be cut.

    The named node is the first of the client's addresses.
    """
    fencing_token: int = 0


class Script:
    """The requests and expectations of one script. Its methods raise ``Inconclusive`` and ``Broken``."""

    def __init__(self, session: Session, cast: Cast) -> None:
        self.session = session
        self.cast = cast
        self.shared = session.shared
        self.prefix = session.prefix
        self.rng = session.rng
        self.clock = session.shared.clock
        self._valid_until_s = math.inf

    async def perform(self, steps: Callable[[Script], Awaitable[None]]) -> None:
        """Run a script. Report its violation, or count why it was inconclusive."""
        with self.session.reporting(), self.trying():
            await steps(self)

    @contextmanager
    def trying(self) -> Iterator[None]:
        """Count the block if it ends as inconclusive, and go on after it. Raises ``Broken``."""
        errors: list[BaseException] = []
        try:
            yield
        except* (Inconclusive, DkvError) as group:
            errors += leaves(group)
        if errors:
            self.shared.tally.give_up(min(errors, key=_rank))

    async def ask(self, method: str, path: str, body: Any = b"", **query: Any) -> Response:
        return await self.send(request(method, path, body, **query))

    async def send(self, asked: Request, node: str = "") -> Response:
        """Send a request, retrying only where that is safe, and return its answer. The request takes effect at most
        once.

        Raises ``Inconclusive`` if there is no answer.
        """
        is_read = asked.method == "GET"
        if not is_read and "Idempotency-Key" not in asked.headers:
            asked = self.shared.caller.identified(asked)
        for _ in range(ATTEMPTS_MAX):
            response = await self.session.send(asked, node)
            if response.status in ANSWERS:
                return response
            self.session.count_unexpected(response)
            if node or not (is_read or response.is_not_applied):
                break
            await asyncio.sleep(POLL_S)
        raise Inconclusive

    @asynccontextmanager
    async def beside(self, asked: Request, node: str, wait_s: float) -> AsyncIterator[Awaitable[Response]]:
        """Send a request in the background that may wait for up to ``wait_s``, and cancel it at the end of
        the block.
        """
        task = asyncio.create_task(self.session.send(asked, node, TIMEOUT_S + wait_s))
        try:
            yield task
        finally:
            task.cancel()

    async def set(self, key: str, value: str) -> int:
        """Set a key, and return its revision."""
        response = await self.ask("PUT", f"/v1/kv/{key}", value)
        self.expect(Promise.REQUESTS, f"the error of a set of {key!r}", response.code, "")
        return int(response.body["revision"])

    def rely_on_time(self, until_s: float = math.inf) -> None:
        """Set a deadline for the following checks, which depend on a TTL or another timing.

        The script ends as inconclusive if it makes a check after ``until_s``, or after a fault may have changed the
        nodes' clocks.
        """
        self._valid_until_s = min(until_s - ROUNDING_S, self.shared.clocks_right_until_s)

    def rely_on_clocks(self) -> None:
        """Make the following checks valid only while no fault has changed the nodes' clocks.

        Unlike ``rely_on_time``, it keeps the deadline that is already set.
        """
        self.rely_on_time(self._valid_until_s)

    def expect(self, promise: AnyPromise, what: str, found: object, right: object) -> None:
        self.expect_that(promise, found == right, f"{what} is {found!r:.300} and not {right!r:.300}")

    def expect_that(self, promise: AnyPromise, holds: object, otherwise: str) -> None:
        if self.clock() >= self._valid_until_s:
            raise Inconclusive
        self.shared.tally.expect(promise, holds, "{}", otherwise)

    def expect_new_token(self, token: int) -> None:
        """Check that the fencing token of a new grant is higher than every token that these scripts have seen
        before.
        """
        before = self.cast.fencing_token
        self.expect_that(Promise.FENCING, token > before, f"a grant has the fencing token {token} after {before}")
        self.cast.fencing_token = token

    def expect_lasted(self, what: str, sent_s: float, ttl_s: float) -> None:
        """Check that a key or lock which has disappeared did not expire early.

        Its TTL was ``ttl_s``, and the request that set that TTL was sent at ``sent_s``.
        """
        lasted_s = self.clock() - sent_s
        sentence = f"{what} lasted {lasted_s:.3f} s at most, and not {ttl_s:g} s"
        self.expect_that(Promise.NOT_EARLY, lasted_s >= ttl_s - ROUNDING_S, sentence)

    async def wait_expired(self, what: str, ttl_s: float, exists: Callable[[], Awaitable[object]]) -> None:
        """Poll ``exists``, a strong read, until a key or lock with at most ``ttl_s`` left has expired.

        Raises ``Broken`` if the expiry is overdue.
        """
        began_s = sent_s = self.clock()
        lifetime = Lifetime(ttl_s, began_s, self.shared.clocks_right_until_s)
        while await exists():
            if not lifetime.note_alive(sent_s, self.clock()) or sent_s > began_s + 2 * (ttl_s + LATE_S):
                raise Inconclusive
            sentence = f"{what} had {ttl_s:g} s to live, and is still there after {sent_s - began_s:.1f} s"
            self.expect_that(Promise.EXPIRY, lifetime.most_left_s >= 0, sentence)
            await asyncio.sleep(POLL_S)
            sent_s = self.clock()


def _rank(error: BaseException) -> int:
    """Order the errors of a script's tasks, so that the most telling one is first."""
    if not isinstance(error, DkvError):
        return 2
    return 0 if rejection(error) else 1
