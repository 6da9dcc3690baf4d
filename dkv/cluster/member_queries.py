"""What a node asks other members over their REST API. All released versions answer these requests."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from dkv.cluster.precedence import Nodes
from dkv.errors import DkvError, NotReady, ShuttingDown

Call = Callable[[str, str, str, Any, float], Awaitable[Any]]
"""``call(rest, method, path, body, deadline)`` sends a request to another node's REST API. It raises ``DkvError``."""


async def current_nodes(call: Call, rest: str, deadline: float) -> Nodes:
    """Fetch an up-to-date member list from the node at ``rest``. It includes every change committed before this call.

    ``GET /nodes`` alone could be stale: a follower may lag, and a leader may have been replaced. So this first requests
    ``/readyz``, which makes the node do a linearizable read. Raises ``DkvError`` or ``msgspec.ValidationError``.
    """
    try:
        await call(rest, "GET", "/readyz", None, deadline)
    except NotReady as error:
        if _checks_in(error).get("read") != "ok":
            raise
    return msgspec.convert(await call(rest, "GET", "/nodes", None, deadline), Nodes)


async def failed_checks(call: Call, rest: str, deadline: float) -> list[str] | None:
    """Return the names of the ``/readyz`` checks that the node at ``rest`` fails, or None if it does not answer.

    For example, a node fails the check "running" while it is leaving or shutting down, and "disk" while its disk is
    nearly full.
    """
    try:
        await call(rest, "GET", "/readyz", None, deadline)
    except ShuttingDown:
        return ["running"]
    except NotReady as error:
        return [name for name, result in _checks_in(error).items() if result != "ok"] or ["started"]
    except DkvError:
        return None
    return []


def _checks_in(error: DkvError) -> Mapping[str, str]:
    checks: Mapping[str, str] = error.details.get("checks", {})
    return checks
