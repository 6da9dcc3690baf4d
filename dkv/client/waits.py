"""A client's wait for one key, as a series of requests of ``GET /v1/wait/{key}``. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from dkv.client import arguments, calls
from dkv.client.locks import PAUSE_S, is_outage, log_warning
from dkv.client.protocol import ABSENT, Answer
from dkv.client.renewals import Steps
from dkv.errors import BadArgument, DkvError, WaitTimeout

POLL_S: Final = 5.0
"""How long one request waits. A node that is paused meanwhile delays the answer by little more than this."""


class KeyWait:
    """One wait. Once ``waiting`` has ended, ``answer`` has the awaited state. Raises ``BadArgument``."""

    def __init__(self, key: str, until: str | None, revision: int | None, timeout: float | None) -> None:
        if until not in ((None, "exists", "gone") if revision is None else (None, "changed")):
            raise BadArgument('Wait with until="exists", with until="gone", or with revision=N. Nothing was sent.')
        self._key = key
        self._condition: dict[str, str | int] = (
            {"until": until or "exists"} if revision is None else {"revision": arguments.revision("revision", revision)}
        )
        self._timeout_s = math.inf if timeout is None else timeout and arguments.timeout("timeout", timeout)
        self.answer: Answer = ABSENT

    def waiting(self, clock: Callable[[], float], answer_s: float) -> Steps:
        """Wait, also through outages. Each request gets ``answer_s`` on top of the time that it waits."""
        until, is_warned = clock() + self._timeout_s, False
        while True:
            wait_s = min(POLL_S, max(0.0, until - clock()))
            try:
                self.answer = yield calls.wait(self._key, self._condition, wait_s), wait_s + answer_s
            except WaitTimeout:
                if clock() >= until:
                    raise
                is_warned = False
            except DkvError as error:
                if clock() >= until or not is_outage(error):
                    raise
                if not is_warned:
                    log_warning(f"dkv: no node serves key {self._key!r}; still waiting. {error.message}")
                is_warned = True
                yield None, PAUSE_S
            else:
                return
