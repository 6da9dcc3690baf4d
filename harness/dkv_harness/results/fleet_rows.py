"""The names under which ``FleetUser``, which simulates a fleet of service instances, reports in Locust's statistics.

Their request method, ``FLEET``, distinguishes these rows from a locustfile's own rows of the same name.
"""

from collections.abc import Mapping

METHOD = "FLEET"
FLAG = "flag"
DEPLOY = "deploy"
WRITE = "write"
REGISTRATION = "registration"
LOCK = "lock"
EXPIRY = "expiry"
TAKEOVER = "takeover"
DISCOVERY = "discovery"
NAMES = (FLAG, DEPLOY, WRITE, REGISTRATION, LOCK, EXPIRY, TAKEOVER, DISCOVERY)
WRITES = (WRITE, REGISTRATION, LOCK)
OF_LOSSES = (REGISTRATION, LOCK)
"""The rows that report nothing after the fleet's start, unless something is lost."""
NO_WAIT = frozenset((name, METHOD) for name in (EXPIRY, TAKEOVER, DISCOVERY))
"""The (name, method) of the rows in Locust's statistics that measure a delay for which no request waits.

These times count neither as a stall nor towards the overall request latency.
"""


def stall_ms[Key](stalls_ms: Mapping[Key, float], key: Key, name_in_fleet: str) -> float | None:
    """Return one of an event's stalls, or None if it was not measured. A fleet that lost nothing stalled for 0 ms.

    ``name_in_fleet`` is the name of the fleet's row that ``key`` stands for, or "" if the row is not a fleet's.
    """
    return stalls_ms.get(key, 0 if stalls_ms and name_in_fleet in OF_LOSSES else None)
