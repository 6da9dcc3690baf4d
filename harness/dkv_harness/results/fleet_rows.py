"""The names under which ``FleetUser``, which simulates a fleet of service instances, reports in Locust's statistics.

Their request method, ``FLEET``, distinguishes these rows from a locustfile's own rows of the same name.
"""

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
