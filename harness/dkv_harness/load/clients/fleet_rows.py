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
NAMES = (FLAG, DEPLOY, WRITE, REGISTRATION, LOCK, EXPIRY)
WRITES = (WRITE, REGISTRATION, LOCK)
OF_LOSSES = (REGISTRATION, LOCK)
"""The rows that report nothing after the fleet's start, unless something is lost."""
NO_WAIT = (EXPIRY, METHOD)
"""The (name, method) of the row in Locust's statistics that measures how late keys expire.

No client waits for an expiry. So these times count neither as a stall nor towards the overall request latency.
"""
