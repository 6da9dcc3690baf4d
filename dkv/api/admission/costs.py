"""Estimates what a request costs, without parsing it. The unit is one small command of a batch. Does no I/O."""

from __future__ import annotations

from typing import Final

from dkv.api.admission.fair_queue import WINDOW_MIN, Job

BYTES_PER_UNIT: Final = 800
"""A value of 1 MB takes a cluster about as long as a batch of 1,000 keys of 100 bytes."""

READS_PER_UNIT: Final = 4
"""A read costs less than a write, since it involves one node and no disk."""

CHEAP_MAX: Final = 8
"""A request of up to this cost is *cheap*: its work is about that of its HTTP. Only a count limits such requests."""

CHEAP_BYTES: Final = 256
"""A body up to this size is cheap, whatever it holds."""

FORWARDED_FACTOR: Final = 3
FORWARDED_MIN: Final = WINDOW_MIN // 64
FORWARDED_MAX: Final = WINDOW_MIN // 2
"""A follower fills a third of the leader's window, since other nodes send too, with 2 to 64 requests. Each takes a
connection: seven for values of 100 KB. A long link makes the window grow.
"""

_RENEWALS: Final = -1
_READS: Final = -2


def of_length(size_bytes: int) -> Job:
    """The job of reading a body into memory. Its cost is in bytes, and its class that of a value of this size."""
    return Job(_class_of(size_bytes // BYTES_PER_UNIT), size_bytes)


def of_body(body: bytes, *, is_single: bool) -> Job | None:
    """The job of serving a request with this body, or None if it is cheap. Renewals have a class of their own."""
    commands = 1 if is_single else body.count(b'"cmd"')  # Within a value, these quotes would be escaped.
    cost = commands + len(body) // BYTES_PER_UNIT
    if cost <= CHEAP_MAX:
        return None
    renews = commands > 1 and b'"renew"' in body[:8192] and body.count(b'"renew"') >= commands
    return Job(_RENEWALS if renews else _class_of(cost), cost)


def of_renewals(locks: int) -> Job | None:
    """The job of renewing so many locks, or None if it is cheap."""
    return Job(_RENEWALS, locks) if locks > CHEAP_MAX else None


def of_reply(keys: int, size_bytes: int) -> Job | None:
    """The job of reading so many keys and bytes, or None if it is cheap."""
    cost = (keys + size_bytes // BYTES_PER_UNIT) // READS_PER_UNIT
    return Job(_READS - _class_of(cost), cost) if cost > CHEAP_MAX else None


def of_forwarding(job: Job) -> Job:
    """The job of having another node do ``job``."""
    cost = FORWARDED_FACTOR * job.cost
    return Job(job.kind, max(FORWARDED_MIN, min(cost, FORWARDED_MAX)))


def _class_of(cost: int) -> int:
    """The costs of one class differ by a factor of four at most."""
    return cost.bit_length() // 2
