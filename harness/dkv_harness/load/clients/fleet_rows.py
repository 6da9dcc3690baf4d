"""The rows under which a fleet reports to Locust. Their method tells them from a locustfile's rows of the same name."""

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
"""The one route whose times nobody waits for. They are no stall, and no part of the latency of all requests."""
