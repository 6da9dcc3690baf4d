"""Model-based tests of dkv's guarantees during a chaos run. ``workload.Owners`` is the entry point.

An *owner* is a client that is the only writer of a key prefix. With a single writer, a simple model (``model``) can
predict every answer, and no linearizability search is needed. The package ``scripts`` checks other features: locks,
access tokens, the Python clients, and a restored cluster.

Invariant: only requests that get an answer are checked. A timeout or an outage is never a violation, so an overloaded
machine only leads to fewer checks.
"""
