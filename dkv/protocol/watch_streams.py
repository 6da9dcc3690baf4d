"""The HTTP headers and pings of a watch stream, which nodes and watching clients share. Events are not covered here.

A *ping* is a comment line in the stream, and is sent only if the client asks for pings. Pings are more frequent than
heartbeats, but carry no token for resuming the watch. They let the client notice quickly that its node is frozen,
unreachable or without a leader.
"""

from typing import Final

HEARTBEAT_HEADER: Final = "X-DKV-Heartbeat"
"""The header of a watch's reply that gives the number of seconds between two heartbeats in the stream."""

PING_HEADER: Final = "X-DKV-Ping"
"""The header that negotiates pings in a watch stream.

A client sends the value ``1`` to ask for pings. If the node will send them, its reply has the same header with the
number of seconds between two pings.
"""

MORE_HEADER: Final = "X-DKV-More"
"""In a reply, ``1`` says that events have the field ``more`` unless they end their revision.

A request may carry it too, which has no effect.
"""

GOAL_HEADER: Final = "X-DKV-Goal"
"""A request header with a token. The node sends a heartbeat as soon as the watch has had all changes up to that token.

A mirror waits for that before it shows its keys.
"""

PING: Final = b":"
LEADERLESS_PING: Final = b": no leader"
"""The ping that a watch stream sends instead of ``PING`` while the node cannot confirm that it follows a leader."""
