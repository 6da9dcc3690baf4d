"""This package measures dkv beside its peers: the same operations, in turn. ``commands`` is the place to begin."""
