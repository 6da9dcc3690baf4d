"""The rule that chooses the next leader in a leadership transfer, whatever the reason for it. Does no I/O.

The rule ranks the candidates but rejects none. So a leader that must step down finds a successor even if all followers
have problems. To rule a node out, the caller must omit it from the candidates.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Candidate(NamedTuple):
    """The facts by which a follower is ranked as the next leader, the most important first.

    A fact that is unknown keeps its default, which is the favourable value.

    - ``has_answered``: the follower has answered just now. This is checked because a frozen node still counts as caught
      up for a second.
    - ``is_staying``: it is neither stopping nor leaving the cluster.
    - ``cut_links``: the number of running nodes with which it cannot exchange messages.
    - ``is_steady``: it has recently been neither slow nor flapping.
    """

    node: str
    has_answered: bool = True
    is_staying: bool = True
    is_caught_up: bool = True
    has_disk_space: bool = True
    cut_links: int = 0
    is_steady: bool = True


def best_successor(candidates: Iterable[Candidate]) -> str | None:
    """Return the node that is best suited as the next leader, or None if there are no candidates.

    A tie goes to the earlier candidate, so list them in order of preference.
    """
    best = max(candidates, key=_merit, default=None)
    return None if best is None else best.node


def _merit(candidate: Candidate) -> tuple[int, ...]:
    return (
        candidate.has_answered,
        candidate.is_staying,
        candidate.is_caught_up,
        candidate.has_disk_space,
        -candidate.cut_links,
        candidate.is_steady,
    )
