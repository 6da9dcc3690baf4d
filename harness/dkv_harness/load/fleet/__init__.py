"""The load of ``FleetUser``: instances that register, watch and elect a leader, and the writer that they follow."""
