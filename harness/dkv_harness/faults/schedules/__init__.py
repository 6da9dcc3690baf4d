"""Schedules are faults of several steps that are known to break stores. The catalog lists them with the others."""
