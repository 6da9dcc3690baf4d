"""Faults that take several steps: schedules that are known to break stores."""
