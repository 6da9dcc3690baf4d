"""Fault injection inside a node: faults of links, clocks and the disk, and crashes at named points.

This is only for tests, and is active only with ``--fault-port``, ``--link-delay`` or ``--flush-delay``. Each component
of the node gets its fault injector (a field of ``Faults``) as an argument. In normal operation that argument is None,
so fault injection costs nothing.
"""
