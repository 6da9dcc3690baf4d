"""An *invitation* is a header by which a lightly loaded leader asks a client to send it linearizable gets directly.

A follower has to ask the leader before it serves such a get, and often has to write the newest entries first. Under
heavy load many gets share that work, and the followers relieve the leader of the HTTP processing. Under light load each
get bears that cost alone, so a get at the leader is faster and costs the cluster less. The leader makes this decision
because only it knows the load of all clients. An invitation is only a hint: every node still serves linearizable gets.
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Read-Here"

REQUESTS_MAX: Final = 16
"""The maximum number of waiting requests at which a leader still invites clients to send it their gets directly.

It is also the maximum number of such gets that one client has in flight. With more requests, followers become
efficient: each of four followers would serve several gets per query to the leader.
"""

VALID_S: Final = 1.0
"""For how long after the leader's invitation a client sends its linearizable gets directly to the leader.

The client stops sooner if the leader answers a get without repeating the invitation header.
"""
