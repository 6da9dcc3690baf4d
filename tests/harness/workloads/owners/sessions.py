"""Sessions whose requests go to a function instead of a cluster."""

import itertools
import math
import random
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.workloads.owners.caller import Caller
from dkv_harness.workloads.owners.model.promises import Tally
from dkv_harness.workloads.owners.session import Session, Shared
from dkv_harness.workloads.owners.wire import Response

from dkv.client.requests.protocol import Request


class FakeCaller(Caller):
    def __init__(self, answer: Callable[[Request], Response]) -> None:
        super().__init__(random.Random(0), lambda: {"n1": ""}, ANONYMOUS)
        self._mark = 1
        self._answer = answer

    async def _exchange(self, request: Request, node: str, timeout_s: float) -> Response:
        return self._answer(request)


def session_with(answer: Callable[[Request], Response], clocks_right_until_s: float = math.inf) -> Session:
    """Its clock gains a second whenever it is read."""
    shared = Shared(
        caller=FakeCaller(answer),
        clock=itertools.count().__next__,
        tally=Tally(),
        report=Mock(),
        pace=AsyncMock(),
        is_sharded=False,
        clocks_right_until_s=clocks_right_until_s,
        links_quick_until_s=math.inf,
    )
    return Session(shared, "own/", random.Random(0))
