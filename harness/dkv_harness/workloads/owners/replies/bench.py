"""A ``Bench`` runs one trial. It fails the reply, and gives the program its client, a rival, and the common judges."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

from dkv.client import DkvError, Locked, WaitTimeout
from dkv.client.waits import is_outage
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.applications.links import Links
from dkv_harness.cluster.applications.translation import ReplyPart
from dkv_harness.cluster.definitions.application_faults import CUT, LOSE_REPLIES
from dkv_harness.runtime.terminal import shortened
from dkv_harness.systems.clients.dkv_defects import check_result, leaves
from dkv_harness.workloads.owners.model.notes import SHOWN_CHARS_MAX, Note
from dkv_harness.workloads.owners.model.promises import (
    AnyPromise,
    Broken,
    CallPromise,
    Promise,
    ServicePromise,
    Tally,
    judging_errors,
)
from dkv_harness.workloads.owners.replies import judges
from dkv_harness.workloads.owners.replies.pulse import Pulse
from dkv_harness.workloads.owners.replies.trials import CLIENTS, Fate, Trial
from dkv_harness.workloads.owners.scripts.either_client import CLIENT_TIMEOUT_S, EitherClient, OpenCall
from dkv_harness.workloads.owners.scripts.script import PROXIED, Cast, Script
from dkv_harness.workloads.owners.service.patience import expect_soon
from dkv_harness.workloads.owners.session import Session

ATTEMPT_S = CLIENT_TIMEOUT_S / 2
"""The timeout of a call's first attempt."""
WAIT_S = 15.0
"""The timeout of a wait for a key or a lock. It is longer than any fault."""
SETTLE_S = 0.3
"""How long a program without a TTL goes on after the repair, so that late requests can take effect."""
ROUND_S = 0.25
TRIAL_S_MAX = 60.0
"""A trial that lasts this long is cancelled. One overdue promise can be found in that time."""
LATE_S = 1.5
"""A call that is this overdue when its trial is cancelled may have hung. The manual allows a wait 1 s more."""
HUNG_S = 10.0
"""A call that is this overdue is a violation, if the testbed's process has run fast for all that time."""
NEVER_CAME = "fewer replies than in the clean trial"

_LINK_FAULTS = {Fate.LATE: CUT, Fate.LOST: LOSE_REPLIES}
_BACKGROUND = (b"/nodes", b"/leader", b"/status", b"/readyz", b"/v1/shards", b"/v1/count")
"""The requests with which a client explores the cluster, and that of a round. They are neither counted nor shown."""


class Findings(Tally):
    """A tally that keeps its first violation, because a block's ``__exit__`` may replace the exception.

    ``notes`` returns what has happened so far, which becomes the violation's evidence.
    """

    def __init__(self, notes: Callable[[], Sequence[Note]]) -> None:
        super().__init__()
        self._notes = notes
        self.broken: Broken | None = None

    def keep(self, broken: Broken) -> None:
        if self.broken is None:
            broken.evidence = self._notes()
            self.broken = broken

    def expect(self, promise: AnyPromise, holds: object, template: str, *values: object) -> None:
        try:
            super().expect(promise, holds, template, *values)
        except Broken as broken:
            self.keep(broken)
            raise


