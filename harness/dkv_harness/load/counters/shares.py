"""Counts the requests that each node answered in each second, to show how load is balanced during a test. Pure."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.results import wording

WINDOW_S = 5
"""The table of requests by node compares a test's first WINDOW_S seconds with its last WINDOW_S seconds.

For comparison, a cluster checks for heavily used (hot) slots every 2 × WINDOW_S.
"""


class Shares:
    """Counts successful requests by second and by node."""

    def __init__(self) -> None:
        self._nodes: defaultdict[str, BySecond] = defaultdict(BySecond)

    def answered(self, node: str, now_s: float, count: int = 1) -> None:
        self._nodes[node].add(int(now_s), count)

    def take(self) -> list[tuple[int, str, int]]:
        """Remove the counts, and return them as plain values for the master's ``add``."""
        rows = [(at_s, node, int(count)) for node, counts in self._nodes.items() for at_s, count in counts.items()]
        self._nodes.clear()
        return rows

    def add(self, rows: Iterable[tuple[int, str, int]]) -> None:
        for at_s, node, count in rows:
            self._nodes[node].add(at_s, count)

    def total(self) -> Counter[str]:
        """Return each node's count over the whole test."""
        return Counter({node: int(counts.total()) for node, counts in self._nodes.items()})

    def during(self, seconds: range) -> Counter[str]:
        """Return each node's count in these seconds."""
        return Counter({node: int(sum(counts.during(seconds))) for node, counts in self._nodes.items()})

    def lines(
        self,
        nodes: Iterable[str],
        called: Mapping[str, str] | None = None,
        more: Mapping[str, Mapping[str, str]] | None = None,
    ) -> list[str]:
        """Format the table of each node's share. Each address in ``nodes`` has a row, even if it answered nothing.

        ``called`` maps addresses to node names, which are shown beside them. ``more`` has further columns, whose cells
        are found by a node's name or else by its address.
        """
        if not self._nodes:
            return []
        first_s = min(min(counts) for counts in self._nodes.values())
        last_s = max(max(counts) for counts in self._nodes.values())
        times = range(first_s, last_s + 1)
        spans = {"share": times}
        if len(times) >= 2 * WINDOW_S:
            spans |= {f"first {WINDOW_S} s": times[:WINDOW_S], f"last {WINDOW_S} s": times[-WINDOW_S:]}
        sums = [self.during(span) for span in spans.values()]
        names = sorted({*nodes, *sums[0]})
        labels = {name: f"{(called or {}).get(name, '')} {name}".strip() for name in names}
        width = max(map(len, ("answered by", *labels.values())))
        more = more or {}
        lines = [f"{'answered by':<{width}}{'requests':>10}" + "".join(f"{title:>12}" for title in (*spans, *more))]
        for name in names:
            shares = "".join(f"{counts[name] / counts.total():>12.1%}" for counts in sums)
            node = (called or {}).get(name, name)
            cells = "".join(f"{column.get(node, wording.NOTHING):>12}" for column in more.values())
            lines.append(f"{labels[name]:<{width}}{sums[0][name]:>10}{shares}{cells}")
        return lines
