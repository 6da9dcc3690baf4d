"""Estimates what a request costs, without parsing it. The unit is one small command of a batch. Does no I/O."""

from typing import Final

from dkv.api.admission.fair_queue import WINDOW_MIN, Job

BYTES_PER_UNIT: Final = 800
"""How many bytes count as one unit of cost.

A value of 1 MB takes a cluster about as long as a batch of 1,000 keys of 100 bytes.
"""

READS_PER_UNIT: Final = 4
"""How many reads count as one unit of cost. A read is cheaper than a write: it needs one node and no disk."""

CHEAP_MAX: Final = 8
"""A request of up to this cost is *cheap*: serving it takes about as much work as its HTTP handling.

Cheap requests are limited only by their number.
"""

CHEAP_BYTES: Final = 256
"""A body up to this size is cheap, whatever it holds."""

FORWARDED_FACTOR: Final = 3
FORWARDED_MIN: Final = WINDOW_MIN // 64
FORWARDED_MAX: Final = WINDOW_MIN // 2
"""A forwarded request's cost is multiplied by ``FORWARDED_FACTOR``, and then clamped to these bounds.

A node limits the total cost that runs at once (its *window*). The factor makes one follower use only a third of the
leader's window, since other nodes forward too. The bounds give a follower 2 to 64 requests in flight. Each of them
needs a connection: with values of 100 KB, that is seven connections. A link with a high latency makes the window grow.
"""

_RENEWALS: Final = -1
_READS: Final = -2


def of_length(size_bytes: int) -> Job:
    """Return the queue entry (``Job``) with which a body of this size waits for memory.

    The job's cost is the size in bytes. Its cost class is the same as for writing a value of this size.
    """
    return Job(_class_of(size_bytes // BYTES_PER_UNIT), size_bytes)


def of_body(body: bytes, *, is_single: bool) -> Job | None:
    """Return the queue entry (``Job``) for a request with this body, or None if it is too cheap to be queued.

    Renewals are put into a separate cost class, so that they do not wait behind other large requests.
    """
    commands = 1 if is_single else body.count(b'"cmd"')  # Within a value, these quotes would be escaped.
    cost = commands + len(body) // BYTES_PER_UNIT
    if cost <= CHEAP_MAX:
        return None
    renews = commands > 1 and b'"renew"' in body[:8192] and body.count(b'"renew"') >= commands
    return Job(_RENEWALS if renews else _class_of(cost), cost)


def of_renewals(locks: int) -> Job | None:
    """Return the queue entry (``Job``) for renewing this many locks, or None if that is too cheap to be queued."""
    return Job(_RENEWALS, locks) if locks > CHEAP_MAX else None


def of_reply(keys: int, size_bytes: int) -> Job | None:
    """Return the queue entry (``Job``) for a read of this size, or None if it is too cheap to be queued."""
    cost = (keys + size_bytes // BYTES_PER_UNIT) // READS_PER_UNIT
    return Job(_READS - _class_of(cost), cost) if cost > CHEAP_MAX else None


def of_forwarding(job: Job) -> Job:
    """Given a request's local queue entry ``job``, return the entry with which it waits to be forwarded."""
    cost = FORWARDED_FACTOR * job.cost
    return Job(job.kind, max(FORWARDED_MIN, min(cost, FORWARDED_MAX)))


def _class_of(cost: int) -> int:
    """Return the cost class of ``cost``. The costs within one class differ by a factor of four at most."""
    return cost.bit_length() // 2
