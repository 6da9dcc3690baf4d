"""The load of ``FleetUser``, which simulates a fleet of service instances.

The instances register themselves, watch keys and elect a leader. One writer changes the keys that they watch.
"""
