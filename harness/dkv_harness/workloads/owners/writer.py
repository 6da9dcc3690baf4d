"""A ``Writer`` sends an owner's writes one at a time, and retries each until its outcome is known.

Later it resends some of them, to check that they are not applied twice.
"""

import asyncio
from collections import deque
from typing import NamedTuple

from dkv.client.requests.protocol import Request
from dkv_harness.workloads.owners.caller import TIMEOUT_S
from dkv_harness.workloads.owners.model.operations import Answer, Command, Write
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.model.writes import judge_repetition, judge_write
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import Response, answer_in, request, request_for, with_headers

HEDGED_FRACTION = 0.1
"""The fraction of the writes that are sent to two nodes at once."""
HASTY_FRACTION = 0.05
"""The fraction of writes whose first attempt asks the node to use its shortest allowed timeout.

Such an attempt often ends with an unknown outcome.
"""
SETTLE_S = 60.0
"""The maximum time for which a write is retried.

It is longer than a plan's faults, and far shorter than the time for which nodes remember idempotency ids.
"""
TIMEOUT_S_MAX = 6.0
"""The maximum timeout of one attempt. Each retry waits longer, up to this time, which exceeds a node's own timeout."""
KEPT_WRITES = 500


class Unsettled(Exception):
    """Raised when a write's outcome stays unknown.

    The write may still take effect at any time, so the state of its owner's keys can no longer be predicted.
    """


class Settled(NamedTuple):
    """An answered write that can be sent again: its request, with idempotency id and ``X-DKV-Mark``, and its first
    answer.
    """

    write: Write
    request: Request
    answer: Answer
    answered_s: float


class Writer:
    """Sends an owner's writes, with or without idempotency ids, and checks their answers. Its methods raise
    ``Broken``.
    """

    def __init__(self, session: Session, timeline: Timeline, *, has_ids: bool) -> None:
        self.settled = deque[Settled](maxlen=KEPT_WRITES)
        self.repeats = 0
        self._session = session
        self._timeline = timeline
        self._has_ids = has_ids
        self._clock = session.shared.clock

    async def write(self, write: Write) -> None:
        """Send a write, and judge its answer. Raises ``Unsettled``."""
        asked = request_for(self._session.rng, write)
        if self._has_ids:
            asked = self._session.shared.caller.identified(asked)
        self._timeline.open()
        sent_s = self._clock()
        if answers := await self._answers(write, asked):
            judge_write(self._timeline, write, answers[0], sent_s, self._clock())
            for again in answers[1:]:
                judge_repetition(self._timeline.tally, write, answers[0], again)
            if "X-DKV-Mark" in asked.headers:  # Without a mark, a forgotten id may be applied again.
                self.settled.append(Settled(write, asked, answers[0], self._clock()))
        self._timeline.settle()

    async def repeat_any(self) -> None:
        """Resend a random earlier write, or send a different command under its idempotency id. Neither may change any
        key.
        """
        if not self.settled:
            return
        rng = self._session.rng
        earlier = rng.choice(self.settled)
        if isinstance(earlier.write, Command) and rng.random() < 0.2:
            await self._reuse_id(earlier.write.key, earlier.request)
        else:
            self.repeats += await repeat(self._session, earlier)

    async def _reuse_id(self, key: str, earlier: Request) -> None:
        headers = {name: earlier.headers[name] for name in ("Idempotency-Key", "X-DKV-Mark")}
        response = await self._session.send(request("PUT", f"/v1/kv/{key}", "under a used id", headers))
        if response.code in ("", "ID_REUSED"):
            template = "a set of {!r} under the id of another command got {}"
            self._timeline.tally.expect(Promise.IDS, response.code, template, key, response.body)

    async def _answers(self, write: Write, asked: Request) -> list[Answer]:
        """Send a write until its outcome is known. Return its answers, or an empty list if it was refused.

        The model then assumes that a refused write had no effect. If it did have one, a later check finds a violation.
        """
        give_up_s = self._clock() + SETTLE_S
        timeout_s = TIMEOUT_S
        responses = await self._first_attempts(asked)
        is_refused = all(response.is_not_applied for response in responses)
        while True:
            answers = [answer for response in responses if (answer := answer_in(response, write))]
            if answers or is_refused:
                return answers
            if not self._has_ids or responses[0].code == "MARK_EXPIRED" or self._clock() > give_up_s:
                raise Unsettled
            await self._session.pause(2)
            responses = [await self._session.send_valid(asked, timeout_s=timeout_s)]
            timeout_s = min(1.2 * timeout_s, TIMEOUT_S_MAX)

    async def _first_attempts(self, asked: Request) -> list[Response]:
        session = self._session
        if not self._has_ids:
            return [await session.send_valid(asked, timeout_s=TIMEOUT_S_MAX)]
        if session.rng.random() < HEDGED_FRACTION:
            return [*await asyncio.gather(session.send(asked), session.send(asked))]
        if session.rng.random() < HASTY_FRACTION:
            asked = with_headers(asked, {"X-DKV-Timeout": "0.01"})
        return [await session.send_valid(asked)]


async def repeat(session: Session, earlier: Settled) -> bool:
    """Resend an answered write, and check that the new answer agrees with the first. Raises ``Broken``.

    Return whether the write was answered again.
    """
    again = answer_in(await session.send_valid(earlier.request), earlier.write)
    if again is not None:
        judge_repetition(session.shared.tally, earlier.write, earlier.answer, again)
    return again is not None
