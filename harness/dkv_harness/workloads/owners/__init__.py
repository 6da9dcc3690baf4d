"""Model-based tests of dkv's guarantees during a chaos run. ``workload.Owners`` is the entry point.

An *owner* is a client that is the only writer of a key prefix, so a simple ``model`` can predict its answers without a
search. ``scripts`` check the features other than keys: locks, access tokens, the Python clients, and a restored
cluster.

Invariant: only answers are checked. A timeout or an outage is never a violation, so an overloaded machine only leads to
fewer checks.
"""
