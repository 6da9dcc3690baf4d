"""Drives a load test from start to end, and handles its events, such as faults.

Events are either listed in ``--dkv-events`` or caused manually while the test runs.
"""
