"""Tells when a fleet's start is over, so that the quiet window before the events does not measure it. Pure.

Each instance hears of each other's registration. So the start takes seconds with hundreds, and delays all changes.
"""

from collections.abc import Iterable

from dkv_harness.load.counters.ledger import Users
from dkv_harness.results.fleet_rows import METHOD, REGISTRATION

BEHIND_S_MAX = 0.25
"""A change that is outstanding for longer is taken for a part of the start's backlog."""
START_S_MAX = 30.0
"""The longest wait. A fleet that is overloaded, or whose store is down, never catches up."""


def is_over(processes: Iterable[Users]) -> bool:
    """Whether all instances are registered, and neither they nor the writer are behind."""
    waits = [wait for users in processes for wait in users.open if wait.method == METHOD]
    return not any(wait.name == REGISTRATION or wait.age_s > BEHIND_S_MAX for wait in waits)
