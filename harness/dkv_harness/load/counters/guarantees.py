"""The failure codes by which dkv's users report that a store has broken a guarantee. No event excuses them. Pure."""

from __future__ import annotations

from typing import NamedTuple

from dkv_harness.load.clients import fleet_rows

MISSED = "EVENT_MISSED"
"""A watch skipped an acknowledged change without an error, and delivered a later one of the same key."""
REPEATED = "EVENT_REPEATED"
"""A change's revision is not greater than that of the key's previous change."""
TWO_LEADERS = "TWO_LEADERS"
EXPIRED_EARLY = "EXPIRED_EARLY"
REGISTRATION_LOST = "REGISTRATION_LOST"
LOCK_LOST = "LOCK_LOST"
LATE = "EVENT_TIMEOUT"
"""A change is overdue. That is an ordinary failure, since a store that is down delivers nothing."""

VIOLATIONS = {
    MISSED: "a watch missed a change",
    REPEATED: "a watch repeated a change",
    TWO_LEADERS: "two instances held the lock at once",
    EXPIRED_EARLY: "a key expired before its TTL",
}
"""These fail every test."""
LOSSES = {REGISTRATION_LOST: "a living instance's key vanished", LOCK_LOST: "the leader lost its lock"}
"""These fail a test unless a requirement allows them. A correct store causes them too, in an outage beyond the TTL."""


class Breach(NamedTuple):
    """The name and the code of such a failure, and when its request was due, in tenths of a second."""

    name: str
    code: str
    due_s: float


def is_breach(method: str, name: str, code: str) -> bool:
    """Whether one of dkv's users has reported such a failure. A locustfile's own codes may mean anything."""
    return (code in VIOLATIONS or code in LOSSES) and (method == fleet_rows.METHOD or name == "kv:event")
