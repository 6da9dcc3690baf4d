"""Schedules are faults of several steps that are known to break stores. The catalog lists them like any other kind."""
