"""Model-based tests of dkv's guarantees during a chaos run. ``workload.Owners`` is the entry point.

An *owner* is the only writer of a prefix, so a plain ``model`` predicts its answers without a search. ``scripts`` check
what is not a key: locks, access tokens, the Python clients, and a restored cluster.

Invariant: only answers are judged. A timeout or an outage proves nothing, so a starved machine only checks less.
"""
