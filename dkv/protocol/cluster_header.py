"""The header ``X-DKV-Cluster``, which keeps a client from mixing up two clusters.

Each reply names its cluster in this header, and the client sends that name back in its later requests. If a node
receives another cluster's name, there are two cases:

- One of the two clusters was restored or recovered. Its header then also names its *origin*, the cluster whose data it
  began with. The node always refuses the request, because the origin's nodes may have come back.
- Both clusters began empty. The node refuses the request only if the request has ``STRICT_HEADER``. So ordinary clients
  keep working when a test cluster is wiped and started again.
"""

from typing import Final

from dkv.errors import WrongCluster

HEADER: Final = "X-DKV-Cluster"
STRICT_HEADER: Final = "X-DKV-Cluster-Strict"

_ORIGIN: Final = "; origin="


def label(cluster: str, origin: str) -> str:
    """Return the value of the ``X-DKV-Cluster`` header for the cluster with the id ``cluster``.

    ``origin`` is the id of the cluster from which it was restored or recovered, or "" if it began empty.
    """
    return f"{cluster}{_ORIGIN}{origin}" if origin else cluster


def has_origin(held: str, met: str) -> bool:
    """Return whether either of two ``X-DKV-Cluster`` header values names a cluster that was restored or recovered."""
    return _ORIGIN in held or _ORIGIN in met


def differ(held: str, met: str) -> bool:
    """Return whether two ``X-DKV-Cluster`` header values certainly name different clusters.

    The value "" comes from a node that is not in a cluster yet, and never counts as different.
    """
    return held != met and "" not in (held, met)


def refusal(held: str, met: str) -> WrongCluster:
    """Build the error for a client that has used the cluster ``held``, and has now reached a node of the cluster
    ``met``.
    """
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
    """Raise ``WrongCluster`` if a client that has been using the cluster ``held`` may not switch to the cluster
    ``met``.

    Both arguments are values of the ``X-DKV-Cluster`` header. A switch is refused if either cluster was restored or
    recovered. With ``is_strict``, every switch is refused.
    """
    if differ(held, met) and (is_strict or has_origin(held, met)):
        raise refusal(held, met)
