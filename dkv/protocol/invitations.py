"""An *invitation* is a header by which a leader with little to do asks a client for its next linearizable gets.

A follower has to ask the leader before it serves such a get, and often has to write the newest entries first. Under a
heavy load many gets share that work, and followers take the cost of HTTP off the leader. Under a light load each get
pays for it alone, so a get at the leader is quicker and costs the cluster less. Only the leader knows the load of all
clients. An invitation is only a hint: every node still serves linearizable gets.
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Read-Here"

REQUESTS_MAX: Final = 16
"""A leader invites while no more reads and writes than this wait there, and one client keeps no more invited gets open.
With more, each of four followers would serve several gets for one question to the leader.
"""

VALID_S: Final = 1.0
"""How long a client follows an invitation, unless the leader serves a get without repeating it."""
