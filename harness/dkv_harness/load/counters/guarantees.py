"""The failure codes by which dkv's Locust users report that a store has broken a guarantee. Pure.

Unlike ordinary failures, these are not tolerated during an event such as an injected fault.
"""

from typing import NamedTuple

from dkv_harness.results import fleet_rows

MISSED = "EVENT_MISSED"
"""The failure code for a watch that silently skipped an acknowledged change.

The watch reported no error, and then delivered a later change of the same key.
"""
REPEATED = "EVENT_REPEATED"
"""The failure code for a watch that delivered a change whose revision is not above the key's previous revision."""
TWO_LEADERS = "TWO_LEADERS"
EXPIRED_EARLY = "EXPIRED_EARLY"
EXPIRED_LATE = "EXPIRED_LATE"
REGISTRATION_LOST = "REGISTRATION_LOST"
LOCK_LOST = "LOCK_LOST"
LATE = "EVENT_TIMEOUT"
"""The failure code for a change that a watch has not delivered in time.

It is an ordinary failure and not a broken guarantee, because a store that is down delivers nothing.
"""

VIOLATIONS = {
    MISSED: "a watch missed a change",
    REPEATED: "a watch repeated a change",
    TWO_LEADERS: "two instances held the lock at once",
    EXPIRED_EARLY: "a key expired before its TTL",
}
"""The failure codes that always fail a test, each with its description."""
LOSSES = {
    REGISTRATION_LOST: "a living instance's key vanished",
    LOCK_LOST: "the leader lost its lock",
    EXPIRED_LATE: "a dead instance's key or lock stayed long after its TTL",
}
"""The failure codes that fail a test unless a requirement allows them.

Even a correct store loses keys and locks if an outage lasts longer than the TTL, and no store promises an exact time
for an expiry.
"""


class Breach(NamedTuple):
    """One broken guarantee: the request's name, the failure code, and when the request was due, in tenths of
    a second.
    """

    name: str
    code: str
    due_s: float


def is_breach(method: str, name: str, code: str) -> bool:
    """Whether a failure is a broken guarantee that one of dkv's user classes has reported.

    The code alone does not decide that, because a locustfile may use the same code with another meaning.
    """
    return (code in VIOLATIONS or code in LOSSES) and (method == fleet_rows.METHOD or name == "kv:event")
