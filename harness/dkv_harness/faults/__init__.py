"""Fault injection for a running cluster.

Each kind of fault is an object with four methods: ``draw`` chooses the parameters from a seed, ``inject`` applies the
fault, ``probe`` checks that it had an effect, and ``heal`` undoes it.
"""
