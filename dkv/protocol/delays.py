"""The headers with which the background renewals of many clients come to share one log entry.

A client sends a renewal a little early, and allows the node to delay it by as much. The node serves all delayed
requests at the same moment (``dkv.api.delays``). Only speed depends on this, and nodes before 0.19 ignore it.
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Delay"
"""In a request, the seconds by which the node may delay it. In the reply, the seconds by which it was delayed."""

MEMBERS_HEADER: Final = "X-DKV-Members"
"""A digest of the node's list of members, in the replies to ``/nodes`` and to delayed requests.

A client whose renewals confirm its list need not fetch the list again.
"""

DELAY_S_MAX: Final = 0.25
"""The longest delay. With it a node serves at most four rounds of renewals per second, until they are very many.

A dead holder's key or lock can outlast its time to live by this much.
"""

TTL_SHARE: Final = 1 / 30
"""The longest delay as a fraction of the time to live. So renewals are at most a ninth more frequent."""


def delay_s_for(ttl_s: float) -> float:
    """Return by how much the renewal of a key or lock with this time to live may be delayed."""
    return min(DELAY_S_MAX, ttl_s * TTL_SHARE)


def seconds_in(text: str | None) -> float:
    """Return the value of ``HEADER``, at most ``DELAY_S_MAX``. It is only a hint, so an invalid value counts as 0."""
    try:
        seconds = float(text or 0)
    except ValueError:
        return 0.0
    return min(seconds, DELAY_S_MAX) if seconds > 0 else 0.0
