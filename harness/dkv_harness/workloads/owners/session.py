"""A ``Session`` sends the requests of one owner or script, and keeps the last ones for a violation's report."""

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.parse import unquote

from dkv.client.requests.protocol import Request
from dkv_harness.systems.clients.dkv_defects import leaves
from dkv_harness.workloads.owners.caller import TIMEOUT_S, Caller
from dkv_harness.workloads.owners.model.notes import Note, shown
from dkv_harness.workloads.owners.model.promises import Broken, Promise, Tally, judging_errors
from dkv_harness.workloads.owners.pace import Pace
from dkv_harness.workloads.owners.wire import Response
from dkv_harness.workloads.unexpected import REJECTIONS, is_unexpected

KEPT_OPERATIONS = 400
"""The number of recent operations that a session keeps, from which a violation's report selects.

That is a few seconds of an owner's work.
"""
TEXT_CHARS_MAX = 2500
"""The maximum length of a recorded request or response. Only batches and pages with thousands of keys are longer."""


@dataclass(frozen=True, kw_only=True)
class Shared:
    """What all sessions of a run have in common."""

    caller: Caller
    clock: Callable[[], float]
    """Returns the seconds since the load began.

    It keeps running while the testbed is suspended, because the nodes' clocks and TTLs do too. The chaos run's own
    clock stops during that time.
    """
    tally: Tally
    report: Callable[[Broken, str, list[str]], None]
    """Takes a violation, with its key or prefix, and the last operations."""
    pace: Pace
    is_sharded: bool
    clocks_right_until_s: float
    links_quick_until_s: float
    """The times until which checks that depend on timing are valid.

    ``clocks_right_until_s`` is the start of the first planned fault that changes a monotonic clock.
    ``links_quick_until_s`` is the start of the first planned fault that delays messages.
    """


@dataclass
class Session:
    """Sends the requests for the keys and locks under ``prefix``."""

    shared: Shared
    prefix: str
    rng: random.Random
    _notes: deque[Note] = field(default_factory=lambda: deque(maxlen=KEPT_OPERATIONS))

    @property
    def latest(self) -> Note:
        """The ``Note`` of the request that has just returned.

        Read it before the next ``await``, because another task may add a newer note then.
        """
        return self._notes[-1]

    @property
    def notes(self) -> list[Note]:
        return [*self._notes]

    async def send(self, request: Request, node: str = "", timeout_s: float = TIMEOUT_S) -> Response:
        """Send a request once, by default to any node."""
        caller = self.shared.caller
        sent_s = self.shared.clock()
        node, response = await caller.send(request, node or caller.node(), timeout_s)
        self.note(sent_s, f"{node} {_asked(request)}", _answered(response), request.headers.get("Idempotency-Key", ""))
        return response

    async def send_valid(self, request: Request, node: str = "", timeout_s: float = TIMEOUT_S) -> Response:
        """Send a request that is valid according to the manual. Raises ``Broken`` if a node rejects it as invalid."""
        response = await self.send(request, node, timeout_s)
        if response.status:
            is_accepted = response.code not in REJECTIONS
            self.shared.tally.expect(Promise.REQUESTS, is_accepted, "{} got {}", request.path, response.body)
        self.count_unexpected(response)
        return response

    def count_unexpected(self, response: Response) -> None:
        """Count a reply that is neither a result of its request nor a sign of an outage."""
        if response.status and response.code and is_unexpected(response.code):
            self.shared.tally.inconclusive[response.code] += 1

    def note(self, sent_s: float, asked: str, answered: str, write_id: str = "") -> None:
        self._notes.append(Note(sent_s, self.shared.clock(), asked, answered, write_id))

    async def pause(self, mean_pauses: float = 1.0) -> None:
        await self.shared.pace.sleep(self.rng.uniform(0, 2 * mean_pauses))

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Catch a ``Broken`` exception (a violated guarantee) from the block, and report it as a violation."""
        try:
            with judging_errors():
                yield
        except* Broken as group:
            broken = next(leaves(group))
            assert isinstance(broken, Broken), "the group has only violations"
            key = broken.key or self.key_in(str(broken))
            self.shared.report(broken, key, shown(self.notes, broken.evidence, key, self.prefix))

    def key_in(self, sentence: str) -> str:
        """Return the key that the error message ``sentence`` is about, or the session's key prefix if it mentions none.

        It takes the first key under that prefix that appears in the message in ``repr`` form.
        """
        quoted = sentence.partition(f"'{self.prefix}")[2].partition("'")[0]
        return self.prefix + quoted.encode("ascii", "backslashreplace").decode("unicode_escape", "ignore")


def _asked(request: Request) -> str:
    words = [request.method, unquote(request.path)]
    for name, value in request.headers.items():
        if name not in ("Authorization", "X-DKV-Mark"):
            words.append(f"[{name}: {value:.8}]")
    return " ".join([*words, request.body[:TEXT_CHARS_MAX].decode(errors="replace")])


def _answered(response: Response) -> str:
    body = response.body
    if response.code:
        body = {name: value for name, value in body.items() if name not in ("error", "retryable", "request_id")}
    return str(body)[:TEXT_CHARS_MAX]
