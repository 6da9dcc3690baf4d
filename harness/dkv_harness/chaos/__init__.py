"""Chaos runs: execute a plan of operations and faults and judge it, replay a run, or shrink a failing plan."""
