"""A ``Tap`` shows each reply to a listener before the proxy forwards it, so that a fault can begin at that reply.

Each event of a watch is a reply of its own, however the node has packed the events. Pings and heartbeats are none, and
neither are preliminary replies. No I/O.
"""

import re
from collections.abc import Callable, Iterable, Iterator

from dkv.client.watches import watching
from dkv_harness.cluster.applications.translation import ReplyPart

_WATCH = watching.PATH.encode()
_AFTER_EVENT = re.compile(rb"(?<=\n\n)")
_IN_EVENT = b"\ndata:"


class Tap:
    """The replies on all links of one application."""

    def __init__(self) -> None:
        self.listener: Callable[[ReplyPart], bool] | None = None
        """Gets the first part of each reply, and returns whether to cut it in the middle and close its connection.

        Faults that it injects already apply to this reply.
        """
        self.answered = 0
        """How many requests the nodes have answered, without preliminary ones. A watch counts once."""

    def passing(self, parts: Iterable[ReplyPart]) -> Iterator[tuple[ReplyPart, bool]]:
        """Yield the same bytes, and for each part whether to cut it. The listener is asked just before each yield."""
        for part in parts:
            self.answered += part.is_first and not part.is_preliminary
            if self.listener is None or part.is_preliminary:
                yield part, False
            elif part.is_first:
                yield part, self.listener(part)
            elif part.request.target.startswith(_WATCH):
                for data in _AFTER_EVENT.split(part.data):
                    event = part._replace(data=data)
                    yield event, _IN_EVENT in data and self.listener(event)
            else:
                yield part, False
