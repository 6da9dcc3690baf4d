"""The header ``X-DKV-Cluster``, which keeps a client from using two clusters that began with the same data. Pure.

Each reply names its cluster, and a client repeats that in its requests. A cluster that was restored or recovered names
its origin too. The origin's nodes may come back, so no client passes between such a cluster and any other. Between two
clusters that both began empty it may, as it does when a cluster for tests is wiped and started again.
"""

from __future__ import annotations

from typing import Final

from dkv.errors import WrongCluster

HEADER: Final = "X-DKV-Cluster"
UNNAMED: Final = "unnamed"
"""Stands for the cluster of a node whose version sends no such header."""

_ORIGIN: Final = "; origin="


def label(cluster: str, origin: str) -> str:
    """The header's value."""
    return f"{cluster}{_ORIGIN}{origin}" if origin else cluster


def check(held: str, met: str) -> None:
    """Raise ``WrongCluster`` if a client that has used the cluster labelled ``held`` must not use ``met``."""
    if held and met and held != met and (_ORIGIN in held or _ORIGIN in met):
        raise WrongCluster(
            f"This client has used cluster {held[:100]!r}, and this node is of {met[:100]!r}. One of them was restored "
            "or recovered, so their data differ. Make a new client with the addresses of the cluster that goes on."
        )
