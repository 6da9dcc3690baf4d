"""dkv: a distributed key-value store on Raft."""

from importlib.machinery import PathFinder

__version__ = "0.8.0.dev0"
"""Stands here only: package metadata, gossip, ``/status``, metrics and the manifests of runs take it from here."""

FORM = "plain" if PathFinder.find_spec("hot__mypyc", __path__) is None else "compiled"
"""Whether the library that ``dkv/build.py`` makes of the hot modules is there."""

BUILD = __version__ if FORM == "plain" else f"{__version__} ({FORM})"
"""For people, and for the manifests of runs."""
