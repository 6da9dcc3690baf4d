"""Sorts the names of nodes, and formats sets of nodes and links so that those of a large cluster stay short. Pure."""

import re
from collections.abc import Collection, Iterable, Sequence

NODE_NAME = r"n[1-9]\d*"
"""The pattern of the names that the testbed gives its nodes."""
RANGE_MIN = 6
"""The minimum number of consecutive nodes that are written as a range, such as ``n5..n25``.

The five nodes of a typical cluster are therefore always listed individually.
"""


def by_number(node: str) -> tuple[int, str]:
    """A sort key that puts n2 before n10."""
    return len(node), node


def listed(nodes: Iterable[str], between: str = " ") -> str:
    """Format nodes in the given order: ``n1 n3 n5..n25``."""
    runs = list[list[str]]()
    successor = None
    for node in nodes:
        if node != successor:
            runs.append([])
        runs[-1].append(node)
        successor = f"n{int(node[1:]) + 1}" if re.fullmatch(r"n\d{1,9}", node) else None
    return between.join(f"{run[0]}..{run[-1]}" if len(run) >= RANGE_MIN else between.join(run) for run in runs)


def sides(links: Collection[tuple[str, str]], both: str, one: str, first: Sequence[str] = ()) -> list[str]:
    """Format directed links as pairs of node groups, such as ``n1 n2 ↔ n3 n4``.

    The nodes in ``first`` are put on the left if possible. ``both`` is the arrow for links in both directions, and
    ``one`` the arrow for one direction.
    """
    given = set(links)
    nodes = sorted({node for link in given for node in link}, key=by_number)
    mutual = {link for link in given if link[::-1] in given}
    if len(nodes) > 2 and len(mutual) == len(nodes) * (len(nodes) - 1):
        return [f"all links among {listed(nodes)}"]
    parts = []
    for arrow, left in ((both, set(mutual)), (one, given - mutual)):
        targets = {node: [other for other in nodes if (node, other) in left] for node in nodes}
        for node in sorted(nodes, key=lambda node: (node not in first, -len(targets[node]))):
            if others := [other for other in targets[node] if (node, other) in left]:
                side = [each for each in nodes if targets[each] == targets[node]]
                parts.append(f"{listed(side)} {arrow} {listed(others)}")
                left.difference_update(link for a in side for b in others for link in ((a, b), (b, a)))
    return parts