class Bench(Script):
    """The script of one trial. ``client`` has the failing links, and ``rival`` healthy ones.

    ``has_had_faults`` returns whether a fault of the nodes may have begun in this run. ``run`` sets ``is_cancelled``,
    and ``late_call`` if a call was then past its timeout.
    """

    client: EitherClient
    _links: Links

    def __init__(
        self, trial: Trial, session: Session, cast: Cast, pulse: Pulse, has_had_faults: Callable[[], bool]
    ) -> None:
        self.findings = Findings(lambda: self.session.notes)
        super().__init__(replace(session, shared=replace(session.shared, tally=self.findings)), cast)
        self._unshown = Session(self.shared, self.prefix, self.rng)
        self.trial = trial
        self.rival = cast.admin
        self.pulse = pulse
        self.has_had_faults = has_had_faults
        self.replies = 0
        self.first_reply = asyncio.Event()
        """Set when a node has answered the client's first request, even in vain, or when its first call has ended."""
        self.is_cancelled = False
        self.late_call = ""
        self._is_counting = True
        self._is_failing = False
        self._repair: asyncio.TimerHandle | None = None
        self._repaired_s = -math.inf

    async def run(self, ended: asyncio.Event) -> None:
        """Run the program, until ``ended`` at most. Its violation, or why it was inconclusive, is in ``findings``."""
        try:
            with judging_errors(), self.trying():
                await self._run_program(ended)
        except* Broken as group:
            broken = next(leaves(group))
            assert isinstance(broken, Broken), "the group has only violations"
            self.findings.keep(broken)
        if not (self.findings.inconclusive or self.is_cancelled) and self.replies < self.trial.reply:
            self.findings.inconclusive[NEVER_CAME] += 1

    # The fault

    def stop_counting(self) -> None:
        """End the part of the program whose replies fail in turn. The rest only looks for damage."""
        self._is_counting = False

    def is_within(self, after_s: float) -> bool:
        """Whether the fault has begun, and was repaired less than ``after_s`` ago or not yet."""
        return self._left_s(after_s) > 0

    async def outlast(self, after_s: float = SETTLE_S) -> None:
        """If the fault has begun, wait until ``after_s`` after its repair."""
        await asyncio.sleep(self._left_s(after_s))

    # Judges

    async def attempt(self, call: Awaitable[Any]) -> Any:
        """Return the result of the client's ``call``, or its error. A call must not give up long before its timeout."""
        return await self._judged(call, Promise.CLIENT_CALLS, CLIENT_TIMEOUT_S / 2)

    async def waited(self, wait: Awaitable[Any]) -> Any:
        """Return the result of a ``wait`` of the client. It must outlast any fault, until its timeout of WAIT_S."""
        result = await self._judged(wait, Promise.WAITS, WAIT_S / 2)
        if isinstance(result, DkvError):
            raise result
        return result

    async def expect_soon(self, promise: ServicePromise, holds: Callable[[], object], otherwise: str) -> None:
        await expect_soon(self, promise, holds, self._is_served, f"in a fast cluster, {otherwise}")

    def expect_none(self, promise: AnyPromise, objection: str, key: str = "") -> None:
        """Expect no objection of a judge. Pass the ``key`` or lock if the objection does not name it."""
        self.expect_that(promise, not objection, f"{objection} (concerns {key!r})" if key else objection)

    async def ask_rival(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a method of the rival, and note the call for a violation's report."""
        sent_s = self.clock()
        result = await method(*arguments, **options)
        self.session.note(sent_s, f"the rival's {method.__name__}{arguments}", repr(result))
        check_result(method.__name__, result)
        return result

    def note(self, what: str, happens: str) -> None:
        self.session.note(self.clock(), what, happens)

    async def _judged(self, call: Awaitable[Any], promise: Promise, least_s: float) -> Any:
        sent_s = self.clock()
        try:
            return await call
        except DkvError as error:
            if not self.has_had_faults() and (is_outage(error) or isinstance(error, Locked | WaitTimeout)):
                lasted_s = self.clock() - sent_s
                self.expect_that(promise, lasted_s >= least_s, f"a call gave up after {lasted_s:.2f} s with {error!r}")
            return error
        finally:
            self.first_reply.set()

    async def _is_served(self) -> bool:
        await asyncio.sleep(ROUND_S)
        with suppress(DkvError):
            await self.client.call(self._unshown, self.client.api.count, self.prefix)
            return not self.has_had_faults()
        return False

    async def _run_program(self, ended: asyncio.Event) -> None:
        proxied = self.cast.proxied(CLIENTS[self.trial.client], self.shared.caller.node())
        try:
            async with proxied as (self.client, self._links), asyncio.TaskGroup() as group:
                self._links.tap.listener = self._on_reply
                await self._supervise(group.create_task(self.trial.program.run(self)), ended)
        finally:
            if self._repair is not None:
                self._repair.cancel()

    async def _supervise(self, program: asyncio.Task[None], ended: asyncio.Event) -> None:
        """Judge the client's open calls until the ``program`` is done, and cancel it when its time is over."""
        end_s = self.clock() + TRIAL_S_MAX
        while not (ended.is_set() or self.clock() >= end_s):
            await asyncio.wait([program], timeout=ROUND_S)
            if program.done():
                return
            if self.pulse.is_steady_since(self.clock() - HUNG_S) and (call := self._overdue_by(HUNG_S)):
                self.note(call.what, "has not returned")
                sentence = f"{call.what} was still open {HUNG_S:g} s after its timeout and the repair of its links"
                raise Broken(CallPromise.TIMEOUT, sentence)
        self.is_cancelled = True
        if call := self._overdue_by(LATE_S):
            self.late_call = call.what
        self.rely_on_time(-math.inf)  # Its tasks end one by one, so what the last ones see proves nothing.
        self.stop_counting()
        self._end_fault()  # Its blocks are then left without a wait for a timeout.
        program.cancel()

    def _overdue_by(self, least_s: float) -> OpenCall | None:
        now_s = asyncio.get_running_loop().time()
        repaired_s = now_s + self._repaired_s - self.clock()
        for call in self.client.open_calls:
            if judges.overdue_s(call, now_s, repaired_s, has_had_faults=self.has_had_faults()) >= least_s:
                return call
        return None

    def _on_reply(self, reply: ReplyPart) -> bool:
        if reply.request.target.startswith(_BACKGROUND):
            return False
        trial = self.trial
        self.first_reply.set()
        self.replies += self._is_counting
        is_chosen = self.replies == trial.reply and self._repair is None
        label = f"reply {self.replies}" if self._is_counting else "a later reply"
        fate = f" is {trial.fate}" if is_chosen or self._is_failing else ""
        self.note(f"{label}{fate}: {_line(b' '.join(reply.request))}", _content(reply))
        if is_chosen:
            self._begin_fault()
        return is_chosen and trial.fate is Fate.CUT

    def _begin_fault(self) -> None:
        if fault := _LINK_FAULTS.get(self.trial.fate):
            self._is_failing = True
            self._links.follow_faults([Fault(fault.name, fault.name, PROXIED)])
        self._repaired_s = self.clock() + self.trial.lasts_s
        self._repair = asyncio.get_running_loop().call_later(self.trial.lasts_s, self._end_fault)

    def _end_fault(self) -> None:
        self._is_failing = False
        self.note("the client's links", "repaired")
        self._links.follow_faults([])

    def _left_s(self, after_s: float) -> float:
        return max(0.0, self._repaired_s + after_s - self.clock())


def _content(reply: ReplyPart) -> str:
    """Return an event, or a reply's status and body."""
    if not reply.is_first:
        return _line(reply.data)
    head, _, body = reply.data.partition(b"\r\n\r\n")
    return _line(head.split()[1] + b" " + body)


def _line(data: bytes) -> str:
    return shortened(" ".join(unquote(data).split()), SHOWN_CHARS_MAX)
