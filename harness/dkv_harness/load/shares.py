"""Which node answered how many requests, second by second, so that balancing shows within one run. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

WINDOW_S = 5
"""The run's beginning and end are compared over this long. A cluster looks for hot slots half as often."""


class Shares:
    """Counts successful requests by second and node. Times are of the wall clock, as in the timeline."""

    def __init__(self) -> None:
        self.seconds: defaultdict[int, Counter[str]] = defaultdict(Counter)

    def answered(self, node: str, now_s: float) -> None:
        self.seconds[int(now_s)][node] += 1

    def take(self) -> list[tuple[int, str, int]]:
        """Remove the counts, and return them as plain values for the master's ``add``."""
        rows = [(at_s, node, count) for at_s, counts in self.seconds.items() for node, count in counts.items()]
        self.seconds.clear()
        return rows

    def add(self, rows: Iterable[tuple[int, str, int]]) -> None:
        for at_s, node, count in rows:
            self.seconds[at_s][node] += count

    def lines(self, nodes: Iterable[str], called: Mapping[str, str] | None = None) -> list[str]:
        """The table. Each of ``nodes`` has a row, even if it answered nothing. ``called``: the name of the node
        at an address, which then stands beside it."""
        times = sorted(self.seconds)
        if not times:
            return []
        spans = {"share": times}
        if len(times) >= 2 * WINDOW_S:
            spans |= {f"first {WINDOW_S} s": times[:WINDOW_S], f"last {WINDOW_S} s": times[-WINDOW_S:]}
        sums = [sum((self.seconds[at_s] for at_s in span), Counter[str]()) for span in spans.values()]
        names = sorted({*nodes, *sums[0]})
        labels = {name: f"{(called or {}).get(name, '')} {name}".strip() for name in names}
        width = max(map(len, ("answered by", *labels.values())))
        lines = [f"{'answered by':<{width}}{'requests':>10}" + "".join(f"{title:>12}" for title in spans)]
        for name in names:
            shares = "".join(f"{counts[name] / counts.total():>12.1%}" for counts in sums)
            lines.append(f"{labels[name]:<{width}}{sums[0][name]:>10}{shares}")
        return lines
