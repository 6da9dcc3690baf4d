"""How a client learns that pipelining pays on a connection, and how calls that are independent share one.

A client asks with ``Keep-Alive: pipeline``, and a node that serves that connection's requests together answers with
``Keep-Alive: pipeline=1024``. The header is hop-by-hop (RFC 9110 §7.6.1), so a proxy, which may serve a pipeline one by
one, should pass on neither the question nor the answer. HAProxy passes both, but drops the ``Connection: keep-alive``
that goes with them, so an answer counts only beside that.

``Keep-Alive: pipeline, group=3`` says that others wait behind this request. The node puts it into the queue of that
group at once, or refuses it with 421. So it waits for nothing that the others do not wait for as well.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

HEADER: Final = "Keep-Alive"
QUESTION: Final = "pipeline"

REQUESTS_MAX: Final = 1024
"""The most requests of one connection that a node serves together; more wait unread. So many sets fill a log entry."""

ANNOUNCEMENT: Final = f"{QUESTION}={REQUESTS_MAX}"

_ASKED: Final = re.compile(rf"{QUESTION}(?:, ?group=([1-9][0-9]{{0,3}}))?")
_ANNOUNCED: Final = re.compile(rf"{QUESTION}=([0-9]{{1,6}})")


def shared_by(group: int) -> str:
    """Return the header for a request on a connection that is shared by calls to ``group``."""
    return f"{QUESTION}, group={group}"


def asked_group(header: str) -> int | None:
    """Return the group in a request's header: 0 for a bare ``pipeline``, and None if the header means something
    else.
    """
    asked = _ASKED.fullmatch(header)
    return None if asked is None else int(asked[1] or 0)


def announced(headers: Mapping[str, str]) -> int:
    """Return how many requests may be in flight, or 0 if the reply does not say. Header names are in lower case."""
    if headers.get("connection") != "keep-alive":
        return 0
    header = headers.get("keep-alive", "")
    if header == ANNOUNCEMENT:
        return REQUESTS_MAX
    told = _ANNOUNCED.fullmatch(header)
    return 0 if told is None else int(told[1])
