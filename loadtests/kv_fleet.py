"""A fleet of services that register, watch and elect a leader: ``locust -f loadtests/ FleetUser -u 200 -r 200``.

For a fleet of your own, derive a class from ``FleetUser`` and change its attributes; see harness/docs/fleet.md.
"""

from dkv_harness.load.dkv_users import FleetUser

__all__ = ["FleetUser"]
