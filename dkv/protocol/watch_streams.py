"""What a node and a watcher agree on, apart from the events: the headers of a watch, and its pings.

A *ping* is a comment in the stream, which a watcher must ask for. Pings come more often than heartbeats, and carry no
token. They let a watcher notice soon that its node is frozen, unreachable or without a leader.
"""

from __future__ import annotations

from typing import Final

HEARTBEAT_HEADER: Final = "X-DKV-Heartbeat"
"""In a reply: the seconds between two heartbeats."""

PING_HEADER: Final = "X-DKV-Ping"
"""In a request, ``1`` asks for pings. In a reply it has the seconds between two pings, if the node sends them."""

MORE_HEADER: Final = "X-DKV-More"
"""In a reply, ``1`` says that events have the field ``more`` unless they end their revision. In a request it asks for
that even if the events are relayed from another node.
"""

PING: Final = b":"
LEADERLESS_PING: Final = b": no leader"
"""The ping that a watch stream sends instead of ``PING`` while the node cannot confirm that it follows a leader."""
