"""The headers with which the background renewals of many clients come to share one log entry.

A client sends a renewal a little early, and allows the node to delay it by as much: ``Keep-Alive: delay=0.25``. The
node serves all delayed requests at the same moment (``dkv.api.delays``). Only speed depends on this, and nodes before
0.19 ignore it.

Most HTTP proxies drop ``Keep-Alive``, which is why it is used. Each delayed request would occupy one of the proxy's
connections to the node. nginx keeps few of those open, so it would make new TLS handshakes for each round.
"""

from typing import Final

from dkv.protocol import pipelining

HEADER: Final = pipelining.HEADER
_ALLOWED: Final = "delay="

DELAYED_HEADER: Final = "X-DKV-Delayed"
"""In a reply, the seconds by which the request was delayed."""

MEMBERS_HEADER: Final = "X-DKV-Members"
"""A digest of the node's list of members, in the replies to ``/nodes`` and to delayed requests.

A client whose renewals confirm its list need not fetch the list again.
"""

DELAY_S_MAX: Final = 0.25
"""The longest delay. With it a node serves at most four rounds of renewals per second, until they are very many.

A dead holder's key or lock can outlast its time to live by this much.
"""

DELAYS_S: Final = (DELAY_S_MAX, 0.15)
"""The delays that the clients allow. They are few, because a client needs a thread and a connection for each."""

TTL_PER_DELAY: Final = 30
"""A time to live is at least this many times its delay, so that the earlier renewals add little load."""


def delay_s_for(ttl_s: float) -> float:
    """Return by how much the renewal of a key or lock with this time to live may be delayed."""
    return next((delay_s for delay_s in DELAYS_S if ttl_s >= TTL_PER_DELAY * delay_s), 0.0)


def allowing(delay_s: float) -> str:
    """Return the value of ``HEADER``. With more digits, the node could not cache the parsed request."""
    return f"{_ALLOWED}{delay_s:.2f}"


def allowed_s(text: str) -> float:
    """Return the delay that this value of ``HEADER`` allows, or 0."""
    return seconds_in(text[len(_ALLOWED) :]) if text.startswith(_ALLOWED) else 0.0


def seconds_in(text: str) -> float:
    """Parse a delay, and limit it to ``DELAY_S_MAX``. It is only a hint, so an invalid value counts as 0."""
    try:
        seconds = float(text)
    except ValueError:
        return 0.0
    return min(seconds, DELAY_S_MAX) if seconds > 0 else 0.0
