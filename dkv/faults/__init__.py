"""Fault injection inside a node: faults of links, clocks and the disk, and crashes at named points.

This is only for tests, and is active only with ``--fault-port``, ``--link-delay`` or ``--flush-delay``. Each component
takes its part of ``Faults`` as an argument, and None there means normal behaviour at no cost.
"""
