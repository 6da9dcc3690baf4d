"""A ``Session`` sends the requests of one owner or script, and keeps the last ones for a violation's report."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.parse import unquote

from dkv.client.requests.protocol import Request
from dkv_harness.workloads.owners.caller import TIMEOUT_S, Caller
from dkv_harness.workloads.owners.model.notes import Note, shown
from dkv_harness.workloads.owners.model.promises import Broken, Promise, Tally
from dkv_harness.workloads.owners.pace import Pace
from dkv_harness.workloads.owners.wire import Response

KEPT_OPERATIONS = 400
"""Some seconds of an owner's work, from which a report picks."""
TEXT_CHARS_MAX = 2500
"""Only the batches and pages of thousands of keys are longer."""


@dataclass(frozen=True, kw_only=True)
class Shared:
    """What all sessions of a run have in common."""

    caller: Caller
    clock: Callable[[], float]
    """The seconds since the load began. Unlike the run's clock it never stands still, since the nodes' do not."""
    tally: Tally
    report: Callable[[Broken, str, list[str]], None]
    """Takes a violation, with its key or prefix, and the last operations."""
    pace: Pace
    is_sharded: bool
    clocks_right_until_s: float
    links_quick_until_s: float
    """When the first fault may begin that makes a monotonic clock wrong, and the first that delays messages."""


@dataclass
class Session:
    """Sends the requests for the keys and locks under ``prefix``."""

    shared: Shared
    prefix: str
    rng: random.Random
    _notes: deque[Note] = field(default_factory=lambda: deque(maxlen=KEPT_OPERATIONS))

    @property
    def latest(self) -> Note:
        """The note of the request that has just returned. Take it before the next ``await``."""
        return self._notes[-1]

    async def send(self, request: Request, node: str = "", timeout_s: float = TIMEOUT_S) -> Response:
        """Send a request once, by default to any node."""
        caller = self.shared.caller
        sent_s = self.shared.clock()
        node, response = await caller.send(request, node or caller.node(), timeout_s)
        self.note(sent_s, f"{node} {_asked(request)}", _answered(response), request.headers.get("Idempotency-Key", ""))
        return response

    async def send_valid(self, request: Request, node: str = "", timeout_s: float = TIMEOUT_S) -> Response:
        """Send a request that the manual allows. Raises ``Broken`` if a node calls it wrong."""
        response = await self.send(request, node, timeout_s)
        if response.status:
            is_accepted = response.code not in ("BAD_REQUEST", "ID_REUSED")
            self.shared.tally.expect(Promise.REQUESTS, is_accepted, "{} got {}", request.path, response.body)
        return response

    def note(self, sent_s: float, asked: str, answered: str, write_id: str = "") -> None:
        self._notes.append(Note(sent_s, self.shared.clock(), asked, answered, write_id))

    async def pause(self, mean_pauses: float = 1.0) -> None:
        await self.shared.pace.sleep(self.rng.uniform(0, 2 * mean_pauses))

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """End the block at a broken promise, and report it."""
        try:
            yield
        except* Broken as group:
            broken = group.exceptions[0]
            assert isinstance(broken, Broken), "a session has nested its task groups"
            key = self.key_in(str(broken))
            self.shared.report(broken, key, shown([*self._notes], broken.evidence, key, self.prefix))

    def key_in(self, sentence: str) -> str:
        """Return the first of the session's keys that a sentence quotes by ``repr``, or else the prefix."""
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
