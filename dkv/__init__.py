"""dkv: a distributed key-value store on Raft."""

from importlib.machinery import PathFinder

__version__ = "0.17.0"
"""The only definition of the version. Package metadata, gossip, ``/status``, metrics and run manifests use it."""

FEATURE_LEVEL = 7
"""The highest feature level (``dkv.kv.features``) that this version supports, and so its newest format of the log."""

FORM = "plain" if PathFinder.find_spec("hot__mypyc", __path__) is None else "compiled"
""""compiled" if the library that ``dkv/build.py`` compiles from the hot modules is installed, and otherwise "plain"."""

BUILD = __version__ if FORM == "plain" else f"{__version__} ({FORM})"
"""The version and form, for display and for run manifests."""
