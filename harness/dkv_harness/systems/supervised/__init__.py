"""Systems under test whose nodes are real processes, run by the testbed's supervisor: dkv, and any store with an
adapter.
"""
