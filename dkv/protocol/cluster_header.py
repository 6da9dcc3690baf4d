"""The header ``X-DKV-Cluster``, which keeps a client from mixing up two clusters that began with the same data.

Each reply names its cluster, and a client repeats that name in its requests. A cluster that was restored or recovered
also names its *origin*, the cluster whose data it began with. The origin's nodes may come back, so a client must not
switch between a restored or recovered cluster and any other. It may switch between two clusters that both began empty,
as happens when a test cluster is wiped and started again.
"""

from __future__ import annotations

from typing import Final

from dkv.errors import WrongCluster

HEADER: Final = "X-DKV-Cluster"
UNNAMED: Final = "unnamed"
"""Stands for the cluster of a node whose version sends no such header."""

_ORIGIN: Final = "; origin="


def label(cluster: str, origin: str) -> str:
    """Return the header's value for ``cluster``. ``origin`` is "" unless the cluster was restored or recovered."""
    return f"{cluster}{_ORIGIN}{origin}" if origin else cluster


def check(held: str, met: str) -> None:
    """Raise ``WrongCluster`` if a client that has used cluster ``held`` must not use ``met``. Both are header
    values.
    """
    if held and met and held != met and (_ORIGIN in held or _ORIGIN in met):
        raise WrongCluster(
            f"This client has used cluster {held[:100]!r}, and this node is of {met[:100]!r}. One of them was restored "
            "or recovered, so their data differ. Make a new client with the addresses of the cluster that goes on."
        )
