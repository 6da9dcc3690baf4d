"""The header ``X-DKV-Cluster``, which keeps a client from mixing up two clusters.

Each reply names its cluster, and a client repeats that name in its requests. A cluster that was restored or recovered
also names its *origin*, the cluster whose data it began with. The origin's nodes may come back, so a node never serves
a client of another cluster if either has an origin. Between two clusters that both began empty, a node refuses only a
request that has ``STRICT_HEADER``: other clients go on when their test cluster is wiped and started again.
"""

from __future__ import annotations

from typing import Final

from dkv.errors import WrongCluster

HEADER: Final = "X-DKV-Cluster"
STRICT_HEADER: Final = "X-DKV-Cluster-Strict"
UNNAMED: Final = "unnamed"
"""Stands for the cluster of a node whose version sends no such header."""

_ORIGIN: Final = "; origin="


def label(cluster: str, origin: str) -> str:
    """Return the header's value for ``cluster``. ``origin`` is "" unless the cluster was restored or recovered."""
    return f"{cluster}{_ORIGIN}{origin}" if origin else cluster


def has_origin(held: str, met: str) -> bool:
    """Whether either of the clusters with these labels was restored or recovered."""
    return _ORIGIN in held or _ORIGIN in met


def differ(held: str, met: str) -> bool:
    """Whether these labels are certainly those of two clusters. "" is the label of a node that is in none yet."""
    if held == met or not held or not met:
        return False
    return UNNAMED not in (held, met) or has_origin(held, met)


def refusal(held: str, met: str) -> WrongCluster:
    """Make the error for a client of the cluster ``held`` at a node of ``met``."""
    advice = (
        "One of them was restored or recovered, so their data differ. Make a new client with the addresses of the "
        "cluster that you want to use."
        if has_origin(held, met)
        else "Its address may have been a member's before. Try another node."
    )
    return WrongCluster(
        f"This client has used cluster {held[:100]!r}, and this node belongs to {met[:100]!r}. {advice}"
    )


def check(held: str, met: str, *, is_strict: bool = False) -> None:
    """Raise ``WrongCluster`` if a client that has used the cluster ``held`` must not use ``met``."""
    if differ(held, met) and (is_strict or has_origin(held, met)):
        raise refusal(held, met)
