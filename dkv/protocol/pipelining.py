"""The ``Keep-Alive`` header, with which a client and a node negotiate HTTP pipelining on a connection.

A client asks with ``Keep-Alive: pipeline``. If the node serves that connection's requests concurrently, it answers with
``Keep-Alive: pipeline=1024``.

A proxy may serve pipelined requests one by one, so the negotiation should fail if there is a proxy. That is why it uses
``Keep-Alive``, a hop-by-hop header that proxies should not forward (RFC 9110 §7.6.1). HAProxy does forward it, but
drops the accompanying ``Connection: keep-alive``. So the node's answer counts only if that header is present too.

``Keep-Alive: pipeline, group=3`` says that the connection is shared by independent calls to Raft group 3. The node
either puts such a request into that group's queue at once, or refuses it with status 421. This prevents head-of-line
blocking: all requests on the connection wait only for the same queue.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

HEADER: Final = "Keep-Alive"
QUESTION: Final = "pipeline"

REQUESTS_MAX: Final = 1024
"""The maximum number of pipelined requests on one connection that a node serves concurrently.

Further requests are not read from the socket until there is room. This many sets fill one log entry.
"""

ANNOUNCEMENT: Final = f"{QUESTION}={REQUESTS_MAX}"

_ASKED: Final = re.compile(rf"{QUESTION}(?:, ?group=([1-9][0-9]{{0,3}}))?")
_ANNOUNCED: Final = re.compile(rf"{QUESTION}=([0-9]{{1,6}})")


def shared_by(group: int) -> str:
    """Return the header's value for a request on a connection that is shared by calls to the Raft group ``group``."""
    return f"{QUESTION}, group={group}"


@lru_cache(maxsize=256)
def asked_group(header: str) -> int | None:
    """Parse a request's ``Keep-Alive`` header, and return the Raft group for which it requests pipelining.

    ``pipeline, group=3`` gives 3, and a plain ``pipeline`` gives 0. Any other value gives None.
    """
    asked = _ASKED.fullmatch(header)
    return None if asked is None else int(asked[1] or 0)


def announced(headers: Mapping[str, str]) -> int:
    """Return how many pipelined requests the node allows on this connection, according to a reply's ``headers``.

    Returns 0 if the reply does not offer pipelining. The header names must be in lower case.
    """
    if headers.get("connection") != "keep-alive":
        return 0
    header = headers.get("keep-alive", "")
    if header == ANNOUNCEMENT:
        return REQUESTS_MAX
    match = _ANNOUNCED.fullmatch(header)
    return 0 if match is None else int(match[1])
