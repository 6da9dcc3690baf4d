"""Reports one request of dkv's own clients to Locust."""

import time
from collections.abc import Mapping
from typing import Any

from gevent import getcurrent
from locust.env import Environment
from locust.exception import CatchResponseError

from dkv_harness.generators.responses import Response
from dkv_harness.load.counters.calls import CALLS
from dkv_harness.results.request_log import Route


def fire(
    environment: Environment,
    route: Route,
    took_s: float,
    code: str | None,
    node: str,
    context: Mapping[str, Any],
    response: Response | None = None,
    url: str = "",
) -> None:
    """Fire Locust's ``request`` event, with the same fields as Locust's own clients give it."""
    CALLS.answered_by[getcurrent()] = node
    environment.events.request.fire(
        request_type=route[1],
        name=route[0],
        response_time=took_s * 1e3,
        response_length=len(response.content) if response else 0,
        exception=None if code is None else CatchResponseError(code),
        context=context,
        response=response,
        start_time=time.time() - took_s,
        url=url,
    )
