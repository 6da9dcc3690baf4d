"""Consistency models weaker than linearizability, here called *promises*, and the anomalies that violate them.

``ladder`` lists the promises, and ``assessment`` is the entry point. ``footprints`` turns a history into transactions,
``solver`` looks for an order of them that keeps a promise, and ``anomalies`` explains why there is none.
"""
