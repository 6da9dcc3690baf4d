"""An *invitation* is a reply header by which a leader asks a client to send it linearizable gets directly.

A follower must ask the leader before it serves such a get, and often must first write the newest log entries. Under
heavy load this overhead is shared by many gets, and it pays off because the followers take HTTP processing off the
leader. Under light load each get pays the overhead alone, so asking the leader is faster and cheaper.

The leader therefore sends invitations only while it is lightly loaded. The leader decides because only it knows the
load from all clients. An invitation is only a hint: every node still serves linearizable gets.
"""

from typing import Final

HEADER: Final = "X-DKV-Read-Here"

REQUESTS_MAX: Final = 16
"""The maximum number of waiting requests at which a leader still invites clients to send it their gets directly.

A client that accepts the invitation also keeps at most this many gets in flight at the leader. Above this load, reading
from followers is efficient: each of four followers could answer several gets with one query to the leader.
"""

VALID_S: Final = 1.0
"""How long a client sends its linearizable gets directly to the leader, after a reply header invited it to do so.

The client stops sooner if the leader answers a get without repeating that header.
"""
